"""The promises about limits, pauses, order and batches."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import combinations, groupby, pairwise, permutations
from math import inf
from typing import Any

from tests.simulator.checks.facts import (
    CANCELS,
    RESERVATION,
    REVIVALS,
    TICK,
    TRANSIT,
    WORKFLOWS,
    Facts,
    Job,
    Setting,
    batch_wait,
    delay,
    is_debounced,
    limit_key,
    option,
    overlaps,
    parse_rate,
    quotas,
    unique_key,
)
from tests.simulator.checks.periods import Period, crowded, within
from tests.simulator.history import Enqueue, Run, Stay
from tests.simulator.plan import MAIN, PAUSE, Options

_TOKEN_LIFE = 0.07
"""A token is valid for 50 ms, and has to reach its worker."""
_RATE_NOTICE = 10


def concurrency_limits_hold(facts: Facts) -> Iterator[str]:
    """Healthy workers together run no more jobs than a key, task, lane or queue allows."""
    for subject, limit, runs in _limited_runs(facts, "concurrency"):
        for run in runs:
            running = [other for other in runs if other.start <= run.start < other.end]
            if len(running) > limit:
                yield f"jobs {[other.number for other in running]} run at {run.start:.3f}, but {subject} allows {limit}"


def queue_caps_hold(facts: Facts) -> Iterator[str]:
    """No worker runs more jobs than an own or shared cap allows, even if it has lost their leases. A batch is one."""
    runs = [run for run in facts.runs if run.serial not in run.batch[1:]]
    for run in runs:
        for queues, cap in facts.plan.caps_of(run.queue):
            rivals = [other for other in runs if other.worker == run.worker and other.queue in queues]
            running = [other.number for other in rivals if other.start <= run.start < other.end]
            if len(running) > cap:
                yield f"{run.worker} runs jobs {running} at {run.start:.3f}, which exceeds the cap of {queues}"


def rate_limits_hold(facts: Facts) -> Iterator[str]:
    """Jobs start no more often than a key, task, lane or queue allows. Two releases stay within the higher rate."""
    for subject, rate, runs in (*_limited_runs(facts, "rate"), *_runs_of_all_releases(facts)):
        # A job counts when it joins its batch, and a fault can delay its token. Limit: claimed jobs.
        known_at = _rate_known_at(facts, subject)
        times = {
            run: run.start
            if facts.is_undisturbed(run) and not run.batch and facts.claimed_at(run) > known_at
            else facts.claimed_at(run)
            for run in runs
        }
        for since in times.values():
            for count, last in enumerate((run for run in runs if times[run] >= since), 1):
                if isinstance(subject, Setting):
                    per_second, burst = parse_rate(rate)
                    burst += facts.shares(subject) - 1
                else:  # An old worker fills the bucket at its own rate, for up to a second. Limit: changed rules.
                    limits = facts.declared_limits(facts.enqueues[last.number].call.task, since - 1, last.start)
                    per_second, burst = parse_rate(_highest_rate([{"rate": rate}, *(each for each, _, _ in limits)]))
                if count > burst + (last.start - since + _TOKEN_LIFE) * per_second:
                    yield f"{count} starts from {since:.3f} to {last.start:.3f}, but {subject} allows {rate}"


def _rate_known_at(facts: Facts, subject: Setting | str) -> float:
    """Return when workers apply a queue's first rate to jobs that start late. Limit: claimed jobs."""
    if isinstance(subject, str) or subject.task:
        return 0
    first = min(
        each.start for each in facts.settings if (each.name, each.queue, each.task) == ("rate", subject.queue, None)
    )
    return first and first + _RATE_NOTICE


