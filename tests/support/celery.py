"""Runs the Celery applications in tests/integration/celery/project on `echomq worker`."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from celery import Celery

from echomq import EchoMQ
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

__all__ = ["PROJECT", "CeleryProject", "CeleryWorker", "celery_project"]

PROJECT: Final = Path(__file__).parents[1] / "integration" / "celery" / "project"


class CeleryWorker:
    """A running `echomq worker`."""

    def __init__(self, process: "subprocess.Popen[bytes]", log: Path) -> None:
        self.process = process
        self._log = log

    @property
    def log(self) -> str:
        return self._log.read_text()

    def wait_for_log(self, text: str) -> None:
        wait_until(lambda: text in self.log or self.process.poll() is not None)
        assert text in self.log

    def stop(self) -> int:
        """Shut down gracefully and return the exit code."""
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(WAIT_TIMEOUT_S)


class CeleryProject:
    """The settings of an application, and a producer that has them but knows its tasks only by name.

    Attributes:
        celery: The producer.
        mq: An echomq client for the same server.
    """

    def __init__(self, settings: dict[str, Any], mq: EchoMQ) -> None:
        self.settings = settings
        self.mq = mq
        self.celery = Celery("producer", set_as_current=False)
        self.celery.conf.update(settings)

    def call(self, name: str, *args: object, **options: Any) -> Any:
        """Run a task and return its result."""
        return self.celery.send_task(name, args, **options).get(WAIT_TIMEOUT_S)

    @contextmanager
    def worker(self, *flags: str, target: str = "shop:app", **settings: Any) -> Iterator[CeleryWorker]:
        """Run a worker, without waiting for it to start. Its log is printed at the end."""
        environ = {**os.environ, "CELERY_SETTINGS": json.dumps(self.settings | settings)}
        command = [sys.executable, "-m", "echomq", "worker", target, *flags]
        with (
            tempfile.NamedTemporaryFile() as log,
            subprocess.Popen(command, cwd=PROJECT, env=environ, stdout=log, stderr=log) as process,
        ):
            worker = CeleryWorker(process, Path(log.name))
            try:
                yield worker
            finally:
                process.kill()  # The other processes exit with it.
                print(worker.log)


@contextmanager
def celery_project(server: RealServer, **settings: Any) -> Iterator[CeleryProject]:
    """Use a server as the broker and as the result backend."""
    defaults = {
        "broker_transport": "echomq.contrib.celery:Transport",
        "broker_url": server.url,
        "result_backend": server.url.replace("unix://", "redis+socket://"),
        "worker_concurrency": 2,
    }
    with EchoMQ(server.url) as mq:
        project = CeleryProject(defaults | settings, mq)
        with project.celery:
            yield project
