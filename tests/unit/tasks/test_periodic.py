"""What code declares to run by itself, and what is refused where it is declared."""

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from echomq import EchoMQ
from echomq.errors import (
    InvalidArgumentsError,
    InvalidNameError,
    InvalidOptionError,
    InvalidTaskError,
    UnknownOptionError,
)
from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy, Every, MisfirePolicy
from echomq.tasks import Context, Task
from echomq.tasks.periodic import build_schedule, build_trigger


@pytest.fixture
def app() -> EchoMQ:
    """An application that connects to nothing."""
    return EchoMQ("valkey://nowhere.invalid")


def test_a_cron_text_stands_above_a_task(app: EchoMQ) -> None:
    @app.cron("30 2 * * *", tz="Europe/Berlin", misfire=MisfirePolicy.all(), overlaps=False)
    @app.task(queue="mail", lane="acme", max_attempts=4)
    async def nightly(ctx: Context) -> None: ...

    assert isinstance(nightly, Task)
    (declared,) = app.periodic_registry.for_queue("mail")
    new = declared.to_schedule()
    assert (new.name, new.trigger) == ("nightly", Cron("30 2 * * *", "Europe/Berlin"))
    assert (new.lane, new.max_attempts, new.misfire, new.overlaps) == ("acme", 4, MisfirePolicy.all(), False)
    assert new.source == __name__
    assert msgspec.json.decode(new.payload) == {"task": "nightly", "args": {}}
    assert app.periodic_registry.for_queue("default") == []


def test_a_cron_text_without_a_zone_goes_by_utc(app: EchoMQ) -> None:
    @app.cron("30 2 * * *")
    def nightly() -> None: ...

    assert [declared.trigger for declared in app.periodic_registry] == [Cron("30 2 * * *", "UTC")]
    assert build_trigger(cron="30 2 * * *") == Cron("30 2 * * *", "UTC")


def test_one_task_has_many_schedules_with_names_and_arguments_of_their_own(app: EchoMQ) -> None:
    @app.every(timedelta(hours=1), offset=60, name="eu", args=("eu",), lane="acme")
    @app.every(90, name="us", kwargs={"region": "us"})
    @app.task(lane="plain")
    def report(region: str) -> None: ...

    new = {declared.name: declared.to_schedule() for declared in app.periodic_registry}
    assert new["eu"].trigger == Every(3_600_000, 60_000)
    assert new["us"].trigger == Every(90_000)
    assert (new["eu"].lane, new["us"].lane) == ("acme", "plain")
    assert [msgspec.json.decode(one.payload)["args"] for one in new.values()] == [{"region": "us"}, {"region": "eu"}]


def test_tasks_and_schedules_that_name_no_queue_have_the_applications() -> None:
    app = EchoMQ("unix:///nowhere/at/all.sock", queue="shop")

    @app.every(60)
    def tidy() -> None: ...

    @app.cron("@hourly")
    @app.task(max_attempts=2)
    def count() -> None: ...

    @app.task(queue="mail")
    def welcome() -> None: ...

    assert {task.name: task.definition.queue for task in app.registry} == {
        "tidy": "shop",
        "count": "shop",
        "welcome": "mail",
    }
    assert {declared.name for declared in app.periodic_registry.for_queue("shop")} == {"tidy", "count"}
    with pytest.raises(InvalidNameError):
        EchoMQ(queue="my shop")


def test_an_unknown_zone_is_told_by_the_name_of_its_option(app: EchoMQ) -> None:
    with pytest.raises(InvalidOptionError, match=r"^tz='Europe/Berln' is not possible"):
        app.cron("@daily", tz="Europe/Berln")


def test_a_plain_function_becomes_a_task(app: EchoMQ) -> None:
    @app.cron("@hourly")
    async def tidy() -> str:
        return "done"

    (declared,) = app.periodic_registry.for_queue("default")
    assert declared.task is app.registry.get("tidy")
    assert isinstance(tidy, Task)


@pytest.mark.parametrize(
    "declare",
    [
        lambda app: app.cron("not a cron text"),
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
def test_a_timing_or_option_that_is_none_is_refused_where_it_stands(
    app: EchoMQ, declare: Callable[[EchoMQ], object]
) -> None:
    with pytest.raises(InvalidOptionError):
        declare(app)


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (
            {"queue": "mail"},
            "a schedule has no option `queue`, which is a task's own: give it to the `@app.task`",
        ),
        ({"overlap": False}, "a schedule has no option `overlap`: do you mean `overlaps`?"),
    ],
)
def test_an_option_that_a_schedule_lacks_gets_the_right_place(app: EchoMQ, options: Any, sentence: str) -> None:
    with pytest.raises(UnknownOptionError, match=re.escape(sentence)):
        app.every(60, **options)


