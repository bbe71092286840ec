"""The promises about a running job that has to stop: at a timeout, a cancellation, a shutdown or a lost lease."""

from collections.abc import Iterator
from itertools import pairwise
from math import inf

from tests.simulator.checks.facts import POSTPONEMENTS, RECONNECT, TICK, TRANSIT, Facts, overlaps
from tests.simulator.history import Action, Effect, Interrupt, Run, Step
from tests.simulator.plan import CANCEL_TIMEOUT, LEASE, MAX_SHUTDOWN_KILLS, SYNC


def only_timeouts_and_requests_interrupt(facts: Facts) -> Iterator[str]:
    """A run is interrupted at its timeout or cancellation, and otherwise only by a shutdown or a fault."""
    for job in facts.jobs.values():
        for run in job.runs:
            deadline = _interruption_deadline(facts, run)
            if _stopped_at(facts, run) > deadline + TRANSIT:
                yield f"{job} was not interrupted at {deadline:.3f}"
            has_reason = facts.has_timed_out(run) or _may_be_stopped(facts, run, run.interrupted_at)
            if run.outcome == "interrupted" and not has_reason:
                yield f"{job} was interrupted at {run.interrupted_at:.3f} for no reason"


def _stopped_at(facts: Facts, run: Run) -> float:
    calls: list[Run | Effect | Step] = [run, *facts.effects[run.serial], *facts.steps[run.serial]]
    return min(run.end, *(each.interrupted_at for each in calls))


def _may_be_stopped(facts: Facts, run: Run, time: float) -> bool:
    """Return whether a run had a reason to stop by some time, other than its timeout."""
    is_requested = min(facts.shutdown_deadline(run), facts.cancelled_at(run)) <= time
    return is_requested or not facts.kept_lease(run) or facts.jobs[run.job_id].was_deleted(time)


def _after_branches(facts: Facts, run: Run, time: float) -> float:
    """Postpone an exception, because it does not reach the threads that a task has started. Limit: threads."""
    calls = [each for each in facts.effects[run.serial] if each.branch and each.start <= time + TRANSIT]
    return max([time, *(each.end for each in calls)])


def _interruption_deadline(facts: Facts, run: Run) -> float:
    if facts.is_blocking(run):
        return inf
    timeout = run.start + facts.timeout(run)
    if SYNC in run.declared:
        timeout = _after_branches(facts, run, timeout)
        if max(facts.cancelled_at(run), facts.shutdown_deadline(run)) < timeout:
            timeout = inf  # Its worker has given up on it.
    # The other jobs of a batch keep it running. Limit: shared attempts.
    cancel = max(run.start, *(facts.cancelled_at(facts.runs[serial - 1]) for serial in run.batch or [run.serial]))
    # Limit: cancelled steps.
    steps = [step for step in facts.steps[run.serial] if overlaps(step, cancel, cancel + TRANSIT)]
    cancel = max([cancel, *(step.end + facts.cancel_timeout(run) + 1 for step in steps)])
    if not facts.is_undisturbed(run):
        cancel = facts.delayed_until(cancel + TRANSIT, run.worker)
        if SYNC in run.declared or "freeze" in facts.fault_kinds(run):  # It may be in a call to echomq. Limit: threads.
            timeout = facts.delayed_until(timeout + TRANSIT, run.worker)
    deadline = min(timeout, cancel)
    return facts.delayed_until(deadline, "server") if SYNC in run.declared else deadline