def quotas_hold(facts: Facts) -> Iterator[str]:
    """No period admits more than a quota. If a refused job were charged, others would not start promptly."""
    groups = defaultdict[tuple[object, int, bool], list[tuple[Run, int, int]]](list)
    for run in facts.runs:
        call, limit = facts.enqueues[run.number].call, run.declared.get("limit", {})
        gate = limit_key(limit, call, run.lane)
        # Limit: calls by name. Limit: changed rules. The producer's limit chooses the shard.
        if gate == facts.gate(run.number, run.lane) and not facts.was_refused(facts.jobs[run.job_id]):
            for count, period, is_cost in quotas(limit):
                groups[gate, period, is_cost].append((run, call.cost * (not run.is_undoing) if is_cost else 1, count))
    for (subject, period, _), charges in groups.items():
        for last, _, _ in charges:  # A job is admitted between its claim and its start.
            since = last.start - period + TICK
            within = [each for each in charges if since < facts.claimed_at(each[0]) and each[0].start <= last.start]
            used, allowed = sum(amount for _, amount, _ in within), max((count for _, _, count in within), default=0)
            if used > allowed:
                yield f"{subject} has used {used} in the {period}s before {last.start:.3f}, but allows {allowed}"


def costly_jobs_keep_their_turn(facts: Facts) -> Iterator[str]:
    """While a job is scheduled for the time when a quota has room for it, no newcomer starts, however cheap."""
    for run in filter(facts.kept_lease, facts.runs):
        claim = facts.claim_of(run)
        if claim and quotas(run.declared.get("limit", {})) and not _had_turn(facts.jobs[run.job_id], claim):
            for job in facts.jobs.values():
                stay = job.stay_at(run.start)
                if (
                    stay
                    and stay.state == "scheduled"
                    and run.start < stay.due - TICK
                    and _has_reservation(facts, job, run)
                ):
                    yield f"job #{run.number} passed {job} at {run.start:.3f}"


def _highest_rate(limits: list[Options]) -> str:
    rates = [parse_rate(limit["rate"]) for limit in limits if "rate" in limit]
    return f"{max(count for count, _ in rates)}/s burst {max(burst for _, burst in rates)}"


def _runs_of_all_releases(facts: Facts) -> Iterator[tuple[str, str, list[Run]]]:
    """Yield each limit whose releases differ only in the rate, with the highest one and the runs that it covers."""
    groups = defaultdict[tuple[str, str], list[Run]](list)
    for run in filter(facts.kept_lease, facts.runs):
        limits = [limit for limit, _, _ in facts.declared_limits(facts.enqueues[run.number].call.task)]
        is_same = all(limit == limits[0] | {"rate": limit.get("rate")} for limit in limits)
        if is_same and not facts.was_refused(facts.jobs[run.job_id]):
            groups[f"the limit of {facts.gate(run.number, run.lane)}", _highest_rate(limits)].append(run)
    return ((subject, rate, runs) for (subject, rate), runs in groups.items())


def _limited_runs(facts: Facts, name: str) -> Iterator[tuple[Setting | str, Any, list[Run]]]:
    """Yield each limit of a kind, with its value and the runs that it covers."""
    groups = defaultdict[tuple[Setting | str, Any], list[Run]](list)
    for run in filter(facts.kept_lease, facts.runs):
        enqueue, limit = facts.enqueues[run.number], run.declared.get("limit", {})
        value = limit.get(name, name == "concurrency" and int("ordered" in limit))
        if value and limit == enqueue.declared.get("limit") and not facts.was_refused(facts.jobs[run.job_id]):
            groups[f"the limit {limit} of {facts.gate(run.number, run.lane)}", value].append(run)
        for setting in _settings_during(facts, name, run):
            groups[setting._replace(lane=setting.lane and run.lane), setting.value].append(run)
    return ((subject, value, runs) for (subject, value), runs in groups.items())


def _settings_during(facts: Facts, name: str, run: Run) -> Iterator[Setting]:
    """Yield the settings that were in effect from the claim of a job to its start. Limit: claimed jobs."""
    place = run.queue, run.lane, facts.enqueues[run.number].call.task
    return _settings_throughout(facts, name, place, facts.claimed_at(run), run.start)


