"""The promises about unique and debounced jobs."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations, product
from math import inf

from tests.simulator.checks.facts import (
    DELETIONS,
    REVIVALS,
    TICK,
    TRANSIT,
    Facts,
    Job,
    batch_wait,
    delay,
    is_debounced,
    option,
    unique_key,
    uniqueness,
)
from tests.simulator.history import Enqueue


def duplicates_are_dropped(facts: Facts) -> Iterator[str]:
    """No job is created while an equivalent one blocks it."""
    for first, second in _equivalent_pairs(facts):
        call = second.origin
        is_exempt = first.underwent((*DELETIONS, *REVIVALS), 0, call.end) or facts.may_expire(first, call.end)
        if not is_exempt and facts.is_certain(call) and call.end < _blocks_until(facts, first, call):
            yield f"{second} was created at {call.end:.3f}, although {first} blocked it"


def _blocks_until(facts: Facts, job: Job, call: Enqueue) -> float:
    """Return a time until which a job certainly blocked a duplicate."""
    unique = uniqueness(job.origin) or {}
    if not job.runs or job.underwent(REVIVALS) or not all(map(facts.kept_lease, job.runs)):
        return 0
    first, last = job.runs[0], job.runs[-1]
    period_end = min(
        job.origin.start + unique.get("period", 0), inf if facts.verdict(last) == "completed" else last.end
    )
    if not _ends_at_start(job.origin):
        return float(max(last.end, period_end - TICK))
    # A claim counts as a start until the worker has blocked or released the job. Limit: claimed jobs.
    changes = [run.end for run in facts.runs] + [enqueue.end + delay(enqueue) for enqueue in job.enqueues]
    is_irregular = (
        facts.is_disturbed(0, call.end)
        or any(each.start <= call.end for each in facts.settings)
        or any(action.start <= call.end for action in job.actions)
        or first.batch
        or "rate" in first.declared.get("limit", {})
    )
    if (
        first.token > 1
        and not _stayed_blocked(facts, job, call)
        and (is_irregular or any(call.start - 0.7 < time < call.end + TRANSIT for time in changes))
    ):
        return 0
    return float(max(first.start - batch_wait(first.declared) - 0.5, period_end - TICK))


def _stayed_blocked(facts: Facts, job: Job, call: Enqueue) -> bool:
    """Return whether a job was seen blocked, and nothing that could unblock it happened until the end of a call."""
    since = max((time for time, seen in job.sightings if time <= call.start and seen.state == "blocked"), default=None)
    is_rated = "rate" in job.origin.declared.get("limit", {}) or any(
        setting.name == "rate" for setting in facts.settings
    )
    if since is None or is_rated or facts.is_disturbed(0, call.end) or job.actions:
        return False
    changes = [run.end for run in facts.runs] + [setting.end for setting in facts.settings]
    return not any(since - TRANSIT < time < call.end for time in changes)


def _ends_at_start(enqueue: Enqueue) -> bool:
    return is_debounced(enqueue) or (uniqueness(enqueue) or {}).get("until") == "started"


def only_duplicates_are_dropped(facts: Facts) -> Iterator[str]:
    """A call is dropped only for an equivalent job that still blocks it, which then takes the higher priority."""
    for job in facts.jobs.values():
        for call in job.enqueues:
            if call.outcome != "duplicate" or not facts.is_certain(call):
                continue
            if unique_key(call) is None or unique_key(call) != unique_key(job.origin):
                yield f"call #{call.call.number} was dropped for {job}, which is not equivalent"
            elif call.start > _releases_by(facts, job, call) + TRANSIT:
                yield f"call #{call.call.number} was dropped at {call.start:.3f} for {job}, which no longer blocked it"
            for time, seen in job.sightings:
                is_waiting = call.end < time and not job.last_run(time) and seen.state in ("pending", "delayed")
                if (
                    is_waiting
                    and delay(job.origin) > call.end - job.origin.start
                    and seen.priority < option(call, "priority", 0)
                ):
                    yield f"{job} did not take the priority of call #{call.call.number}"


def _releases_by(facts: Facts, job: Job, call: Enqueue) -> float:
    is_uncertain = not facts.is_certain(job.origin) or job.origin.outcome != "accepted"
    if is_uncertain or job.underwent(REVIVALS, 0, call.end) or facts.is_disturbed(0, call.end):
        return inf
    ended = facts.ended_by(job, or_dead=True)
    cancels = [action.end for action in job.underwent(["jobs.cancel"])]
    if not job.runs and not is_debounced(job.origin):
        ended = min(ended, job.origin.end + delay(job.origin) + option(job.origin, "expires_in", inf))
    period_end = job.origin.end + (uniqueness(job.origin) or {}).get("period", 0)
    if not any(run.outcome == "success" for run in job.runs):
        period_end = min([period_end, ended, *cancels])
    started = job.runs[0].start if job.runs and _ends_at_start(job.origin) else inf
    return float(max(min([ended, started, *cancels]), period_end))


def unique_jobs_run_alone(facts: Facts) -> Iterator[str]:
    """Equivalent jobs run one after the other, unless they are only unique until they start."""
    for first, second in _equivalent_pairs(facts):
        if _ends_at_start(first.origin) and not is_debounced(first.origin):
            continue
        may_run_later = first.underwent(REVIVALS) and not is_debounced(first.origin)  # Limit: manual retries.
        for a, b in product(filter(facts.kept_lease, first.runs), filter(facts.kept_lease, second.runs)):
            if b.start < a.end and not (may_run_later and b.end <= a.start):
                yield f"{second} started at {b.start:.3f}, before the last run of {first} had ended"


def latest_debounced_call_runs_last(facts: Facts) -> Iterator[str]:
    """A debounced job runs with the arguments of its latest call, and any other job with those of its first."""
    for job in facts.jobs.values():
        if not all(map(facts.is_certain, job.enqueues)) or len({is_debounced(call) for call in job.enqueues}) > 1:
            continue
        for run in filter(facts.is_acknowledged, job.runs[-1:]):
            used = facts.enqueues[run.number]
            if not is_debounced(used) and used is not job.origin:
                yield f"{job} ran with the arguments of its duplicate #{run.number}"
            for call in job.enqueues if is_debounced(used) else ():
                if _precedes(facts, used, call) and not job.underwent(DELETIONS):
                    yield f"{job} last ran with the arguments of #{run.number} instead of #{call.call.number}"


def _precedes(facts: Facts, first: Enqueue, second: Enqueue) -> bool:
    if facts.events[first.call.number] is facts.events[second.call.number]:
        return first.call.number < second.call.number
    return first.end < second.start


def _equivalent_pairs(facts: Facts) -> Iterator[tuple[Job, Job]]:
    """Yield pairs of jobs with the same key and rule, of which the first was created first."""
    groups = defaultdict[object, list[Job]](list)
    for job in facts.jobs.values():
        origin = job.origin
        is_stable = facts.changed_at(origin.call.task, "unique") >= facts.ended_by(job, or_dead=False)
        is_stable = is_stable and not job.underwent(["lanes.reassign"])
        if (key := unique_key(origin)) and is_stable and origin.outcome == "accepted" and not facts.was_refused(job):
            groups[key, str(uniqueness(origin))].append(job)
    for jobs in groups.values():
        for first, second in combinations(sorted(jobs, key=lambda job: job.origin.call.number), 2):
            if facts.is_certain(first.origin) and _precedes(facts, first.origin, second.origin):
                yield first, second
