"""The promises about the output of jobs, and about what encryption hides."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import combinations, pairwise
from math import inf

from tests.simulator.checks.facts import DELETIONS, REVIVALS, TRANSIT, Facts, Job, overlaps
from tests.simulator.history import Emit, Exposure, Read, Run
from tests.simulator.plan import CHECKPOINTED, TASK

_POLL = 5.0
"""How long a reader can take to notice an end that is not announced. Limit: periodic checks."""


def _reads(facts: Facts) -> Iterator[tuple[Job, Read]]:
    for read in facts.history.all(Read):
        job = facts.jobs[read.job_id]
        for other in facts.stand_ins(job):  # The reader of a duplicate follows the existing job.
            if _emits(facts, other).keys() & {chunk.value for chunk in read.chunks}:
                job = other
        # A reader that is under way as the job is created again may see either. Limit: lost replies. Limit: races.
        if (life := facts.life_at(job, read.start)) is facts.life_at(job, read.end):
            yield life, read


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


def _counted_run(facts: Facts, job: Job, owner: str, latest: Run) -> Run | None:
    """Return the run whose chunks of an owner must all be shown, if that is known."""
    last = job.runs[-1]
    if facts.stored_verdicts(last) == {"completed"}:
        return last if owner == TASK else latest
    if owner in (TASK, CHECKPOINTED):  # An attempt resets these even if it ends before the task is called.
        is_final = facts.verdict(last) == "dead" and not job.underwent(REVIVALS, last.end)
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
        is_complete = not _has_gap(read) and all(chunk.part is not None for chunk in read.chunks)
        if not is_complete and not any(
            _may_lose_chunks(facts, each, read.end) for each in (job, *facts.stand_ins(job))
        ):
            yield f"a {read.kind} reader of {job} was told of a gap"


def _may_lose_chunks(facts: Facts, job: Job, by: float) -> bool:
    if not job.stays and (job.underwent(DELETIONS, 0, by) or facts.may_be_misreported(job)):
        return True
    # Limit: full server.
    is_full = any(fault.kind == "full" and overlaps(fault, job.origin.start, by) for fault in facts.faults)
    has_no_trace = facts.may_have_dropped_records(by) and not _emits(facts, job)
    is_deleted = job.was_deleted(by) or facts.was_erased(job, by) or bool(job.underwent(["jobs.remove"], 0, by))
    return (
        is_full or has_no_trace or is_deleted or not all(facts.kept_lease(run) for run in job.runs if run.start <= by)
    )


def readers_agree(facts: Facts) -> Iterator[str]:
    """A reader that follows a job, or resumes from cursors, gets the chunks that one gets after the end."""
    fresh = {job: read for job, read in _reads(facts) if read.kind == "fresh" and not _has_gap(read)}
    for job, read in _reads(facts):
        if job in fresh and not _has_gap(read):
            may_end_early = job.was_dead(read.start, read.end) and job.underwent(REVIVALS, read.start)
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
            # In a task process a call takes time, and the calls of two branches can overlap.
            if first is second or (first.serial, first.start) > (second.serial, second.end):
                yield f"{second.place} of run {second.serial} of {job} was stored late or twice"


def readers_end_with_the_job(facts: Facts) -> Iterator[str]:
    """A reader ends soon after its job, and not while that still has runs ahead."""
    for job, read in _reads(facts):
        ended_at = max([read.start, *(time for time in job.ends if time <= read.end)])
        if read.end == inf or (job.stays and read.end > facts.delayed_until(ended_at + _POLL + TRANSIT, "producer")):
            yield f"a {read.kind} reader of {job} was still waiting after {ended_at:.3f}"
        if job.stays and job.stays[-1].end > read.end and not job.was_dead(read.start, read.end):
            yield f"a {read.kind} reader of {job} ended at {read.end:.3f}, before the job"


def encrypted_data_stays_hidden(facts: Facts) -> Iterator[str]:
    """If every process encrypts, the server receives no argument, result, error, step, signal or chunk as it is."""
    if facts.plan.keys and not any(keys.startswith("none") for keys in facts.plan.keys):
        for exposure in facts.history.all(Exposure):
            yield f"{exposure.command} has sent plain data"