def _settings_throughout(
    facts: Facts, name: str, place: tuple[str, str | None, str | None], start: float, end: float
) -> Iterator[Setting]:
    settings = [setting for setting in facts.settings if setting.name == name and setting.covers(*place)]
    has_own = any(each.lane not in (None, "*") and each.start <= end and start <= each.end for each in settings)
    for setting in settings:
        # A declared limit takes effect when a new worker has stored it.
        is_deployed = any(each.verdict == "deployed" and each.start == setting.start for each in facts.actions)
        if (
            setting.start + is_deployed * TRANSIT < start
            and end < setting.end
            and not (has_own and setting.lane == "*")
        ):
            yield setting


def paused_jobs_do_not_start(facts: Facts) -> Iterator[str]:
    """No job is claimed and started while its queue, lane or task is paused."""
    for run in facts.runs:
        for setting in _settings_during(facts, "paused", run):
            if run.start < setting.end - TICK:
                yield f"job #{run.number} started at {run.start:.3f}, during {setting}"


def ordered_jobs_run_in_order(facts: Facts) -> Iterator[str]:
    """A job of an ordered key starts only after the earlier ones have finished, or are dead and skipped."""
    jobs = [job for job in facts.jobs.values() if "ordered" in job.origin.declared.get("limit", {})]
    for first, second in permutations(jobs, 2):
        if facts.gate_of(first) != facts.gate_of(second):
            continue
        for run in second.runs:
            is_declared = all(_keeps_place(facts, job, run.start) for job in (first, second))
            is_ahead = _is_between_attempts(facts, first, run.start) or (
                _arrived_before(facts, first, second, run.start) and _should_precede(facts, first, second, run)
            )
            if is_ahead and is_declared and facts.kept_lease(run):
                yield f"{second} started at {run.start:.3f}, before {first} had finished"


def _keeps_place(facts: Facts, job: Job, until: float) -> bool:
    """Limit: changed rules."""
    limit = facts.sole_limit(job, min(job.origin.start, until), until)
    has_left = "per_lane" in limit and job.underwent(["lanes.reassign"], 0, until)
    return bool(limit) and not (has_left or facts.was_refused(job))


def _is_between_attempts(facts: Facts, job: Job, time: float) -> bool:
    return any(
        run.end < time < later.start
        and facts.verdict(run) in ("retry", "wait")
        and not job.underwent(REVIVALS, run.end, later.start)
        and job.created_at(later.start) <= run.start
        for run, later in pairwise(job.runs)
    )


def _arrived_before(facts: Facts, first: Job, second: Job, time: float) -> bool:
    """Return whether the server received one job before another, or should have."""
    a, b = first.origin, second.origin
    is_same_call = facts.events[a.call.number] is facts.events[b.call.number]
    if a.route == b.route == "outbox" or (facts.is_certain(a) and is_same_call):
        return a.call.number < b.call.number if is_same_call else a.end < b.start
    return first.created_at(time) < second.arrived_at or (facts.is_certain(a) and a.end < b.start)


def _should_precede(facts: Facts, first: Job, second: Job, run: Run) -> bool:
    """Return whether an earlier job was unfinished, and had its place, when a run of a later one started."""
    stay, claimed_at = first.stay_at(run.start), facts.claimed_at(run)
    if _follows_dead_node(facts, second, run.start):
        return False
    if stay is None:  # It has not arrived yet, or is gone.
        return run.start < first.arrived_at < inf or any(
            each.start > run.start > first.stays[-1].end and facts.kept_lease(each) for each in first.runs
        )
    deaths = [each for each in first.stays if each.state == "dead" and each.start <= run.start]
    # A job that is cancelled before it starts gives up its place.
    started = {each.token for each in first.runs}
    if stay.cancelled_at <= run.start and not any(each.start <= run.start for each in first.runs) and not deaths:
        return False
    has_left = any(each.token not in started and first.underwent(CANCELS, 0, each.start) for each in deaths)
    if stay.token not in started and stay.cancelled_at <= run.start:
        return False
    if not (has_left or (deaths and "on_dead" in second.origin.declared["limit"])):
        return True
    # A skipped job that is retried goes next, but not between the attempts of another one. Limit: manual retries.
    has_begun = any(
        each.state == "active" and each.ended_by != "block" and second.revived_at(run.start) <= each.start < claimed_at
        for each in second.stays
    )
    return deaths[-1].end < claimed_at and not has_begun and first.id < second.id


