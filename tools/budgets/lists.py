"""Counts the calls of echomq's functions for each job that `echomq job list` prints."""

import io
from contextlib import redirect_stdout
from typing import Any

from echomq import EchoMQ
from echomq.cli.commands.job.listing import list_jobs
from tests.support.servers import valkey_server
from tools.budgets.measure import Breakdown, count_calls

LISTS_SCENARIO = "job-list"
JOBS = 10
ROWS = [{"id": number, "name": f"User {number}", "email": f"user{number}@example.com"} for number in range(4000)]
ARGUMENTS: dict[str, object] = {
    "small": 123456,
    "rows_90kb": ROWS[:1400],  # Small enough to be searched for secrets that the start may quote.
    "rows_260kb": ROWS,
    "text_260kb": "Note: see https://example.com/orders?page=2 for it. " * 5000,
}


def measure_lists() -> Breakdown:
    """Return the calls per job, by the kind of argument and then by function."""
    with valkey_server() as server, EchoMQ(server.url, environ={}) as app:

        @app.task(name="load")
        def load(data: Any) -> None: ...

        for queue, argument in ARGUMENTS.items():
            load.options(queue=queue).enqueue_many([(argument,)] * JOBS)
        _count_calls(server.url, "small")  # The first list imports modules.
        return {queue: _count_calls(server.url, queue) for queue in ARGUMENTS}


def _count_calls(url: str, queue: str) -> dict[str, float]:
    with redirect_stdout(io.StringIO()):
        calls = count_calls(lambda: list_jobs([queue], url=url))
    return {name: count / JOBS for name, count in calls.items()}
