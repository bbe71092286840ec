"""Judges a history. The checks import nothing from echomq, so they cannot share a mistake with it."""

import inspect
from collections.abc import Callable, Iterator

from tests.simulator.checks import (
    clock,
    details,
    erasure,
    failovers,
    jobs,
    keys,
    limits,
    lookups,
    output,
    programs,
    progress,
    reports,
    reruns,
    schedules,
    share,
    steps,
    stops,
    unique,
)
from tests.simulator.checks.facts import Facts
from tests.simulator.history import History

CHECKS: dict[str, Callable[[Facts], Iterator[str]]] = {
    name: function
    for module in (
        jobs,
        stops,
        erasure,
        limits,
        keys,
        unique,
        steps,
        schedules,
        reports,
        details,
        lookups,
        progress,
        programs,
        reruns,
        output,
        share,
        clock,
        failovers,
    )
    for name, function in vars(module).items()
    if inspect.isfunction(function) and function.__module__ == module.__name__ and not name.startswith("_")
}
"""Each public function of those modules tests one promise, and yields a message for each violation."""

LATE_START = progress.ready_jobs_need_no_poll.__name__
"""The only promise that a few seeds may break."""

_WITH_FAILOVERS = [name for name, function in CHECKS.items() if function.__module__ == failovers.__name__]
_WITHOUT_FAILOVERS = [name for name in CHECKS if name not in _WITH_FAILOVERS]
_WITH_FAILOVERS += ["workers_identify_their_claims", "counts_equal_listings", "nothing_outlives_its_retention"]


def check(history: History) -> dict[str, str]:
    """Return the first violation of each broken promise, by the name of its check."""
    facts = Facts(history)
    if crash := next(jobs.nothing_crashes(facts), None):  # The history may be incomplete.
        return {jobs.nothing_crashes.__name__: crash}
    names = _WITH_FAILOVERS if history.plan.has_failover else _WITHOUT_FAILOVERS
    return {name: message for name in names if (message := next(CHECKS[name](facts), None))}
