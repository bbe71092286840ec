"""The embedded server loads the native module, and starts without it if loading fails."""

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
from echomq.protocol import Claimed, Completed
from tests.faults.embedded.harness import StateDir

pytestmark = pytest.mark.slow

Installer = Callable[[bytes | None], Path]


@pytest.fixture
def install_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installer:
    """Install a copy of echomq for subprocesses, with a non-executable module.

    The module has the given content, or that of the real module for None.
    """

    def install(module: bytes | None) -> Path:
        package = tmp_path / "site" / "echomq"
        shutil.copytree(Path(echomq.__file__).parent, package)
        path = package / "_native" / "emq.so"
        if module is None:
            built = module_path()
            if built is None:
                pytest.skip(missing_module_reason())
            module = built.read_bytes()
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(module)
        path.chmod(0o644)
        monkeypatch.syspath_prepend(package.parent)
        monkeypatch.setenv("PYTHONPATH", str(package.parent))
        return path

    return install


def has_module(state_dir: StateDir) -> bool:
    return "echomq" in str(state_dir.call("MODULE", "LIST"))


def can_process_job(url: str) -> bool:
    with EchoMQ(url) as app:
        jobs = app.jobs("mail")
        jobs.enqueue(b"x")
        claimed = jobs.consumer.claim(lease_ms=60_000)
        assert isinstance(claimed, Claimed)
        return isinstance(jobs.consumer.complete(claimed.job_id, claimed.token), Completed)


@pytest.mark.smoke
def test_loads_module(state_dir: StateDir) -> None:
    if module_path() is None:
        pytest.skip(missing_module_reason())
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms) as embedded:
        assert has_module(state_dir)
        assert can_process_job(embedded.url)
    assert "warning" not in state_dir.log()


@pytest.mark.extended
def test_restores_module_execute_bit(state_dir: StateDir, install_copy: Installer) -> None:
    path = install_copy(None)
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms) as embedded:
        assert has_module(state_dir)
        assert can_process_job(embedded.url)
    assert os.access(path, os.X_OK)


def test_starts_without_invalid_module(state_dir: StateDir, install_copy: Installer) -> None:
    path = install_copy(b"no module\n")
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms) as embedded:
        assert not has_module(state_dir)
        assert can_process_job(embedded.url)
    [warning] = [line for line in state_dir.log().splitlines() if "warning" in line]
    assert f"failed to start with the module {path}" in warning
    assert "reinstall echomq" in warning


def test_server_command_warns_about_invalid_module(state_dir: StateDir, install_copy: Installer) -> None:
    path = install_copy(b"no module\n")
    command = [sys.executable, "-m", "echomq", "server"]
    environment = {**os.environ, "ECHOMQ_HOME": str(state_dir.path)}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=environment, stdout=pipe, stderr=pipe, text=True) as server:
        assert server.stdout is not None
        url = server.stdout.readline().strip()
        assert can_process_job(url)
        server.terminate()
        _, err = server.communicate()
    assert server.returncode == 0
    assert err.count(f"the server failed to start with the module {path}") == 1
