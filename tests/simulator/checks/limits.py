"""The promises about limits, pauses, order and batches."""

import re
from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations, pairwise, permutations, product
from math import inf
from typing import Any

from tests.simulator.checks.facts import (
    CANCELS,
    REVIVALS,
    TICK,
    TRANSIT,
    Facts,
    Job,
    Setting,
    batch_wait,
    delay,
    is_debounced,
    option,
    overlaps,
    unique_key,
)
from tests.simulator.history import Enqueue, Run, Snapshot, Step
from tests.simulator.plan import MAIN

_RESERVATION = 5


def concurrency_limits_hold(facts: Facts) -> Iterator[str]:
    """Healthy workers together run no more jobs than a key, task, lane or queue allows."""
    for subject, limit, runs in _limited_runs(facts, "concurrency"):
        for run in runs:
            running = [other for other in runs if other.start <= run.start < other.end]
            if len(running) > limit:
                yield f"jobs {[other.number for other in running]} run at {run.start:.3f}, but {subject} allows {limit}"


def rate_limits_hold(facts: Facts) -> Iterator[str]:
    """Jobs start no more often than a key, task, lane or queue allows. Two releases stay within the higher rate."""
    for subject, rate, runs in (*_limited_runs(facts, "rate"), *_runs_of_all_releases(facts)):
        is_gate = subject.startswith("the limit")
        for (i, first), (j, last) in combinations(enumerate(filter(facts.is_undisturbed, runs)), 2):
            # An old worker fills the bucket at its own rate, and a token takes at most a second. Limit: changed rules.
            is_mixed = any(
                fault.kind == "shutdown" and overlaps(fault, first.start - 1, last.start) for fault in facts.faults
            )
            per_second, burst = _parse_rate(_highest_rate(facts, first) if is_gate and is_mixed else rate)
            burst += 0 if is_gate else facts.plan.shards - 1  # Limit: shards.
            # A job counts when it joins its batch. Limit: claimed jobs.
            slack = max(
                0.07, *(batch_wait(run.declared) + 0.5 + _longest_hold(facts, run) for run in runs if run.batch), 0
            )
            if j - i + 1 > burst + (last.start - first.start + slack) * per_second:
                yield f"{j - i + 1} starts from {first.start:.3f} to {last.start:.3f}, but {subject} allows {rate}"


def _parse_rate(rate: str) -> tuple[int, int]:
    per_second, burst, *_ = *map(int, re.findall(r"\d+", rate)), 1
    return per_second, burst


def _declared_limits(facts: Facts, run: Run) -> list[dict[str, Any]]:
    """Return the limit of a run's task in each release."""
    task = facts.enqueues[run.number].call.task
    deploys = [event.options for event in facts.plan.events if event.do == "deploy" and event.task == task]
    return [options.get("limit", {}) for options in (facts.plan.tasks[task], *deploys)]


def _highest_rate(facts: Facts, run: Run) -> str:
    rates = [_parse_rate(limit["rate"]) for limit in _declared_limits(facts, run) if "rate" in limit]
    return f"{max(count for count, _ in rates)}/s burst {max(burst for _, burst in rates)}"


def _runs_of_all_releases(facts: Facts) -> Iterator[tuple[str, str, list[Run]]]:
    """Yield each limit whose releases differ only in the rate, with the highest one and the runs that it covers."""
    groups = defaultdict[tuple[str, str], list[Run]](list)
    for run in filter(facts.kept_lease, facts.runs):
        limits = _declared_limits(facts, run)
        is_same = all(limit == limits[0] | {"rate": limit.get("rate")} for limit in limits)
        if is_same and not facts.was_refused(facts.jobs[run.job_id]):
            groups[f"the limit of {facts.gate(run.number, run.lane)}", _highest_rate(facts, run)].append(run)
    return ((subject, rate, runs) for (subject, rate), runs in groups.items())


