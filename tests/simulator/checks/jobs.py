"""The promises about a single job."""

from collections.abc import Iterator
from itertools import combinations, pairwise
from math import inf

from tests.simulator.checks.facts import (
    CANCELS,
    DELETIONS,
    MOVES,
    NO_EFFECT,
    RATE_LIMITS,
    REMOVALS,
    RESCHEDULES,
    RESERVATION,
    REVIVALS,
    TICK,
    TRANSIT,
    Facts,
    Job,
    delay,
    is_debounced,
    may_act_at,
    option,
    unique_key,
    uniqueness,
)
from tests.simulator.history import (
    Action,
    BareToken,
    ChildEnqueue,
    ChildListing,
    ChildRun,
    Problem,
    Run,
    Stay,
)
from tests.simulator.plan import KEY_LIMITED, MAIN, MAX_PAUSES, PAUSE, SYNC, is_exclusive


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
        if missing := [call.serial for call in calls if call.job_id and call.job_id not in listing.lanes]:
            yield f"the job that run {missing[0]} has enqueued has vanished"
        if len(listing.lanes) > len(calls):
            yield f"{len(calls)} calls by tasks have created {len(listing.lanes)} jobs"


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
    """A job is only dead after a final failure or interruption, its expiry or a refusal, and cancelled on request."""
    for job in facts.jobs.values():
        for time, listed in job.sightings:
            if listed.state != "dead":
                continue
            run, revived_at = job.last_run(time), job.revived_at(time)
            died_at = max((stay.start for stay in job.stays if stay.is_expired and stay.start <= time), default=time)
            may_have_expired = facts.may_expire(job, died_at) and not job.outlives_expiry(died_at)
            is_explained = (
                (run and run.end >= revived_at and "dead" in facts.allowed_verdicts(run))
                or (listed.listed_as == "cancelled" and job.underwent(CANCELS, revived_at, time))
                or (run and run.end >= revived_at and run.is_undoing and run.outcome == "fail")
                or (listed.error.startswith("expired") and may_have_expired)
                or any(_explains(facts, job, claim, listed.error) for claim in job.lost_claims(revived_at, time))
                or facts.was_refused(job)
            )
            if not is_explained or not listed.error:
                yield f"{job} is dead at {time:.3f} with the error {listed.error!r}"


def _explains(facts: Facts, job: Job, lost: Stay, error: str) -> bool:
    """Return whether an error names the reason for which a claim was never acknowledged."""
    run = next((run for run in job.runs if facts.claim_of(run) is lost), None)
    if run and "timed out" in error and facts.has_outlasted_timeout(run):
        return True
    if run is None or run.is_undoing:
        return "lease" in error
    if "shut down" in error:
        was_cut_short = facts.was_told_to_stop(run.worker, lost.end) and not facts.is_acknowledged(run)
        return facts.starts_once(run) and (was_cut_short or run.end > facts.given_up_at(run))
    return "lease" in error and ("interrupted:" in error) == facts.starts_once(run)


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
            # The attempts that end a cancelled job, or the child workflows of a failed one, do not call the task.
            endings = sum(_is_ending(job, each) and each.start > since for each in claims)
            if not 0 <= skipped <= lost + max(len(revivals), endings):
                yield f"{job} is in attempt {run.attempt} at {run.start:.3f}"


def _is_ending(job: Job, claim: Stay) -> bool:
    after = job.stay_after(claim)
    return claim.cancelled_at < inf or (claim.is_undoing and after is not None and after.wait == "workflow")


def _counted_attempts(facts: Facts, previous: Run | None, revivals: list[Action]) -> set[int]:
    """Return how many attempts may count after a run, and after the manual retries that have followed it."""
    counts, verdicts = {0}, set[str]()
    if previous:
        retries, verdicts = facts.retries_after(previous), set(facts.stored_verdicts(previous))
        is_lost = "lost" in verdicts and not facts.is_acknowledged(previous)  # Limit: worker faults.
        costs = (0, 1) if is_lost else ("wait" not in verdicts,)
        counts = {
            count + cost for count in ((0, previous.retries) if retries is None else (retries,)) for cost in costs
        }
    resets = [each for each in revivals if each.event.do == "workflows.retry" or "reset_attempts" in each.event.options]
    if "dead" in verdicts and len(revivals) == 1:
        return {0} if resets else counts
    # Dying without a run, as a cancelled or refused job does, uses an attempt too.
    return counts | {max(counts) + len(revivals)} | ({0} if resets else set())


