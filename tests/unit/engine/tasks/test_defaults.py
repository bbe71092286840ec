"""Application-wide defaults for task options."""

from typing import Any

import pytest

from echomq import EchoMQ
from echomq.errors import ValidationError
from echomq.tasks import BatchItem, TaskDefaults, TaskOptions
from echomq.testing import AttemptOutcome, memory_app


def make_app(defaults: TaskDefaults) -> EchoMQ:
    return EchoMQ("valkey://nowhere.invalid:1", task_defaults=defaults)


def count() -> int:
    return 1


def fail() -> None:
    raise OSError


def test_defaults_reach_plain_batch_and_periodic_tasks() -> None:
    app = make_app({"timeout": 5, "max_attempts": 3})
    app.task(count)
    app.every(60)(fail)

    @app.batch_task
    def index(items: list[BatchItem[int]]) -> None: ...

    definitions = [task.definition for task in app.registry]
    assert [(each.timeout_ms, each.policy.max_attempts) for each in definitions] == [(5000, 3)] * 3


def test_task_overrides_a_default_with_none() -> None:
    app = make_app({"max_attempts": 3, "expires_in": 9, "lane": "a"})
    definition = app.task(max_attempts=None, expires_in=None)(count).definition
    assert (definition.policy.max_attempts, definition.expires_in_ms, definition.lane) == (None, None, "a")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (5000, 3000)),
        ({"timeout": 60}, (60_000, None)),
        ({"timeout": None}, (None, None)),
        ({"hard_timeout": 6}, (5000, 1000)),
        ({"hard_timeout": None}, (5000, None)),
    ],
)
def test_default_hard_timeout_belongs_to_the_default_timeout(options: TaskOptions, expected: object) -> None:
    definition = make_app({"timeout": 5, "hard_timeout": 8}).task(**options)(count).definition
    assert (definition.timeout_ms, definition.grace_ms) == expected


def test_default_result_ttl_stores_nothing_for_a_task_without_a_result() -> None:
    app = make_app({"result_ttl": 7})
    assert [app.task(function).definition.result_ttl_ms for function in (count, fail)] == [7000, None]


@pytest.mark.parametrize(("options", "attempts"), [({}, 3), ({"max_attempts": 1}, 1)])
def test_job_enqueued_by_name_keeps_the_attempts_of_its_task(options: TaskOptions, attempts: int) -> None:
    app = make_app({"max_attempts": 3, "backoff": 0, "priority": 5})
    app.task(name="fail")(**options)(fail)
    reference = app.task_by_name("fail")
    assert reference.message().options.priority == 5
    with memory_app(app) as test:
        reference.enqueue()
        report = test.drain(raise_errors=False)
    assert (len(report), report.attempts[-1].outcome) == (attempts, AttemptOutcome.DEAD)


@pytest.mark.parametrize(
    "defaults", [{"timeout": -1}, {"timeuot": 1}, {"name": "a"}, {"queue": "a"}, {"executor": "fork"}, ["timeout"]]
)
def test_invalid_defaults_are_rejected_before_any_task_exists(defaults: Any) -> None:
    with pytest.raises(ValidationError):
        make_app(defaults)
