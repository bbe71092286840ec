"""An application's tests run the Lua files that the package ships."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import echomq

APPLICATION_TEST = """
from echomq import EchoMQ
from echomq.testing import memory_app

app = EchoMQ()

@app.task
def remind() -> None: ...

with memory_app(app) as test:
    remind.options(delay=30).enqueue()
    remind.options(delay=60).enqueue()
    assert len(test.drain()) == 0
    test.clock.advance(30)
    assert len(test.drain()) == 1, "the job ran early"
    test.clock.advance(30)
    assert len(test.drain()) == 1
"""


@pytest.mark.slow
@pytest.mark.smoke
def test_bug_in_a_script_fails_a_test_that_uses_only_the_helpers(tmp_path: Path) -> None:
    def run() -> subprocess.CompletedProcess[str]:
        environ = {**os.environ, "PYTHONPATH": str(tmp_path)}
        command = [sys.executable, "-c", APPLICATION_TEST]
        return subprocess.run(
            command, env=environ, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
        )

    package = shutil.copytree(Path(echomq.__file__).parent, tmp_path / "echomq")
    healthy = run()
    assert healthy.returncode == 0, healthy.stderr

    (script,) = package.rglob("promote.lua")
    source = script.read_text()
    assert source.count("'-inf', now,") == 1
    script.write_text(source.replace("'-inf', now,", "'-inf', 'inf',"))
    assert "AssertionError: the job ran early" in run().stderr
