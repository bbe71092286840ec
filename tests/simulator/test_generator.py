"""Every public option and action is generated, or is left out here for a reason."""

import inspect
from collections.abc import Callable, Iterable
from functools import cache

import msgspec
import pytest

from echomq import Context, Limit, Unique
from echomq.client import AsyncBulk, AsyncJobs, AsyncLanes, AsyncSchedules, AsyncWorkers
from echomq.engine.tasks.message import EnqueueOptions
from echomq.features.admin.bulk.selection import BulkAction
from echomq.features.limits.options import LaneLimitOptions, LimitOptions, TaskLimitOptions
from echomq.features.schedules.decorators import TriggerOptions
from echomq.features.task_api.decorator import BatchTaskOptions
from echomq.features.workflows.queue_aio import AsyncWorkflows
from echomq.workflows import Workflow
from tests.simulator.actions import ACTIONS
from tests.simulator.application import OUTCOMES
from tests.simulator.generator import generate
from tests.simulator.plan import FAILOVER, REFUSAL, Call, Event, Options, Plan
from tests.simulator.producer import ROUTES, SHAPES
from tests.simulator.runner import FAULTS

Exclusions = dict[str, str]
"""Names, separated by spaces, by the reason to leave them out."""

READS = "Changes nothing"
WORKERS = "Called by the simulated workers or producers"
LOW_LEVEL = "For raw payloads, which no task runs"


@cache
def plans() -> list[Plan]:
    return [generate(seed) for seed in range(1000)]


def events(name: str | None = None) -> list[Event]:
    return [event for plan in plans() for event in plan.events if name in (None, event.do)]


def calls() -> list[Call]:
    return [call for event in events() for call in event.calls]


def tasks() -> list[Options]:
    return [options for plan in plans() for options in plan.tasks.values()]


def assert_covered(public: Iterable[str], generated: Iterable[str], exclusions: Exclusions) -> None:
    assert set(public) - set(generated) == set(" ".join(exclusions.values()).split())


def methods(cls: type) -> list[str]:
    return [name for name, value in vars(cls).items() if inspect.isfunction(value) and not name.startswith("_")]


OPTIONS: dict[type, tuple[Callable[[], list[Options]], Exclusions]] = {
    BatchTaskOptions: (
        tasks,
        {
            "Only concerns calling the function": "name aliases version supplied on_type_mismatch",
            "Generated for calls": "on_commit",
        },
    ),
    EnqueueOptions: (lambda: [call.options for call in calls()], {}),
    Limit: (lambda: [task.get("limit", {}) for task in tasks()], {}),
    Unique: (lambda: [task.get("unique", {}) for task in tasks()], {}),
    LimitOptions: (lambda: [plan.limits for plan in plans()], {}),
    LaneLimitOptions: (lambda: [event.options for event in events("lanes.set_limits")], {}),
    TaskLimitOptions: (lambda: [event.options for event in events("jobs.set_task_limits")], {}),
    TriggerOptions: (
        lambda: [event.options for event in events("schedule")],
        {"Only concerns the calendar": "tz dst_gap dst_fold"},
    ),
}
CLIENTS: dict[type, Exclusions] = {
    AsyncJobs: {
        READS: "browse counts is_paused logs metrics",
        WORKERS: "promote reap",
        "Called by `resume_key`": "resume_key_by_id",
        LOW_LEVEL: "update_data",
        "Ends every promise about the queue, so it can only end a plan": "obliterate",
    },
    AsyncLanes: {READS: "depth", LOW_LEVEL: "claim claim_lane claim_weighted reap"},
    AsyncBulk: {},
    AsyncSchedules: {LOW_LEVEL: "register"},
    AsyncWorkers: {READS: "request_stacks"},
    AsyncWorkflows: {READS: "nodes", WORKERS: "submit"},
}


@pytest.mark.parametrize("cls", OPTIONS)
def test_every_option_is_generated(cls: type) -> None:
    find_used, exclusions = OPTIONS[cls]
    public = cls.__annotations__ if issubclass(cls, dict) else inspect.signature(cls).parameters
    assert_covered(public, (name for options in find_used() for name in options), exclusions)


@pytest.mark.parametrize("cls", CLIENTS)
def test_every_action_is_generated(cls: type) -> None:
    prefix = cls.__name__.removeprefix("Async").lower() + "."
    public = [name for name in methods(cls) if not name.startswith(("get", "list"))]
    generated = [event.do.removeprefix(prefix) for event in events() if event.do.startswith(prefix)]
    assert_covered(public, generated, CLIENTS[cls])


def test_every_bulk_action_is_generated_without_exception() -> None:
    names = {"run": "run_now"}
    assert_covered((f"bulk.{names.get(each, each)}" for each in BulkAction), (event.do for event in events()), {})


def test_every_method_of_the_context_is_generated() -> None:
    public = [name for name in methods(Context) if name[1:] not in methods(Context)]
    generated = [name for call in calls() for name in (*call.steps, *call.outcomes)]
    step_options = [name for call in calls() for statement in call.program for name in statement.options]
    assert_covered(list(inspect.signature(Context.options).parameters)[1:], step_options, {})
    generated.append("options")
    assert_covered(public, generated, {READS: "get idempotency_key", "For the Celery integration": "record_retry"})


def test_every_route_fault_and_outcome_is_generated() -> None:
    assert_covered(methods(Workflow), SHAPES, {WORKERS: "enqueue aenqueue"})
    assert_covered(
        [*ROUTES, *ACTIONS, *FAULTS, FAILOVER, REFUSAL, "inspect", "consume", "erase_completed", "missing_key"],
        (event.do for event in events()),
        {},
    )
    assert_covered(OUTCOMES, (outcome for call in calls() for outcome in call.outcomes), {})


def test_a_printed_plan_can_be_read_back() -> None:
    for plan in plans()[:50]:
        assert msgspec.json.decode(str(plan), type=Plan) == plan
