"""The server, workers and producer of `echomq demo --dashboard`.

The demo has a server of its own. That makes every action on the dashboard harmless, and the cleanup complete. The
workers and the server also stop if the demo is killed.
"""

import contextlib
import itertools
import os
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from echomq.app import EchoMQ
from echomq.cli.demo.scenario import defer_signals, remove_stale_directories, scratch_directory
from echomq.cli.demo.traffic import Traffic
from echomq.cli.output import notice
from echomq.embedded import acquire
from echomq.embedded.locks import is_held
from echomq.embedded.paths import ServerPaths
from echomq.errors import EchoMQError
from echomq.worker import WorkerOptions
from echomq.worker.runtime import main as supervisor
from echomq.worker.runtime.config import RuntimeConfig
from echomq.worker.subprocesses import ChildInterpreter, Launch, exit_with_parent

_WORKER_QUEUES: Final = ({"orders": 3, "emails": 2, "webhooks": 2}, {"webhooks": 2, "media": 2, "reports": 1})
_KEEP_DEAD_S: Final = 3600
_LINGER_MS: Final = 250
_STOP_TIMEOUT_S: Final = 10.0


@contextlib.contextmanager
def live_shop() -> Iterator[tuple[EchoMQ, str]]:
    """Run the simulated shop during the block. Yield a client for its server, and the server's URL."""
    remove_stale_directories()
    stack = contextlib.ExitStack()
    try:
        directory = stack.enter_context(scratch_directory())
        stack.callback(_wait_for_server_exit, directory)
        url = stack.enter_context(acquire(directory, linger_ms=_LINGER_MS)).url
        for queues in _WORKER_QUEUES:
            stack.enter_context(_worker(url, queues))
        app = stack.enter_context(EchoMQ(url, environ={}))
        stack.enter_context(_producer(Traffic(app)))
        yield app, url
    finally:
        with defer_signals():
            stack.close()


def run_worker(config_json: str, socket_fd: int, liveness_fd: int) -> int:
    """Run the supervisor of `echomq worker` in this process until the demo exits."""
    os.close(socket_fd)
    exit_with_parent(liveness_fd)
    return supervisor.main(config_json)


@contextlib.contextmanager
def _worker(url: str, queues: Mapping[str, int]) -> Iterator[None]:
    config = RuntimeConfig(
        app="echomq.cli.demo.shop:app",
        queues=queues,
        options=WorkerOptions(dead_ttl=_KEEP_DEAD_S),
        log_level="critical",  # The simulated failures would look like failures of the demo.
    )
    environ = {name: value for name, value in os.environ.items() if not name.startswith("ECHOMQ_")}
    arguments = {"config_json": msgspec.json.encode(config).decode()}
    child = ChildInterpreter(run_worker, "echomq demo worker", arguments, launch=Launch({**environ, "ECHOMQ_URL": url}))
    with child.popen, child.socket, child.liveness_pipe:  # Closing the pipe kills the worker.
        yield


@contextlib.contextmanager
def _producer(traffic: Traffic) -> Iterator[None]:
    stop = threading.Event()

    def produce() -> None:
        for second in itertools.count():
            try:
                traffic.tick(second)
            except EchoMQError as error:
                notice(f"cannot enqueue: {error}")
            if stop.wait(1):
                return

    traffic.start()
    thread = threading.Thread(target=produce, name="echomq-demo-producer")
    with defer_signals():  # The thread inherits the mask, so it cannot receive a signal that the cleanup defers.
        thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _wait_for_server_exit(directory: Path) -> None:
    """Wait until the server has stopped writing. If another client keeps it running, it stops with its directory."""
    lock, deadline = ServerPaths.for_state_dir(directory).daemon_lock, time.monotonic() + _STOP_TIMEOUT_S
    while is_held(lock) and time.monotonic() < deadline:
        time.sleep(0.02)
