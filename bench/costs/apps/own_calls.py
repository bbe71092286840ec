"""echomq's work that needs no worker command: tests, inspection, the CLI and the dashboard."""

import asyncio
import contextlib
import functools
import io
import sys
import time
from collections.abc import Callable
from typing import Any

import httpx
from peers.workload import URL
from pydantic import TypeAdapter

from costs.apps import shared
from costs.apps.shared import Work, done, each
from costs.cases import Case
from costs.values import Value
from echomq import EchoMQ, Fail, Worker
from echomq.cli import main
from echomq.dashboard import Dashboard
from echomq.testing import memory_app

DEAD_JOBS = 100

app = EchoMQ(URL)
stack = contextlib.ExitStack()


@app.task(name="import_rows", tags=["order:{number}"], executor="thread")
def import_rows(number, rows):
    raise Fail("the rows are invalid")


def _repeat(call: Callable[[], object], prepare: Callable[[int], object] = shared.do_nothing) -> Work:
    """Repeat a call, which returns whether it had the expected outcome."""

    def checked(number: int) -> None:
        assert call()
        done(number)

    return Work(each(checked).send, prepare=prepare)


def pydantic_alone(case: Case) -> Work:
    adapter: TypeAdapter[Any] = TypeAdapter(case.value.annotation)

    def dump_and_load() -> object:
        text = adapter.dump_json(case.value.content)
        return adapter.validate_json(text) and adapter.validate_json(text)

    return _repeat(dump_and_load)


def _in_test(case: Case, *, is_eager: bool) -> Work:
    """Give each round a new in-memory server, like a test."""
    task, tests = app.task(name=case.task_name)(shared.receiver(case.value)), []

    def start_test(_: int) -> None:
        stack.close()
        tests[:] = [stack.enter_context(memory_app(app, eager=is_eager))]

    send = each(lambda number: task.enqueue(number, case.value.content)).send
    return Work(send, shared.do_nothing if is_eager else lambda jobs: tests[0].drain(limit=len(jobs) + 1), start_test)


def eager(case: Case) -> Work:
    return _in_test(case, is_eager=True)


def drained(case: Case) -> Work:
    return _in_test(case, is_eager=False)


@functools.cache
def _store_jobs(value: Value, count: int) -> Any:
    """Leave `count` pending jobs in the default queue, and some dead ones in another. Return the first handle."""
    for number in range(DEAD_JOBS):
        import_rows.options(queue="failing").enqueue(-number, value.content)
    with Worker(app, queues=["failing"]):
        while app.inspector().count("queue:failing state:dead") < DEAD_JOBS:
            time.sleep(0.05)
    return import_rows.enqueue_many([(number, value.content) for number in range(count)])[0]


def _on_stored_jobs(case: Case, call: Callable[[], object]) -> Work:
    return _repeat(call, lambda _: _store_jobs(case.value, case.size))


def status(case: Case) -> Work:
    return _on_stored_jobs(case, lambda: _store_jobs(case.value, case.size).status().state == "pending")


def search(case: Case, query: str) -> Work:
    return _on_stored_jobs(case, lambda: app.inspector().jobs(query).jobs)


def command(case: Case, line: str, shows: str = "import_rows") -> Work:
    """Call the command's entry point in this process, which leaves out the start of Python and the imports."""

    def run() -> bool:
        sys.argv = ["echomq", *line.split(), "--url", URL]
        with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.suppress(SystemExit):
            main.run()
        return shows in output.getvalue()

    return _on_stored_jobs(case, run)


def page(case: Case, path: str, shows: str = "import_rows") -> Work:
    transport, runner = httpx.ASGITransport(Dashboard(app, auth="none")), asyncio.Runner()
    client = httpx.AsyncClient(transport=transport, base_url="http://localhost", follow_redirects=True)
    return _on_stored_jobs(case, lambda: shows in runner.run(client.get(path)).raise_for_status().text)


def _on_new_jobs(case: Case, call: Callable[[str, int], object]) -> Work:
    """Make one call on a queue that has as many new jobs as the round asks for."""
    queues = [""]

    def fill(count: int) -> None:
        queues[0] = f"queue-{time.monotonic_ns()}"
        import_rows.options(queue=queues[0]).enqueue_many([(number, case.value.content) for number in range(count)])

    def send(count: int) -> None:
        assert call(queues[0], count)
        each(done).send(count)

    return Work(send, prepare=fill)


def scan(case: Case) -> Work:
    return _on_new_jobs(case, lambda queue, _: app.inspector().count(f"queue:{queue} state:pending number=0") == 1)


def bulk_cancel(case: Case) -> Work:
    return _on_new_jobs(case, lambda queue, count: app.bulk().cancel(f"queue:{queue} state:pending").changed == count)


def add_schedule(_: Case) -> Work:
    message = import_rows.message(0, None)
    return _repeat(lambda: app.schedule(f"report-{time.monotonic_ns()}", message, cron="0 8 * * MON"))


WORK = shared.declare(globals(), with_options=True)
