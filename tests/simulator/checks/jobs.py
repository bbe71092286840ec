"""The promises about a single job."""

from collections.abc import Iterator
from itertools import pairwise
from math import inf

from tests.simulator.checks.facts import (
    CANCELS,
    DELETIONS,
    MOVES,
    RESCHEDULES,
    REVIVALS,
    TICK,
    TRANSIT,
    Facts,
    Job,
    delay,
    is_debounced,
    option,
    overlaps,
    unique_key,
    uniqueness,
)
from tests.simulator.history import ChildEnqueue, ChildListing, Hook, Interrupt, Problem, Run, Wait
from tests.simulator.plan import CANCEL_TIMEOUT, LEASE, MAIN, SYNC


def nothing_crashes(facts: Facts) -> Iterator[str]:
    """No worker, client call or script ends with an unexpected error."""
    yield from (problem.text for problem in facts.history.all(Problem))
    yield from (f"job #{run.number}: {run.outcome}" for run in facts.runs if run.outcome.startswith("unplanned"))


def accepted_jobs_end(facts: Facts) -> Iterator[str]:
    """Every accepted job completes, is dead, or was deleted by an operator or superseded."""
    remaining = facts.snapshots[-1].jobs
    yield from (f"job #{job.number} is still {job.state}" for job in remaining.values() if job.state != "dead")
    for job in facts.jobs.values():
        if job.id in remaining or any(run.outcome == "success" for run in job.runs):
            continue
        last_seen = max([0, *(time for time, _ in job.sightings)])
        is_deleted = any(
            action.end >= last_seen or action.event.do.startswith("workflows.")
            for action in job.underwent((*DELETIONS, "workflows.retry"))
        )
        may_be_duplicate = unique_key(job.origin) and not facts.is_certain(job.origin) and not last_seen
        if not (is_deleted or may_be_duplicate or facts.successors(job)):
            yield f"{job} has vanished"
    calls = facts.history.all(ChildEnqueue)
    for listing in facts.history.all(ChildListing):
        if missing := [call.serial for call in calls if call.job_id and call.job_id not in listing.job_ids]:
            yield f"the job that run {missing[0]} has enqueued has vanished"
        if len(listing.job_ids) > len(calls):
            yield f"{len(calls)} calls by tasks have created {len(listing.job_ids)} jobs"


def refused_jobs_never_run(facts: Facts) -> Iterator[str]:
    """A call that was refused, found the queue full, was not sent or was rolled back leaves no job."""
    for job in facts.jobs.values():
        for enqueue in job.enqueues:
            if enqueue.outcome in ("refused", "full", "unsent"):
                yield f"job #{enqueue.call.number} exists, although its call was {enqueue.outcome} {enqueue.error}"


def dead_jobs_have_a_reason(facts: Facts) -> Iterator[str]:
    """A job is only dead after a final failure, a crash, a cancellation, its expiry or a refusal."""
    for job in facts.jobs.values():
        for time, listed in job.sightings:
            if listed.state != "dead":
                continue
            run, revived_at = job.last_run(time), job.revived_at(time)
            has_started = run is not None or any(
                seen.error.startswith("expired") for at, seen in job.sightings if at <= revived_at
            )
            is_explained = (
                (run and run.end >= revived_at and "dead" in facts.allowed_verdicts(run))
                or (listed.error.startswith("cancelled") and job.underwent(CANCELS, revived_at, time))
                or (listed.error.startswith("expired") and facts.may_expire(job, time) and not has_started)
                or ("lease" in listed.error and facts.worker_faults(job.origin.start, time))
                or job.underwent(["workflows.delete"], 0, time)
                or facts.was_refused(job)
            )
            if not is_explained or not listed.error:
                yield f"{job} is dead at {time:.3f} with the error {listed.error!r}"


def finished_jobs_do_not_repeat(facts: Facts) -> Iterator[str]:
    """Without a crash, a completed job is gone, and a dead one stays dead until an operator retries it."""
    for job in facts.jobs.values():
        for run in job.runs:
            verdict = facts.verdict(run)
            if verdict not in ("completed", "dead"):
                continue
            revivals = job.underwent(REVIVALS, run.end) if verdict == "dead" else []
            revivals += facts.restarts(job) if job.origin.route == "always" else []
            until = min((action.start for action in revivals), default=inf)
            if any(run.start < later.start < until for later in job.runs):
                yield f"{job} ran again after it was {verdict} at {run.end:.3f}"
            for time, listed in job.sightings:
                is_late = run.end + TRANSIT < time < until and not facts.is_disturbed(run.end, time, run.worker)
                if is_late and listed.state not in (verdict, "moving"):
                    yield f"{job} is {listed.state} at {time:.3f}, although it was {verdict} at {run.end:.3f}"


