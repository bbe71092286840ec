"""The embedded server and its module: loaded where it can be, and no reason not to start where it cannot."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import echomq
from echomq import EchoMQ
from echomq.embedded import acquire
from echomq.embedded.binaries import missing_module_reason, module_path
from echomq.protocol.records import Claimed, Completed
from tests.faults.embedded.harness import StateDir

Installed = Callable[[bytes | None], Path]


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installed:
    """Another installation, whose module is this file, or the built one (None), without its execute bit.

    The keeper imports from where its starter does, and `echomq server` from PYTHONPATH.
    """

    def install(module: bytes | None) -> Path:
        package = tmp_path / "site" / "echomq"
        shutil.copytree(Path(echomq.__file__).parent, package)
        path = package / "_native" / "emq.so"
        if module is not None:
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(module)
        elif not path.exists():
            pytest.skip(missing_module_reason())
        path.chmod(0o644)
        monkeypatch.syspath_prepend(package.parent)
        monkeypatch.setenv("PYTHONPATH", str(package.parent))
        return path

    return install


def has_module(home: StateDir) -> bool:
    return "echomq" in str(home.call("MODULE", "LIST"))


def works(url: str) -> bool:
    with EchoMQ(url) as app:
        jobs = app.jobs_sync("mail")
        jobs.enqueue(b"x")
        claimed = jobs.claim(lease_ms=60_000)
        assert isinstance(claimed, Claimed)
        return isinstance(jobs.complete(claimed.job_id, claimed.token), Completed)


def test_it_has_the_module_where_a_compiler_was_there(home: StateDir) -> None:
    if module_path() is None:
        pytest.skip(missing_module_reason())
    with acquire(home.path, linger_ms=home.linger_ms) as share:
        assert has_module(home)
        assert works(share.url)
    assert "warning" not in home.log()


def test_a_module_that_lost_its_execute_bit_is_given_it_again(home: StateDir, installed: Installed) -> None:
    path = installed(None)
    with acquire(home.path, linger_ms=home.linger_ms) as share:
        assert has_module(home)
        assert works(share.url)
    assert os.access(path, os.X_OK)


def test_a_module_that_cannot_be_loaded_is_left_out(home: StateDir, installed: Installed) -> None:
    path = installed(b"no module\n")
    with acquire(home.path, linger_ms=home.linger_ms) as share:
        assert not has_module(home)
        assert works(share.url)
    [warning] = [line for line in home.log().splitlines() if "warning" in line]
    assert f"did not start with the module {path} and runs without it" in warning
    assert "install echomq once more" in warning


def test_the_server_command_says_that_it_runs_without_its_module(home: StateDir, installed: Installed) -> None:
    path = installed(b"no module\n")
    command = [sys.executable, "-m", "echomq", "server"]
    environment = {**os.environ, "ECHOMQ_HOME": str(home.path)}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=environment, stdout=pipe, stderr=pipe, text=True) as server:
        assert server.stdout is not None
        url = server.stdout.readline().strip()
        assert works(url)
        server.terminate()
        _, err = server.communicate()
    assert server.returncode == 0
    assert err.count(f"echomq server: warning: the server did not start with the module {path}") == 1
