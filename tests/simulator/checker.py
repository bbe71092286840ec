"""Judges a history. The checks import nothing from echomq, so they cannot share a mistake with it."""

import inspect
from collections.abc import Callable, Iterator

from tests.simulator.checks import (
    details,
    jobs,
    limits,
    output,
    programs,
    progress,
    reports,
    reruns,
    schedules,
    steps,
    unique,
)
from tests.simulator.checks.facts import Facts
from tests.simulator.history import History

CHECKS: dict[str, Callable[[Facts], Iterator[str]]] = {
    name: function
    for module in (jobs, limits, unique, steps, schedules, reports, details, progress, programs, reruns, output)
    for name, function in vars(module).items()
    if inspect.isfunction(function) and function.__module__ == module.__name__ and not name.startswith("_")
}
"""Each public function of those modules tests one promise, and yields a message for each violation."""

_FOR_PROGRAMS = (
    programs.programs_have_the_same_effects_under_faults,
    programs.programs_react_in_time,
    programs.undos_run_exactly_when_due,
    programs.undos_run_last_and_newest_first,
    programs.cancelled_programs_start_no_new_work,
    jobs.accepted_jobs_end,
    jobs.refused_jobs_never_run,
    jobs.attempts_do_not_overlap,
    jobs.timeouts_fail_only_their_own_attempt,
    jobs.jobs_keep_their_options,
    limits.concurrency_limits_hold,
    reports.counts_equal_listings,
    reports.nothing_outlives_its_retention,
    output.output_shows_the_work_that_counted,
    output.gaps_are_real,
    output.readers_agree,
    output.stale_attempts_add_no_chunks,
    output.readers_end_with_the_job,
    output.encrypted_data_stays_hidden,
)
"""The other checks assume that a run is in one step at a time, and that no step fails."""


def check(history: History) -> dict[str, str]:
    """Return the first violation of each broken promise, by the name of its check."""
    facts = Facts(history)
    if crash := next(jobs.nothing_crashes(facts), None):  # The history may be incomplete.
        return {jobs.nothing_crashes.__name__: crash}
    functions = _FOR_PROGRAMS if any(call.program for call in history.plan.calls.values()) else CHECKS.values()
    return {function.__name__: message for function in functions if (message := next(function(facts), None))}