def _follows_dead_node(facts: Facts, job: Job, by: float) -> bool:
    """Return whether a node was created or retried while one of its workflow and key was dead. Limit: turns."""
    calls = facts.events[job.origin.call.number].calls if job.origin.route in WORKFLOWS else []
    times = [job.created_at(by), *(stay.end for stay in job.stays if stay.state == "dead" and stay.end <= by)]
    return any(
        stay.state == "dead" and overlaps(stay, time, time)
        for node in facts.jobs.values()
        if node is not job and node.origin.call in calls and facts.gate_of(node) == facts.gate_of(job)
        for stay in node.stays
        for time in times
    )


def backlog_limits_hold(facts: Facts) -> Iterator[str]:
    """A call is rejected if the jobs that are ready or blocked have reached `max_backlog`, and only then."""
    for job in facts.jobs.values():
        for first in job.stays[:1] if job.origin.route not in ("schedule", *WORKFLOWS) else ():
            time = first.start
            for limit in _settings_throughout(facts, "max_backlog", (first.queue, first.lane, None), time, time):
                backlog = [stay for stay in _backlog(facts, limit, first.lane) if stay.shard == first.shard]
                waiting = sum(time < stay.end and _was_stored_before(facts, stay, first) for stay in backlog)
                if waiting >= limit.value / facts.shares(limit):
                    yield f"{job} was accepted while {waiting} were waiting, despite {limit}"
    for call in facts.enqueues.values():
        if call.outcome == "full" and not (_met_full_backlog(facts, call) or _follows_rejected_call(facts, call)):
            yield f"job #{call.call.number} was rejected at {call.end:.3f}, although there was room"


def _was_stored_before(facts: Facts, first: Stay, second: Stay) -> bool:
    """Within one instant, ids show the order in a call, and the records show the order of calls."""
    if first.start != second.start:
        return first.start < second.start
    return first.stored_id < second.stored_id and facts.stays.index(first) < facts.stays.index(second)


def _backlog(facts: Facts, limit: Setting, lane: str | None) -> list[Stay]:
    waiting = [stay for stay in facts.stays if stay.state in ("pending", "blocked") and stay.queue == limit.queue]
    return [stay for stay in waiting if not limit.lane or stay.lane == lane]


def _met_full_backlog(facts: Facts, call: Enqueue) -> bool:
    queue, lane = option(call, "queue", MAIN), option(call, "lane")
    for limit in facts.settings:
        if (
            limit.name == "max_backlog"
            and limit.covers(queue, lane, None)
            and overlaps(call, limit.start, limit.end + TRANSIT)
        ):
            stays = [stay for stay in _backlog(facts, limit, lane) if overlaps(stay, call.start, call.end)]
            sizes = [
                sum(each.shard == stay.shard and overlaps(each, stay.start, stay.start) for each in stays)
                for stay in stays
            ]
            if max(sizes, default=0) >= limit.value // facts.shares(limit):
                return True
    return False


def _follows_rejected_call(facts: Facts, enqueue: Enqueue) -> bool:
    """Return whether a call would overtake one of its ordered or debounced key that the same batch had rejected."""
    number = enqueue.call.number
    earlier = [facts.enqueues[call.number] for call in facts.events[number].calls if call.number < number]
    rejected = [other for other in earlier if other.outcome == "full"]
    if "ordered" in enqueue.declared.get("limit", {}):
        gates = [facts.gate(other.call.number, option(other, "lane")) for other in rejected]
        return facts.gate(number, option(enqueue, "lane")) in gates
    return is_debounced(enqueue) and unique_key(enqueue) in map(unique_key, rejected)


