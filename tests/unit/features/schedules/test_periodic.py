"""Declaration and validation of periodic tasks."""

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

from echomq import EchoMQ
from echomq.app import state_of
from echomq.errors import InvalidArgumentsError, InvalidNameError, InvalidOptionError, InvalidTaskError
from echomq.features.schedules.decorators import build_schedule, build_trigger
from echomq.protocol.timing.misfire import MisfirePolicy
from echomq.protocol.timing.triggers import Cron, DstFoldPolicy, DstGapPolicy, Every
from echomq.tasks import Context, Task


@pytest.fixture
def app() -> EchoMQ:
    """An application that never connects."""
    return EchoMQ("valkey://nowhere.invalid")


def test_cron_decorator_declares_a_schedule(app: EchoMQ) -> None:
    @app.cron("30 2 * * *", tz="Europe/Berlin", misfire=MisfirePolicy.all(), overlaps=False)
    @app.task(name="nightly", queue="mail", lane="acme", max_attempts=4)
    async def nightly(ctx: Context) -> None: ...

    assert isinstance(nightly, Task)
    (periodic,) = state_of(app).periodic_registry.for_queue("mail")
    schedule = periodic.to_schedule()
    assert (schedule.name, schedule.trigger) == ("nightly", Cron("30 2 * * *", "Europe/Berlin"))
    assert (schedule.lane, schedule.max_attempts, schedule.misfire, schedule.overlaps) == (
        "acme",
        4,
        MisfirePolicy.all(),
        False,
    )
    assert schedule.source == __name__
    assert msgspec.json.decode(schedule.payload) == {
        "task": "nightly",
        "args": {},
        "max_attempts": 4,
        "scheduled": True,
    }
    assert state_of(app).periodic_registry.for_queue("default") == []


def test_cron_defaults_to_utc(app: EchoMQ) -> None:
    @app.cron("30 2 * * *")
    def nightly() -> None: ...

    assert [periodic.trigger for periodic in state_of(app).periodic_registry] == [Cron("30 2 * * *", "UTC")]
    assert build_trigger(cron="30 2 * * *") == Cron("30 2 * * *", "UTC")


def test_task_can_have_multiple_schedules(app: EchoMQ) -> None:
    @app.every(timedelta(hours=1), offset=60, name="eu", args=("eu",), lane="acme")
    @app.every(90, name="us", kwargs={"region": "us"})
    @app.task(lane="plain")
    def report(region: str) -> None: ...

    schedules = {periodic.name: periodic.to_schedule() for periodic in state_of(app).periodic_registry}
    assert schedules["eu"].trigger == Every.from_ms(3_600_000, 60_000)
    assert schedules["us"].trigger == Every.from_ms(90_000)
    assert (schedules["eu"].lane, schedules["us"].lane) == ("acme", "plain")
    assert [msgspec.json.decode(schedule.payload)["args"] for schedule in schedules.values()] == [
        {"region": "us"},
        {"region": "eu"},
    ]


def test_queue_defaults_to_the_application_queue() -> None:
    app = EchoMQ("unix:///nowhere/at/all.sock", queue="shop")

    @app.every(60)
    def tidy() -> None: ...

    @app.cron("@hourly")
    @app.task(name="count", max_attempts=2)
    def count() -> None: ...

    @app.task(name="welcome", queue="mail")
    def welcome() -> None: ...

    assert {task.name: task.definition.queue for task in app.registry} == {
        f"{__name__}.tidy": "shop",
        "count": "shop",
        "welcome": "mail",
    }
    assert {periodic.name for periodic in state_of(app).periodic_registry.for_queue("shop")} == {
        f"{__name__}.tidy",
        "count",
    }
    with pytest.raises(InvalidNameError):
        EchoMQ(queue="my shop")


def test_unknown_timezone_is_reported_as_tz(app: EchoMQ) -> None:
    with pytest.raises(InvalidOptionError, match=r"^tz must be .*'Europe/Berln'"):
        app.cron("@daily", tz="Europe/Berln")


def test_undecorated_function_becomes_a_task(app: EchoMQ) -> None:
    @app.cron("@hourly")
    async def tidy() -> str:
        return "done"

    (periodic,) = state_of(app).periodic_registry.for_queue("default")
    assert periodic.task is app.registry.get(f"{__name__}.tidy")
    assert isinstance(tidy, Task)


@pytest.mark.parametrize(
    "declare",
    [
        lambda app: app.cron("not a cron expression"),
        lambda app: app.cron("* * * * *", tz="Mars/Olympus"),
        lambda app: app.every(0),
        lambda app: app.every("1h"),
        lambda app: app.every(60, offset=-1),
        lambda app: app.every(60, queue="mail"),
        lambda app: app.every(60, args=7),
        lambda app: app.every(60, args="eu"),
        lambda app: app.every(60, kwargs=["eu"]),
        lambda app: app.every(60, kwargs={7: "eu"}),
    ],
)
def test_rejects_invalid_trigger_or_option(app: EchoMQ, declare: Callable[[EchoMQ], object]) -> None:
    with pytest.raises(InvalidOptionError):
        declare(app)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"queue": "mail"}, "`queue`. Pass it to `@app.task`"),
        ({"overlap": False}, "Did you mean `overlaps`?"),
    ],
)
def test_unknown_option_error_suggests_the_fix(app: EchoMQ, options: Any, expected: str) -> None:
    with pytest.raises(InvalidOptionError, match=re.escape(expected)):
        app.every(60, **options)


def test_validates_arguments_at_declaration(app: EchoMQ) -> None:
    @app.task(name="welcome")
    async def welcome(user_id: int) -> None: ...

    for options in ({}, {"args": ("x",)}, {"kwargs": {"user": 7}}):
        with pytest.raises(InvalidArgumentsError, match=r"welcome: .*`args=` and `kwargs=`"):
            app.every(60, **options)(welcome)
    assert len(state_of(app).periodic_registry) == 0


