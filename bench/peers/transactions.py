"""Time jobs from their transactions to their completion: `python -m peers.transactions SYSTEM POSTGRES_URL JOBS [URL]`.

Both systems use their Django integration. Four threads commit an order and a job per transaction, and another process
runs ten jobs at a time. echomq's worker relays the outbox meanwhile. It prints the seconds.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction

THREADS, CONCURRENCY, WARM_UP_JOBS = 4, 10, 20
APPS = {
    "echomq": ["echomq.contrib.django"],
    "procrastinate": ["procrastinate.contrib.django"],
}


class System(NamedTuple):
    """What differs between the systems."""

    enqueue: Callable[[int], object]
    run_worker: Callable[[], object]
    has_completed: Callable[[int], bool]


def ship(order_id: int) -> None:
    """Do no work."""


def _query(statement: str, *values: object) -> bool:
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.rowcount > 0


def _echomq() -> System:
    from echomq import Worker, WorkerOptions  # noqa: PLC0415 - each system has its own environment
    from echomq.contrib.django import app  # noqa: PLC0415

    def completed() -> int:
        return app.inspector().queue_info("default").completed

    def has_completed(count: int) -> bool:
        return completed() >= earlier + count

    earlier = completed()
    task = app.task(name="ship", executor="thread")(ship)
    return System(
        task.enqueue, lambda: Worker(app, options=WorkerOptions(concurrency=CONCURRENCY)).run(), has_completed
    )


def _procrastinate() -> System:
    from procrastinate.contrib.django import app  # noqa: PLC0415

    def run_worker() -> None:
        with app.replace_connector(app.connector.get_worker_connector()):
            app.run_worker(concurrency=CONCURRENCY)

    task = app.task(name="ship")(ship)
    unfinished = "SELECT 1 FROM procrastinate_jobs WHERE status = 'todo' OR status = 'doing' LIMIT 1"
    return System(lambda order_id: task.defer(order_id=order_id), run_worker, lambda _: not _query(unfinished))


def _measure(system: System, jobs: int, *, earlier: int = 0) -> float:
    def produce(first: int) -> None:
        for order_id in range(first, jobs, THREADS):
            with transaction.atomic():
                _query("INSERT INTO orders VALUES (%s)", order_id)
                system.enqueue(order_id)

    start = time.perf_counter()
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(produce, range(THREADS)))
    while not system.has_completed(earlier + jobs):
        time.sleep(0.02)
    return time.perf_counter() - start


def main(name: str, postgres_url: str, jobs: str, url: str = "") -> None:
    """Run the producers, which start this program again as the worker."""
    host = parse_qs(urlsplit(postgres_url).query)["host"][0]
    database = {"ENGINE": "django.db.backends.postgresql", "HOST": host, "USER": "postgres", "NAME": "postgres"}
    settings.configure(INSTALLED_APPS=APPS[name], DATABASES={"default": database}, ECHOMQ={"URL": url})
    django.setup()
    system = {"echomq": _echomq, "procrastinate": _procrastinate}[name]()
    if "BENCH_WORKER" in os.environ:
        system.run_worker()
        return
    for statement in ("DROP SCHEMA public CASCADE", "CREATE SCHEMA public", "CREATE TABLE orders (id integer)"):
        _query(statement)
    call_command("migrate", verbosity=0)
    with subprocess.Popen(sys.orig_argv, env={**os.environ, "BENCH_WORKER": "1"}) as worker:
        try:
            _measure(system, WARM_UP_JOBS)
            print(_measure(system, int(jobs), earlier=WARM_UP_JOBS))
        finally:
            worker.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
