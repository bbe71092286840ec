"""The test helpers while freezegun or time-machine has frozen time."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

import freezegun
import pydantic
import pytest
import time_machine

from echomq import Context, Cron, EchoMQ, Every, Limit, Worker
from echomq.errors import JobFailedError, JobTimeoutError, ResultTimeoutError
from echomq.protocol.timing.triggers import DstFoldPolicy
from echomq.testing import AttemptOutcome, MemoryApp, memory_app, private_server, server_app
from echomq.testing.clock import ManualClock

PAST = datetime(2020, 3, 1, 12, 0, 0, 500, tzinfo=UTC)  # Job ids cannot hold a time before 2024.
FUTURE = datetime(2060, 3, 1, 12, tzinfo=UTC)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)

Freeze = Callable[[datetime], AbstractContextManager[Any]]

FREEZERS: dict[str, Freeze] = {
    "freezegun": freezegun.freeze_time,
    "time-machine": lambda at: time_machine.travel(at, tick=False),
    "time-machine-ticking": time_machine.travel,
}

app = EchoMQ()


@app.task
def remind() -> None: ...


@app.task(max_attempts=2, backoff=3600)
def fail() -> None:
    raise LookupError


@app.task
def wake(ctx: Context, at: datetime) -> date:
    ctx.sleep("night", at)
    return ctx.step("today", lambda: datetime.now(UTC).date())


@app.task(executor="process")
def next_day(day: date) -> date:
    return day + DAY


@app.task(timeout=0.01, max_attempts=1)
async def hang() -> None:
    await asyncio.Event().wait()


@app.task(timeout=0.01, max_attempts=1)
def spin() -> None:
    while True:
        time.sleep(0.001)


@pytest.fixture(params=FREEZERS)
def freeze(request: pytest.FixtureRequest) -> Freeze:
    return FREEZERS[request.param]


@pytest.fixture(params=[PAST, FUTURE], ids=["past", "future"])
def start(request: pytest.FixtureRequest) -> datetime:
    at: datetime = request.param
    return at


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(app) as test:
        yield test


def shift(frozen: Any, duration: timedelta) -> None:
    (frozen.shift if hasattr(frozen, "shift") else frozen.tick)(duration)


def periodic_app() -> EchoMQ:
    periodic = EchoMQ()

    @periodic.every(HOUR)
    @periodic.task(name="hourly")
    def hourly() -> None: ...

    @periodic.cron("30 14 * * *")
    @periodic.task(name="daily")
    def daily() -> None: ...

    return periodic


class TestClock:
    def test_job_for_now_is_due_although_the_clock_stands_still(self, test: MemoryApp) -> None:
        time.sleep(0.005)
        remind.options(at=datetime.now(UTC)).enqueue()
        remind.options(at=datetime.now(UTC) + HOUR).enqueue()
        assert len(test.drain().for_task(remind)) == 1

    @pytest.mark.parametrize("is_bulk", [False, True])
    @pytest.mark.parametrize("name", [*FREEZERS, "no freeze"])
    def test_job_for_tomorrow_runs_within_a_day_of_run_for(self, test: MemoryApp, name: str, is_bulk: bool) -> None:
        with FREEZERS[name](PAST) if name in FREEZERS else nullcontext():
            test.drain()
            time.sleep(0.005)  # A ticking `datetime.now()` is now ahead of the server's clock.
            tomorrow = remind.options(at=datetime.now(UTC) + DAY)
            tomorrow.enqueue_many([()]) if is_bulk else tomorrow.enqueue()
            assert not test.run_for(23 * HOUR)
            assert len(test.run_for(HOUR).for_task(remind)) == 1

    def test_job_for_tomorrow_waits_for_a_day(self, test: MemoryApp, freeze: Freeze, start: datetime) -> None:
        with freeze(start) as frozen:
            remind.options(at=datetime.now(UTC) + DAY).enqueue()
            shift(frozen, 23 * HOUR)
            assert not test.drain()
            shift(frozen, HOUR)
            assert len(test.drain()) == 1

    def test_follows_each_move_and_the_end(self, test: MemoryApp, freeze: Freeze, start: datetime) -> None:
        today = test.clock.now
        with freeze(start) as frozen:
            assert abs(test.clock.now - start) < HOUR
            frozen.move_to(start - DAY)
            assert abs(test.clock.now - (start - DAY)) < HOUR
        assert today <= test.clock.now < today + HOUR

    def test_follows_small_steps_from_the_present(self, test: MemoryApp) -> None:
        with freezegun.freeze_time() as frozen:
            remind.options(delay=0.002).enqueue()
            frozen.tick(0.001)
            assert not test.drain()
            frozen.tick(0.001)
            assert len(test.drain()) == 1

    def test_move_forward_does_not_undo_or_repeat_advance(self, test: MemoryApp) -> None:
        with freezegun.freeze_time(FUTURE) as frozen:
            test.clock.advance(DAY)
            frozen.tick(HOUR)
            assert test.clock.now == FUTURE + DAY
            frozen.move_to(test.clock.now)
            frozen.tick(HOUR)
            assert test.clock.now == FUTURE + DAY + HOUR

    def test_stands_still_while_time_passes(self, test: MemoryApp) -> None:
        with time_machine.travel(FUTURE, tick=True):
            before = test.clock.now
            assert before >= FUTURE
            while datetime.now(UTC) < before + timedelta(milliseconds=150):
                time.sleep(0.01)
            assert test.clock.now == before

    def test_explicit_clock_does_not_follow(self, freeze: Freeze) -> None:
        with memory_app(app, clock=ManualClock(FUTURE)) as test, freeze(PAST):
            assert test.clock.now == FUTURE

    def test_retry_sleep_and_expiry(self, test: MemoryApp, freeze: Freeze, start: datetime) -> None:
        with freeze(start) as frozen:
            fail.enqueue()
            sleeper = wake.enqueue(datetime.now(UTC) + DAY)
            test.drain(raise_errors=False)
            for options in ({"expires_in": HOUR}, {"delay": HOUR, "expires_in": HOUR}):
                remind.options(**options).enqueue()  # type: ignore[arg-type]
                test.assert_enqueued_once(remind.options(**options))  # type: ignore[arg-type]
            shift(frozen, DAY)
            report = test.drain(raise_errors=False)
            assert [attempt.attempt for attempt in report.for_task(fail)] == [2]
            assert [attempt.outcome for attempt in report.for_task(remind)] == [AttemptOutcome.DEAD] * 2
            assert sleeper.result(0) == (start + DAY).date()

    def test_ids_keep_their_order(self, test: MemoryApp, freeze: Freeze) -> None:
        ids = [remind.enqueue().job_id]
        for at in (PAST, FUTURE, PAST):
            with freeze(at):
                ids += [remind.enqueue().job_id for _ in range(2)]
                assert test.clock.now.year == at.year
        ids.append(remind.enqueue().job_id)
        assert ids == sorted(set(ids))
        assert [attempt.job_id for attempt in test.drain()] == ids

    def test_rate_limit_continues_after_time_goes_back(self, freeze: Freeze) -> None:
        limited = EchoMQ()

        @limited.task(name="limited", limit=Limit(rate="1/h"))
        def task() -> None: ...

        with memory_app(limited) as test:
            task.enqueue()
            test.drain()
            with freeze(PAST) as frozen:
                task.enqueue()
                task.enqueue()
                assert not test.drain()
                shift(frozen, HOUR + timedelta(seconds=5))
                assert len(test.drain()) == 1


class TestSchedules:
    def test_do_not_fire_when_a_backdated_block_ends(self, freeze: Freeze) -> None:
        with memory_app(periodic_app()) as test:
            with freeze(datetime.now(UTC) - 30 * DAY):
                assert not test.drain()
            assert not test.drain()
            assert "hourly" in [attempt.task for attempt in test.run_for(HOUR)]

    def test_fire_at_the_first_move_of_a_freeze_that_precedes_the_fixture(self, freeze: Freeze) -> None:
        with freeze(PAST) as frozen, memory_app(periodic_app()) as test:
            shift(frozen, HOUR + timedelta(seconds=1))
            assert [attempt.task for attempt in test.drain()] == ["hourly"]

    def test_start_with_a_freeze_that_begins_after_the_fixture(self, freeze: Freeze, start: datetime) -> None:
        with memory_app(periodic_app()) as test, freeze(start) as frozen:
            assert not test.drain()
            shift(frozen, HOUR)
            assert [attempt.task for attempt in test.drain()] == ["hourly"]
            assert [attempt.task for attempt in test.run_for(2 * HOUR)] == ["hourly", "daily", "hourly"]

    async def test_start_before_a_first_advance(self, freeze: Freeze, start: datetime) -> None:
        with memory_app(periodic_app()) as test, freeze(start):
            test.clock.advance(HOUR)
            assert test.clock.now.year == start.year
            assert [attempt.task for attempt in await test.adrain()] == ["hourly"]

    def test_start_with_a_freeze_that_begins_before_the_fixture(self) -> None:
        with freezegun.freeze_time(PAST) as frozen, memory_app(periodic_app()) as test:
            frozen.tick(HOUR)
            assert [attempt.task for attempt in test.drain()] == ["hourly"]

    def test_registered_at_run_time_continues_after_time_goes_back(self, test: MemoryApp, freeze: Freeze) -> None:
        app.schedules("default").register("often", Every(HOUR, offset=0), b"{}")
        with freeze(PAST):
            [schedule] = app.schedules("default").list_all()
            assert schedule.next_at_ms == int(PAST.timestamp() + 3600) * 1000

    def test_cron_can_fire_twice_in_the_repeated_hour(self) -> None:
        cron = Cron("30 2 * * *", timezone="Europe/Berlin", dst_fold=DstFoldPolicy.BOTH)
        night = datetime(2020, 10, 25, tzinfo=UTC)
        with freezegun.freeze_time(night):
            ticks = cron.runs_after(int(night.timestamp()) * 1000)
            first_ms, second_ms = next(ticks), next(ticks)
        assert timedelta(milliseconds=second_ms - first_ms) == HOUR


class TestTimeouts:
    """freezegun and time-machine 2.16 also freeze `time.monotonic()`, which is the clock of asyncio."""

    @pytest.mark.parametrize("task", [hang, spin], ids=["async", "sync"])
    def test_task_and_result(self, test: MemoryApp, freeze: Freeze, task: Any) -> None:
        with freeze(PAST):
            handle = task.enqueue()
            with pytest.raises(ResultTimeoutError):
                handle.result(0.01)
            with pytest.raises(JobTimeoutError):
                test.drain()

    async def test_in_async_test(self, test: MemoryApp, freeze: Freeze) -> None:
        with freeze(PAST):
            handle = await hang.aenqueue()
            with pytest.raises(ResultTimeoutError):
                await handle.aresult(0.01)
            with pytest.raises(JobTimeoutError):
                await test.adrain()
            test.eager = True
            handles = await asyncio.gather(*(next_day.aenqueue(datetime.now(UTC).date()) for _ in range(2)))
            assert [await handle.aresult(0) for handle in handles] == [date(2020, 3, 2)] * 2

    def test_event_loops_get_their_clock_back(self) -> None:
        before = asyncio.BaseEventLoop.time
        with memory_app(app):
            pass
        assert asyncio.BaseEventLoop.time is before


class Invoice(pydantic.BaseModel):
    """Defined here, because pydantic itself may reject a model with dates that is defined during a freeze."""

    at: datetime
    days: list[date]
    extra: Any = None


# The source of a module, so that a test can choose when its annotations are evaluated.
TASKS = """
import dataclasses
from datetime import UTC, date, datetime, time, timedelta
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

