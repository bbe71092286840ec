"""The promises about a single job."""

from collections.abc import Iterator
from itertools import pairwise
from math import inf

from tests.simulator.checks.facts import (
    CANCELS,
    DELETIONS,
    MOVES,
    NO_EFFECT,
    REMOVALS,
    RESCHEDULES,
    REVIVALS,
    TICK,
    TRANSIT,
    Facts,
    Job,
    delay,
    is_debounced,
    may_act_at,
    option,
    overlaps,
    unique_key,
    uniqueness,
)
from tests.simulator.history import (
    Action,
    BareToken,
    ChildEnqueue,
    ChildListing,
    Effect,
    Interrupt,
    Problem,
    Run,
    Stay,
    Step,
)
from tests.simulator.plan import CANCEL_TIMEOUT, MAIN, MAX_PAUSES, PAUSE, SYNC


def nothing_crashes(facts: Facts) -> Iterator[str]:
    """No worker, client call or script ends with an unexpected error."""
    yield from (problem.text for problem in facts.history.all(Problem))
    yield from (f"job #{run.number}: {run.outcome}" for run in facts.runs if run.outcome.startswith("unplanned"))


def workers_identify_their_claims(facts: Facts) -> Iterator[str]:
    """Every fenced write of a worker names its claim, because the number of an attempt can repeat."""
    yield from (f"a worker sent {each.transition} with a bare token" for each in facts.history.all(BareToken))


def accepted_jobs_end(facts: Facts) -> Iterator[str]:
    """Every accepted job completes, is dead, or was deleted by an operator or superseded."""
    remaining = facts.snapshots[-1].jobs
    yield from (f"job #{job.number} is still {job.state}" for job in remaining.values() if job.state != "dead")
    for job in facts.jobs.values():
        # It may never have reached the server. Limit: lost replies. Limit: outbox.
        may_be_dropped = (unique_key(job.origin) or job.underwent(CANCELS)) and not facts.is_certain(job.origin)
        if not job.stays and not may_be_dropped:
            yield f"{job} was never stored"
        for stay in job.last_stays:
            if stay.end < facts.snapshots[-1].start and not _may_leave(facts, job, stay):
                yield f"{job} has vanished at {stay.end:.3f}, in {stay.ended_by}"
    calls = facts.history.all(ChildEnqueue)
    for listing in facts.history.all(ChildListing):
        if missing := [call.serial for call in calls if call.job_id and call.job_id not in listing.job_ids]:
            yield f"the job that run {missing[0]} has enqueued has vanished"
        if len(listing.job_ids) > len(calls):
            yield f"{len(calls)} calls by tasks have created {len(listing.job_ids)} jobs"


def _may_leave(facts: Facts, job: Job, stay: Stay) -> bool:
    if stay.ended_by.startswith("complete"):
        return any(run.outcome == "success" and run.token == stay.token for run in job.runs)
    for action in job.underwent(REMOVALS if stay.state == "active" else DELETIONS, 0, stay.end):
        if may_act_at(action, stay.end) or action.event.do.startswith("workflows."):  # Workers continue the latter.
            return True
    if stay.state == "dead":
        return bool(facts.restarts(job))
    return stay.state != "active" and any(call.start <= stay.end for call in facts.successors(job))


def refused_jobs_never_run(facts: Facts) -> Iterator[str]:
    """A call that was refused, found the queue full, was not sent or was rolled back leaves no job."""
    for job in facts.jobs.values():
        for enqueue in job.enqueues:
            if enqueue.outcome in ("refused", "full", "unsent"):
                yield f"job #{enqueue.call.number} exists, although its call was {enqueue.outcome} {enqueue.error}"


def dead_jobs_have_a_reason(facts: Facts) -> Iterator[str]:
    """A job is only dead after a final failure, a crash, its expiry or a refusal, and cancelled on request."""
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
                or (listed.listed_as == "cancelled" and job.underwent(CANCELS, revived_at, time))
                or (run and run.end >= revived_at and run.is_undoing and run.outcome == "fail")
                or (listed.error.startswith("expired") and facts.may_expire(job, time) and not has_started)
                or ("lease" in listed.error and job.lost_claims(revived_at, time))
                or facts.was_refused(job)
            )
            if not is_explained or not listed.error:
                yield f"{job} is dead at {time:.3f} with the error {listed.error!r}"


