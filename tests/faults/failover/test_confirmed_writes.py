"""At "replicated", a write that a failover can undo does not succeed."""

import asyncio
import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest

from echomq import Context, Durability, EchoMQ, OutcomeUnknownError, Worker
from echomq.errors import DurabilityError
from echomq.protocol import Every, Taken
from echomq.protocol.ids import JobId
from echomq.workflows import chain
from tests.support.cli import CliResult, cli
from tests.support.connection import execute
from tests.support.failover import FailoverPair, failover_pair
from tests.support.servers import valkey_server
from tests.support.topologies import wait_until

pytestmark = pytest.mark.slow

QUEUE = "mail"
HOUR_MS = 3_600_000
PATIENT = Durability("replicated", timeout=30)
IMPATIENT = Durability("replicated", timeout=0.05)
NOT_CONFIRMED = (OutcomeUnknownError, DurabilityError)


@dataclass
class Stored:
    """What the writes act on."""

    pending: JobId
    delayed: JobId
    active: Any
    workflow: JobId


def store_jobs(app: EchoMQ) -> Stored:
    @app.task(queue=QUEUE, name="send")
    def send(number: int = 0) -> int:
        return number

    send.enqueue()
    taken = app.jobs(QUEUE).consumer.take(lease_ms=HOUR_MS, size=1)
    assert isinstance(taken, Taken)
    app.schedules(QUEUE).register("old", Every(HOUR_MS), b"x")
    workflow = chain(send.node(1), send.node()).enqueue()
    return Stored(send.enqueue().job_id, send.options(delay=3600).enqueue().job_id, taken.jobs[0], workflow.workflow_id)


def warm_up(app: EchoMQ) -> None:
    """Have a write confirmed, so that the connection sends the next one without checking for replicas first."""

    def is_confirmed() -> bool:
        try:
            app.jobs("other").resume()
        except NOT_CONFIRMED:  # The machine is busy.
            return False
        return True

    wait_until(is_confirmed, "a confirmed write")


WRITES: dict[str, Callable[[EchoMQ, Stored], object]] = {
    "cancel": lambda app, stored: app.jobs(QUEUE).cancel(stored.pending),
    "remove": lambda app, stored: app.jobs(QUEUE).remove(stored.pending),
    "erase": lambda app, stored: app.bulk().erase([stored.pending]),
    "bulk cancel": lambda app, _: app.bulk().cancel(f"queue:{QUEUE} state:delayed"),
    "move": lambda app, stored: app.bulk().move([stored.delayed], to="other"),
    "run now": lambda app, stored: app.jobs(QUEUE).promote_now(stored.delayed),
    "purge": lambda app, _: app.jobs(QUEUE).purge(),
    "pause": lambda app, _: app.jobs(QUEUE).pause(),
    "pause a lane": lambda app, _: app.lanes(QUEUE).pause("acme"),
    "pause a task": lambda app, _: app.jobs(QUEUE).pause_task("send"),
    "limit": lambda app, _: app.jobs(QUEUE).set_limits(concurrency=1),
    "add a schedule": lambda app, _: app.schedules(QUEUE).register("new", Every(HOUR_MS), b"x"),
    "pause a schedule": lambda app, _: app.schedules(QUEUE).pause("old"),
    "remove a schedule": lambda app, _: app.schedules(QUEUE).remove("old"),
    "cancel a workflow": lambda app, stored: app.workflow_handle(stored.workflow, queue=QUEUE).cancel(),
    "complete": lambda app, stored: app.jobs(QUEUE).consumer.complete(stored.active.job_id, stored.active.token),
    "claim": lambda app, _: app.jobs(QUEUE).consumer.claim(lease_ms=HOUR_MS),
    "take": lambda app, _: app.jobs(QUEUE).consumer.take(lease_ms=HOUR_MS, size=1),
    "marker": lambda app, _: app.shared().add_markers("revoked", ["a"]),
    "election": lambda app, _: app.shared().campaign("beat", "me", ttl=60),
}


@pytest.fixture(scope="module")
def shared_pair(server_arguments: tuple[str, ...]) -> Iterator[FailoverPair]:
    with failover_pair(*server_arguments) as started:
        yield started


@pytest.mark.sample(12)
@pytest.mark.parametrize("name", WRITES)
def test_write_fails_until_the_replica_has_it(shared_pair: FailoverPair, name: str) -> None:
    pair, write = shared_pair, WRITES[name]
    pair.primary.execute("FLUSHALL")
    with (
        EchoMQ(pair.url, durability=PATIENT) as patient,
        EchoMQ(pair.url, durability=IMPATIENT, enqueue_retry_timeout=0) as app,
    ):
        stored = store_jobs(patient)
        warm_up(app)
        pair.replica.freeze()
        try:
            with pytest.raises(OutcomeUnknownError):
                write(app, stored)
            with pytest.raises(NOT_CONFIRMED):  # It may find its work done, which is not confirmed either.
                write(app, stored)
        finally:
            pair.replica.thaw()
        write(patient, stored)