def _limited_runs(facts: Facts, name: str) -> Iterator[tuple[str, Any, list[Run]]]:
    """Yield each limit of a kind, with its value and the runs that it covers."""
    groups = defaultdict[tuple[str, Any], list[Run]](list)
    for run in filter(facts.kept_lease, facts.runs):
        enqueue, limit = facts.enqueues[run.number], run.declared.get("limit", {})
        value = limit.get(name, name == "concurrency" and int("ordered" in limit))
        if value and limit == enqueue.declared.get("limit") and not facts.was_refused(facts.jobs[run.job_id]):
            groups[f"the limit {limit} of {facts.gate(run.number, run.lane)}", value].append(run)
        for setting in _settings_during(facts, name, run):
            groups[f"{setting._replace(lane=setting.lane and run.lane)}", setting.value].append(run)
    return ((subject, value, runs) for (subject, value), runs in groups.items())


def _settings_during(facts: Facts, name: str, run: Run) -> Iterator[Setting]:
    """Yield the settings that were in effect from the claim of a job to its start. Limit: claimed jobs."""
    claimed_at = run.start - batch_wait(run.declared) - 0.5 - _longest_hold(facts, run)
    settings = [setting for setting in facts.settings if setting.name == name]
    for setting in settings:
        is_replaced = setting.lane == "*" and any(other.lane == run.lane for other in settings)
        is_current = setting.start <= max(claimed_at, 0) and run.start < setting.end
        if is_current and not is_replaced and setting.covers(run.queue, run.lane, facts.enqueues[run.number].call.task):
            yield setting


def _longest_hold(facts: Facts, run: Run) -> float:
    """A job that is suspected of a crash waits in its worker until it can run alone."""
    return 10 if facts.worker_faults(facts.enqueues[run.number].start, run.start) else 0


def paused_jobs_do_not_start(facts: Facts) -> Iterator[str]:
    """No job is claimed and started while its queue, lane or task is paused."""
    for run in facts.runs:
        for setting in _settings_during(facts, "paused", run):
            if run.start < setting.end - TICK:
                yield f"job #{run.number} started at {run.start:.3f}, during {setting}"


def ordered_jobs_run_in_order(facts: Facts) -> Iterator[str]:
    """A job of an ordered key starts only after the earlier ones have finished, or are dead and skipped."""
    jobs = [job for job in facts.jobs.values() if _is_ordered(facts, job)]
    for first, second in permutations(jobs, 2):
        if facts.gate_of(first) != facts.gate_of(second):
            continue
        is_earlier = _arrived_before(facts, first, second)
        for run in second.runs:
            is_declared = run.start < facts.changed_at(second.origin.call.task, "limit")
            is_ahead = _is_between_attempts(facts, first, run.start) or (
                is_earlier and _should_precede(facts, first, second, run)
            )
            if is_declared and facts.kept_lease(run) and is_ahead:
                yield f"{second} started at {run.start:.3f}, before {first} had finished"


def _is_ordered(facts: Facts, job: Job) -> bool:
    limit = job.origin.declared.get("limit", {})
    has_left = "per_lane" in limit and job.underwent(["lanes.reassign"])  # Limit: changed rules.
    return "ordered" in limit and not (has_left or facts.was_refused(job) or facts.may_be_resent(job))


def _is_between_attempts(facts: Facts, job: Job, time: float) -> bool:
    return any(
        run.end < time < later.start
        and facts.verdict(run) in ("retry", "wait")
        and not job.underwent(REVIVALS, run.end, later.start)
        for run, later in pairwise(job.runs)
    )


def _arrived_before(facts: Facts, first: Job, second: Job) -> bool:
    a, b = first.origin, second.origin
    if facts.restarts(first):
        return False
    if a is b:
        # The ids of a schedule's jobs only show their order if one worker has minted them.
        if facts.plan.workers == 1 and not facts.faults:
            return first.id < second.id
        listings = [each.jobs for each in facts.snapshots if second.runs and each.start < second.runs[0].start]
        return not second.actions and any(first.id in jobs and second.id not in jobs for jobs in listings)
    if facts.is_certain(a) or a.route == b.route == "outbox":
        is_same_call = facts.events[a.call.number] is facts.events[b.call.number]
        return a.call.number < b.call.number if is_same_call else a.end < b.start
    return any(time < b.start for time, _ in first.sightings) or any(run.start < b.start for run in first.runs)