def test_arguments_that_do_not_fit_are_refused_where_the_schedule_stands(app: EchoMQ) -> None:
    @app.task
    async def welcome(user_id: int) -> None: ...

    for options in ({}, {"args": ("x",)}, {"kwargs": {"user": 7}}):
        with pytest.raises(InvalidArgumentsError, match=r"welcome .*; a schedule gives them by `args=` and `kwargs=`"):
            app.every(60, **options)(welcome)
    assert len(app.periodic_registry) == 0


def test_names_are_checked_and_each_is_there_once_in_a_queue(app: EchoMQ) -> None:
    @app.task
    async def tidy() -> None: ...

    with pytest.raises(InvalidNameError):
        app.every(60, name="a b")(tidy)
    app.every(60)(tidy)
    with pytest.raises(InvalidTaskError, match="has a schedule of the name tidy already"):
        app.cron("@hourly")(tidy)
    app.cron("@hourly", name="tidy2")(tidy)
    assert [declared.name for declared in app.periodic_registry] == ["tidy", "tidy2"]


def test_a_task_stands_below_its_schedules(app: EchoMQ) -> None:
    @app.every(60)
    async def tidy() -> None: ...

    with pytest.raises(InvalidTaskError, match=r"already, by another decorator below .* write `@app.every\(…\)`"):
        app.task(tidy)


def test_a_hint_that_comes_later_is_read_when_a_worker_starts(app: EchoMQ) -> None:
    @app.every(60)
    @app.task
    async def later(what: "NotYet | None" = None) -> None: ...  # type: ignore[name-defined]  # noqa: F821 - that is it

    with pytest.raises(InvalidTaskError):
        app.periodic_registry.check()


# --- timings ----------------------------------------------------------------------------------------------------------


def test_a_timing_is_a_period_or_a_cron_text() -> None:
    assert build_trigger(every=1.5) == Every(1_500)
    assert build_trigger(every=timedelta(days=1), offset=timedelta(hours=2)) == Every(86_400_000, 7_200_000)
    text = build_trigger(cron="@daily", tz="Europe/Berlin", skipped=DstGapPolicy.SKIP, repeated=DstFoldPolicy.BOTH)
    assert text == Cron("0 0 * * *", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH)


@pytest.mark.parametrize(
    "wrong",
    [
        {},
        {"every": 60, "cron": "@daily"},
        {"every": 60, "tz": "UTC"},
        {"cron": "@daily", "offset": 5},
        {"each": 60},
    ],
)
def test_what_does_not_go_together_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidOptionError):
        build_trigger(**wrong)


# --- messages ---------------------------------------------------------------------------------------------------------


def test_a_task_in_place_of_its_message_is_refused(app: EchoMQ) -> None:
    @app.task
    def send_mail(user_id: int) -> None: ...

    with pytest.raises(InvalidOptionError) as refused:
        app.schedule_sync("x", send_mail, cron="@daily")  # type: ignore[arg-type]  # that is the point
    assert str(refused.value) == (
        "message=Task('send_mail', queue='default') is not possible: allowed is what `send_mail.message(…)` returns for"
        " the arguments of its jobs"
    )
    with pytest.raises(InvalidOptionError, match=r"allowed is what `task\.message\(…\)` returns"):
        build_schedule("x", "send_mail", Every(1))  # type: ignore[arg-type]  # that is the point


def test_a_message_says_what_the_jobs_are_like(app: EchoMQ) -> None:
    @app.task(expires_in=60)
    async def welcome(user_id: int) -> None: ...

    new = build_schedule("w", welcome.options(lane="acme", timeout=2, headers={"a": "b"}).message(7), Every(1000))
    assert msgspec.json.decode(new.payload) == {
        "task": "welcome",
        "args": {"user_id": 7},
        "timeout_ms": 2_000,
        "headers": {"a": "b"},
    }
    assert (new.lane, new.source) == ("acme", None)


@pytest.mark.parametrize("option", [{"delay": 5}, {"job": "JOB0NgWefAEJfs"}, {"expires_in": 9}])
def test_what_only_one_job_can_have_is_refused(app: EchoMQ, option: dict[str, Any]) -> None:
    @app.task
    async def welcome(user_id: int) -> None: ...

    with pytest.raises(InvalidOptionError, match="for one job"):
        build_schedule("w", welcome.options(**option).message(7), Every(1000))