def timeouts_fail_only_their_own_attempt(facts: Facts) -> Iterator[str]:
    """A timeout is raised once, in the task's own code. That attempt fails, whatever it returns."""
    interrupts = [each for each in facts.history.all(Interrupt) if each.error == "JobTimeoutError"]
    for interrupt in interrupts:
        if interrupt.is_in_echomq or not interrupt.serials:
            yield f"a timeout was raised outside the code of a task at {interrupt.start:.3f}"
        for run in (facts.runs[serial - 1] for serial in interrupt.serials):
            if interrupt.start < run.start + facts.timeout(run) - 0.001:
                yield f"job #{run.number} got a timeout that was not its own at {interrupt.start:.3f}"
            if sum(run.serial in other.serials for other in interrupts) > 1:
                yield f"job #{run.number} got two timeouts in one attempt"
    for job in facts.jobs.values():
        for index, run in enumerate(job.runs):
            # After a freeze, the timer and the end of the work are due together. Limit: races.
            # A batch may have reported the job as complete. Limit: shared attempts.
            is_late = run.end > run.start + facts.timeout(run) + TICK and "freeze" not in facts.fault_kinds(run)
            if is_late and facts.stored_verdicts(run) == {"completed"} and not run.batch:
                yield f"{job} completed with the result of an attempt that had timed out"
            may_fail = "wait_for" in facts.enqueues[run.number].call.steps
            may_fail = may_fail or any(step.value == "failed" for step in facts.steps[run.serial])
            if (
                run.outcome == "step_failed"
                and not may_fail
                and not any(map(facts.has_outlasted_timeout, job.runs[:index]))
            ):
                yield f"{job} got a timeout that was not its own at {run.end:.3f}"


def timeouts_are_not_crashes(facts: Facts) -> Iterator[str]:
    """A job is not charged with a crash on a healthy worker, even if it outlasts its timeout and a shutdown."""
    for run in filter(facts.is_acknowledged, facts.runs):  # Limit: worker faults.
        job, claim = facts.jobs[run.job_id], facts.claim_of(run)
        if claim and (after := job.stay_after(claim)) and after.crashes > claim.crashes:
            yield f"{job} was charged with a crash at {claim.end:.3f}, although {run.worker} was healthy"


def kills_during_shutdowns_cost_nothing(facts: Facts) -> Iterator[str]:
    """The jobs of a worker that is killed after it was told to stop use no attempt and no crash, three times each."""
    for job in facts.jobs.values():
        excused = 0
        for claim in job.stays:
            excused *= claim.state != "dead"  # A manual retry begins the count again.
            if claim.ended_by != "reap" or claim.is_provisional or (after := job.stay_after(claim)) is None:
                continue
            if job.begins_undos(after) or after.is_undoing != claim.is_undoing:  # Undos get attempts of their own.
                is_free = False
            else:
                is_free = after.uncounted > claim.last_uncounted and after.crashes <= claim.crashes
            if is_free and not (facts.was_told_to_stop(claim.process, claim.end) and excused < MAX_SHUTDOWN_KILLS):
                yield f"{job} was not charged for its expired lease at {claim.end:.3f}"
            runs = [run for run in job.runs if facts.claim_of(run) is claim and not facts.starts_once(run)]
            if (
                not is_free
                and excused < MAX_SHUTDOWN_KILLS
                and any(_was_killed_in_shutdown(facts, run) for run in runs)
            ):
                yield f"{job} was charged at {claim.end:.3f}, although {claim.process} was killed during its shutdown"
            excused += is_free


def _was_killed_in_shutdown(facts: Facts, run: Run) -> bool:
    """Return whether a run lasted until its worker was killed, and that worker had been able to report its stop."""
    faults = [fault for fault in facts.faults if fault.process == run.worker]
    told_at = min((fault.stops_at for fault in faults), default=inf)
    killed_at = min((fault.start for fault in faults if fault.kind == "kill"), default=inf)
    if any(each.event.do == "workers.stop" and each.target == run.worker for each in facts.history.all(Action)):
        told_at += RECONNECT  # The request has to reach the worker first.
    # Limit: worker faults.
    is_healthy = all(
        each.kind == "kill" or each.process != run.worker for each in facts.worker_faults(run.start, killed_at)
    )
    return is_healthy and told_at + TRANSIT <= killed_at <= run.end and killed_at < inf