def higher_priorities_go_first(facts: Facts) -> Iterator[str]:
    """Within a lane, also at a limit, the oldest job of the highest priority is next. Limit: shards."""
    for snapshot in facts.snapshots if facts.plan.shards == 1 else ():
        for first, second in combinations([job for job in snapshot.jobs.values() if job.state == "pending"], 2):
            is_inverted = (first.queue, first.lane) == (second.queue, second.lane) and first.priority < second.priority
            if is_inverted and not any(
                _was_sent_to_front(job, stay, snapshot.end)
                for job in facts.jobs.values()
                if snapshot.jobs.get(job.id) is first
                for stay in job.stays
                if stay.end >= snapshot.start
            ):
                yield f"job #{first.number} is ahead of #{second.number} at {snapshot.start:.3f}"
    for job in facts.jobs.values():
        for before, stay in pairwise(job.stays):
            for other in _left_waiting(facts, job, before, stay):
                if other.state == "pending" and _was_sent_to_front(job, before, stay.start):
                    continue
                if _rank(facts, other, stay.start) < _rank(facts, stay, stay.start):
                    yield f"{job} overtook the {other.state} {facts.jobs[other.job_id]} at {stay.start:.3f}"


def _was_sent_to_front(job: Job, stay: Stay, time: float) -> bool:
    """Return whether an operator may have sent a job to the front by `time`. That only lasts while it stays pending."""
    earlier = job.stays[: job.stays.index(stay) + 1]
    since = max((each.end for each in earlier if each.state != "pending"), default=0)
    actions = job.underwent(["bulk.run_now"], since, time)
    return stay.state == "pending" and any(action.event.state == "pending" for action in actions)


def _left_waiting(facts: Facts, job: Job, before: Stay, stay: Stay) -> Iterator[Stay]:
    """Yield the stays of the jobs that competed with one when it was claimed, unblocked or admitted by its limit."""
    waiting = [each for each in facts.stays if each.start < stay.start < each.end and each.shard == stay.shard]
    waiting = [each for each in waiting if each.job_id in facts.jobs]
    if stay.state == "active":
        ready = [each for each in waiting if each.state == "pending" and each.lane == stay.lane]
        # Within a priority, retries alternate with new jobs. Limit: turns.
        yield from (each for each in ready if each.priority != stay.priority or not each.token)
    limits = facts.declared_limits(job.origin.call.task, before.start, stay.start)
    if any("ordered" in limit for limit, _, _ in limits):
        return
    blocked = [each for each in waiting if each.state == "blocked"]
    if before.state == "blocked" and stay.wait == "unblocked":
        yield from (each for each in blocked if (each.gate, each.lane) == (stay.gate, stay.lane))
    for run in job.runs:
        if facts.claim_of(run) is stay and not _had_turn(job, stay):
            yield from (each for each in blocked if run.start < each.end and _competes(facts, run, each))


def _had_turn(job: Job, claim: Stay) -> bool:
    """Return whether a job was unblocked for a claim, or its limit had not yet freed its slot. Limit: turns."""
    *earlier, ready = job.stays[: job.stays.index(claim)]
    if claim.has_slot or ready.wait == "unblocked":
        return True
    claims = [stay for stay in earlier if stay.state == "active"]
    # A worker that releases a job, or cannot read it, passes on the job's turn.
    return bool(claims) and (ready.wait == "unknown" or earlier[-1] is claims[-1]) and _had_turn(job, claims[-1])


def _competes(facts: Facts, run: Run, stay: Stay) -> bool:
    """Return whether a run needed the declared limit at which another job waits."""
    job, other = facts.jobs[run.job_id], facts.jobs[stay.job_id]
    gates = {facts.gate(call.call.number, stay.lane) for call in other.enqueues}
    is_shared = job is not other and ":" in stay.gate and gates == {facts.gate(run.number, run.lane)}
    return is_shared and all(facts.sole_limit(each, other.origin.start, run.start) for each in (job, other))