def default_jobs_have_their_process(facts: Facts) -> Iterator[str]:
    """A job of a `def` task that names no executor never runs beside another `def` job in the same process.

    With `reuse_process=False`, no job runs in that process afterwards either.
    """
    runs = [run for run in facts.runs if SYNC in run.declared and run.serial not in run.batch[1:]]
    for first, second in combinations(runs, 2):
        is_same_process = (first.worker, first.task_process) == (second.worker, second.task_process)
        has_default = is_exclusive(first.declared) or is_exclusive(second.declared)
        # The `concurrency` of a lifespan lets that many jobs of its queues in at a time.
        share_model = facts.plan.model_concurrency and {first.queue, second.queue} <= set(facts.plan.model_queues)
        if is_same_process and has_default and not share_model and second.start < first.end:
            yield f"job #{second.number} started at {second.start:.3f} in the process of job #{first.number}"
        is_single_use = first.declared.get("reuse_process") is False and first.worker != "operator"
        if is_single_use and (is_same_process or not first.task_process):
            yield f"job #{first.number} was not the last job of a task process"


def repeated_pauses_are_bounded(facts: Facts) -> Iterator[str]:
    """`RateLimited` pauses others `max_pauses` times per job. Then the job waits alone, twice as long each time."""
    for job in facts.jobs.values():
        refused = [run for run in job.runs if run.outcome in RATE_LIMITS]
        # The server has certainly counted these runs. A fault may have lost the acknowledgement of any other.
        certain = [run for run in refused if facts.allowed_verdicts(run) == {"wait"} and facts.due_after(run)]
        for index, run in enumerate(certain):
            min_count = sum(not job.underwent(REVIVALS, each.start, run.start) for each in certain[:index])
            counts = range(min_count, refused.index(run) + 1)
            allowed = {wait for count in counts for wait in _lone_waits(run, count)}
            if "limit" not in run.declared and any(stay.gate for stay in job.stays if stay.start < run.start):
                allowed.add(None)  # A deploy has removed the limit, and the job returns to the gate that blocked it.
            if facts.lone_wait(run) not in allowed:
                yield f"{job} waited alone for {facts.lone_wait(run)} at {run.end:.3f}, not for one of {allowed}"


def _lone_waits(run: Run, earlier_pauses: int) -> set[float | None]:
    """Return for how long a job may wait alone after `RateLimited`. With None, it keeps its place instead."""
    wait = None if earlier_pauses < MAX_PAUSES else PAUSE * 2 ** (earlier_pauses - MAX_PAUSES)
    if run.outcome != KEY_LIMITED:
        return {wait}
    if "limit" not in run.declared:
        return {wait or PAUSE}
    if wait is None or "ordered" in run.declared["limit"]:
        return {None}
    return {wait, max(wait, PAUSE + RESERVATION)}  # It stays away until another job has tried.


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
    times += [stay.end for stay in job.stays if stay.ended_by == "pump" and stay.end >= last]  # Its workflow has ended.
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
    """No attempt starts after the job's `expires_in`, unless it has finished steps."""
    for job in facts.jobs.values():
        for run in job.runs:
            enqueue = facts.enqueues[run.number]
            # Limit: outbox. A tick's job is stored long after its call too.
            stored_at = max([enqueue.end, *(stay.start for stay in job.stays[:1])])
            expiry = stored_at + delay(enqueue) + option(enqueue, "expires_in", inf)
            if run.start > expiry + TRANSIT and not job.outlives_expiry(run.start):
                yield f"{job} started at {run.start:.3f}, but had expired at {expiry:.3f}"


def _children_in_other_lanes(facts: Facts) -> Iterator[str]:
    parents = {run.serial: run for run in facts.runs}
    children = [(child.parent, child.lane) for child in facts.history.all(ChildRun)]
    for listing in facts.history.all(ChildListing):
        calls = facts.history.all(ChildEnqueue)
        children += [(call.serial, listing.lanes[call.job_id]) for call in calls if call.job_id in listing.lanes]
    for serial, lane in children:
        if lane != parents[serial].lane:
            yield f"run {serial} in lane {parents[serial].lane} has started a job in lane {lane}"


def jobs_keep_their_options(facts: Facts) -> Iterator[str]:
    """A job keeps its queue, lane, priority, headers and tags. The jobs that it starts inherit its lane."""
    yield from _children_in_other_lanes(facts)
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
