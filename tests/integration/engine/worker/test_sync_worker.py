"""Running a worker from code that has no event loop."""

import threading
from typing import NoReturn

import pytest

from echomq import EchoMQ, Worker
from echomq.errors import UsageError
from tests.support.servers import RealServer


def answer() -> int:
    return 42


def test_run_blocks_until_the_worker_stops(server: RealServer, queue: str) -> None:
    with EchoMQ(server.url, queue=queue) as app:
        handle = app.task(answer).enqueue()
        Worker(app, max_jobs=1).run()
        assert handle.result(timeout=0) == 42


def test_with_block_runs_the_worker_in_a_thread(server: RealServer, queue: str) -> None:
    with EchoMQ(server.url, queue=queue) as app:
        task, worker = app.task(answer), Worker(app)
        with worker:
            pass
        with worker:
            assert task.enqueue().result(timeout=30) == 42
            with pytest.raises(UsageError, match="already running"), worker:
                pass
        assert "echomq worker" not in [thread.name for thread in threading.enumerate()]


def test_with_block_raises_the_error_of_a_crashed_worker(server: RealServer) -> None:
    app = EchoMQ(server.url)
    app.task(answer)

    @app.lifespan
    def broken() -> NoReturn:
        raise LookupError

    with app, pytest.raises(LookupError), Worker(app):
        pass
