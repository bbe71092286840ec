"""What holds when a failover undoes writes. These checks judge the plans that have one, and no others.

The server records each `Write` to a job, and marks those that a failover has undone. The rest *survive*, and form the
history that the server has in the end. A caller at the level "replicated" must never have relied on any other.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import combinations, pairwise, permutations, product
from math import inf

from tests.simulator.checks.facts import CANCELS, NO_EFFECT, POSTPONEMENTS, RECOVERY, WORKFLOWS, Facts, overlaps
from tests.simulator.history import Enqueue, Run, Step, Wait, Write
from tests.simulator.plan import FAILOVER, LEASE, mark


@dataclass
class _Job:
    """The writes to a job, and the claim that was current at each. A claim is the write that has made it."""

    name: str
    writes: list[Write] = field(default_factory=list)
    claims: dict[Write, Write] = field(default_factory=dict)
    runs: list[Run] = field(default_factory=list)

    def add(self, write: Write) -> None:
        before = self.before(write.start)
        self.writes.append(write)
        if write.state == "active" and not (before and before.state == "active" and before.claim == write.claim):
            self.claims[write] = write
        elif before in self.claims:
            self.claims[write] = self.claims[before]

    def before(self, time: float) -> Write | None:
        """Return the last write that the server had at a time."""
        return next((write for write in reversed(self.writes) if write.start <= time < write.undone_at), None)

    @property
    def surviving(self) -> list[Write]:
        return [write for write in self.writes if write.undone_at == inf]

    @property
    def starts(self) -> list[Write]:
        """The writes that have recorded a start. A worker may be lost between one and the call of the task."""
        return [write for write in self.claims if write.transition == "mark_started"]

    def claim_of(self, run: Run) -> Write:
        claims = [claim for claim in self.claims.values() if claim.process == run.worker and claim.start <= run.start]
        return [claim for claim in claims if claim.claim.partition(":")[0] == str(run.token)][-1]

    def ends_of(self, claim: Write) -> list[Write]:
        """Return the writes that have ended a claim. All but the last were undone."""
        ends = [write for write in self.writes if self.claims.get(write) is claim and write.state != "active"]
        return [write for write in ends if write.sent or write.transition == "reap"]


def _jobs(facts: Facts) -> dict[str, _Job]:
    jobs: dict[str, _Job] = {}
    for write in facts.history.all(Write):
        jobs.setdefault(write.job_id, _Job(str(facts.jobs.get(write.job_id, write.job_id)))).add(write)
    for run in facts.runs:
        jobs[run.job_id].runs.append(run)
    return jobs


def _excuses(facts: Facts, *writes: Write) -> bool:
    """Return whether one of these writes was undone at a level that allows it. Limit: undone writes."""
    return facts.plan.durability != "replicated" and any(write.undone_at < inf for write in writes)


def _has_lost_its_job(facts: Facts, job: _Job, run: Run) -> bool:
    return _is_lost(facts, job, job.claim_of(run))


def _is_lost(facts: Facts, job: _Job, claim: Write) -> bool:
    """Return whether a claim or its end was undone, or a fault has cost it its lease."""
    ends = job.ends_of(claim)
    until = ends[-1].start if ends else inf
    faults = [each for each in facts.faults if each.process == claim.process and overlaps(each, claim.start, until)]
    # Limit: worker faults. A failover also cuts a worker off for as long as its renewals were not replicated.
    is_unhealthy = any(fault.kind in ("kill", "shutdown") for fault in faults)
    is_unhealthy |= sum(fault.end - fault.start for fault in faults) > LEASE / 3
    return _excuses(facts, claim, *ends) or (is_unhealthy and any(end.transition != "complete" for end in ends))


def only_the_current_claim_writes(facts: Facts) -> Iterator[str]:
    """The server accepts no write from a claim that was undone or replaced, even if the next has the same token."""
    for job in _jobs(facts).values():
        for write in (write for write in job.writes if write.sent):
            claim = job.claims.get(write)
            if claim is None or (claim.process, claim.claim) != (write.process, write.sent):
                holder = f"{claim.process} had the claim {claim.claim}" if claim else "it had no claim"
                yield f"{write.process} changed {job.name} at {write.start:.3f} with {write.sent}, while {holder}"


def workers_never_run_a_job_twice_at_once(facts: Facts) -> Iterator[str]:
    """A worker that claims a job again lets the earlier attempt stop first."""
    for job in _jobs(facts).values():
        for first, second in combinations(job.runs, 2):
            if first.worker == second.worker and second.start < first.end:
                yield f"{first.worker} started {job.name} at {second.start:.3f}, while it was still running it"


def stored_steps_never_change(facts: Facts) -> Iterator[str]:
    """The outcome of a step stays as it was first stored, for as long as the job exists."""
    for job in _jobs(facts).values():
        for before, after in pairwise(job.surviving):
            for name, value in before.steps.items() if after.state != "gone" else ():
                if after.steps.get(name) != value:
                    yield f"{name} of {job.name} changed from {value} to {after.steps.get(name)} at {after.start:.3f}"


def stored_steps_have_no_gaps(facts: Facts) -> Iterator[str]:
    """No step is stored after one that was undone, because a replay could give that another result."""
    for job in _jobs(facts).values():
        for run in job.runs:
            for first, second in permutations(filter(_has_result, facts.steps[run.serial]), 2):
                writes = [write for write in job.surviving if _stores(write, second)]
                if first.end <= second.start and second.is_executed and writes and not _stores(writes[0], first):
                    yield f"{second.name} of {job.name} was stored at {writes[0].start:.3f}, without {first.name}"


def _has_result(step: Step) -> bool:
    return step.kind == "step" and isinstance(step.value, int)


def _stores(write: Write, step: Step) -> bool:
    return str(mark(step.value)) in write.steps.get(step.name, "")


def only_undone_steps_repeat(facts: Facts) -> Iterator[str]:
    """A step returns what the server has stored, and an attempt does not execute a step that was stored before it."""
    for job in _jobs(facts).values():
        for run in job.runs:
            for step in (step for step in facts.steps[run.serial] if step.kind == "step"):
                known = job.claim_of(run).steps.get(step.name)
                # The record can be undone between the claim and the moment at which the attempt loads its steps.
                record = next((write for write in job.writes if known and write.steps.get(step.name) == known), None)
                is_excused = record and record.undone_at < step.executed_at and _excuses(facts, record)
                if step.is_executed and record and not is_excused:
                    yield f"{step.name} of {job.name} was executed again at {step.start:.3f}"
                if _has_result(step):
                    stored = [write for write in job.writes if _stores(write, step)]
                    if not (any(write.undone_at == inf for write in stored) or _excuses(facts, *stored)):
                        yield f"{step.name} of {job.name} returned {step.value}, which the server has not kept"


def only_undone_jobs_repeat(facts: Facts) -> Iterator[str]:
    """A job runs beside itself, or after it has ended, only if a failover or another fault has taken it from a run."""
    for job in _jobs(facts).values():
        for first, second in combinations(job.runs, 2):
            is_final = first.outcome == "success" or (first.outcome == "fail" and not second.is_undoing)
            is_excused = any(_has_lost_its_job(facts, job, run) for run in (first, second))
            if (is_final or second.start < first.end) and not is_excused:
                yield f"{job.name} ran at {first.start:.3f}, and again at {second.start:.3f}"


def only_undone_single_attempts_repeat(facts: Facts) -> Iterator[str]:
    """A job with `max_attempts=1` starts again unasked only if a failover has undone the record of its start."""
    for job in _jobs(facts).values():
        for first, second in pairwise(job.runs):
            if facts.starts_once(first) and first.outcome not in POSTPONEMENTS and not second.is_undoing:
                starts = [write for write in job.starts if job.claims[write] is job.claim_of(first)]
                if not _excuses(facts, *starts):
                    yield f"{job.name} started at {first.start:.3f}, and again at {second.start:.3f}"


def confirmed_writes_survive(facts: Facts) -> Iterator[str]:
    """An enqueue or a cancellation that has returned holds, and so does the claim of a job that has started."""
    jobs = _jobs(facts)
    for enqueue in facts.enqueues.values():
        if enqueue.outcome == "accepted" and enqueue.job_id:
            job = jobs.get(enqueue.job_id, _Job(""))
            # At the default level, enqueues only give up on a replica that has been behind for a second.
            is_confirmed = facts.plan.durability == "default" and not any(
                lag.kind == FAILOVER and overlaps(lag, enqueue.start, enqueue.end) and lag.start + 1 <= enqueue.end
                for lag in facts.faults
            )
            if not job.surviving and (enqueue.route == "outbox" or is_confirmed or not _excuses(facts, *job.writes)):
                yield f"job #{enqueue.call.number} was lost"
    for job in jobs.values():
        for run in job.runs:
            if (claim := job.claim_of(run)).undone_at < inf and not _excuses(facts, claim):
                yield f"{job.name} started at {run.start:.3f} with a claim that was not replicated"
    for action in facts.actions:
        if action.event.do == "jobs.cancel" and action.verdict not in ("unknown", *NO_EFFECT):
            job = jobs.get(action.target, _Job(""))
            writes = [write for write in job.writes if write.start <= action.end and write.is_stopped]
            if writes and not (any(write.undone_at == inf for write in writes) or _excuses(facts, *writes)):
                yield f"the cancellation of {job.name} at {action.start:.3f} was lost"


def order_survives_failovers(facts: Facts) -> Iterator[str]:
    """An ordered job runs only after those that were enqueued before it."""
    jobs = _jobs(facts)
    line = [each for each in facts.enqueues.values() if "ordered" in each.declared.get("limit", {})]
    for first, second in permutations([each for each in line if each.job_id in jobs], 2):
        is_one_call = facts.events[first.call.number] is facts.events[second.call.number]
        if first.call.number < second.call.number if is_one_call else first.end < second.start:
            earlier, later = jobs[first.job_id or ""], jobs[second.job_id or ""]
            for run, next_run in product(earlier.runs, later.runs):
                is_excused = _excuses(facts, earlier.writes[0], later.claim_of(next_run))
                if next_run.start < run.end and not (is_excused or _has_lost_its_job(facts, earlier, run)):
                    yield f"{later.name} started at {next_run.start:.3f}, before {earlier.name} had ended"


def work_ends_after_failovers(facts: Facts) -> Iterator[str]:
    """Every job that the server has kept completes, or is dead or cancelled for a reason. No work is left waiting."""
    cancelled = {action.target for action in facts.actions if action.event.do == "jobs.cancel"}
    for job_id, job in _jobs(facts).items():
        if not (writes := job.surviving) or job_id not in facts.jobs:
            continue
        outcomes = {run.outcome for run in job.runs}
        has_died = any(write.state == "dead" for write in writes)
        started = [*map(job.claim_of, job.runs), *(job.claims[write] for write in job.starts)]
        may_die = (
            outcomes & {"fail", "error", "step_failed"}
            or any(run.outcome == "retry" and facts.starts_once(run) for run in job.runs)
            or any(_is_lost(facts, job, claim) for claim in started)
        )
        if job_id not in cancelled and not (may_die if has_died else "success" in outcomes):
            yield f"{job.name} is {writes[-1].state} after {writes[-1].transition}, and its runs ended in {outcomes}"
        for write, following in pairwise(writes):
            if write.state == "active" and following.start > facts.delayed_until(write.start + RECOVERY):
                yield f"{job.name} was held by nobody from {write.start:.3f} to {following.start:.3f}"
    yield from (f"job #{job.number} is {job.state}" for job in facts.snapshots[-1].jobs.values() if job.state != "dead")
    if not facts.history.has_settled:
        yield "a job, a workflow, a caller or a row of the outbox is still waiting"


def answers_are_true_after_failovers(facts: Facts) -> Iterator[str]:
    """A caller learns an outcome that its job or workflow has had."""
    jobs = _jobs(facts)
    for wait in facts.history.all(Wait):
        enqueue, event = facts.enqueues[wait.number], facts.events[wait.number]
        numbers = {call.number for call in (event.calls if event.do in WORKFLOWS else [enqueue.call])}
        job_ids = {job.id for job in facts.jobs.values() if job.origin.call.number in numbers}
        writes = [write for job_id, job in jobs.items() if job_id in job_ids for write in job.writes]
        successes = {run.serial: run.number for run in facts.runs if run.job_id in job_ids and run.outcome == "success"}
        is_cancelled = any(action.target == wait.job_id for action in facts.actions if action.event.do in CANCELS)
        is_true = {
            "result": wait.value in successes if wait.job_id else set(successes.values()) == numbers,
            "failed": any(write.state == "dead" for write in writes),
            "cancelled": is_cancelled,
            "gone": is_cancelled or _may_be_undone(facts, enqueue, writes),
        }
        if not is_true.get(wait.answer or ""):
            yield f"the caller of #{wait.number} got the answer {wait.answer} {wait.value}"


def nodes_keep_their_order_after_failovers(facts: Facts) -> Iterator[str]:
    """The last node of a chain or a chord starts only once the others have succeeded."""
    for event in (event for event in facts.plan.events if event.do in ("chain", "chord")):
        *first, last = event.calls
        for call, run in product(first, [run for run in facts.runs if run.number == last.number]):
            ends = [each.end for each in facts.runs if (each.number, each.outcome) == (call.number, "success")]
            if run.start < min(ends, default=inf):
                yield f"node #{last.number} started at {run.start:.3f}, before #{call.number} had succeeded"


def _may_be_undone(facts: Facts, enqueue: Enqueue, writes: list[Write]) -> bool:
    """Return whether a failover may have undone the creation of a job or a workflow. Limit: undone writes."""
    if enqueue.job_id:
        return enqueue.route != "outbox" and _excuses(facts, *writes[:1])
    lags = [fault for fault in facts.faults if fault.kind == FAILOVER]
    return facts.plan.durability != "replicated" and any(overlaps(lag, enqueue.start, enqueue.end) for lag in lags)
