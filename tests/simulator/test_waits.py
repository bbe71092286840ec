"""An earlier fault, a deploy, a move or a rate does not hide a broken promise about waiting jobs."""

from collections.abc import Callable
from copy import deepcopy
from functools import cache

import pytest

from tests.simulator.checker import LATE_START, check
from tests.simulator.checks.facts import Facts
from tests.simulator.history import History, Stay
from tests.simulator.plan import Call, Event, Plan
from tests.simulator.runner import simulate
from tests.simulator.test_checker import change, details, run

pytestmark = pytest.mark.usefixtures("refreeze_gc")

PLAN = Plan(
    seed=1,
    concurrency=20,
    limits={"lane_rate": "2/s", "max_backlog": 20},
    tasks={"plain": {}, "limited": {"limit": {"concurrency": 2}}, "unique": {"unique": {"until": "started"}}},
    events=[
        Event(0.5, "enqueue", [Call(1, "plain", options={"delay": 18})]),
        Event(0.6, "kill", seconds=0.1),
        Event(2, "deploy", task="limited", seconds=0.1, options={"limit": {"concurrency": 1}}),
        Event(14, "lanes.pause", lane="blue"),
        Event(15, "enqueue_many", [Call(number, "limited", work=1) for number in (2, 3, 4)]),
        Event(15, "enqueue_many", [Call(number, "plain", options={"lane": "red"}) for number in (5, 6)]),
        Event(15, "enqueue", [Call(7, "unique", key=1, options={"lane": "blue"})]),
        Event(15, "enqueue_many", [Call(8, "unique", options={"delay": 0.5}), Call(9, "unique", options={"delay": 1})]),
        Event(15.7, "lanes.reassign", job=7, lane="red"),
        Event(16.5, "enqueue", [Call(10, "unique", options={"delay": 1})]),
    ],
)


@cache
def real_history() -> History:
    return simulate(PLAN)


def stay(facts: Facts, number: int, state: str) -> Stay:
    return [each for each in facts.jobs[run(facts, number).job_id].stays if each.state == state][-1]


def prolong(facts: Facts, number: int, state: str) -> None:
    """Keep a job in a state for two more seconds."""
    stays, prolonged = facts.jobs[run(facts, number).job_id].stays, stay(facts, number, state)
    prolonged.end += 2
    for record in (*stays[stays.index(prolonged) + 1 :], run(facts, number)):
        change(record, start=record.start + 2, end=record.end + 2)


BREAKS: dict[str, tuple[str, Callable[[Facts], object]]] = {
    "idle under a rate": (LATE_START, lambda f: prolong(f, 6, "pending")),
    "idle under a changed limit": (LATE_START, lambda f: prolong(f, 4, "blocked")),
    "idle after a move": (LATE_START, lambda f: prolong(f, 7, "pending")),
    "due too late": ("ready_jobs_start_promptly", lambda f: change(stay(f, 10, "scheduled"), due=17.6)),
    "unblocked out of turn": ("higher_priorities_go_first", lambda f: change(stay(f, 4, "blocked"), priority=1)),
    "claimed out of turn": (
        "higher_priorities_go_first",
        lambda f: change(stay(f, 6, "pending"), start=14, priority=1),
    ),
    "accepted without room": ("backlog_limits_hold", lambda f: f.plan.limits.update(max_backlog=2)),
    "rejected despite room": ("backlog_limits_hold", lambda f: change(f.enqueues[10], outcome="full")),
    "duplicate kept": ("duplicates_are_dropped", lambda f: change(stay(f, 10, "scheduled"), start=15.4)),
    "new call dropped": ("only_duplicates_are_dropped", lambda f: change(f.enqueues[9], start=16, end=16)),
    "wrong attempts": ("details_match_the_history", lambda f: change(details(f, 1), attempts=1)),
    "wrong blocker": (
        "limits_are_reported_truthfully",
        lambda f: change(f.snapshots[0].blockers[run(f, 4).job_id], concurrency=2),
    ),
}


def test_the_real_history_passes() -> None:
    assert check(real_history()) == {}


@pytest.mark.parametrize("case", BREAKS)
def test_a_check_still_applies(case: str) -> None:
    history, (name, damage) = deepcopy(real_history()), BREAKS[case]
    damage(Facts(history))
    assert name in check(history)