import msgspec

from echomq import EchoMQ
from echomq.workflows import chain

app = EchoMQ()
task = app.task(encoding=ENCODING)

@dataclasses.dataclass
class Booking:
    at: Annotated[datetime, msgspec.Meta(tz=True)]
    day: date | int
    by_day: dict[date, list[datetime]]

    def __post_init__(self):
        self.by_day = dict(self.by_day)

class Slot(msgspec.Struct):
    at: datetime | None
    opens: time
    lasts: timedelta

class Span(NamedTuple):
    first: date
    last: date

@task
def bare(value: datetime) -> datetime: return value
@app.task(unique=True)
def optional(value: date | None) -> date | None: return value
@task
def either(value: list[date | datetime | str]) -> list[date | datetime | str]: return value
@task
def keys(value: dict[date, set[datetime]]) -> dict[date, set[datetime]]: return value
@task
def real(value: type(REAL_DATETIME)) -> type(REAL_DATETIME): return value
@task
def untyped(value): return value
@task
def booking(value: Booking) -> Booking: return value
@task
def slot(value: Slot) -> Slot: return value
@task
def span(value: Span) -> Span: return value
@task
def invoice(value: Invoice) -> Invoice: return value

def check(test):
    zone = ZoneInfo("Europe/Berlin")
    for at in (datetime.now(UTC), datetime.now(zone), REAL_DATETIME.replace(tzinfo=zone)):
        day = at.date()
        for echo, value in [
            (bare, at), (optional, day), (either, [day, at, "soon"]), (keys, {day: {at}}),
            (untyped, {"at": at, day: (day,)}), (booking, Booking(at, day, {day: [at]})),
            (slot, Slot(at, time(9), timedelta(hours=1))), (span, Span(day, day)),
            (invoice, Invoice(at=at, days=[day])), (invoice, Invoice(at=at, days=[], extra=day)),
        ]:
            handle = echo.enqueue(value)
            test.assert_enqueued_once(echo, value)
            test.drain()
            assert handle.result(0) == value
        workflow = chain(bare.node(at), real.node(), bare.node(), untyped.node()).enqueue()
        test.drain()
        assert workflow.result(0).tzinfo == at.tzinfo
