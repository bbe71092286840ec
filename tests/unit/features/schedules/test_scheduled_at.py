"""`Context.scheduled_at`, and the time zones that a schedule accepts."""

import io
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from importlib.resources import files
from zoneinfo import ZoneInfo

import pytest

from echomq import Context, Cron, EchoMQ, Fail, JobId, MisfirePolicy, Retry
from echomq.app import state_of
from echomq.errors import InvalidOptionError
from echomq.protocol.keys import QueueKeys
from echomq.testing import FakeJob, MemoryApp, memory_app
from echomq.testing.clock import ManualClock
from echomq.testing.fakes import MemorySyncConnector

TOKYO = ZoneInfo("Asia/Tokyo")
NIGHTS = [f"2030-05-0{day}T00:30:00+09:00" for day in (2, 3, 4)]


class Reports:
    """A task that records its `scheduled_at`, and then raises the next of `errors`."""

    def __init__(self, test: MemoryApp, *, is_async: bool) -> None:
        self.test = test
        self.seen: list[str | None] = []
        self.errors: list[BaseException] = []

        def report(ctx: Context) -> None:
            self.seen.append(ctx.scheduled_at.isoformat() if ctx.scheduled_at else None)
            if self.errors:
                raise self.errors.pop(0)

        async def areport(ctx: Context) -> None:
            report(ctx)

        self.task = test.app.task(name="report")(areport if is_async else report)

    def schedule(self) -> None:
        self.test.app.schedule("nightly", self.task.message(), cron="30 0 * * *", tz=TOKYO, misfire=MisfirePolicy.all())

    def run_after(self, days: int) -> list[str | None]:
        self.test.clock.advance(timedelta(days=days))
        self.test.drain(raise_errors=False)
        return self.seen


@pytest.fixture(params=["def", "async"])
def reports(request: pytest.FixtureRequest) -> Iterator[Reports]:
    with memory_app(clock=ManualClock(datetime(2030, 5, 1, 12, tzinfo=UTC))) as test:
        yield Reports(test, is_async=request.param == "async")


def test_each_late_tick_has_its_own_local_time(reports: Reports) -> None:
    reports.schedule()
    assert reports.run_after(days=3) == NIGHTS


def test_retries_keep_the_time_and_zone_after_the_schedule_is_removed(reports: Reports) -> None:
    reports.schedule()
    reports.errors = [Retry(60), Fail("broken")]
    reports.run_after(days=1)
    (job,) = reports.test.enqueued()
    reports.test.app.schedules("default").remove("nightly")
    reports.run_after(days=1)
    reports.test.app.jobs("default").reprocess(job.job_id)
    assert reports.run_after(days=1) == NIGHTS[:1] * 3


def test_row_without_a_zone_takes_that_of_its_schedule(reports: Reports) -> None:
    reports.schedule()
    reports.errors = [Retry(60)]
    reports.run_after(days=1)
    (job,) = reports.test.enqueued()
    connector = state_of(reports.test.app).session.sync.connector()
    assert isinstance(connector, MemorySyncConnector)
    assert connector._server.command((b"HDEL", QueueKeys("default").job(job.job_id), b"zone")) == 1
    assert reports.run_after(days=1) == [NIGHTS[0], NIGHTS[0], NIGHTS[1]]


@pytest.mark.parametrize("keys", [None, f"{'ab' * 32},hash:{'cd' * 32}"], ids=["plain", "encrypted"])
@pytest.mark.parametrize("is_dead", [False, True])
def test_rerun_keeps_the_time_and_gets_new_idempotency_keys(keys: str | None, *, is_dead: bool) -> None:
    seen: list[tuple[JobId, object, str]] = []
    with memory_app(EchoMQ(encryption_keys=keys), clock=ManualClock(datetime(2030, 5, 1, 12, tzinfo=UTC))) as test:

        def send(ctx: Context) -> None:
            seen.append((ctx.job_id, ctx.scheduled_at and ctx.scheduled_at.isoformat(), ctx.idempotency_key("mail")))
            if is_dead and len(seen) == 1:
                raise Fail("broken")

        @test.app.task(name="report")
        def report(ctx: Context) -> None:
            ctx.step("send", lambda: send(ctx))

        test.app.schedule("nightly", report.message(), cron="30 0 * * *", tz=TOKYO)
        test.run_for(timedelta(hours=6), raise_errors=False)
        for from_step in ("send" if is_dead else None, None):  # The second rerun copies the copy.
            assert test.app.bulk().rerun([seen[-1][0]], from_step=from_step, force=True).changed == 1
            test.drain()
    assert [time for _, time, _ in seen] == NIGHTS[:1] * 3
    assert len({key for _, _, key in seen}) == 3


def test_interval_is_in_utc(reports: Reports) -> None:
    reports.test.app.schedule("daily", reports.task.message(), every=timedelta(days=1), offset=0)
    assert reports.run_after(days=1) == ["2030-05-02T00:00:00+00:00"]


def test_manual_run_has_the_time_of_the_request_or_the_given_time(reports: Reports) -> None:
    reports.schedule()
    reports.test.eager = True
    reports.test.app.schedules("default").run_now("nightly")
    reports.test.app.schedules("default").run_now("nightly", tick_ms=86_400_000)
    assert reports.run_after(days=0) == ["2030-05-01T21:00:00+09:00", "1970-01-02T09:00:00+09:00"]


def test_other_jobs_have_none(reports: Reports) -> None:
    reports.task.options(delay=60).enqueue()
    assert reports.run_after(days=1) == [None]


def test_steps_see_the_same_time_after_a_sleep(reports: Reports) -> None:
    test, seen = reports.test, list[datetime | None]()

    @test.app.task(name="durable")
    def durable(ctx: Context) -> None:
        ctx.step("before", lambda: seen.append(ctx.scheduled_at))
        ctx.sleep("rest", 3600)
        ctx.step("after", lambda: seen.append(ctx.scheduled_at))

    test.app.schedule("nightly", durable.message(), cron="30 0 * * *", tz=TOKYO)
    test.run_for(timedelta(hours=6))
    assert seen == [datetime.fromisoformat(NIGHTS[0])] * 2


def test_fake_job_gives_the_time() -> None:
    night = datetime.fromisoformat(NIGHTS[0])
    assert (FakeJob(scheduled_at=night).context.scheduled_at, FakeJob().context.scheduled_at) == (night, None)


@pytest.mark.parametrize(("zone", "name"), [(TOKYO, "Asia/Tokyo"), (UTC, "UTC"), (timezone(timedelta(0)), "UTC")])
def test_zone_objects_are_stored_by_name(zone: tzinfo, name: str) -> None:
    with memory_app() as test:

        @test.app.cron("0 1 * * *", tz=zone)
        @test.app.task(name="declared")
        def task() -> None: ...

        test.app.schedule("dynamic", task.message(), cron="0 1 * * *", tz=zone)
        test.drain()
        triggers = [schedule.trigger for schedule in test.app.schedules("default").list_all()]
    assert triggers == [Cron("0 1 * * *", name)] * 2 == [Cron("0 1 * * *", zone)] * 2


def test_zone_without_a_name_is_refused() -> None:
    unnamed = ZoneInfo.from_file(io.BytesIO(files("tzdata.zoneinfo").joinpath("UTC").read_bytes()))
    with memory_app() as test:
        for zone in (timezone(timedelta(hours=9), "Asia/Tokyo"), unnamed):
            with pytest.raises(InvalidOptionError) as caught:
                test.app.cron("0 1 * * *", tz=zone)
            assert (caught.value.name, caught.value.value) == ("tz", zone)
