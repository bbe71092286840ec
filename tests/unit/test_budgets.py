"""The comparison behind `make budgets`."""

import json
from collections import Counter
from pathlib import Path

import pytest

from tools.budgets.compare import TOLERANCE, Costs, Verdict, compare, update
from tools.budgets.measure import summarize

BUDGETS: Costs = {"plain": {"commands": 20, "instructions": 1000}, "lanes": {"commands": 30}}


def verdicts(costs: Costs, *, with_instructions: bool) -> list[tuple[Verdict, bool]]:
    return [(row.verdict, row.verdict.fails) for row in compare(costs, BUDGETS, with_instructions=with_instructions)]


@pytest.mark.parametrize(
    ("commands", "verdict", "fails"),
    [
        (18.9, Verdict.FALLEN, False),
        (19, Verdict.WITHIN, False),
        (21, Verdict.WITHIN, False),
        (21.1, Verdict.EXCEEDED, True),
    ],
)
def test_only_a_rise_above_five_percent_fails(commands: float, verdict: Verdict, fails: bool) -> None:
    assert verdicts({"plain": {"commands": commands}}, with_instructions=False) == [(verdict, fails)]


def test_cost_without_a_budget_fails() -> None:
    assert verdicts({"result": {"commands": 1}}, with_instructions=True) == [(Verdict.UNBUDGETED, True)]


def test_budget_without_a_measurement_fails() -> None:
    assert verdicts({"lanes": {}}, with_instructions=True) == [(Verdict.UNMEASURED, True)]


def test_instructions_can_be_left_out() -> None:
    costs: Costs = {"plain": {"commands": 20, "instructions": 2000}}
    assert verdicts(costs, with_instructions=False) == [(Verdict.WITHIN, False)]
    assert verdicts(costs, with_instructions=True) == [(Verdict.WITHIN, False), (Verdict.EXCEEDED, True)]


def test_update_keeps_the_budgets_that_were_not_measured() -> None:
    updated = update({"plain": {"commands": 25}}, BUDGETS)
    assert updated == {"plain": {"commands": 25, "instructions": 1000}, "lanes": {"commands": 30}}


@pytest.mark.parametrize("scenario", ["idle-hooks", "idle-tracing", "idle-celery"])
def test_idle_worker_may_cost_twice_as_much_as_a_plain_one(scenario: str) -> None:
    budgets = json.loads((Path(__file__).parents[2] / "tools/budgets/budgets.json").read_text())["costs"]
    for metric, plain in budgets["idle"].items():
        assert budgets[scenario][metric] * (1 + TOLERANCE) <= 2 * plain * (1 - TOLERANCE)


def test_summary_leaves_out_periodic_work() -> None:
    quiet = Counter({("commands", "hset"): 20})
    busy = Counter({("commands", "hset"): 23, ("commands", "ping"): 1})
    assert summarize([busy, quiet, busy, quiet], jobs=10) == {"commands": {"hset": 2}}
