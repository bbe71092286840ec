"""Compares measured costs with their budgets."""

from dataclasses import dataclass
from enum import Enum

TOLERANCE = 0.05

Costs = dict[str, dict[str, float]]
"""The totals per job, per idle minute or per process, by scenario and then by metric."""


class Verdict(Enum):
    """How a cost relates to its budget."""

    WITHIN = ""
    FALLEN = "has fallen: tighten the budget"
    EXCEEDED = "OVER BUDGET"
    UNBUDGETED = "HAS NO BUDGET"
    UNMEASURED = "WAS NOT MEASURED"

    @property
    def fails(self) -> bool:
        """Whether the check fails."""
        return self not in (Verdict.WITHIN, Verdict.FALLEN)


@dataclass(frozen=True)
class Comparison:
    """One cost and its budget. A missing figure is 0."""

    scenario: str
    metric: str
    cost: float
    budget: float

    @property
    def verdict(self) -> Verdict:
        """The outcome. A cost that has vanished fails, because the measurement is probably broken."""
        if not self.cost:
            return Verdict.UNMEASURED
        if not self.budget:
            return Verdict.UNBUDGETED
        if self.cost > self.budget * (1 + TOLERANCE):
            return Verdict.EXCEEDED
        return Verdict.FALLEN if self.cost < self.budget * (1 - TOLERANCE) else Verdict.WITHIN

    def __str__(self) -> str:
        change = f"{self.cost / self.budget - 1:+.1%}" if self.budget else ""
        figures = f"{self.cost:10,.1f}   budget {self.budget:10,.1f} {change:>7}"
        return f"{self.scenario:18}{self.metric:15}{figures}  {self.verdict.value}".rstrip()


def compare(costs: Costs, budgets: Costs, *, with_instructions: bool) -> list[Comparison]:
    """Compare every metric of the measured scenarios."""
    return [
        Comparison(scenario, metric, measured.get(metric, 0), budgets.get(scenario, {}).get(metric, 0))
        for scenario, measured in costs.items()
        for metric in sorted({*measured, *budgets.get(scenario, {})})
        if with_instructions or metric != "instructions"
    ]


def update(costs: Costs, budgets: Costs) -> Costs:
    """Return the budgets with the measured costs in their place. What was not measured keeps its budget."""
    return budgets | {scenario: budgets.get(scenario, {}) | measured for scenario, measured in costs.items()}
