"""Lanes that compete for one limit, with longer backlogs than those of the generated plans."""

from itertools import count
from random import Random

import pytest

from tests.simulator.checker import check
from tests.simulator.checks.facts import Facts
from tests.simulator.history import Run
from tests.simulator.plan import Call, Event, Options, Plan
from tests.simulator.runner import simulate

pytestmark = pytest.mark.usefixtures("refreeze_gc")

COSTS: Options = {"cost": "cost", "cost_quota": ["10/1s"]}
LIMITS: list[Options] = [{"concurrency": 1}, {"rate": "5/s"}, COSTS, COSTS | {"quota": ["4/1s"]}]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(LIMITS)))
def test_lanes_share_a_limit(seed: int) -> None:
    random, numbers = Random(seed), count(1)
    events = [Event(0.4, "lanes.set_weight", lane="red", options={"weight": 3})]
    for index, lane in enumerate(random.sample(("red", "blue", None), 3)):
        costs = random.choice(((0, 1), (4,), (1, 1, 10)))
        calls = [Call(next(numbers), "a", work=0.2, cost=random.choice(costs)) for _ in range(10)]
        for call in calls:
            call.options = {"priority": random.choice((0, 0, 5))} | ({"lane": lane} if lane else {})
        events.append(Event(0.5 + index / 4, "enqueue_many", calls))
    assert check(simulate(Plan(seed, {"a": {"limit": LIMITS[seed]}}, events, workers=2))) == {}


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"concurrency": 2}, {"concurrency": 2, "rate": "2/s"}], ids=["alone", "with-rate"])
def test_lanes_share_a_concurrency_by_worker_time(limit: Options) -> None:
    numbers = count(1)
    events = [
        Event(time, "enqueue_many", [Call(next(numbers), "a", work=work, options={"lane": lane}) for _ in range(14)])
        for time, lane, work in ((0.5, "red", 1.2), (0.75, "blue", 0.05))
    ]
    assert check(simulate(Plan(1, {"a": {"limit": limit}}, events, workers=2))) == {}


def test_jobs_from_the_outbox_are_charged() -> None:
    events = [Event(0.5, "outbox", [Call(number, "a", cost=6)]) for number in (1, 2)]
    history = simulate(Plan(1, {"a": {"limit": COSTS}}, events))
    assert (check(history), len(history.all(Run))) == ({}, 2)


@pytest.mark.parametrize("limits", [{"lane_concurrency": 5}, {"lane_rate": "20/s burst 20"}])
def test_a_limit_that_a_lane_never_reaches_excuses_no_lost_turn(limits: Options) -> None:
    weight = Event(0.4, "lanes.set_weight", lane="red", options={"weight": 10})
    calls = [Call(number, "a", work=0.2, options={"lane": "red" if number > 3 else "blue"}) for number in range(1, 16)]
    events = [weight, Event(0.5, "enqueue_many", calls)]
    history = simulate(Plan(1, {"a": {"limit": {"concurrency": 1, "rate": "2/s"}}}, events, limits=limits))
    assert check(history) == {}
    facts = Facts(history)
    facts.actions[0].event.options["weight"] = 1
    assert "limits_are_shared_by_weight" in check(history)

    first, last = facts.runs[0], facts.runs[-1]
    turn = facts.jobs[last.job_id].stays[0]
    turn.start, turn.end, turn.wait, turn.gate = first.start - 0.1, first.end, "unblocked", "a:"
    assert "unblocked_jobs_keep_their_turn" in check(history)
