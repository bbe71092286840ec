"""Counts the calls of echomq's functions for each job that `echomq job list` prints."""

import io
from collections import Counter
from contextlib import redirect_stdout
from types import FrameType
from typing import Any

from echomq import EchoMQ
from echomq.cli.commands.job.listing import list_jobs
from tests.support.servers import valkey_server
from tools.budgets.measure import Breakdown, profiled
from tools.budgets.process_task import INLINED_SINCE_PYTHON_3_12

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
    calls = Counter[str]()

    def profile(frame: FrameType, event: str, _: object) -> None:
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        # The connector's calls depend on the pieces in which a reply arrives.
        is_counted = module.startswith("echomq.") and not module.startswith("echomq.connector.")
        if event == "call" and is_counted and code.co_name not in INLINED_SINCE_PYTHON_3_12:
            calls[f"{module}:{code.co_qualname}"] += 1

    with redirect_stdout(io.StringIO()), profiled(profile):
        list_jobs([queue], url=url)
    return {name: count / JOBS for name, count in sorted(calls.items())}