def finished_jobs_do_not_repeat(facts: Facts) -> Iterator[str]:
    """Without a crash, a completed job is gone, and a dead one stays dead until an operator retries it."""
    for job in facts.all_lives:
        for run in job.runs:
            verdict = facts.verdict(run)
            if verdict not in ("completed", "dead"):
                continue
            revivals = job.revivals(run.end) if verdict == "dead" else []
            until = min((action.start for action in revivals), default=inf)
            if any(run.start < later.start < until for later in job.runs):
                yield f"{job} ran again after it was {verdict} at {run.end:.3f}"
            for time, listed in job.sightings:
                is_late = run.end + TRANSIT < time < until and not facts.is_disturbed(run.end, time, run.worker)
                if is_late and listed.state != verdict:
                    yield f"{job} is {listed.state} at {time:.3f}, although it was {verdict} at {run.end:.3f}"


def attempts_do_not_overlap(facts: Facts) -> Iterator[str]:
    """On healthy workers, a job runs once at a time, with a growing token, and is active while it does."""
    for job in facts.all_lives:
        runs = [run for run in job.runs if facts.kept_lease(run)]
        for first, second in pairwise(runs):
            if second.start < first.end:
                yield f"{job} runs twice at {second.start:.3f}"
            if second.token <= first.token:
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
    started = {facts.claim_of(run) for run in facts.runs}
    for job in facts.jobs.values():
        for claim in job.lost_claims(0, inf):
            faults = facts.worker_faults(claim.start, claim.end)
            if claim not in started and not any(fault.process == claim.process for fault in faults):
                yield f"{job} lost its lease at {claim.end:.3f}, although {claim.process} was healthy"


def only_failures_use_attempts(facts: Facts) -> Iterator[str]:
    """A failure uses one attempt. Waiting, a snooze, a limit and a graceful stop use none."""
    for job in facts.jobs.values():
        # A frozen worker can start a run after that of a later claim. Limit: worker faults.
        runs = sorted(job.runs, key=facts.claimed_at)
        for earlier, run in zip([None, *runs], runs, strict=False):
            since, until = facts.claimed_at(earlier) if earlier else 0, facts.claimed_at(run)
            is_new = any(since < stay.end <= until for stay in job.last_stays)
            previous = None if is_new else earlier
            # A worker may have been lost between reporting a start and calling the task.
            lost = sum(claim.start > since for claim in job.lost_claims(since, until))
            revivals = job.revivals(since, until)
            claims = [stay for stay in job.stays if stay.state == "active" and since <= stay.start < until]
            # Undos get attempts of their own.
            counts = {0} if any(map(job.begins_undos, claims)) else _counted_attempts(facts, previous, revivals)
            if not min(counts) <= run.retries <= max(counts) + lost:
                yield f"{job} has used {run.retries} attempts instead of {sorted(counts)} at {run.start:.3f}"
            skipped = run.attempt - 1 - (previous.attempt if previous else 0)
            # The attempts that end a cancelled job and its child workflows do not call the task.
            endings = sum(each.cancelled_at < inf and each.start > since for each in claims)
            if not 0 <= skipped <= lost + max(len(revivals), endings):
                yield f"{job} is in attempt {run.attempt} at {run.start:.3f}"


def _counted_attempts(facts: Facts, previous: Run | None, revivals: list[Action]) -> set[int]:
    """Return how many attempts may count after a run, and after the manual retries that have followed it."""
    counts, verdicts = {0}, set[str]()
    if previous:
        retries, verdicts = facts.retries_after(previous), set(facts.stored_verdicts(previous))
        costs = (0, 1) if "lost" in verdicts else ("wait" not in verdicts,)  # Limit: worker faults.
        counts = {
            count + cost for count in ((0, previous.retries) if retries is None else (retries,)) for cost in costs
        }
    resets = [each for each in revivals if each.event.do == "workflows.retry" or "reset_attempts" in each.event.options]
    if "dead" in verdicts and len(revivals) == 1:
        return {0} if resets else counts
    # Dying without a run, as a cancelled or refused job does, uses an attempt too.
    return counts | {max(counts) + len(revivals)} | ({0} if resets else set())


