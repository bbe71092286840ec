"""The hub: what is asked, how often, and what becomes of each answer. The server is played by hand."""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, TypeVar

import pytest

from echomq.client.results import async_waiter
from echomq.client.results.async_waiter import AsyncResultWaiter
from echomq.connector.aio.pubsub import Ears, OnMessage
from echomq.errors import ClosedError, EchoMQError, NoPermissionError, OutcomeUnknownError, WrongTypeError
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Failed, Finished, Gone, Removed

A = TypeVar("A")
MAIL, WEB = QueueKeys("mail"), QueueKeys("web")
JOBS = [JobId.from_snowflake(number) for number in range(1, 3_001)]
WAITING = [b"waiting", b"pending", b"0"]


@dataclass
class Server(Ears):
    """Answers what it is asked, and tells what it is made to."""

    answers: dict[JobId, Any] = field(default_factory=dict)
    errors: list[EchoMQError] = field(default_factory=list)
    asked: list[list[JobId]] = field(default_factory=list)
    trips: int = 0
    link: int = 1
    channels: dict[bytes, OnMessage] = field(default_factory=dict)
    refusal: EchoMQError | None = None
    lost: list[Callable[[], None]] = field(default_factory=list)
    news: asyncio.Event = field(default_factory=asyncio.Event)

    async def run(self, call: Call[A]) -> A:
        raise NotImplementedError

    async def wait(self, future: "Future[None]") -> None:
        raise NotImplementedError

    async def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        self.trips += 1
        self.news.set()
        answers: list[A | EchoMQError] = []
        for call in calls:
            named: list[object] = list(call.args[1:]) or [
                call.subject
            ]  # a question about one job has it in its key alone
            jobs = [each for each in named if isinstance(each, JobId)]
            self.asked.append(jobs)
            if self.errors:
                answers.append(self.errors.pop(0))
                continue
            said = [self.answers.get(job, WAITING) for job in jobs]
            answers.append(call.decode(said if call.transition.name == "watch_many" else said[0]))
        return answers

    async def until_asked(self, trips: int) -> None:
        async with asyncio.timeout(20):
            while self.trips < trips:
                self.news.clear()
                await self.news.wait()

    def add(self, channel: bytes, on_message: OnMessage) -> None:
        self.channels[channel] = on_message

    def add_on_lost(self, on_lost: Callable[[], None]) -> None:
        self.lost.append(on_lost)

    def drop_on_lost(self, on_lost: Callable[[], None]) -> None:
        self.lost.remove(on_lost)

    async def listen(self) -> int:
        await asyncio.sleep(0)
        if self.refusal is not None:
            raise self.refusal
        return self.link

    def tell(self, message: bytes) -> None:
        for on_message in self.channels.values():
            on_message(message)


def waiting(hub: AsyncResultWaiter, keys: QueueKeys, job: JobId) -> "asyncio.Future[Any]":
    return asyncio.ensure_future(hub.wait(keys, job))


async def test_all_that_come_in_one_turn_are_asked_about_together() -> None:
    server = Server()
    hub = AsyncResultWaiter(server, server)
    tasks = [waiting(hub, MAIL, job) for job in JOBS[:2_500]] + [waiting(hub, WEB, job) for job in JOBS[:10]]
    server.answers = {job: [b"gone"] for job in JOBS}
    assert await asyncio.gather(*tasks) == [Gone(job) for job in [*JOBS[:2_500], *JOBS[:10]]]
    assert server.trips == 1
    assert sorted(map(len, server.asked)) == [10, 500, 1_000, 1_000]
    assert len(server.channels) == 2


async def test_one_job_is_asked_about_once_for_all_who_wait_for_it() -> None:
    server = Server()
    hub = AsyncResultWaiter(server, server)
    tasks = [waiting(hub, MAIL, JOBS[0]) for _ in range(5)]
    await server.until_asked(1)
    server.tell(b'{"event":"completed","job":"%b","attempts":2,"completed_at":7}\n"x"' % JOBS[0])
    assert await asyncio.gather(*tasks) == [Finished(JOBS[0], b'"x"', 2, 7)] * 5
    assert server.asked == [[JOBS[0]]]


async def test_who_comes_in_the_turn_in_which_an_end_is_told_asks_anew() -> None:
    server = Server()
    hub = AsyncResultWaiter(server, server)
    first = waiting(hub, MAIL, JOBS[0])
    await server.until_asked(1)
    server.answers = {JOBS[0]: [b"dead", b"no paper", b"3"]}
    late = waiting(hub, MAIL, JOBS[0])  # begins in the next turn, before the first one has heard
    server.tell(b'{"event":"dead","job":"%b","attempts":3}\nno paper' % JOBS[0])
    async with asyncio.timeout(10):  # long before all are asked about again
        assert await first == await late == Failed(JOBS[0], "no paper", 3)