def interruptible_threads_stop(facts: Facts) -> Iterator[str]:
    """A thread that has opted in gets one `CancelledError` when it has to stop: promptly, and in the task's code.

    Any other `def` task only gets one in a task process, `cancel_timeout` after the shutdown timeout.
    """
    interrupts = facts.history.all(Interrupt)
    for interrupt in (each for each in interrupts if each.error != "JobTimeoutError"):
        time = interrupt.start
        if interrupt.is_in_echomq or not interrupt.serials:
            yield f"{interrupt.error} was raised outside the code of a task at {time:.3f}"
        for run in (facts.runs[serial - 1] for serial in interrupt.serials):
            if not (interrupt.error == "CancelledError" and _may_be_interrupted(facts, run, time)):
                yield f"job #{run.number} got a {interrupt.error} that was not its own at {time:.3f}"
            if sum(run.serial in other.serials for other in interrupts) > 1:
                yield f"job #{run.number} got two exceptions in one attempt"
            deadline = min(facts.shutdown_deadline(run), run.start + facts.timeout(run) - TICK)
            is_only_cancelled = facts.kept_lease(run) and time < deadline
            calls: list[Effect | Step] = [*facts.effects[run.serial], *facts.steps[run.serial]]
            is_in_step = any(each.interrupted_at == time for each in calls)
            if is_in_step and is_only_cancelled and not facts.jobs[run.job_id].was_deleted(time):
                yield f"a cancellation did not wait for the step of job #{run.number} at {time:.3f}"
    for run in facts.runs:
        if "interruptible" in run.declared and not facts.is_blocking(run):
            deadline = min(_interruption_deadline(facts, run), _handover_deadline(facts, run))
            if _stopped_at(facts, run) > deadline + TRANSIT:
                yield f"the thread of job #{run.number} was not interrupted at {deadline:.3f}"


def _may_be_interrupted(facts: Facts, run: Run, time: float) -> bool:
    if "interruptible" in run.declared:
        return _may_be_stopped(facts, run, time)
    return bool(run.task_process) and facts.shutdown_deadline(run) + CANCEL_TIMEOUT <= time


def _handover_deadline(facts: Facts, run: Run) -> float:
    """Return by when a thread has to be interrupted because of a shutdown or a lost lease."""
    deadline = facts.shutdown_deadline(run)
    if not facts.is_undisturbed(run):
        deadline = facts.delayed_until(deadline + TRANSIT, run.worker)
    if "outlive_lease" not in run.declared:
        # The other jobs of a batch keep it running. Limit: shared attempts.
        claims = [facts.claim_of(facts.runs[serial - 1]) for serial in run.batch or [run.serial]]
        lost_at = max(claim.end if claim else inf for claim in claims)
        # The worker finds out with its next renewal. Limit: worker faults.
        faults = [each for each in facts.worker_faults(lost_at, run.end) if each.process == run.worker]
        deadline = min(deadline, max([lost_at, *(each.end + RECONNECT for each in faults)]) + LEASE / 3)
    return facts.delayed_until(_after_branches(facts, run, deadline), "server")


def single_attempts_do_not_start_twice(facts: Facts) -> Iterator[str]:
    """Whatever the fault, a job with `max_attempts=1` only runs again at its own request, to undo or after a retry."""
    for job in facts.all_lives:
        for first, second in pairwise(sorted(job.runs, key=facts.claimed_at)):
            is_retried = job.revivals(facts.claimed_at(first), second.start)
            if not facts.starts_once(first) or second.is_undoing or is_retried:
                continue
            if first.outcome not in POSTPONEMENTS:
                yield f"{job} started at {first.start:.3f}, and again at {second.start:.3f}"
            cut_off = {step.name for step in facts.steps[first.serial] if step.interrupted_at < inf}
            if cut_off and not job.origin.call.program:  # Only a program has steps with attempts of their own.
                yield f"{job} was cut off in a step, and started again at {second.start:.3f}"
            for step in facts.steps[second.serial]:
                if step.is_executed and step.name in cut_off:
                    yield f"{step.name} of {job} was cut off, and started again at {step.start:.3f}"
