"""The promises about unique and debounced jobs."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations, groupby, product
from math import inf

from tests.simulator.checks.facts import (
    CANCELS,
    REVIVALS,
    TICK,
    Facts,
    Job,
    delay,
    is_debounced,
    option,
    unique_key,
    uniqueness,
)
from tests.simulator.history import Enqueue, Stay


def duplicates_are_dropped(facts: Facts) -> Iterator[str]:
    """No job is created while an equivalent one blocks it."""
    for first, second in _equivalent_pairs(facts):
        if _must_block(facts, first, second.arrived_at):
            yield f"{second} was created at {second.arrived_at:.3f}, although {first} blocked it"


def _must_block(facts: Facts, job: Job, time: float) -> bool:
    stay, past = job.stay_at(time), [stay for stay in job.stays if stay.start <= time]
    has_died = any(each.state == "dead" for each in past)
    is_in_period = time < job.arrived_at + _period(job) - TICK and not has_died
    if job.underwent(CANCELS, job.revived_at(time), time):
        return False
    if stay is None:
        return is_in_period and past[-1].ended_by.startswith("complete")
    is_running = stay.state == "active" and any(stay.start <= run.start <= time for run in job.runs)
    if stay.state == "dead" or (facts.may_expire(job, time) and not (is_running or job.outlives_expiry(time))):
        return False
    # A claim counts as a start until the worker has blocked or released the job. Limit: claimed jobs.
    claims = [each for each in past if each.state == "active"]
    is_held = stay.state == "scheduled" and stay.wait == "hooks" and is_debounced(job.origin)
    has_started = (
        is_held
        or job.last_run(time)
        or any(
            time <= each.end or each.ended_by not in ("block", "release") or _lost_key(facts, job, each)
            for each in claims
        )
    )
    return is_in_period or not (_ends_at_start(job.origin) and has_started)


def _lost_key(facts: Facts, job: Job, claim: Stay) -> bool:
    """Return whether an equivalent job was created or retried during a claim, and so has taken over the key."""
    return any(
        claim.start <= time <= claim.end
        for other in facts.jobs.values()
        if other is not job and unique_key(other.origin) == unique_key(job.origin)
        for time in (other.arrived_at, *(stay.end for stay in other.stays if stay.state == "dead"))
    )


def _period(job: Job) -> float:
    return float((uniqueness(job.origin) or {}).get("period", 0))


def _ends_at_start(enqueue: Enqueue) -> bool:
    return is_debounced(enqueue) or (uniqueness(enqueue) or {}).get("until") == "started"


def only_duplicates_are_dropped(facts: Facts) -> Iterator[str]:
    """A call is dropped only for an equivalent job that still blocks it, which then takes the higher priority."""
    for job in facts.jobs.values():
        for call in (call for call in job.enqueues if call.outcome == "duplicate"):
            if unique_key(call) is None or unique_key(call) != unique_key(job.origin):
                yield f"call #{call.call.number} was dropped for {job}, which is not equivalent"
            elif not _may_block(facts, job, call):
                yield f"call #{call.call.number} was dropped at {call.start:.3f} for {job}, which no longer blocked it"
            for time, seen in job.sightings:
                if job.created_at(time) < call.end < time and seen.priority < option(call, "priority", 0):
                    yield f"{job} did not take the priority of call #{call.call.number}"


def _may_block(facts: Facts, job: Job, call: Enqueue) -> bool:
    """Return whether a job may have held its key at some time during a call."""
    past, created_at = [stay for stay in job.stays if stay.start <= call.end], job.created_at(call.end)
    is_in_period = call.start <= created_at + _period(job) + TICK
    if not any(stay.state != "dead" and call.start <= stay.end for stay in past):
        return is_in_period and any(stay.ended_by.startswith("complete") for stay in past)
    revived_at = max((stay.end for stay in past if stay.state == "dead" and stay.end <= call.end), default=0)
    cancels = [action for action in job.underwent(["jobs.cancel"]) if action.verdict != "unknown"]
    if any(max(created_at, revived_at) < action.start and action.end < call.start for action in cancels):
        return False
    has_run = any(created_at <= run.start < call.start and facts.is_acknowledged(run) for run in job.runs)
    if has_run and _ends_at_start(call) and not is_in_period:
        return False
    expires_at = created_at + delay(job.origin) + option(job.origin, "expires_in", inf)
    is_renewed = any(map(job.outlives_expiry, (call.start, call.end))) or any(map(is_debounced, job.enqueues))
    claims = [stay for stay in past if stay.state == "active" and stay.ended_by != "block"]
    is_claimed = any(stay.start <= expires_at and call.start <= stay.end for stay in claims)
    return bool(call.start <= expires_at + TICK or is_renewed or is_claimed)  # Limit: claimed jobs.


def unique_jobs_run_alone(facts: Facts) -> Iterator[str]:
    """Equivalent jobs run one after the other, unless they are only unique until they start."""
    for first, second in _equivalent_pairs(facts):
        if _ends_at_start(first.origin) and not is_debounced(first.origin):
            continue
        for a, b in product(filter(facts.kept_lease, first.runs), filter(facts.kept_lease, second.runs)):
            # Limit: manual retries. Limit: lost replies.
            is_retried = first.underwent(REVIVALS, second.arrived_at, a.start) and not is_debounced(first.origin)
            may_run_later = is_retried or first.created_at(a.start) > second.arrived_at
            if b.start < a.end and not (may_run_later and b.end <= a.start):
                yield f"{second} started at {b.start:.3f}, before the last run of {first} had ended"


def latest_debounced_call_runs_last(facts: Facts) -> Iterator[str]:
    """A debounced job runs with the arguments of its latest call, and any other job with those of its first."""
    for first, second in _equivalent_pairs(facts):
        a, b = first.origin, second.origin
        is_ordered = facts.is_certain(b) or a.route == b.route == "outbox"
        if is_debounced(a) and is_ordered and _precedes(facts, b, a):
            yield f"{first} has overtaken {second}"
    for job in facts.jobs.values():
        if len({is_debounced(call) for call in job.enqueues}) > 1:  # Limit: changed rules.
            continue
        for run in filter(facts.is_acknowledged, job.runs[-1:]):
            used = facts.enqueues[run.number]
            if not is_debounced(used) and used is not job.origin:
                yield f"{job} ran with the arguments of its duplicate #{run.number}"
            for call in job.enqueues if is_debounced(used) else ():
                # Limit: outbox. Limit: lost replies.
                if (
                    _precedes(facts, used, call)
                    and (call.outcome == "duplicate" or facts.is_certain(call))
                    and job.created_at(run.start) < call.end
                ):
                    yield f"{job} last ran with the arguments of #{run.number} instead of #{call.call.number}"


def _precedes(facts: Facts, first: Enqueue, second: Enqueue) -> bool:
    if facts.events[first.call.number] is facts.events[second.call.number]:
        return first.call.number < second.call.number
    return first.end < second.start


def _equivalent_pairs(facts: Facts) -> Iterator[tuple[Job, Job]]:
    """Yield pairs of jobs with the same key and rule, of which the first was created first. Limit: changed rules."""
    groups = defaultdict[object, list[Job]](list)
    for job in sorted(facts.jobs.values(), key=lambda job: (job.arrived_at, job.origin.call.number)):
        if job.stays and (key := unique_key(job.origin)) and not facts.was_refused(job):
            groups[key].append(job)
    for jobs in groups.values():
        for _, group in groupby(jobs, key=lambda job: uniqueness(job.origin)):
            yield from combinations(group, 2)