def test_cancellation_fails_if_a_failover_can_undo_it_and_otherwise_holds(pair: FailoverPair) -> None:
    async def cancel(job_id: JobId) -> None:
        async with EchoMQ(pair.url, durability=IMPATIENT) as app:
            await app.ajobs(QUEUE).cancel(job_id)

    with EchoMQ(pair.url, durability=PATIENT) as app:
        jobs = app.jobs(QUEUE)
        early, late = jobs.enqueue(b"1").job_id, jobs.enqueue(b"2").job_id
        jobs.cancel(early)
    pair.detach()
    with pytest.raises(NOT_CONFIRMED):
        asyncio.run(cancel(late))
    pair.promote()
    with EchoMQ(pair.url) as app:
        taken = app.jobs(QUEUE).consumer.take(lease_ms=HOUR_MS, size=10)
    assert isinstance(taken, Taken)
    assert [job.job_id for job in taken.jobs] == [late]


def test_command_waits_for_the_level_in_the_environment(pair: FailoverPair) -> None:
    with EchoMQ(pair.url) as app:
        jobs = app.jobs(QUEUE)
        first, second = jobs.enqueue(b"1").job_id, jobs.enqueue(b"2").job_id

        def cancel(job_id: JobId) -> CliResult:
            return cli(f"job cancel {job_id}", code=None, ECHOMQ_URL=pair.url, ECHOMQ_DURABILITY="replicated")

        cancel(first)
        assert jobs.counts()["pending"] == 1
        pair.detach()
        assert "replica" in cancel(second).stderr
        assert jobs.get_state(second) == "pending"


def test_command_adopts_the_level_of_the_workers(pair: FailoverPair) -> None:
    async def handler(_: Context) -> None: ...

    with EchoMQ(pair.url, durability=PATIENT) as app:
        job_id = app.jobs(QUEUE).enqueue(b"1").job_id
        worker = Worker.raw(app, "other", handler)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(asyncio.run, worker.arun())
            try:
                wait_until(app.inspector().workers)
                pair.detach()
                assert "replica" in cli(f"job cancel {job_id}", code=1, ECHOMQ_URL=pair.url).stderr
                assert app.jobs(QUEUE).get_state(job_id) == "pending"
                cli(f"job cancel {job_id}", ECHOMQ_URL=pair.url, ECHOMQ_DURABILITY="memory")
            finally:
                worker.stop()


def test_reads_and_renewals_work_without_replicas(server_arguments: tuple[str, ...]) -> None:
    with valkey_server(*server_arguments) as server, EchoMQ(server.url) as plain:
        stored = store_jobs(plain)
        with EchoMQ(server.url, durability=IMPATIENT, shards="stored") as app:
            jobs, active = app.jobs(QUEUE), stored.active
            jobs.consumer.extend(active.job_id, active.token, lease_ms=HOUR_MS)
            jobs.consumer.update_progress(active.job_id, b"half", token=active.token)
            jobs.reap()
            jobs.promote()
            assert app.bulk().move(f"queue:{QUEUE}", to="other", dry_run=True).selected
            assert app.bulk().erase([stored.pending], dry_run=True).selected
        for command in (
            "queue list",
            f"queue counts {QUEUE}",
            f"queue limit {QUEUE}",
            "queue memory",
            f"job show {stored.pending}",
            "schedule list",
        ):
            cli(command, ECHOMQ_URL=server.url, ECHOMQ_DURABILITY="replicated")
        assert b"cmdstat_wait" not in execute(server, "INFO", "commandstats")


def test_full_server_confirms_the_writes_that_free_memory(pair: FailoverPair) -> None:
    with EchoMQ(pair.url, durability=PATIENT) as app:
        stored = store_jobs(app)
        execute(pair.primary, "CONFIG", "SET", "maxmemory", 1)
        for name in ("complete", "cancel", "remove", "bulk cancel", "remove a schedule", "purge"):
            WRITES[name](app, stored)
        assert execute(pair.replica, "EXISTS", app.jobs(QUEUE).keys.job(stored.pending).decode()) == 0
        assert execute(pair.primary, "KEYS", "*barrier") == []


def test_doctor_reports_too_few_replicas_for_the_level(shared_pair: FailoverPair) -> None:
    def list_problems(level: str) -> set[str]:
        result = cli("doctor --json", code=None, ECHOMQ_URL=shared_pair.url, ECHOMQ_DURABILITY=level)
        return {check["check"] for check in json.loads(result.stdout)["checks"] if check["level"] == "problem"}

    assert "durability" in list_problems("replicated:2")
    assert "durability" not in list_problems("replicated")