def _rank(facts: Facts, stay: Stay, time: float) -> tuple[int, str]:
    duplicates = [call for call in facts.jobs[stay.job_id].enqueues[1:] if stay.start < call.start and call.end < time]
    return -max([stay.priority, *(option(call, "priority", 0) for call in duplicates)]), stay.stored_id


def limits_are_shared_by_weight(facts: Facts) -> Iterator[str]:
    """While a lane waits only for a limit, no other gets more starts, cost or worker time per weight.

    Each lane may be off by one job. Worker time is only known afterwards, so it may be off by one more job per slot.
    """
    gates = defaultdict[tuple[str, str], list[Stay]](list)
    for stay in facts.stays:
        if stay.state == "blocked" and stay.job_id in facts.jobs:
            gates[stay.shard, stay.gate].append(stay)
    for (_, gate), stays in gates.items():
        tasks = {facts.jobs[stay.job_id].origin.call.task for stay in stays}
        limits = [limit for task in tasks for limit, _, _ in facts.declared_limits(task)]
        limits = limits if ":" in gate else _operator_limits(facts, gate)
        if any("ordered" in limit for limit in limits):
            continue
        for lane, other in permutations(dict.fromkeys(stay.lane for stay in stays), 2):
            own = {stay: max(_charges(facts, stay, limits)) for stay in stays if stay.lane == lane}
            rivals = {stay: min(_charges(facts, stay, limits)) for stay in stays if stay.lane == other}
            turns = [(stay.end, -charge) for stay, charge in own.items()]
            turns += [(stay.end, charge) for stay, charge in rivals.items() if _run_of_turn(facts, stay)]
            error = sum(max(_max_charge_error(facts, stay, limits) for stay in each) for each in (own, rivals))
            lead, held = 0.0, list(_turns_held_by_lane(facts, own))
            for time, group in groupby(sorted(turns), key=lambda turn: turn[0]):
                is_waiting = any(stay.start < time < stay.end for stay in own)
                is_waiting &= not any(start <= time <= end for start, end in held)
                lead = max(lead + sum(charge for _, charge in group), 0) if is_waiting else 0
                if lead > 1.01 * (max(own.values()) + max(rivals.values()) + error):
                    yield f"lane {other} was {lead:.2f} ahead of lane {lane} at {gate} at {time:.3f}"


def _turns_held_by_lane(facts: Facts, blocked: Iterable[Stay]) -> Iterator[Period]:
    """Yield when a job had been given its turn, and its lane's own pause or limit kept it from starting for a time."""
    for stay in blocked:
        later = [each for each in facts.jobs[stay.job_id].stays if each.start >= stay.end]
        claim = next((each for each in later if each.state == "active"), None)
        end = min(claim.end, claim.start + TRANSIT) if claim else max([stay.end, *(each.end for each in later)])
        if _was_held_by_lane(facts, stay, stay.end, end):
            yield stay.end, end


def _was_held_by_lane(facts: Facts, stay: Stay, start: float, end: float) -> bool:
    """Return whether a job's lane was paused, or had no slot or permit left for the job, at some time in a period."""
    if not stay.lane:
        return False
    pausing = [run for run in facts.runs if (run.queue, run.lane) == (stay.queue, stay.lane) and facts.has_paused(run)]
    holds = [(run.end, run.end + PAUSE + TRANSIT) for run in pausing]
    others = [each for each in facts.stays if (each.shard, each.lane) == (stay.shard, stay.lane)]
    claims = [each for each in others if each.state == "active" and (each.job_id != stay.job_id or each.start < start)]
    # The lane's other jobs that have been given a turn at the same limit need its slots and permits first.
    ahead = [
        (each.start, each.end)
        for each in others
        if each.job_id != stay.job_id and (each.wait, each.gate) == ("unblocked", stay.gate)
    ]
    for setting in (each for each in facts.settings if each.lane and each.covers(stay.queue, stay.lane, None)):
        match setting.name:
            case "paused":
                holds.append((setting.start, setting.end))
            case "concurrency":
                slots = [(claim.start, claim.end) for claim in claims]
                holds += within(setting.start, setting.end, crowded([*slots, *ahead], setting.value))
            case "rate":
                per_second, burst = parse_rate(setting.value)
                permits = _used_permits(facts, claims, 1 / per_second)
                holds += within(setting.start, setting.end, crowded([*permits, *ahead], burst))
    return bool(within(start - TICK, end, holds))