def repeated_pauses_are_bounded(facts: Facts) -> Iterator[str]:
    """`RateLimited` pauses others `max_pauses` times per job. Then the job waits alone, twice as long each time."""
    for job in facts.jobs.values():
        refused = [run for run in job.runs if run.outcome == "rate_limited"]
        # The server has certainly counted these runs. A fault may have lost the acknowledgement of any other.
        certain = [run for run in refused if facts.allowed_verdicts(run) == {"wait"} and facts.due_after(run)]
        for index, run in enumerate(certain):
            min_count = sum(not job.underwent(REVIVALS, each.start, run.start) for each in certain[:index])
            counts = range(min_count, refused.index(run) + 1)
            allowed = {None if count < MAX_PAUSES else PAUSE * 2 ** (count - MAX_PAUSES) for count in counts}
            if facts.lone_wait(run) not in allowed:
                yield f"{job} waited alone for {facts.lone_wait(run)} at {run.end:.3f}, not for one of {allowed}"


def jobs_do_not_start_early(facts: Facts) -> Iterator[str]:
    """A job waits for its delay, backoff, snooze or sleep, unless an operator changes that."""
    for job in facts.jobs.values():
        for stay in job.stays:
            if stay.ended_by == "promote" and stay.end < stay.due - TICK and job.stay_after(stay):
                yield f"{job} became ready at {stay.end:.3f}, but was due at {stay.due:.3f}"
        for previous, run in zip([None, *job.runs], job.runs, strict=False):
            if run.start < (due := _due_time(facts, job, previous, run)) - TICK:
                yield f"{job} started at {run.start:.3f}, but was due at {due:.3f}"


def _due_time(facts: Facts, job: Job, previous: Run | None, run: Run) -> float:
    if previous and previous.token >= run.token:  # Limit: worker faults. Limit: manual retries.
        return 0
    since = previous.start if previous else 0
    due = _earliest_start(facts, job) if previous is None else facts.due_after(previous) or 0
    if previous and facts.has_paused(previous):  # That pauses its queue or lane, which it can also leave.
        resumes = [action for action in facts.actions if action.event.do in ("jobs.resume", "lanes.resume")]
        due = min([due, *(action.start for action in resumes + job.underwent(MOVES) if action.end >= previous.end)])
    if run.is_undoing:  # A cancellation ends a wait.
        due = min(
            [due, *(stay.cancelled_at for stay in job.stays if stay.cancelled_at > since and not stay.is_undoing)]
        )
    if not (changes := job.underwent(RESCHEDULES, since, facts.claimed_at(run))):
        return due
    confirmed = [
        each
        for each in changes
        if each.verdict not in ("unknown", *NO_EFFECT) and since < each.start <= each.end < run.start
    ]
    last = confirmed[-1].start if confirmed else 0
    times = [change.start + change.event.seconds for change in changes if change.end >= last]
    times += [each.start for each in job.underwent(["jobs.signal", *CANCELS], last)]
    duplicates = facts.possible_calls(job)[1:]
    times += [call.start for call in duplicates if call.end >= last or not facts.is_certain(call)]
    return min(times if confirmed else [due, *times])


def _earliest_start(facts: Facts, job: Job) -> float:
    limit = min(job.origin.start + (uniqueness(enqueue) or {}).get("max_delay", inf) for enqueue in job.enqueues)
    due = job.origin.start + delay(job.origin)
    for previous, duplicate in pairwise(job.enqueues):
        is_reset = (
            all(map(is_debounced, job.enqueues)) and previous.end < duplicate.start and duplicate.end < due - TICK
        )
        due = min(inf if is_reset else due, duplicate.start + delay(duplicate))
    unnoticed = [call.start + delay(call) for call in facts.possible_calls(job) if not facts.is_certain(call)]
    return float(min(due, limit, *unnoticed))