def test_schedule_names_must_be_valid_and_unique(app: EchoMQ) -> None:
    @app.task(name="tidy")
    async def tidy() -> None: ...

    with pytest.raises(InvalidNameError):
        app.every(60, name="a b")(tidy)
    app.every(60)(tidy)
    with pytest.raises(InvalidTaskError, match="already has a schedule named tidy"):
        app.cron("@hourly")(tidy)
    app.cron("@hourly", name="tidy2")(tidy)
    assert [periodic.name for periodic in state_of(app).periodic_registry] == ["tidy", "tidy2"]


def test_rejects_task_decorator_above_schedule(app: EchoMQ) -> None:
    @app.every(60)
    async def tidy() -> None: ...

    with pytest.raises(InvalidTaskError, match=r"already a task.* below any `@app.every`"):
        app.task(tidy)


def test_check_reports_unsupported_type(app: EchoMQ) -> None:
    @app.every(60)
    @app.task
    async def later(value: complex | None = None) -> None: ...

    with pytest.raises(InvalidTaskError):
        state_of(app).periodic_registry.check()


def test_annotation_can_refer_to_a_type_that_is_defined_after_the_schedule(app: EchoMQ) -> None:
    namespace: dict[str, Any] = {"app": app, "__name__": __name__}
    exec("@app.every(60, args=[1])\ndef report(days: 'Days') -> 'Days': ...\nDays = int", namespace)
    state_of(app).periodic_registry.check()
    assert namespace["report"].definition.schema.signature.returns is int
    with pytest.raises(InvalidArgumentsError):
        namespace["report"].message("one")


def test_build_trigger() -> None:
    assert build_trigger(every=1.5) == Every.from_ms(1_500)
    assert build_trigger(every=timedelta(days=1), offset=timedelta(hours=2)) == Every.from_ms(86_400_000, 7_200_000)
    cron = build_trigger(cron="@daily", tz="Europe/Berlin", dst_gap=DstGapPolicy.SKIP, dst_fold=DstFoldPolicy.BOTH)
    assert cron == Cron("0 0 * * *", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"every": 60, "cron": "@daily"},
        {"every": 60, "tz": "UTC"},
        {"cron": "@daily", "offset": 5},
        {"each": 60},
    ],
)
def test_rejects_conflicting_trigger_options(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidOptionError):
        build_trigger(**options)


@pytest.mark.parametrize(
    "expression",
    [
        "*/120 * * * *",
        "0-59/90 * * * *",
        "5,10/61 * * * *",
        "0 */48 * * *",
        "0 0 */45 * *",
        "0 0 1 */13 *",
        "0 0 * * */14",
    ],
)
async def test_rejects_step_that_is_larger_than_its_field(app: EchoMQ, expression: str) -> None:
    @app.task
    def tidy() -> None: ...

    with pytest.raises(InvalidOptionError, match=r"@app\.every"):
        app.cron(expression)
    with pytest.raises(InvalidOptionError, match=r"@app\.every"):
        await app.aschedule("tidy", tidy.message(), cron=expression)


@pytest.mark.parametrize("expression", ["*/60 * * * *", "0 */24 * * *", "0 0 */31 */12 *", "0 0 * * */7"])
def test_accepts_step_as_large_as_its_field(expression: str) -> None:
    assert build_trigger(cron=expression) == Cron(expression)


def test_rejects_task_in_place_of_message(app: EchoMQ) -> None:
    @app.task
    def send_mail(user_id: int) -> None: ...

    with pytest.raises(InvalidOptionError) as exc_info:
        app.schedule("x", send_mail, cron="@daily")  # type: ignore[arg-type]
    assert "`send_mail.message(...)`" in exc_info.value.expected
    with pytest.raises(InvalidOptionError, match=r"the result of `task\.message"):
        build_schedule("x", "send_mail", Every.from_ms(1))  # type: ignore[arg-type]


def test_schedule_takes_payload_and_lane_from_message(app: EchoMQ) -> None:
    @app.task(name="welcome", expires_in=60)
    async def welcome(user_id: int) -> None: ...

    schedule = build_schedule(
        "w", welcome.options(lane="acme", timeout=2, headers={"a": "b"}).message(7), Every.from_ms(1000)
    )
    assert msgspec.json.decode(schedule.payload) == {
        "task": "welcome",
        "args": {"user_id": 7},
        "scheduled": True,
        "expires_in_ms": 60_000,
        "timeout_ms": 2_000,
        "headers": {"a": "b"},
    }
    assert (schedule.lane, schedule.source) == ("acme", None)


@pytest.mark.parametrize(
    "option", [{"delay": 5}, {"job_id": "JOB0NgWefAEJfs"}, {"at": datetime(2030, 1, 1, tzinfo=UTC)}]
)
def test_rejects_single_job_options(app: EchoMQ, option: dict[str, Any]) -> None:
    @app.task(name="welcome")
    async def welcome(user_id: int) -> None: ...

    with pytest.raises(InvalidOptionError, match="unset for a schedule"):
        build_schedule("w", welcome.options(**option).message(7), Every.from_ms(1000))


def test_same_schedule_in_two_queues_is_rejected() -> None:
    app = EchoMQ()

    @app.every(60)
    @app.task
    def tidy() -> None: ...

    with pytest.raises(InvalidTaskError):
        app.every(60)(tidy.options(queue="other"))
    app.every(60, name="other")(tidy.options(queue="other"))
    assert [periodic.queue for periodic in state_of(app).periodic_registry] == ["default", "other"]