"""


def import_tasks(monkeypatch: pytest.MonkeyPatch, header: str, encoding: str) -> Any:
    module = ModuleType("dated_tasks")
    vars(module).update(ENCODING=encoding, REAL_DATETIME=FUTURE, Invoice=Invoice)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(header + TASKS, vars(module))
    return module


@pytest.mark.slow
@pytest.mark.parametrize("header", ["", "from __future__ import annotations"], ids=["evaluated", "postponed"])
@pytest.mark.parametrize(
    ("order", "encoding"),
    [
        ("import, use, freeze, use", "json"),
        ("import, freeze, use, thaw, use", "json"),
        ("freeze, import, use, thaw, use", "msgpack"),
        ("freeze, import, thaw, use, freeze, use", "json"),
    ],
)
def test_dates_are_serialized(monkeypatch: pytest.MonkeyPatch, header: str, order: str, encoding: str) -> None:
    tasks: Any = None
    with ExitStack() as frozen:
        for step in order.split(", "):
            if step == "import":
                tasks = import_tasks(monkeypatch, header, encoding)
            elif step == "freeze":
                frozen.enter_context(freezegun.freeze_time(PAST))
            elif step == "thaw":
                frozen.close()
            else:
                with memory_app(tasks.app) as test:
                    tasks.check(test)


@pytest.mark.slow
def test_echomq_is_imported_during_a_freeze(tmp_path: Path) -> None:
    script = f"""
