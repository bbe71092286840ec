"""`AsyncResultWaiter` against a fake server."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from echomq._utils.errors import NoPermissionError, WrongTypeError
from echomq.connector.aio.pubsub import MessageHandler
from echomq.engine.session.results import async_waiter
from echomq.engine.session.results.async_waiter import AsyncResultWaiter
from echomq.errors import ClosedError, EchoMQError, OutcomeUnknownError
from echomq.protocol import Failed, Finished, Gone
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.records import Removed
from echomq.protocol.keys import QueueKeys

MAIL, WEB = QueueKeys("mail"), QueueKeys("web")
JOBS = [JobId.from_snowflake(number) for number in range(1, 3_001)]
WAITING = [b"waiting", b"pending", b"0"]


@dataclass
class FakeServer:
    """Stands in for both the connection manager and the pub/sub connection."""

    replies: dict[JobId, Any] = field(default_factory=dict)
    errors: list[EchoMQError] = field(default_factory=list)
    queried: list[list[JobId]] = field(default_factory=list)
    trips: int = 0
    generation: int = 1
    channels: dict[bytes, MessageHandler] = field(default_factory=dict)
    subscribe_error: EchoMQError | None = None
    disconnect_handlers: list[Callable[[], None]] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def create_waiter(self) -> AsyncResultWaiter:
        fake = cast("Any", self)
        return AsyncResultWaiter(fake, fake)

    async def run_all[T](self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        self.trips += 1
        self.changed.set()
        results: list[T | EchoMQError] = []
        for call in calls:
            args: list[object] = list(call.args[1:]) or [call.subject]  # get_result has no id argument.
            job_ids = [arg for arg in args if isinstance(arg, JobId)]
            self.queried.append(job_ids)
            if self.errors:
                results.append(self.errors.pop(0))
                continue
            replies = [self.replies.get(job_id, WAITING) for job_id in job_ids]
            results.append(call.decode(replies if call.transition.name == "watch_many" else replies[0]))
        return results

    async def wait_for_trips(self, trips: int) -> None:
        async with asyncio.timeout(20):
            while self.trips < trips:
                self.changed.clear()
                await self.changed.wait()

    def add_handler(self, channel: bytes, handler: MessageHandler) -> None:
        self.channels[channel] = handler

    def add_disconnect_handler(self, handler: Callable[[], None]) -> None:
        self.disconnect_handlers.append(handler)

    def remove_disconnect_handler(self, handler: Callable[[], None]) -> None:
        self.disconnect_handlers.remove(handler)

    async def subscribe(self) -> int:
        await asyncio.sleep(0)
        if self.subscribe_error is not None:
            raise self.subscribe_error
        return self.generation

    def publish(self, message: bytes) -> None:
        for handler in self.channels.values():
            handler(message)


def start_wait(waiter: AsyncResultWaiter, keys: QueueKeys, job: JobId) -> "asyncio.Future[Any]":
    return asyncio.ensure_future(waiter.wait(keys, job))


async def test_concurrent_waits_share_one_round_trip() -> None:
    server = FakeServer()
    waiter = server.create_waiter()
    tasks = [start_wait(waiter, MAIL, job) for job in JOBS[:2_500]] + [
        start_wait(waiter, WEB, job) for job in JOBS[:10]
    ]
    server.replies = {job: [b"gone"] for job in JOBS}
    assert await asyncio.gather(*tasks) == [Gone(job) for job in [*JOBS[:2_500], *JOBS[:10]]]
    assert server.trips == 1
    assert sorted(map(len, server.queried)) == [10, 500, 1_000, 1_000]
    assert len(server.channels) == 2


async def test_waits_for_the_same_job_share_one_check() -> None:
    server = FakeServer()
    waiter = server.create_waiter()
    tasks = [start_wait(waiter, MAIL, JOBS[0]) for _ in range(5)]
    await server.wait_for_trips(1)
    server.publish(b'{"event":"completed","job":"%b","attempts":2,"completed_at":7}\n"x"' % JOBS[0].encode())
    assert await asyncio.gather(*tasks) == [Finished(JOBS[0], b'"x"', 2, 7)] * 5
    assert server.queried == [[JOBS[0]]]


async def test_wait_started_just_after_notification_checks_again() -> None:
    server = FakeServer()
    waiter = server.create_waiter()
    first = start_wait(waiter, MAIL, JOBS[0])
    await server.wait_for_trips(1)
    server.replies = {JOBS[0]: [b"dead", b"no paper", b"1"]}
    late = start_wait(waiter, MAIL, JOBS[0])  # Starts after the notification, but before the first waiter resumes.
    server.publish(b'{"event":"dead","job":"%b","attempts":1}\nno paper' % JOBS[0].encode())
    async with asyncio.timeout(10):  # Shorter than the recheck interval.
        assert await first == await late == Failed(JOBS[0], "no paper", 1)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (b'{"event":"dead","job":"%b","attempts":1}\nno paper', Failed(JOBS[0], "no paper", 1)),
        (b'{"event":"removed","job":"%b"}', Removed(JOBS[0])),
    ],
)
async def test_delivers_terminal_state_and_ignores_other_messages(message: bytes, expected: Any) -> None:
    server = FakeServer()
    task = start_wait(server.create_waiter(), MAIL, JOBS[0])
    await server.wait_for_trips(1)
    for unrelated in (
        b"",
        b"{",
        b'{"event":"completed"}',
        b'{"event":"new","job":"%b"}' % JOBS[0].encode(),
        message % JOBS[1].encode(),
    ):
        server.publish(unrelated)
    server.publish(message % JOBS[0].encode())
    server.publish(message % JOBS[0].encode())  # Duplicates are harmless.
    assert await task == expected


async def test_retries_transient_errors_and_raises_others() -> None:
    server = FakeServer(errors=[OutcomeUnknownError("x", idempotent=True, reason="it broke")])
    waiter = server.create_waiter()
    task = start_wait(waiter, MAIL, JOBS[0])
    server.replies = {JOBS[0]: [b"completed", b"1", b"1", b"7"]}
    async with asyncio.timeout(10):  # Shorter than the recheck interval.
        assert await task == Finished(JOBS[0], b"1", 1, 7)
    assert server.trips == 2

    server.errors = [NoPermissionError("NOPERM no", operation="watch_many")]
    server.replies = {}
    rejected, other = start_wait(waiter, MAIL, JOBS[1]), start_wait(waiter, WEB, JOBS[2])
    with pytest.raises(NoPermissionError):
        await rejected
    server.publish(b'{"event":"removed","job":"%b"}' % JOBS[2].encode())
    assert await other == Removed(JOBS[2])


async def test_corrupt_job_does_not_affect_others() -> None:
    server = FakeServer(replies={JOBS[0]: [b"broken"], JOBS[1]: [b"gone"]})
    waiter = server.create_waiter()
    corrupt, gone = start_wait(waiter, MAIL, JOBS[0]), start_wait(waiter, MAIL, JOBS[1])
    assert await gone == Gone(JOBS[1])
    with pytest.raises(WrongTypeError):
        await corrupt


async def test_jobs_missing_from_a_reply_are_checked_again() -> None:
    class TruncatingServer(FakeServer):
        async def run_all[T](self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
            replies = await super().run_all(calls)
            return [verdict[:1] if isinstance(verdict, tuple) else verdict for verdict in replies]  # type: ignore[misc]

    server = TruncatingServer(replies={job: [b"gone"] for job in JOBS})
    waiter = server.create_waiter()
    assert len(await asyncio.gather(*(start_wait(waiter, MAIL, job) for job in JOBS[:3]))) == 3
    assert [len(queried) for queried in server.queried] == [3, 2, 1]


async def test_rechecks_after_reconnect() -> None:
    server = FakeServer()
    waiter = server.create_waiter()
    tasks = [start_wait(waiter, MAIL, job) for job in JOBS[:2]]
    await server.wait_for_trips(1)
    server.generation, server.replies = 2, {job: [b"gone"] for job in JOBS}
    for handler in server.disconnect_handlers:
        handler()
    await asyncio.gather(*tasks)
    assert server.queried == [JOBS[:2], JOBS[:2]]


async def test_rechecks_periodically(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(async_waiter, "RECHECK_INTERVAL_S", 0.01)
    server = FakeServer()
    task = start_wait(server.create_waiter(), MAIL, JOBS[0])
    await server.wait_for_trips(3)
    server.replies = {JOBS[0]: [b"gone"]}
    assert await task == Gone(JOBS[0])


async def test_polls_if_subscribe_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    server = FakeServer(subscribe_error=NoPermissionError("NOPERM no", operation="subscribe"))
    waiter = server.create_waiter()
    tasks = [start_wait(waiter, MAIL, job) for job in JOBS[:2]]
    await server.wait_for_trips(3)
    assert server.queried[:2] == [[JOBS[0]], [JOBS[1]]], "polling uses get_result, one job per call"
    server.replies = {job: [b"gone"] for job in JOBS}
    await asyncio.gather(*tasks)
    assert [record.levelname for record in caplog.records] == ["WARNING"]


async def test_closed_session_fails_all_waiters() -> None:
    server = FakeServer(subscribe_error=ClosedError("this EchoMQ was closed"))
    waiter = server.create_waiter()
    tasks = [start_wait(waiter, MAIL, job) for job in JOBS[:3]]
    for task in tasks:
        with pytest.raises(ClosedError):
            await task
    assert server.disconnect_handlers == []


async def test_background_task_runs_only_while_there_are_waiters() -> None:
    server = FakeServer()
    waiter = server.create_waiter()
    before = len(asyncio.all_tasks())
    for trips in (1, 2):
        tasks = [start_wait(waiter, MAIL, job) for job in JOBS[:3]]
        await server.wait_for_trips(trips)
        assert len(asyncio.all_tasks()) == before + 4
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        for _ in range(5):
            await asyncio.sleep(0)
        assert len(asyncio.all_tasks()) == before
    assert server.disconnect_handlers == []