def expired_jobs_do_not_start(facts: Facts) -> Iterator[str]:
    """A job does not start for the first time after its `expires_in`."""
    for job in facts.jobs.values():
        for run in job.runs[:1]:
            enqueue = facts.enqueues[run.number]
            # Limit: outbox. A tick's job is stored long after its call too.
            stored_at = max([enqueue.end, *(stay.start for stay in job.stays[:1])])
            expiry = stored_at + delay(enqueue) + option(enqueue, "expires_in", inf)
            # Limit: manual retries. A lost worker may also have reported a start that it never made.
            is_exempt = job.underwent(REVIVALS, 0, run.start) or job.lost_claims(0, run.start)
            start = run.start if facts.is_undisturbed(run) else facts.claimed_at(run)  # Limit: claimed jobs.
            if start > expiry + TRANSIT and not is_exempt:
                yield f"{job} started at {run.start:.3f}, but had expired at {expiry:.3f}"


def only_timeouts_and_requests_interrupt(facts: Facts) -> Iterator[str]:
    """A run is interrupted at its timeout or cancellation, and otherwise only by a shutdown or a fault."""
    for job in facts.jobs.values():
        for run in job.runs:
            deadline = _interruption_deadline(facts, run)
            calls: list[Run | Effect | Step] = [run, *facts.effects[run.serial], *facts.steps[run.serial]]
            if min(run.end, *(each.interrupted_at for each in calls)) > deadline + TRANSIT:
                yield f"{job} was not interrupted at {deadline:.3f}"
            if (
                run.outcome == "interrupted"
                and facts.kept_lease(run)
                and run.interrupted_at < facts.shutdown_deadline(run)
                and not facts.has_timed_out(run)
                and facts.cancelled_at(run) > run.interrupted_at
                and not job.was_deleted(run.interrupted_at)
            ):
                yield f"{job} was interrupted at {run.interrupted_at:.3f} for no reason"


def _interruption_deadline(facts: Facts, run: Run) -> float:
    if facts.is_blocking(run):
        return inf
    timeout = run.start + facts.timeout(run)
    if SYNC in run.declared:  # It does not reach the threads that a task has started. Limit: threads.
        calls = [each for each in facts.effects[run.serial] if each.branch and each.start <= timeout + TRANSIT]
        timeout = max([timeout, *(each.end for each in calls)])
        if max(facts.cancelled_at(run), facts.shutdown_deadline(run)) < timeout:
            timeout = inf  # Its worker has given up on it.
    # The other jobs of a batch keep it running. Limit: shared attempts.
    cancel = max(run.start, *(facts.cancelled_at(facts.runs[serial - 1]) for serial in run.batch or [run.serial]))
    # Limit: cancelled steps.
    steps = [step for step in facts.steps[run.serial] if overlaps(step, cancel, cancel + TRANSIT)]
    cancel = max([cancel, *(step.end + CANCEL_TIMEOUT + 1 for step in steps)])
    if not facts.is_undisturbed(run):
        cancel = facts.delayed_until(cancel + TRANSIT, run.worker)
        if SYNC in run.declared or "freeze" in facts.fault_kinds(run):  # It may be in a call to echomq. Limit: threads.
            timeout = facts.delayed_until(timeout + TRANSIT, run.worker)
    deadline = min(timeout, cancel)
    return facts.delayed_until(deadline, "server") if SYNC in run.declared else deadline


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


def jobs_keep_their_options(facts: Facts) -> Iterator[str]:
    """A job keeps its queue, lane, priority, headers and tags."""
    for job in facts.jobs.values():
        place = option(job.origin, "queue", MAIN), option(job.origin, "lane")
        places = {(run.queue, run.lane) for run in job.runs} | {(seen.queue, seen.lane) for _, seen in job.sightings}
        lanes = {place[1], *(action.event.lane for action in job.underwent(["lanes.reassign"]))}
        if any(lane not in lanes or (queue != place[0] and not job.underwent(["bulk.move"])) for queue, lane in places):
            yield f"{job} has left {place}"
        for run in job.runs:
            if run.headers != option(facts.enqueues[run.number], "headers", {}):
                yield f"{job} has the headers {run.headers}"
        # A job takes the higher priority of a duplicate.
        calls = facts.possible_calls(job)
        priorities = {option(call, "priority", 0) for call in calls}
        for time, seen in job.sightings:
            if not set(option(facts.enqueues[seen.number or 0], "tags", [])) <= set(seen.tags):
                yield f"{job} has the tags {seen.tags}"
            if seen.priority not in priorities:
                yield f"{job} has the priority {seen.priority} at {time:.3f}"