import datetime as dt
import freezegun, pydantic, pytest
Invoice = pydantic.create_model("Invoice", at=(dt.datetime, ...), days=(list[dt.date], ...), extra=(object, None))
ENCODING, REAL_DATETIME = "json", dt.datetime(2060, 3, 1)
with freezegun.freeze_time("2020-03-01"):
    exec({TASKS!r})
    from echomq.errors import ResultTimeoutError
    from echomq.testing import memory_app
    with memory_app(app) as test:
        check(test)
        pytest.raises(ResultTimeoutError, untyped.enqueue(1).result, 0.01)
        app.jobs("default").pause()
        assert len(app.audit_log().read().entries) == 1
with memory_app(app) as test:
    check(test)
"""
    subprocess.run([sys.executable, "-c", script], check=True, cwd=tmp_path, timeout=120)


@pytest.mark.slow
@pytest.mark.parametrize(("library", "start"), [("freezegun", PAST), ("time-machine", FUTURE)])
def test_real_server_keeps_its_own_time(library: str, start: datetime) -> None:
    with FREEZERS[library](start), private_server() as server, server_app(server.url, app) as test:
        remind.options(delay=HOUR).enqueue()
        assert not test.drain()
        with Worker(app):
            assert next_day.enqueue(datetime.now(UTC).date()).result(60) == (start + DAY).date()
            with pytest.raises(JobFailedError):
                hang.enqueue().result(60)