@pytest.mark.parametrize(
    ("message", "end"),
    [
        (b'{"event":"dead","job":"%b","attempts":3}\nno paper', Failed(JOBS[0], "no paper", 3)),
        (b'{"event":"removed","job":"%b"}', Removed(JOBS[0])),
    ],
)
async def test_each_kind_of_end_is_told(message: bytes, end: Any) -> None:
    server = Server()
    task = waiting(AsyncResultWaiter(server, server), MAIL, JOBS[0])
    await server.until_asked(1)
    for strange in (b"", b"{", b'{"event":"completed"}', b'{"event":"new","job":"%b"}' % JOBS[0], message % JOBS[1]):
        server.tell(strange)
    server.tell(message % JOBS[0])
    server.tell(message % JOBS[0])  # once more, as after a repeated call
    assert await task == end


async def test_what_may_have_happened_is_asked_again_and_what_is_refused_is_raised() -> None:
    server = Server(errors=[OutcomeUnknownError("x", idempotent=True, reason="it broke")])
    hub = AsyncResultWaiter(server, server)
    task = waiting(hub, MAIL, JOBS[0])
    server.answers = {JOBS[0]: [b"completed", b"1", b"1", b"7"]}
    async with asyncio.timeout(10):  # long before all are asked about again
        assert await task == Finished(JOBS[0], b"1", 1, 7)
    assert server.trips == 2

    server.errors = [NoPermissionError("NOPERM no", operation="watch_many")]
    server.answers = {}
    refused, other = waiting(hub, MAIL, JOBS[1]), waiting(hub, WEB, JOBS[2])
    with pytest.raises(NoPermissionError):
        await refused
    server.tell(b'{"event":"removed","job":"%b"}' % JOBS[2])
    assert await other == Removed(JOBS[2])


async def test_a_row_that_is_no_hash_is_the_matter_of_its_job_alone() -> None:
    server = Server(answers={JOBS[0]: [b"broken"], JOBS[1]: [b"gone"]})
    hub = AsyncResultWaiter(server, server)
    broken, gone = waiting(hub, MAIL, JOBS[0]), waiting(hub, MAIL, JOBS[1])
    assert await gone == Gone(JOBS[1])
    with pytest.raises(WrongTypeError):
        await broken


async def test_what_a_reply_left_out_is_asked_in_the_next() -> None:
    class Short(Server):
        async def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
            answers = await super().run_all(calls)
            return [answer[:1] if isinstance(answer, tuple) else answer for answer in answers]  # type: ignore[misc]

    server = Short(answers={job: [b"gone"] for job in JOBS})
    hub = AsyncResultWaiter(server, server)
    assert len(await asyncio.gather(*(waiting(hub, MAIL, job) for job in JOBS[:3]))) == 3
    assert [len(asked) for asked in server.asked] == [3, 2, 1]


async def test_another_link_has_all_asked_about_again() -> None:
    server = Server()
    hub = AsyncResultWaiter(server, server)
    tasks = [waiting(hub, MAIL, job) for job in JOBS[:2]]
    await server.until_asked(1)
    server.link, server.answers = 2, {job: [b"gone"] for job in JOBS}
    for on_lost in server.lost:
        on_lost()
    await asyncio.gather(*tasks)
    assert server.asked == [JOBS[:2], JOBS[:2]]


async def test_all_are_asked_about_again_from_time_to_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(async_waiter, "RECHECK_INTERVAL_S", 0.01)
    server = Server()
    task = waiting(AsyncResultWaiter(server, server), MAIL, JOBS[0])
    await server.until_asked(3)
    server.answers = {JOBS[0]: [b"gone"]}
    assert await task == Gone(JOBS[0])


async def test_where_messages_are_refused_it_asks_in_short_intervals(caplog: pytest.LogCaptureFixture) -> None:
    server = Server(refusal=NoPermissionError("NOPERM no", operation="subscribe"))
    hub = AsyncResultWaiter(server, server)
    tasks = [waiting(hub, MAIL, job) for job in JOBS[:2]]
    await server.until_asked(3)
    assert server.asked[:2] == [[JOBS[0]], [JOBS[1]]], "by get_result, which writes nothing"
    server.answers = {job: [b"gone"] for job in JOBS}
    await asyncio.gather(*tasks)
    assert [record.levelname for record in caplog.records] == ["WARNING"]


async def test_an_application_that_is_closed_ends_all_waits_and_nothing_is_left() -> None:
    server = Server(refusal=ClosedError("this EchoMQ was closed"))
    hub = AsyncResultWaiter(server, server)
    tasks = [waiting(hub, MAIL, job) for job in JOBS[:3]]
    for task in tasks:
        with pytest.raises(ClosedError):
            await task
    assert server.lost == []


async def test_the_task_ends_with_the_last_who_waits_and_begins_anew_with_the_next() -> None:
    server = Server()
    hub = AsyncResultWaiter(server, server)
    before = len(asyncio.all_tasks())
    for trips in (1, 2):
        tasks = [waiting(hub, MAIL, job) for job in JOBS[:3]]
        await server.until_asked(trips)
        assert len(asyncio.all_tasks()) == before + 4
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        for _ in range(5):
            await asyncio.sleep(0)
        assert len(asyncio.all_tasks()) == before
    assert server.lost == []
