"""The promises about the output of jobs, and about what encryption hides."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import combinations, pairwise
from math import inf

from tests.simulator.checks.facts import DELETIONS, RECONNECT, REVIVALS, Facts, Job
from tests.simulator.history import Emit, Exposure, Read, Run
from tests.simulator.plan import CHECKPOINTED, TASK

_POLL = 5.0
"""How long a reader can take to notice an end that is not announced. Limit: periodic checks."""


def _reads(facts: Facts) -> Iterator[tuple[Job, Read]]:
    for read in facts.history.all(Read):
        job = facts.jobs[read.job_id]
        if not facts.may_be_resent(job) and not facts.restarts(job):  # Those can create two jobs with one id.
            yield job, read


def _emits(facts: Facts, job: Job) -> dict[str, Emit]:
    serials = {run.serial for run in job.runs}
    return {emit.value: emit for emit in facts.history.all(Emit) if emit.serial in serials}


def _has_gap(read: Read) -> bool:
    return any(chunk.type == "gap" for chunk in read.chunks)


def _shown(read: Read) -> list[str]:
    """Apply the documented rule for superseded chunks."""
    parts: dict[int | None, list[str]] = {}
    for chunk in read.chunks:
        if chunk.type == "message":
            parts.setdefault(chunk.part, []).append(chunk.value)
        elif chunk.type == "reset":
            parts = {} if chunk.part is None else parts | {chunk.part: []}
    return [value for part in parts.values() for value in part]


def _was_removed_before(job: Job, time: float) -> bool:
    """A worker that has claimed the job only learns of this from its next request, and may start it until then.

    Limit: claimed jobs.
    """
    return any(action.verdict == "Removed" for action in job.underwent(DELETIONS, 0, time))


def _has_completed(facts: Facts, job: Job) -> bool:
    last = job.runs[-1]
    return last.outcome == "success" and facts.is_acknowledged(last) and not _was_removed_before(job, last.end)


def _counted_run(facts: Facts, job: Job, owner: str, latest: Run) -> Run | None:
    """Return the run whose chunks of an owner must all be shown, if that is known."""
    last = job.runs[-1]
    if _has_completed(facts, job):
        return last if owner == TASK else latest
    if owner in (TASK, CHECKPOINTED):  # An attempt resets these even if it ends before the task is called.
        is_final = facts.verdict(last) == "dead" and not job.actions
        return (last if owner == TASK else latest) if is_final and facts.is_acknowledged(latest) else None
    return latest if facts.is_acknowledged(latest) else None


def _was_cut_off(facts: Facts, job: Job, owner: str, *, after: int) -> bool:
    """Return whether a later run may have begun a step again without emitting anything. Limit: interrupted steps."""
    visits = facts.steps_of(job, owner)
    return bool(visits) and visits[-1].serial > after and all(step.end == inf for step in visits)


def _misplaced(shown: list[Emit], places: list[str]) -> Iterator[tuple[Emit, Emit]]:
    """Yield the pairs that are out of order. What a branch emits outside steps has no fixed place among theirs."""
    for first, second in combinations(shown, 2):
        is_sequential = first.branch.startswith(second.branch) or second.branch.startswith(first.branch)
        may_move = first.owner != second.owner and any(each.branch and each.owner == TASK for each in (first, second))
        if is_sequential and not may_move and places.index(first.place) >= places.index(second.place):
            yield first, second


def output_shows_the_work_that_counted(facts: Facts) -> Iterator[str]:
    """Unless there is a gap, each piece of code shows the chunks of its last execution, once and in order."""
    for job, read in _reads(facts):
        if read.kind != "fresh" or _has_gap(read):
            continue
        emits = _emits(facts, job)
        if foreign := set(_shown(read)) - emits.keys():
            yield f"{job} shows {foreign}, which it has not emitted"
        shown = [emits[value] for value in _shown(read)]
        executions = defaultdict[str, dict[tuple[int, int], list[str]]](dict)
        calls = Counter[tuple[int, str]]()
        for emit in emits.values():
            # A step is retried within one run while another branch keeps that alive.
            calls[emit.serial, emit.place] += 1
            executions[emit.owner].setdefault((emit.serial, calls[emit.serial, emit.place]), []).append(emit.value)
        for owner, by_call in executions.items():
            values = [emit.value for emit in shown if emit.owner == owner]
            last_by_serial = {serial: emitted for (serial, _), emitted in by_call.items()}
            if run := _counted_run(facts, job, owner, facts.runs[max(last_by_serial) - 1]):
                allowed = [last_by_serial.get(run.serial, [])]
            else:
                allowed = [emitted[: len(values)] for emitted in by_call.values()]
            allowed = [[]] * _was_cut_off(facts, job, owner, after=max(last_by_serial)) + allowed
            if any(emit.branch for emit in shown if emit.owner == owner):
                values, allowed = sorted(values), [sorted(each) for each in allowed]
            if values not in allowed:
                yield f"{owner} of {job} shows {values} instead of {allowed[-1]}"
        for first, second in _misplaced(shown, list(dict.fromkeys(emit.place for emit in emits.values()))):
            yield f"{job} shows {first.place!r} ahead of {second.place!r}"


def gaps_are_real(facts: Facts) -> Iterator[str]:
    """Only lost chunks cause a gap or restart a reader. Plans emit too little for trimming."""
    for job, read in _reads(facts):
        if not _has_gap(read) and all(chunk.part is not None for chunk in read.chunks):
            continue
        is_deleted = job.underwent(DELETIONS, 0, read.end) or facts.successors(job)
        is_full = any(fault.kind == "full" and fault.start <= read.end for fault in facts.faults)
        has_no_trace = facts.may_have_dropped_records(read.end) and not _emits(facts, job)
        if not (is_deleted or is_full or has_no_trace) and all(map(facts.kept_lease, job.runs)):
            yield f"a {read.kind} reader of {job} was told of a gap"


def readers_agree(facts: Facts) -> Iterator[str]:
    """A reader that follows a job, or resumes from cursors, gets the chunks that one gets after the end."""
    fresh = {job: read for job, read in _reads(facts) if read.kind == "fresh" and not _has_gap(read)}
    for job, read in _reads(facts):
        if job in fresh and not _has_gap(read):
            may_end_early = job.underwent(REVIVALS) or (job.runs and not facts.is_acknowledged(job.runs[-1]))
            if read.chunks != fresh[job].chunks[: len(read.chunks) if may_end_early else None]:
                yield f"a {read.kind} reader of {job} got {read.chunks} instead of {fresh[job].chunks}"


def stale_attempts_add_no_chunks(facts: Facts) -> Iterator[str]:
    """No chunk is stored twice, behind one of a later attempt, or after a later attempt has started."""
    for job, read in _reads(facts):
        emits = _emits(facts, job)
        seen = [emits[chunk.value] for chunk in read.chunks if chunk.value in emits]
        for emit in seen:
            if any(run.serial > emit.serial and run.start < emit.start for run in job.runs):
                yield f"run {emit.serial} of {job} added {emit.place} after the next had started"
        for first, second in pairwise(seen) if all(chunk.part is not None for chunk in read.chunks) else ():
            if first is second or (first.serial, first.start) > (second.serial, second.start):
                yield f"{second.place} of run {second.serial} of {job} was stored late or twice"


def readers_end_with_the_job(facts: Facts) -> Iterator[str]:
    """A reader ends soon after its job, and not while that still has runs ahead."""
    for job, read in _reads(facts):
        ended_at = max(facts.ended_by(job, or_dead=True), read.start)
        is_late = read.end > ended_at + _POLL + RECONNECT and not facts.is_disturbed(ended_at, read.end)
        if read.end == inf or is_late:
            yield f"a {read.kind} reader of {job} was still waiting after {ended_at:.3f}"
        may_end_early = job.underwent(REVIVALS) or _was_removed_before(job, read.end)
        if any(run.start > read.end and facts.kept_lease(run) for run in job.runs) and not may_end_early:
            yield f"a {read.kind} reader of {job} ended at {read.end:.3f}, before the job"


def encrypted_data_stays_hidden(facts: Facts) -> Iterator[str]:
    """If every process encrypts, the server receives no argument, result, error, step, signal or chunk as it is."""
    if facts.plan.keys and not any(keys.startswith("none") for keys in facts.plan.keys):
        for exposure in facts.history.all(Exposure):
            yield f"{exposure.command} has sent plain data"
