"""A bulk enqueue that fails partway reports what was enqueued, so that the rest can be retried safely."""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

from echomq import ConnectionOptions, EchoMQ, OutcomeUnknownError, PartialEnqueueError
from echomq._utils.errors import WrongTypeError
from echomq.protocol import NewJob
from echomq.protocol.queries.records import StoredJob
from echomq.tasks import Task
from tests.faults.connector.scripted_server import Script, scripted_server
from tests.integration.engine.producer.test_enqueue_retry import lose_reply, lose_request, proxy
from tests.support.servers import RealServer, valkey_server

BATCH_SIZE = 780
TOTAL = 3 * BATCH_SIZE
OPTIONS = ConnectionOptions(reply_timeout=60)  # The proxy is slow.
MARKER = b'"note"'  # Appears in every payload.


@pytest.fixture(scope="module")
def server() -> Iterator[RealServer]:
    """Keeps its scripts. Calls that got NOSCRIPT would be resent on the next connection, and change the counts."""
    with valkey_server(exclusive=True) as started:
        yield started


def disconnect_after(server: RealServer, calls: int, *, is_applied: bool = False) -> Script:
    """Proxy to a real server, and disconnect after this many enqueue calls.

    With `is_applied`, the next call still reaches the server and only its reply is lost.
    """
    numbers = itertools.count()

    def is_past_the_limit(command: list[bytes]) -> bool:
        is_enqueue = command[0] in (b"EVALSHA", b"EVAL") and any(MARKER in arg for arg in command[-4:])
        return is_enqueue and next(numbers) >= calls

    return proxy(server, lose_reply if is_applied else lose_request, when=is_past_the_limit)


def define_note(app: EchoMQ, queue: str) -> Task[..., None]:
    @app.task(name="note", queue=queue)
    async def note(number: int) -> None: ...

    return note


Items = Callable[[Task[..., None]], Sequence[Any]]
SCENARIOS: dict[str, tuple[Items, int, int]] = {
    # The items to enqueue, the number of calls before the disconnect, and the jobs per call.
    "tuples": (lambda note: [(number,) for number in range(TOTAL)], 1, BATCH_SIZE),
    "messages": (lambda note: [note.options(lane="a").message(number) for number in range(TOTAL)], 2, BATCH_SIZE),
    "later": (lambda note: [note.options(delay=60).message(number) for number in range(TOTAL // 10)], 130, 1),
}


@pytest.mark.slow
@pytest.mark.parametrize("is_applied", [False, True], ids=["not-sent", "reply-lost"])
@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_remaining_messages_can_be_enqueued_after_disconnect(
    server: RealServer, queue: str, scenario: str, is_applied: bool
) -> None:
    items, calls, batch_size = SCENARIOS[scenario]
    with scripted_server(disconnect_after(server, calls, is_applied=is_applied), proxy(server)) as peer:
        async with EchoMQ(peer.url, connection=OPTIONS, enqueue_retry_timeout=0) as app:
            note = define_note(app, queue)
            inputs = items(note)
            total = len(inputs)
            with pytest.raises(PartialEnqueueError, match=f"{calls * batch_size} of {total} jobs") as caught:
                await note.aenqueue_many(inputs)
            error = caught.value
            assert isinstance(error.cause, OutcomeUnknownError)
            assert error.__cause__ is error.cause
            confirmed = [handle for handle in error.results if handle is not None]
            assert (len(error.results), len(confirmed), len(error.remaining)) == (
                total,
                calls * batch_size,
                total - calls * batch_size,
            )

            remaining = await note.aenqueue_many(error.remaining)
            duplicates = min(batch_size, len(remaining)) if is_applied else 0
            assert sum(not handle.is_new for handle in remaining) == duplicates
            retried = iter(remaining)
            handles = [handle or next(retried) for handle in error.results]
            rows = [await app.ajobs(queue).get_job(handle.job_id) for handle in handles[:: total // 50]]
            numbers = [
                app.registry.decode(row.payload).to_call_args({})[1] for row in rows if isinstance(row, StoredJob)
            ]
            assert numbers == [{"number": number} for number in range(0, total, total // 50)], "ids must match payloads"
            counts = await app.ajobs(queue).counts()
            assert counts["pending"] + counts["schedule"] + (await app.alanes(queue).depth("a")) == total


@pytest.mark.slow
def test_remaining_raw_jobs_can_be_enqueued_after_disconnect(server: RealServer, queue: str) -> None:
    with (
        scripted_server(disconnect_after(server, 1), proxy(server)) as peer,
        EchoMQ(peer.url, connection=OPTIONS, enqueue_retry_timeout=0) as app,
    ):
        jobs = app.jobs(queue)
        payloads = [MARKER + b"%d" % number for number in range(TOTAL)]
        with pytest.raises(PartialEnqueueError) as caught:
            jobs.enqueue_many(payloads)
        remaining = caught.value.remaining
        assert Counter(map(type, remaining)) == {NewJob: TOTAL - BATCH_SIZE}
        assert {job.payload for job in remaining} < set(payloads)
        assert len(jobs.enqueue_many(remaining)) == len(remaining)
        assert jobs.counts()["pending"] == TOTAL


async def test_original_error_is_raised_if_nothing_was_enqueued(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        jobs, note = app.ajobs(queue), define_note(app, queue)
        server.execute("SET", jobs.keys.pending.decode(), "no set")
        try:
            for items in ([(1,)] * TOTAL, [note.options(lane="a").message(1), note.message(1)]):
                with pytest.raises(WrongTypeError):
                    await note.aenqueue_many(items)
        finally:
            server.execute("DEL", jobs.keys.pending.decode())


async def test_failure_on_one_queue_keeps_the_results_of_the_others(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        note, broken = define_note(app, queue), f"{queue}-broken"
        server.execute("SET", app.ajobs(broken).keys.pending.decode(), "no set")
        with pytest.raises(PartialEnqueueError) as caught:
            await note.aenqueue_many([(1,), note.options(queue=broken).message(2), (3,)])
        assert [handle and handle.queue for handle in caught.value.results] == [queue, None, queue]

        server.execute("DEL", app.ajobs(broken).keys.pending.decode())
        await note.aenqueue_many(caught.value.remaining)
        assert [(await app.ajobs(name).counts())["pending"] for name in (queue, broken)] == [2, 1]