def _used_permits(facts: Facts, claims: list[Stay], interval: float) -> Iterator[Period]:
    """Yield when each permit was missing from a token bucket. A late start takes another. Limit: claimed jobs."""
    yield from ((claim.start, claim.end) for claim in claims if claim.ended_by == "block")
    times = [claim.start for claim in claims if claim.ended_by != "block"]
    runs = [run for run in facts.runs if facts.claim_of(run) in claims]
    times += [run.start for run in runs if run.start > facts.claimed_at(run) + _TOKEN_LIFE / 2]
    refilled_at = 0.0
    for time in sorted(times):
        refilled_at = max(refilled_at, time) + interval
        yield time, refilled_at


def _operator_limits(facts: Facts, task: str) -> list[Options]:
    """Return each combination of the concurrencies and rates that operators have given a task."""
    counts, rates = (
        [{}, *({name: each.value} for each in facts.settings if (each.name, each.task) == (name, task))]
        for name in ("concurrency", "rate")
    )
    return [count | rate for count in counts for rate in rates]


def _timed_slots(limit: Options) -> int:
    """Return the concurrency of a limit that is shared by worker time, or else 0."""
    return 0 if "cost_quota" in limit else limit.get("concurrency", 0)


def _in_turns(seconds: float, limit: Options) -> float:
    """Return how many turns a run counts as at a limit that is shared by worker time."""
    quota_rate = max((count / period for count, period, _ in quotas(limit)), default=inf)
    rate = min(quota_rate, parse_rate(limit["rate"])[0] if "rate" in limit else inf)
    min_seconds = max(_timed_slots(limit) / rate, 0.01)
    return max(seconds, min_seconds) / max(1, min_seconds)


def _max_charge_error(facts: Facts, stay: Stay, limits: list[Options]) -> float:
    """Return how far the charges for the running jobs of a stay's lane can be from their worker time."""
    task = facts.jobs[stay.job_id].origin.call.task
    runs = [run for run in facts.runs if run.lane == stay.lane and run.end < inf]
    runs = [run for run in runs if facts.enqueues[run.number].call.task == task or run.declared.get("limit") in limits]
    return (
        max(map(_timed_slots, limits)) * max([1, *(run.end - run.start for run in runs)]) / min(_weights(facts, stay))
    )


def _run_of_turn(facts: Facts, blocked: Stay) -> Run | None:
    """Return the run of a job that was unblocked, if it ran at its next claim."""
    job = facts.jobs[blocked.job_id]
    later = job.stays[job.stays.index(blocked) + 1 :]
    claim = next((stay for stay in later if stay.state == "active"), None)
    return next(
        (run for run in job.runs if claim and later[0].wait == "unblocked" and facts.claim_of(run) is claim), None
    )


def _weights(facts: Facts, stay: Stay) -> list[int]:
    """Return each weight that the lane of a blocked job may have."""
    weights = [1]
    for action in facts.actions:
        event = action.event
        if (event.do, event.queue, event.lane) == ("lanes.set_weight", stay.queue, stay.lane):
            is_settled = action.end < stay.start and not facts.faults and action.verdict != "refused"
            weights = [*([] if is_settled else weights), event.options.get("weight") or 1]
    return weights


