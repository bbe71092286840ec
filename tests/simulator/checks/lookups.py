"""The promises about what an application sees of a job that has ended, given only the job's id."""

from collections.abc import Iterator
from math import inf

from tests.simulator.checks.facts import REMOVALS, Facts, Job
from tests.simulator.history import Lookup


def jobs_are_found_by_their_id(facts: Facts) -> Iterator[str]:
    """`app.handle` shows how a job has ended, in whichever queue or shard, and also after a move."""
    for lookup in facts.history.all(Lookup):
        job = facts.jobs[lookup.job_id]
        if lookup.state not in (states := _final_states(facts, job, lookup.start)):
            yield f"{job} is shown as {lookup.state} instead of {sorted(states)}"


def _final_states(facts: Facts, job: Job, time: float) -> set[str]:
    last = job.stays[-1]
    if last.end >= time:  # The clean-up may follow in the same instant.
        return {"cancelled" if last.is_cancelled else "dead"}
    is_removed = bool(job.underwent(REMOVALS, last.start)) or facts.may_have_dropped_records(time)
    if not last.ended_by.startswith("complete"):  # It was deleted, or has left a tombstone.
        return {"absent", "cancelled"}
    is_lost = is_removed or facts.was_erased(job, time)
    is_lost |= any(run.declared.get("result_ttl", 1) is None and facts.may_lack_history(run, time) for run in job.runs)
    return {"completed", "absent"} if is_lost else {"completed"}


def last_reports_are_kept(facts: Facts) -> Iterator[str]:
    """A job that has ended still shows the data of its last progress report."""
    for lookup in facts.history.all(Lookup):
        job = facts.life_at(facts.jobs[lookup.job_id], lookup.start)
        if lookup.state != "absent" and lookup.reporter not in (runs := list(_last_reporters(facts, job, lookup))):
            yield f"the {lookup.state} {job} shows the report of run {lookup.reporter} instead of one of {runs}"


def _last_reporters(facts: Facts, job: Job, lookup: Lookup) -> Iterator[int | None]:
    """Yield the runs from the last to the first, until one whose report has certainly been stored."""
    if lookup.state == "completed" and (
        "absent" in _final_states(facts, job, lookup.start)
        or any(run.declared.get("result_ttl", 1) is None for run in job.runs)
    ):
        yield None
    for run in sorted(job.runs, key=facts.claimed_at, reverse=True):
        steps = facts.steps[run.serial]
        if reports := [step for step in steps if step.kind == "progress"]:
            yield run.serial
            # Limit: worker faults. Limit: full server.
            is_sent = facts.is_undisturbed(run) and facts.is_acknowledged(run) and run.end < facts.given_up_at(run)
            is_sent &= not facts.is_disturbed(run.start, run.end, "server")
            if reports[0].end < inf and (is_sent or facts.stored_verdicts(run) == {"completed"}):
                return
        if any(step.kind == "iterate" for step in steps):  # Its report replaces that of an earlier attempt.
            yield None
    yield None