def attempts_do_not_overlap(facts: Facts) -> Iterator[str]:
    """On healthy workers, a job runs once at a time, with a growing token, and is active while it does."""
    for job in facts.jobs.values():
        runs = [] if facts.may_be_resent(job) else [run for run in job.runs if facts.kept_lease(run)]
        for first, second in pairwise(runs):
            if second.start < first.end:
                yield f"{job} runs twice at {second.start:.3f}"
            if second.token <= first.token and not facts.restarts(job):
                yield f"{job} has the token {second.token} after {first.token}"
        for run in runs:
            for time, listed in job.sightings:
                if run.start < time < run.end and listed.state != "active":
                    yield f"{job} is {listed.state} at {time:.3f}, while its code runs"


def attempts_end_with_their_outcome(facts: Facts) -> Iterator[str]:
    """The server stores what an attempt has returned or raised, unless a timeout or a request to stop overrules it."""
    for run in facts.runs:
        allowed, stored = facts.allowed_verdicts(run), facts.stored_verdicts(run)
        if run.end < inf and not allowed & stored:
            yield f"the run of job #{run.number} at {run.start:.3f} counts as {sorted(stored)}, not {sorted(allowed)}"


def only_failures_use_attempts(facts: Facts) -> Iterator[str]:
    """A failure uses one attempt. Waiting, a snooze, a limit and a graceful stop use none."""
    for job in facts.jobs.values():
        for previous, run in zip([None, *job.runs], job.runs, strict=False):
            since = previous.start if previous else job.origin.start
            # A worker may have been lost between reporting a start and calling the task.
            lost = len(facts.worker_faults(since - LEASE, run.start))
            revivals = job.underwent(REVIVALS, since, run.start)
            expected = _expected_retries(facts, job, previous, run)
            bound = len(revivals) + (previous.retries + 1 if previous else 0)
            fewest, most = (0, bound) if expected is None else (expected, expected)
            if not fewest <= run.retries <= most + lost and not (previous and previous.token > run.token):
                yield f"{job} has used {run.retries} attempts instead of {most} at {run.start:.3f}"
            is_skipped = lost or revivals or facts.restarts(job) or facts.may_be_resent(job)
            if not is_skipped and run.attempt != (previous.attempt if previous else 0) + 1:
                yield f"{job} is in attempt {run.attempt} at {run.start:.3f}"


def _expected_retries(facts: Facts, job: Job, previous: Run | None, run: Run) -> int | None:
    revivals = job.underwent(REVIVALS, previous.start if previous else 0, run.start)
    if previous is None:
        return None if revivals else 0
    verdict = facts.verdict(previous)
    if (
        verdict in (None, "cancelled", "deleted")
        or len(revivals) > 1
        or (job.origin.route == "always" and facts.restarts(job))
        or (revivals and verdict != "dead")
    ):
        return None
    if revivals and (revivals[0].event.do == "workflows.retry" or "reset_attempts" in revivals[0].event.options):
        return 0
    retries = facts.retries_after(previous)
    return None if retries is None else retries + (verdict != "wait")


def jobs_do_not_start_early(facts: Facts) -> Iterator[str]:
    """A job waits for its delay, backoff, snooze or sleep, unless an operator changes that."""
    for job in facts.jobs.values():
        for previous, run in zip([None, *job.runs], job.runs, strict=False):
            due = _earliest_start(facts, job) if previous is None else facts.due_after(previous)
            if previous and previous.outcome == "rate_limited":
                actions = [action for action in facts.actions if overlaps(action, previous.end, run.start)]
                resumes = [action for action in actions if action.event.do in ("jobs.resume", "lanes.resume")]
                due = None if resumes or job.underwent(MOVES, previous.start, run.start) else due
            if changes := job.underwent(RESCHEDULES, previous.start if previous else 0, run.start):
                is_exact = not any(change.event.remote for change in changes) and not facts.signals(job)
                due = changes[-1].start + changes[-1].event.seconds if is_exact and not unique_key(job.origin) else None
            if due is not None and run.start < due - TICK and facts.kept_lease(run):
                yield f"{job} started at {run.start:.3f}, but was due at {due:.3f}"


def _earliest_start(facts: Facts, job: Job) -> float | None:
    key = unique_key(job.origin)
    earlier = [other for other in facts.enqueues.values() if other.start < job.runs[0].start]
    if key and any(unique_key(other) == key and not facts.is_certain(other) for other in earlier):
        return None
    limit = min(job.origin.start + (uniqueness(enqueue) or {}).get("max_delay", inf) for enqueue in job.enqueues)
    due = job.origin.start + delay(job.origin)
    for previous, duplicate in pairwise(job.enqueues):
        is_reset = (
            all(map(is_debounced, job.enqueues)) and previous.end < duplicate.start and duplicate.end < due - TICK
        )
        due = min(inf if is_reset else due, duplicate.start + delay(duplicate))
    return float(min(due, limit))