def _charges(facts: Facts, stay: Stay, limits: list[Options]) -> Iterator[float]:
    """Yield each amount that the turn of a blocked job may count as."""
    weights, run = _weights(facts, stay), _run_of_turn(facts, stay)
    for limit in limits:
        if _timed_slots(limit):
            for ran in [run] if run else facts.jobs[stay.job_id].runs:  # Another limit may have delayed it.
                seconds = (ran.end - ran.start) / (len(ran.batch) or 1)
                yield from (_in_turns(seconds, limit) / weight for weight in weights if seconds < inf)
            if run and facts.is_undisturbed(run) and facts.is_acknowledged(run):
                continue  # Its time was reported. Otherwise, the charge for the turn may stand.
        job_rate, cost_rate = (
            max((count / period for count, period, is_cost in quotas(limit) if is_cost == kind), default=0)
            for kind in (False, True)
        )
        for each in facts.possible_calls(facts.jobs[stay.job_id]):
            cost = max(each.call.cost if cost_rate else 0, cost_rate / (job_rate or inf), 1)
            yield from (cost / weight for weight in weights)


def unblocked_jobs_keep_their_turn(facts: Facts) -> Iterator[str]:
    """A slot of a limit is reserved for the job that was unblocked for it, for five seconds."""
    for run in filter(facts.kept_lease, facts.runs):
        claim, capacity = facts.claim_of(run), run.declared.get("limit", {}).get("concurrency")
        if not (claim and capacity) or _had_turn(facts.jobs[run.job_id], claim):
            continue
        gate = facts.gate(run.number, run.lane)
        running = [
            each for each in facts.runs if each.start < claim.start and run.start < each.end and facts.kept_lease(each)
        ]
        free = capacity - sum(
            each.declared == run.declared and facts.gate(each.number, each.lane) == gate for each in running
        )
        reserved = [job for job in facts.jobs.values() if _has_reservation(facts, job, run)]
        if reserved and len(reserved) >= free:
            yield f"job #{run.number} took the slot of {reserved[0]} at {run.start:.3f}"


def _has_reservation(facts: Facts, job: Job, run: Run) -> bool:
    """Return whether a job had a reservation at the limit of a run, from the claim of that to its start."""
    stay = job.stay_at(run.start)
    if not (stay and stay.wait == "unblocked" and _competes(facts, run, stay)):
        return False
    since = max(
        (each.end for each in job.stays if each.state == "blocked" and each.end <= stay.start), default=stay.start
    )
    is_current = since < facts.claimed_at(run) and run.start < since + RESERVATION - TICK
    return is_current and not _was_held_by_lane(facts, stay, since, run.start)  # Limit: turns.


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
        if len(others) + 1 < first.declared["max_size"] and not _may_close_batch(facts, [first, *others]):
            yield f"a batch of only {len(others) + 1} jobs started at {first.start:.3f}, before its `max_wait`"
        if not others and "ordered" in first.declared.get("limit", {}):
            gate = facts.gate(first.number, first.lane)
            for job in facts.jobs.values():
                is_ready = job.origin.end + delay(job.origin) + TRANSIT < first.start and facts.gate_of(job) == gate
                if is_ready and job.runs and job.runs[0].start > first.end:
                    yield f"job #{first.number} was alone in its batch at {first.start:.3f}, while {job} was waiting"


def _may_close_batch(facts: Facts, runs: list[Run]) -> bool:
    """Return whether a batch may start although it is not full. Retries are split, and released jobs have waited."""
    first, opened_at = runs[0], min(map(facts.claimed_at, runs))
    if any(
        fault.kind in ("shutdown", "missing_key") and fault.process == first.worker and fault.start <= first.start
        for fault in facts.faults
    ):
        return True  # A stopping worker fetches no more jobs.
    claims = [
        claim
        for job in facts.jobs.values()
        for claim in job.stays
        if "max_size" in job.origin.declared
        if claim.state == "active" and claim.process == first.worker and overlaps(claim, opened_at, first.start)
    ]
    # With `per_lane`, a worker holds only one batch's worth of jobs for each slot.
    slots = min([facts.plan.concurrency, *(cap for _, cap in facts.plan.caps_of(first.queue))])
    bounds = [slots * task.get("max_size", 1) for task in facts.plan.tasks.values() if "per_lane" in task]
    return len(claims) >= min([first.declared["max_size"], *bounds]) or any(
        claim.token > 1 or claim.start + batch_wait(first.declared) < first.start + TICK for claim in claims
    )
