"""A producer without a URL only falls back to the embedded server while a worker is using it."""

import asyncio
import os
import signal
import site
import subprocess
import sys
import venv
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import pytest

from echomq import EchoMQ, Worker
from echomq._utils.errors import InvalidUrlError
from echomq.embedded.fallback import announce_worker, has_worker
from echomq.embedded.locks import is_held
from tests.faults.embedded.harness import StateDir
from tests.support.subprocesses import environ_without_settings, wait_for_exit, wait_until
from tests.support.workers import WAIT_TIMEOUT_S

PROJECT = """
from echomq import EchoMQ

app = EchoMQ()

@app.task
def report() -> str:
    return {name!r}
"""


def add(x: int = 1) -> int:
    return x + 1


def stop_servers(*state_dirs: StateDir) -> None:
    """Stop servers that have no clients left, without waiting for their linger time."""
    for state_dir in state_dirs:
        if is_held(state_dir.paths.daemon_lock):
            os.kill(state_dir.daemon_pid(), signal.SIGTERM)
        state_dir.clean()


def test_enqueue_names_both_cures_and_starts_no_server(state_dir: StateDir) -> None:
    with closing(EchoMQ(environ={"ECHOMQ_HOME": str(state_dir.path)})) as app:
        task = app.task(add)
        ways: list[Callable[[], object]] = [
            task.enqueue,
            lambda: asyncio.run(task.aenqueue()),
            lambda: task.enqueue_many([(1,), (2,)]),
            lambda: task.node(1).enqueue(),
        ]
        for way in ways:
            with pytest.raises(InvalidUrlError, match=r"variable ECHOMQ_URL.*ECHOMQ_EMBEDDED=1"):
                way()
    assert not state_dir.path.exists()


@pytest.mark.slow
def test_producer_needs_a_worker_at_the_time_of_each_enqueue(state_dir: StateDir) -> None:
    with EchoMQ(home=state_dir.path, environ={}) as app, EchoMQ(home=state_dir.path, environ={}, embedded=True) as own:
        task = app.task(add)
        with Worker(app):
            job = task.enqueue()
            assert job.result(WAIT_TIMEOUT_S) == 2
        ways: list[Callable[[], object]] = [
            task.enqueue,
            lambda: app.jobs("default").enqueue(b""),
            lambda: task.node(1).enqueue(),
            lambda: app.schedule("nightly", task.message(), cron="0 3 * * *"),
        ]
        for way in ways:  # The server is running, but only for producers.
            with pytest.raises(InvalidUrlError):
                way()
        assert (job.result(WAIT_TIMEOUT_S), app.jobs("default").counts()["pending"]) == (2, 0)
        own.jobs("default").enqueue(b"")
        assert app.jobs("default").counts()["pending"] == 1
    stop_servers(state_dir)


def test_any_worker_counts_and_other_producers_do_not(state_dir: StateDir) -> None:
    with ExitStack() as first:
        first.enter_context(announce_worker(state_dir.path, is_fallback=True))
        with announce_worker(state_dir.path, is_fallback=True):
            first.close()
            assert has_worker(state_dir.path)
    with ThreadPoolExecutor(8) as producers:
        assert not any(producers.map(has_worker, [state_dir.path] * 500))


@pytest.mark.slow
def test_worker_command_counts_while_its_process_is_replaced(state_dir: StateDir, tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(PROJECT.format(name="shop"))
    environ = environ_without_settings() | {"ECHOMQ_HOME": str(state_dir.path)}
    command = [sys.executable, "-m", "echomq", "worker", "tasks:app", "--lease=1"]
    with (
        closing(EchoMQ(home=state_dir.path, environ={})) as app,
        subprocess.Popen(command, cwd=tmp_path, env=environ) as supervisor,
    ):
        try:
            wait_until(lambda: has_worker(state_dir.path))
            report = app.task_by_name("tasks.report")
            assert report.enqueue().result(WAIT_TIMEOUT_S) == "shop"
            supervisor.send_signal(signal.SIGSTOP)  # It cannot start a replacement.
            for process in psutil.Process(supervisor.pid).children():
                with suppress(psutil.NoSuchProcess):
                    process.kill()
                wait_for_exit(process.pid)
            job = report.enqueue()
            supervisor.send_signal(signal.SIGCONT)
            assert job.result(WAIT_TIMEOUT_S) == "shop"
        finally:
            supervisor.send_signal(signal.SIGCONT)
            supervisor.terminate()
    assert not has_worker(state_dir.path)
    stop_servers(state_dir)


@pytest.mark.slow
def test_each_virtual_environment_has_its_own_server(tmp_path: Path) -> None:
    for name in ("shop", "blog"):
        venv.create(tmp_path / name / ".venv", symlinks=True)
        (tmp_path / name / "tasks.py").write_text(PROJECT.format(name=name))
        [packages] = (tmp_path / name).glob(".venv/lib/*/site-packages")
        (packages / "shared.pth").write_text("\n".join(filter(None, [*sys.path, *site.getsitepackages()])))

    with TemporaryDirectory(prefix="emq") as home, ExitStack() as stack:
        environ = environ_without_settings() | {"HOME": home, "XDG_STATE_HOME": home}

        def find_state_dirs() -> list[Path]:
            return [lock.parent for lock in Path(home).rglob("worker-0.lock")]

        def start_worker(name: str) -> subprocess.Popen[bytes]:
            command = [".venv/bin/python", "-m", "echomq", "worker", "tasks:app", "--single-process"]
            running = sum(map(has_worker, find_state_dirs()))
            worker = stack.enter_context(subprocess.Popen(command, cwd=tmp_path / name, env=environ))
            stack.callback(worker.kill)
            wait_until(lambda: sum(map(has_worker, find_state_dirs())) > running)
            return worker

        def ask(name: str) -> subprocess.CompletedProcess[str]:
            command = [".venv/bin/python", "-c", "from tasks import report; print(report.enqueue().result(30))"]
            return subprocess.run(
                command, cwd=tmp_path / name, env=environ, capture_output=True, text=True, check=False
            )

        stack.callback(lambda: stop_servers(*map(StateDir, find_state_dirs())))
        start_worker("shop")
        assert "no worker" in ask("blog").stderr
        blog = start_worker("blog")
        assert (ask("blog").stdout, ask("shop").stdout) == ("blog\n", "shop\n")
        blog.kill()
        blog.wait()
        assert "no worker" in ask("blog").stderr