def expired_jobs_do_not_start(facts: Facts) -> Iterator[str]:
    """A job does not start for the first time after its `expires_in`."""
    for job in facts.jobs.values():
        for run in job.runs[:1]:
            enqueue = facts.enqueues[run.number]
            expiry = enqueue.end + delay(enqueue) + option(enqueue, "expires_in", inf)
            # Limit: manual retries. A lost worker may also have reported a start that it never made.
            is_exempt = job.underwent(REVIVALS, 0, run.start) or facts.worker_faults(enqueue.start, run.start)
            if run.start > expiry + TRANSIT and facts.is_certain(enqueue) and not is_exempt:
                yield f"{job} started at {run.start:.3f}, but had expired at {expiry:.3f}"


def only_timeouts_and_requests_interrupt(facts: Facts) -> Iterator[str]:
    """A run is interrupted at its timeout or cancellation, and otherwise only by a shutdown or a fault."""
    for job in facts.jobs.values():
        for run in job.runs:
            deadline = _interruption_deadline(facts, job, run)
            if min(run.interrupted_at, run.end) > deadline + TRANSIT:
                yield f"{job} was not interrupted at {deadline:.3f}"
            if (
                run.outcome == "interrupted"
                and facts.kept_lease(run)
                and run.interrupted_at < facts.shutdown_deadline(run)
                and not facts.has_timed_out(run)
                and not job.underwent(DELETIONS, job.revived_at(run.start), run.end)
            ):
                yield f"{job} was interrupted at {run.interrupted_at:.3f} for no reason"


def _interruption_deadline(facts: Facts, job: Job, run: Run) -> float:
    if facts.is_blocking(run) or "freeze" in facts.fault_kinds(run):
        return inf
    is_undisturbed = facts.is_undisturbed(run)
    if SYNC in run.declared and (not is_undisturbed or facts.is_disturbed(run.start, run.end, "server")):
        return inf  # It may be waiting in a call to echomq. Limit: threads.
    deadlines = [run.start + facts.timeout(run)]
    # The other jobs of a batch keep it running. Limit: shared attempts.
    for cancel in job.underwent(["jobs.cancel"], run.start) if is_undisturbed and len(run.batch) <= 1 else ():
        if cancel.verdict == "CancelRequested":
            steps = [step for step in facts.steps[run.serial] if overlaps(step, cancel.start, cancel.end + TICK)]
            deadlines.append(max([cancel.end, *(step.end + CANCEL_TIMEOUT + 1 for step in steps)]))
    return min(deadlines)


def timeouts_fail_only_their_own_attempt(facts: Facts) -> Iterator[str]:
    """A timeout is raised once, in the task's own code. That attempt fails, whatever it returns."""
    interrupts = facts.history.all(Interrupt)
    for interrupt in interrupts:
        if interrupt.is_in_echomq or not interrupt.serials:
            yield f"a timeout was raised outside the code of a task at {interrupt.start:.3f}"
        for run in (facts.runs[serial - 1] for serial in interrupt.serials):
            if interrupt.start < run.start + facts.timeout(run) - 0.001:
                yield f"job #{run.number} got a timeout that was not its own at {interrupt.start:.3f}"
            if sum(run.serial in other.serials for other in interrupts) > 1:
                yield f"job #{run.number} got two timeouts in one attempt"
    results = {str(wait.value) for wait in facts.history.all(Wait) if wait.job_id and wait.answer == "result"}
    results |= {hook.reason for hook in facts.history.all(Hook) if hook.name == "success"}
    for job in facts.jobs.values():
        for index, run in enumerate(job.runs):
            # After a freeze, the timer and the end of the work are due together. Limit: races.
            is_late = run.end > run.start + facts.timeout(run) + TICK and "freeze" not in facts.fault_kinds(run)
            if is_late and str(run.serial) in results:
                yield f"{job} completed with the result of an attempt that had timed out"
            may_fail = "wait_for" in facts.enqueues[run.number].call.steps or facts.enqueues[run.number].call.program
            if (
                run.outcome == "step_failed"
                and not may_fail
                and not any(map(facts.has_outlasted_timeout, job.runs[:index]))
            ):
                yield f"{job} got a timeout that was not its own at {run.end:.3f}"


def jobs_keep_their_options(facts: Facts) -> Iterator[str]:
    """A job keeps its queue, lane, priority, headers and tags."""
    for job in facts.jobs.values():
        place = option(job.origin, "queue", MAIN), option(job.origin, "lane")
        places = {(run.queue, run.lane) for run in job.runs} | {(seen.queue, seen.lane) for _, seen in job.sightings}
        if places - {place} and not job.underwent(MOVES):
            yield f"{job} has left {place}"
        for run in job.runs:
            if run.headers != option(facts.enqueues[run.number], "headers", {}):
                yield f"{job} has the headers {run.headers}"
        key = unique_key(job.origin)  # A job takes the higher priority of a duplicate.
        calls = [job.origin, *(call for call in facts.enqueues.values() if key and unique_key(call) == key)]
        priorities = {option(call, "priority", 0) for call in calls}
        for time, seen in job.sightings:
            if not set(option(facts.enqueues[seen.number or 0], "tags", [])) <= set(seen.tags):
                yield f"{job} has the tags {seen.tags}"
            if seen.priority not in priorities:
                yield f"{job} has the priority {seen.priority} at {time:.3f}"
