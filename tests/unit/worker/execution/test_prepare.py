"""What comes before a task runs: its payload and earlier attempts are read, and whether it may still begin."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from echomq.client._async.jobs import AsyncJobs
from echomq.client.server_clock import ServerClock
from echomq.errors import DisconnectedError
from echomq.protocol.ids import JobId
from echomq.protocol.records import AttemptInfo
from echomq.worker.execution import prepare
from echomq.worker.outcome import Answered, Buried, Cancelled, Failed, Postponed
from tests.unit.worker.execution.harness import ExecutorHarness, payload_for
from tests.unit.worker.helpers import wait_until


@pytest.mark.parametrize(
    ("payload", "words"),
    [
        (None, "names no task"),
        (b"", "names no task"),
        (b"\xff\x00", "names no task"),
        (b'{"task": "add", "args": {"a": "one"}}', "at `$.a`"),
        (b'{"task": "add", "args": {}}', "a"),
        (b'{"task": "add", "args": {"a": 1, "c": 2}}', "c"),
    ],
)
async def test_a_payload_that_does_not_fit_is_dead_at_once(
    bench: ExecutorHarness, payload: bytes | None, words: str
) -> None:
    @bench.app.task
    async def add(a: int) -> int:
        return a

    outcome = await bench.outcome(payload)
    assert isinstance(outcome, Buried)
    assert words in outcome.error


async def test_a_task_that_is_not_known_is_put_off(bench: ExecutorHarness) -> None:
    assert isinstance(await bench.outcome(b'{"task": "elsewhere"}'), Postponed)


class Deaf:
    """Stands for a server that does not tell the time before it is asked a third time."""

    def __init__(self, patch: pytest.MonkeyPatch, *, hears: bool = True) -> None:
        self.asked = 0
        self.hears = hears
        patch.setattr(prepare, "_RETRY_DELAY_S", 0.001)
        patch.setattr(ServerClock, "now_ms", lambda _clock: self.now_ms())

    async def now_ms(self) -> int:
        self.asked += 1
        if self.asked < 3 or not self.hears:
            raise DisconnectedError("the link is down")
        return 1_000


@pytest.mark.parametrize("expires_at", [2_000, 500])
async def test_a_link_lost_as_the_time_is_asked_is_no_failure_of_the_task(
    bench: ExecutorHarness, expires_at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    deaf = Deaf(monkeypatch)

    @bench.app.task(never_retry=(Exception,))
    async def note() -> None: ...

    outcome = await bench.outcome(b'{"task": "note", "expires_at": %d}' % expires_at)
    assert deaf.asked == 3
    if expires_at == 2_000:
        assert outcome == Answered(None, None)
    else:
        assert isinstance(outcome, Buried)
        assert "expired" in outcome.error


@pytest.mark.parametrize(
    ("attempt", "unspent", "unknown", "runs"),
    [(1, 0, 0, False), (2, 0, 0, True), (2, 1, 0, True), (4, 3, 3, False), (5, 3, 3, True)],
    ids=["first", "failed before", "handed back or snoozed", "met only who does not know it", "failed, then met such"],
)
async def test_only_a_job_that_never_began_expires(
    bench: ExecutorHarness, monkeypatch: pytest.MonkeyPatch, attempt: int, unspent: int, unknown: int, runs: bool
) -> None:
    async def revisit(_jobs: AsyncJobs, jobs: list[JobId]) -> list[AttemptInfo]:
        return [AttemptInfo(job, unspent, unknown_deferrals=unknown) for job in jobs]

    monkeypatch.setattr(AsyncJobs, "get_attempt_info", revisit)
    monkeypatch.setattr(ServerClock, "cached_ms", lambda _: 1_000)

    @bench.app.task
    async def note() -> None: ...

    bench.begin()
    bench.start(b'{"task": "note", "expires_at": 1}', attempt=attempt)
    await wait_until(lambda: bool(bench.endings))
    outcome = bench.endings[0][1]
    assert isinstance(outcome, Answered if runs else Buried)
    assert runs or "expired" in str(outcome)


async def test_a_stop_hands_a_job_back_whose_time_to_expire_cannot_be_judged(
    bench: ExecutorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    deaf = Deaf(monkeypatch, hears=False)

    @bench.app.task
    async def note() -> None: ...

    bench.begin()
    hold = bench.start(b'{"task": "note", "expires_at": 2000}')
    await wait_until(lambda: deaf.asked > 3)
    bench.runner.cancel(hold, "the worker is stopping")
    await wait_until(lambda: not asyncio.all_tasks() - {asyncio.current_task()})
    assert bench.endings == [(hold, Cancelled())]


async def test_a_task_that_is_not_known_is_put_off_with_growing_waits_and_dead_at_the_twentieth_meeting_in_a_row(
    bench: ExecutorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = 0

    async def revisit(_jobs: AsyncJobs, jobs: list[JobId]) -> list[AttemptInfo]:
        return [AttemptInfo(job, 99, unknown_deferrals=before) for job in jobs]

    monkeypatch.setattr(AsyncJobs, "get_attempt_info", revisit)
    bench.begin()
    for before in range(20):
        bench.start(b'{"task": "elsewhere"}', attempt=100 + before)
        await wait_until(lambda: not bench.runner.running)
    outcomes = [outcome for _, outcome in bench.endings]
    put_off = [outcome for outcome in outcomes if isinstance(outcome, Postponed)]
    assert [outcome.unknown_task_count for outcome in put_off] == list(range(1, 20))
    waits = [outcome.delay_ms for outcome in put_off]
    assert waits == sorted(waits)
    assert waits[0] <= 1_000
    last = outcomes[-1]
    assert isinstance(last, Buried)
    assert "it was put off 19 times" in last.error


async def test_the_first_attempt_is_the_first_meeting(bench: ExecutorHarness) -> None:
    outcome = await bench.outcome(b'{"task": "elsewhere"}')
    assert isinstance(outcome, Postponed)
    assert outcome.unknown_task_count == 1


class Panic(BaseException):
    """What a panic of a library in Rust is, for one."""


@dataclass
class Checked:
    """An argument that raises as its own check."""

    n: int

    def __post_init__(self) -> None:
        if self.n == PANICS:
            raise Panic("at the disco")


PANICS = 13


EARLIER = b'{"task":"checked","args":{"what":{"n":%d}}}'


@pytest.mark.parametrize("error", [Panic("at the disco"), SystemExit(3), asyncio.CancelledError(), GeneratorExit()])
async def test_whatever_an_upgrade_raises_is_a_failure_of_its_job(bench: ExecutorHarness, error: BaseException) -> None:
    @bench.app.task(version=2)
    async def upgraded(n: int) -> None: ...

    @upgraded.upgrade(from_version=1)
    def upgrade(_arguments: dict[str, Any]) -> dict[str, Any]:
        raise error

    outcome = await bench.outcome(b'{"task":"upgraded","args":{"n":1}}')
    assert isinstance(outcome, Failed)
    assert type(error).__name__ in outcome.error


async def test_a_ctrl_c_while_a_payload_is_read_fails_the_job_and_is_told(bench: ExecutorHarness) -> None:
    @bench.app.task(version=2)
    async def upgraded(n: int) -> None: ...

    @upgraded.upgrade(from_version=1)
    def upgrade(_arguments: dict[str, Any]) -> dict[str, Any]:
        raise KeyboardInterrupt

    told: list[KeyboardInterrupt] = []
    bench.begin(on_interrupt=told.append)
    assert isinstance(await bench.next_outcome(b'{"task":"upgraded","args":{"n":1}}'), Failed)
    assert len(told) == 1


async def test_an_odd_check_of_one_argument_keeps_no_other_job_from_its_later_attempt(
    bench: ExecutorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran: list[int] = []

    @bench.app.task
    async def checked(what: Checked) -> None:
        ran.append(what.n)

    async def revisit(_jobs: AsyncJobs, jobs: list[JobId]) -> list[AttemptInfo]:
        return [AttemptInfo(job, 0, None, None) for job in jobs]

    monkeypatch.setattr(AsyncJobs, "get_attempt_info", revisit)
    bench.begin()
    for number in (1, PANICS, 2):
        bench.start(EARLIER % number, attempt=2)
    await wait_until(lambda: len(bench.endings) == 3)
    assert ran == [1, 2]
    assert sum(isinstance(outcome, Failed) for _, outcome in bench.endings) == 1


async def test_jobs_whose_earlier_attempts_cannot_be_told_by_a_bug_fail_and_give_back_their_slots(
    bench: ExecutorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    @bench.app.task
    async def never() -> None: ...

    async def revisit(_jobs: AsyncJobs, _of: list[JobId]) -> list[AttemptInfo]:
        raise ZeroDivisionError

    monkeypatch.setattr(AsyncJobs, "get_attempt_info", revisit)
    bench.begin()
    for _ in range(3):
        bench.start(payload_for(never), attempt=2)
    await wait_until(lambda: len(bench.endings) == 3)
    assert all(isinstance(outcome, Failed) for _, outcome in bench.endings)
    assert not bench.runner.running


async def test_a_job_whose_expiry_cannot_be_judged_by_a_bug_fails_and_gives_back_its_slot(
    bench: ExecutorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    @bench.app.task
    async def never() -> None: ...

    async def now_ms(_clock: ServerClock) -> int:
        raise ZeroDivisionError

    monkeypatch.setattr(ServerClock, "now_ms", now_ms)
    assert isinstance(await bench.outcome(b'{"task":"never","args":{},"expires_at":1}'), Failed)
    assert not bench.runner.running
