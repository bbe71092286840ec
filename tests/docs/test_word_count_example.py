"""The project in `examples/word_count`."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from echomq.embedded.fallback import has_worker
from tests.docs.pages import ROOT, environment, running_worker
from tests.support.subprocesses import wait_until

WORKER = "echomq worker tasks:app --lease 1"


@pytest.mark.slow
def test_counts_are_exact_after_a_worker_is_killed_in_the_middle_of_a_file(tmp_path: Path) -> None:
    project = shutil.copytree(ROOT / "examples" / "word_count", tmp_path / "project")
    texts, home = tmp_path / "texts", tmp_path / "home"
    texts.mkdir()
    for number in range(50):
        (texts / f"{number:02}.txt").write_text("To be,\nor not to be. To")
    pipe = texts / "25 slow.txt"  # Reading a named pipe blocks, which holds its job until the kill.
    os.mkfifo(pipe)

    count = [sys.executable, "count.py", str(texts), "--limit=2"]
    with ExitStack() as stack:
        victim = stack.enter_context(
            subprocess.Popen([sys.executable, "-m", *WORKER.split()], cwd=project, env=environment(home))
        )
        stack.callback(victim.kill)
        wait_until(lambda: has_worker(home))
        client = stack.enter_context(
            subprocess.Popen(count, cwd=project, env=environment(home), stdout=subprocess.PIPE, text=True)
        )
        try:
            with pipe.open("w"):  # Returns once a job has opened the other end.
                workers = [child for child in psutil.Process(victim.pid).children() if "worker" in str(child.cmdline())]
                assert workers
                for process in (psutil.Process(victim.pid), *workers):
                    process.kill()
            pipe.unlink()
            pipe.write_text("to")
            with running_worker(WORKER, project, home):
                output, _ = client.communicate(timeout=120)
        finally:
            client.kill()
    assert output.splitlines() == ["151 to", "100 be"]