def _should_precede(facts: Facts, first: Job, second: Job, run: Run) -> bool:
    """Return whether an earlier job was unfinished, and had its place, when a run of a later one started."""
    later_runs = [other for other in first.runs if other.start > run.start and facts.kept_lease(other)]
    if second.origin.declared["limit"].get("on_dead") != "skip":
        is_listed = any(time > run.start for time, _ in first.sightings)
        return bool(later_runs or is_listed) and not first.underwent(CANCELS, 0, run.start)
    if not later_runs:
        return False
    if not (revivals := first.underwent(REVIVALS, 0, later_runs[0].start)):
        return not second.underwent(REVIVALS, 0, run.start)
    # A skipped job that is retried goes next, but not between the attempts of another one.
    revival = revivals[-1]
    if not revival.event.remote and second.underwent(REVIVALS, 0, run.start)[-1:] == [revival]:
        return all(revival.before[job.id].state == "dead" for job in (first, second)) and first.id < second.id
    return run is second.runs[0] and revival.end + TRANSIT < run.start and not facts.is_disturbed(0, run.start)


def backlog_limits_hold(facts: Facts) -> Iterator[str]:
    """A call is rejected if the jobs that are ready or blocked have reached `max_backlog`, and only then."""
    for enqueue in filter(facts.is_certain, facts.enqueues.values()):
        queue, lane = option(enqueue, "queue", MAIN), option(enqueue, "lane")
        limits = [limit for limit in facts.settings if limit.name == "max_backlog" and limit.covers(queue, lane, None)]
        is_admitted = enqueue.outcome == "accepted" and not facts.may_be_diverted(enqueue)
        for limit in limits:
            waiting = [job for job in facts.jobs.values() if _waits_during(facts, job, enqueue, limit)]
            is_current = limit.start < enqueue.start and enqueue.end < limit.end
            if is_admitted and is_current and len(waiting) >= limit.value:
                yield f"job #{enqueue.call.number} was accepted while {len(waiting)} were waiting, despite {limit}"
        is_rejected = enqueue.outcome == "full" and not _follows_rejected_call(facts, enqueue)
        if is_rejected:
            steps = [step for step in facts.history.all(Step) if step.kind == "wait_for" and step.start <= enqueue.end]
            children = {(facts.runs[step.serial - 1].job_id, step.name) for step in steps}
            unfinished = len(children) + sum(
                job.origin.start <= enqueue.end and facts.ended_by(job, or_dead=True) >= enqueue.start
                for job in facts.jobs.values()
            )
            if all(unfinished < limit.value // facts.plan.shards for limit in limits):  # Limit: shards.
                yield f"job #{enqueue.call.number} was rejected while only {unfinished} were unfinished"


def _follows_rejected_call(facts: Facts, enqueue: Enqueue) -> bool:
    """Return whether a call would overtake one of its ordered or debounced key that the same batch had rejected."""
    number = enqueue.call.number
    earlier = [facts.enqueues[call.number] for call in facts.events[number].calls if call.number < number]
    rejected = [other for other in earlier if other.outcome == "full"]
    if "ordered" in enqueue.declared.get("limit", {}):
        gates = [facts.gate(other.call.number, option(other, "lane")) for other in rejected]
        return facts.gate(number, option(enqueue, "lane")) in gates
    return is_debounced(enqueue) and unique_key(enqueue) in map(unique_key, rejected)


def _waits_during(facts: Facts, job: Job, enqueue: Enqueue, limit: Setting) -> bool:
    """Return whether a job was ready or blocked, and not claimed, for the whole of a call."""
    origin, margin = job.origin, 0.5 + batch_wait(job.origin.declared)
    lane = option(origin, "lane")
    if option(origin, "queue", MAIN) != limit.queue or (limit.lane and lane != option(enqueue, "lane")):
        return False
    is_rated = "rate" in origin.declared.get("limit", {}) or any(other.name == "rate" for other in facts.settings)
    is_changed = any(action.start <= enqueue.end for action in job.actions) or facts.is_disturbed(0, enqueue.end)
    if is_rated or is_changed or delay(origin) or unique_key(origin) or not facts.is_certain(origin):
        return False
    # When a slot becomes free or a pause ends, workers claim jobs that they then have to block. Limit: claimed jobs.
    changes = [run.end for run in facts.runs] + [setting.end for setting in facts.settings]
    if any(enqueue.start - margin < time < enqueue.end for time in changes):
        return False
    if facts.may_be_diverted(origin):
        return False
    if not job.runs or facts.worker_faults(0, job.runs[0].start):
        return False
    return origin.end + margin < enqueue.start and enqueue.end + margin < job.runs[0].start


def higher_priorities_go_first(facts: Facts) -> Iterator[str]:
    """Within a lane, and at a limit, the oldest job of the highest priority is next."""
    for snapshot in facts.snapshots if facts.plan.shards == 1 else ():  # Limit: shards.
        for first, second in combinations([job for job in snapshot.jobs.values() if job.state == "pending"], 2):
            if (first.queue, first.lane) == (second.queue, second.lane) and first.priority < second.priority:
                yield f"job #{first.number} is ahead of #{second.number} at {snapshot.start:.3f}"
        blocked = [facts.jobs[job_id] for job_id, job in snapshot.jobs.items() if job.state == "blocked"]
        newcomers = [job for job in facts.jobs.values() if job.origin.start > snapshot.start]
        for ahead, behind in product(blocked, blocked + newcomers):
            if _rank(ahead, snapshot) < _rank(behind, snapshot):
                yield from _check_unblocking(facts, snapshot.start, ahead, behind)


def _rank(job: Job, snapshot: Snapshot) -> tuple[int, str]:
    listed = snapshot.jobs.get(job.id)
    return -(listed.priority if listed else option(job.origin, "priority", 0)), job.id


def unblocked_jobs_keep_their_turn(facts: Facts) -> Iterator[str]:
    """The only slot of a limit is reserved for the job that was unblocked for it, for five seconds."""
    for time, job, listed, details in facts.inspections():
        is_single = job.origin.declared.get("limit", {}).get("concurrency") == 1
        if details.wait != "unblocked" or not is_single or job.actions or len(job.enqueues) > 1 or listed.lane:
            continue
        start = min((run.start for run in job.runs if run.start > time), default=0)
        until = min(start, (details.ready_at or 0) + _RESERVATION - 1)
        has_other_rule = any((each.task or each.lane) and each.start < until for each in facts.settings)
        for run in facts.runs if not (has_other_rule or facts.is_disturbed(0, until)) else ():
            if time < run.start < until and facts.gate(run.number, run.lane) == facts.gate_of(job):
                yield f"job #{run.number} took the slot of {job} at {run.start:.3f}"


def _check_unblocking(facts: Facts, time: float, first: Job, second: Job) -> Iterator[str]:
    limit = first.origin.declared.get("limit", {})
    is_shared = limit and "ordered" not in limit and facts.gate_of(first) == facts.gate_of(second)
    is_changed = any(
        job.actions or any(call.end >= time or call.call.key != job.origin.call.key for call in job.enqueues[1:])
        for job in (first, second)
    )
    is_busy = (
        facts.plan.concurrency < limit.get("concurrency", 4)
        or len(facts.plan.tasks) > 1
        or "max_size" in first.origin.declared
    )
    a, b = (min((run.start for run in job.runs if run.start > time), default=inf) for job in (first, second))
    # Starts only show the order of unblocking if nothing else holds a job up.
    is_held_up = is_busy or facts.is_disturbed(0, a) or any(each.start < a for each in facts.settings)
    is_same_lane = option(first.origin, "lane") == option(second.origin, "lane")
    if is_shared and is_same_lane and not (is_held_up or is_changed) and b + 0.05 < a < inf:
        yield f"{second} was unblocked at {b:.3f}, before {first}"


def batches_fill_within_their_bounds(facts: Facts) -> Iterator[str]:
    """A batch respects `max_size` and `per_lane`, and the task's own limit does not reduce it to single jobs."""
    batches = defaultdict[int, list[Run]](list)
    for run in facts.runs:
        if run.batch:
            batches[run.batch[0]].append(run)
    for first, *others in batches.values():
        if len(others) >= first.declared["max_size"]:
            yield f"a batch of {len(others) + 1} jobs started at {first.start:.3f}"
        if "per_lane" in first.declared and any(other.lane != first.lane for other in others):
            yield f"a batch with several lanes started at {first.start:.3f}"
        if not others and "ordered" in first.declared.get("limit", {}):
            gate = facts.gate(first.number, first.lane)
            for job in facts.jobs.values():
                is_ready = job.origin.end + delay(job.origin) + TRANSIT < first.start and facts.gate_of(job) == gate
                if is_ready and job.runs and job.runs[0].start > first.end:
                    yield f"job #{first.number} was alone in its batch at {first.start:.3f}, while {job} was waiting"
