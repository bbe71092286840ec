"""The promise that a job does not wait without a reason. It finds lost wake-ups, which periodic checks would hide."""

from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from math import inf

from tests.simulator.checks.facts import (
    DELETIONS,
    IDLE_ADVANCE,
    MOVES,
    RECOVERY,
    RESERVATION,
    REVIVALS,
    SWEEP,
    TICK,
    TRANSIT,
    WORKFLOWS,
    Facts,
    Job,
    attempt_limit,
    backoffs,
    batch_wait,
    delay,
    is_debounced,
    limit_key,
    option,
    overlaps,
    parse_rate,
    quotas,
    unique_key,
    uniqueness,
)
from tests.simulator.checks.keys import Key
from tests.simulator.checks.periods import Period, crowded, gaps, within
from tests.simulator.history import ChildRun, Run, Stay
from tests.simulator.plan import (
    MAIN,
    MAX_CRASHES,
    PAUSE,
    RAISED_CONCURRENCY,
    SIGNAL_TIMEOUT,
    SYNC,
    UNSERVED,
    Options,
    is_exclusive,
)

# Limit: periodic checks.
_MAX_IDLE = 0.7
"""A busy worker looks for due jobs twice per second, with jitter."""
_POLL = 2.1 + TRANSIT
"""How long an idle worker that has missed a wake-up takes to fetch: `poll_interval`, and the server's timer."""
_FETCH_PAUSE = 1.0
"""How long a worker claims less after it has released a job for lack of a process."""
_RECHECK = 5
"""How often a debounced job checks on a predecessor that is suspended."""

_REMOVED_LIMIT = 60
_HELD_TICK = 30
_FULL_SERVER = 5
"""How long a job waits before it submits its child workflow again."""


def ready_jobs_start_promptly(facts: Facts) -> Iterator[str]:
    """A job that is due starts within one poll, unless a pause, a limit, a fault or busy workers hold it up."""
    for job in facts.jobs.values():
        for stay in job.stays:
            is_postponed = stay.wait == "hooks" or (stay.wait == "follow" and stay is not job.stays[0])
            if not (stay.token or stay.gate or is_postponed) and stay.due > (due := _due(facts, job, stay)) + TICK:
                yield f"{job} is scheduled for {stay.due} instead of {due:.3f}"
    for job, periods in _needless_waits(facts):
        if sum(end - start for start, end in periods) > _POLL:
            yield _describe_wait(job, periods)


def ready_jobs_need_no_poll(facts: Facts) -> Iterator[str]:
    """A worker is woken for a job that is due. Up to 1% of the seeds may break this. Limit: late starts."""
    for job, periods in _needless_waits(facts):
        if any(_MAX_IDLE < end - start <= _POLL for start, end in periods):
            yield _describe_wait(job, periods)


def _describe_wait(job: Job, periods: list[Period]) -> str:
    return f"{job} waited {', '.join(f'from {start:.3f} to {end:.3f}' for start, end in periods)} for no reason"


@lru_cache(maxsize=1)
def _needless_waits(facts: Facts) -> list[tuple[Job, list[Period]]]:
    """Return the periods in which a job has waited without a reason, grouped by the run that precedes them.

    They have to be added up, because each start under a limit that is mostly idle gives the other jobs a brief reason.
    """
    faults, busy = list(_faults(facts)), {queue: list(_busy_workers(facts, queue)) for queue in facts.plan.queues}
    waits = defaultdict[tuple[Job, Run | None], list[Period]](list)
    for job in (job for job in facts.jobs.values() if job.stays):
        attempts = [(run.start, run.end + _wait_for_branches(facts, run)) for run in job.runs]
        reasons = [*faults, *attempts, *_absences(facts, job)]
        for stay in job.stays:
            reasons += within(stay.start, stay.end, _reasons(facts, job, stay, busy[stay.queue]))
        until = max([min(job.stays[-1].end, facts.snapshots[-1].start), *(run.start for run in job.runs)])
        for start, end in gaps(min(_node_due(facts, job), job.arrived_at), until, reasons):
            if end - start > TRANSIT:
                waits[job, job.last_run(start)].append((start, end))
    return [(job, periods) for (job, _), periods in waits.items()]


def _reasons(facts: Facts, job: Job, stay: Stay, busy: list[Period]) -> Iterator[Period]:
    """Yield the periods in which something may keep a job in a state."""
    match stay.state:
        case "dead":
            yield 0, inf
        case "pending":
            yield from (*busy, *_queue_limits(facts, stay))
        case "active":
            yield from _held_by_worker(facts, job, stay)
        case _ if stay.gate:
            yield from (*busy, *_queue_limits(facts, stay))
            yield from _operator_limits(facts, job.origin.call.task, stay.queue, stay.shard)
            yield from _declared_limits(facts, job, stay)
        case _ if stay.wait == "hooks":
            yield stay.start, stay.start + SWEEP  # Limit: periodic checks.
            if facts.worker_faults(stay.start, stay.start + TRANSIT):
                yield stay.start, stay.start + _HELD_TICK  # Limit: worker faults.
        case _ if stay.wait == "workflow":
            yield from _children(facts, job)
        case _:
            yield 0, min(stay.due, _due(facts, job, stay))
            yield from _predecessors(facts, job) if stay.wait == "follow" else ()
    yield from busy if stay.state == "scheduled" else ()


def _absences(facts: Facts, job: Job) -> Iterator[Period]:
    """Yield when a job was being moved, or was gone until it was created again."""
    yield from ((move.start, move.end) for move in job.underwent(MOVES))
    if facts.may_be_resent(job) or facts.restarts(job):
        yield from ((stay.end, following.start) for stay, following in pairwise(job.stays) if not following.token)


# Due times


def _due(facts: Facts, job: Job, stay: Stay) -> float:
    """Return the latest time for which a job may be scheduled."""
    run = job.last_run(stay.start)
    if _is_suspect(facts, job, stay) and not (run and run.token == stay.token):
        return inf  # Its worker has deferred it, because it could not run alone. Limit: worker faults.
    due = _next_due(facts, job, run) if run and stay.token else _first_due(facts, job, stay)
    changes = job.underwent(["jobs.reschedule"], run.end if run else 0, stay.start)
    return max([due, *(min(change.end, stay.start) + change.event.seconds for change in changes)])


def _wait_for_branches(facts: Facts, run: Run) -> float:
    """Return how long an attempt lasts after an error on the way to its undos. Limit: incomplete undos."""
    claim = facts.claim_of(run)
    return min(max(claim.end - run.end, 0), 30) if claim and run.is_undoing and run.outcome == "error" else 0


def _next_due(facts: Facts, job: Job, run: Run) -> float:
    # If a race or a fault hides which wait applies, the longest one does.
    delays = [call.backoff for each in job.runs for call in facts.effects[each.serial]]
    longest: float = max(SIGNAL_TIMEOUT, _FULL_SERVER, *backoffs(run.declared), *delays)
    latest = max(run.end, (facts.claim_of(run) or run).end) + longest
    due = (facts.due_after(run) or latest) + _wait_for_branches(facts, run)
    if (
        run.outcome == "suspended"
        and facts.verdict(run)
        and (step := facts.steps[run.serial][-1]).kind == "wait_for_signal"
    ):
        received = {visit.value for visit in facts.steps_of(job, step.name) if visit.start > run.end}
        for signal in facts.signals(job):
            if signal.verdict == "SignalSent" and signal.event.options.get("value", 1) in received:
                due = min(due, max(run.end, signal.end))
    return due


def _first_due(facts: Facts, job: Job, stay: Stay) -> float:
    created_at = job.created_at(stay.start)
    if facts.may_be_resent(job):
        created_at = max(created_at, min(job.origin.end, stay.start))
    due = created_at + delay(job.origin)
    calls = [call for call in facts.possible_calls(job) if call.start <= stay.start]
    if debounced := [call for call in calls if is_debounced(call)]:
        latest = max((call.end if facts.is_certain(call) else stay.start) + delay(call) for call in calls)
        longest: float = max((uniqueness(call) or {}).get("max_delay", inf) for call in debounced)
        return max(due, min(latest, created_at + longest))
    merged = [call for call in job.enqueues[1:] if created_at < call.start and call.end < stay.end]
    return min([due, *(call.end + delay(call) for call in merged)])


def _node_due(facts: Facts, job: Job) -> float:
    """Return when a workflow has to create the job of a node."""
    origin = job.origin
    if origin.route not in WORKFLOWS:
        return inf
    event = facts.events[origin.call.number]
    if facts.is_disturbed(origin.start - RECOVERY, origin.end, "producer") and facts.plan.has_outbox:
        return inf  # Limit: outbox.
    nodes = [other for other in facts.jobs.values() if other.origin.call in event.calls]
    earlier = [node for node in nodes if node.origin.call.number < origin.call.number and event.do != "group"]
    stays = [stay for node in earlier for stay in node.stays if stay.state != "dead" and stay.start < job.arrived_at]
    changes = [action for node in nodes for action in node.underwent((*DELETIONS, *REVIVALS), 0, job.arrived_at)]
    # Limit: periodic checks.
    return max([origin.end, *(stay.end for stay in stays), *(action.end + IDLE_ADVANCE for action in changes)])


def _children(facts: Facts, job: Job) -> Iterator[Period]:
    """Yield when a job that this one's `wait_for` has created was unfinished, or an operator had just deleted it."""
    serials = {run.serial for run in job.runs}
    others = {child.job_id for child in facts.history.all(ChildRun) if child.parent not in serials} | facts.jobs.keys()
    for stay in facts.stays:
        if stay.job_id not in others and stay.queue != UNSERVED and stay.state != "dead":
            is_deleted = not stay.ended_for.startswith("worker")
            yield stay.start, stay.end + is_deleted * IDLE_ADVANCE  # Limit: periodic checks.


def _predecessors(facts: Facts, job: Job) -> Iterator[Period]:
    for other in facts.jobs.values():
        if other is not job and unique_key(other.origin) == unique_key(job.origin):
            for stay in other.stays:
                is_durable = any(facts.steps[run.serial] for run in other.runs if run.start <= stay.start)
                if stay.state == "active":
                    yield stay.start, stay.end + 0.5
                elif is_durable and stay.state != "dead":
                    yield stay.start, stay.end + _RECHECK


# Workers


def _faults(facts: Facts) -> Iterator[Period]:
    """Limit: worker faults."""
    # A producer can only hold up jobs in the middle of an action or a submission.
    needs_producer = any(each.remote or each.do in WORKFLOWS for each in facts.plan.events)
    for fault in facts.faults:
        if fault.kind != "shutdown" and (needs_producer or fault.process != "producer"):
            yield fault.start, fault.end + RECOVERY
    for run in facts.runs:
        if run.end > facts.given_up_at(run) and (claim := facts.claim_of(run)) and claim.ended_by == "reap":
            yield run.end, min(claim.end, run.end + RECOVERY)  # Another worker ends its attempt. Limit: threads.


def _busy_workers(facts: Facts, queue: str) -> Iterator[Period]:
    """Yield when every worker had no slot for a queue, or was paused, stopping or reserved for a crash's suspect."""
    slots, closed = defaultdict[str, list[tuple[str, Period]]](list), defaultdict[str, list[Period]](list)
    for run in facts.runs:
        if run.serial not in run.batch[1:]:
            slots[run.worker].append((run.queue, (facts.claimed_at(run), run.end)))
    for claim in facts.claims:
        if claim.job_id not in facts.jobs:  # The child of a durable task.
            slots[claim.process].append((claim.queue, (claim.start, claim.end)))
        elif _is_suspect(facts, facts.jobs[claim.job_id], claim):
            closed[claim.process].append((claim.start, claim.end))
    accepted = [action for action in facts.actions if action.verdict != "refused"]
    for action in accepted:
        if action.event.do in ("workers.pause", "workers.stop", "workers.drain"):
            ends = [
                each.end for each in facts.faults if each.process == action.target and each.kind in ("shutdown", "kill")
            ]
            if action.event.do == "workers.pause":
                resumes = [each for each in accepted if each.event.do == "workers.resume"]
                ends += [each.end for each in resumes if each.target == action.target and each.start > action.start]
            closed[action.target].append((action.start, min(ends, default=inf)))
    for worker, periods in slots.items():
        closed[worker] += _short_of_processes(facts, worker)
        closed[worker] += _full_periods(facts, worker, queue, periods)
    return crowded([period for periods in closed.values() for period in crowded(periods, 1)], facts.plan.workers)


@lru_cache(maxsize=16)
def _short_of_processes(facts: Facts, worker: str) -> list[Period]:
    """Return when a `def` job may have had to wait for a worker's processes, and so kept the jobs behind it waiting.

    Limit: claimed jobs.
    """
    declared = [deploy.tasks for deploy in facts.deploys]
    if not any(is_exclusive(options) for tasks in declared for options in tasks.values()):
        return []
    runs = [run for run in facts.runs if run.worker == worker and SYNC in run.declared]
    waiting = [
        (stay.start, min([stay.end, *(run.start for run in job.runs if facts.claim_of(run) is stay)]))
        for job in facts.jobs.values()
        if any(SYNC in tasks[job.origin.call.task] for tasks in declared)
        for stay in job.stays
        if stay.state in ("pending", "active")
    ]
    return [
        (start, end + _FETCH_PAUSE) for run in runs for start, end in within(facts.claimed_at(run), run.end, waiting)
    ]


def _full_periods(facts: Facts, worker: str, queue: str, used: list[tuple[str, Period]]) -> list[Period]:
    """Return when a worker had no free slot for a queue, until a deploy gave it a successor."""
    slots, capped = [period for _, period in used], list[Period]()
    for queues, cap in facts.plan.caps_of(queue):
        capped += crowded([period for name, period in used if name in queues], cap)
    stops = [fault.start for fault in facts.faults if (fault.process, fault.kind) == (worker, "shutdown")]
    changes = [
        each.end for each in facts.actions if (each.target, each.event.do) == (worker, "workers.set_concurrency")
    ]
    if changes and facts.may_have_dropped_records(inf):  # The worker may not get the request. Limit: full server.
        changes = []
    before = within(0, min(changes, default=inf), crowded(slots, facts.plan.concurrency))
    return within(0, min(stops, default=inf), [*before, *capped, *crowded(slots, RAISED_CONCURRENCY)])


def _is_suspect(facts: Facts, job: Job, claim: Stay) -> bool:
    """Return whether a job has been through a crash, and another may dead-letter it."""
    declared = min(attempt_limit(each.tasks[job.origin.call.task]) for each in facts.deploys)
    max_attempts = min(declared, *(option(call, "max_attempts", declared) for call in job.enqueues))
    return claim.crashes >= (1 if claim.token >= max_attempts else MAX_CRASHES - 1)


def _held_by_worker(facts: Facts, job: Job, claim: Stay) -> Iterator[Period]:
    """Yield when a claimed job may wait for its batch, for a current token, or to run alone. Limit: claimed jobs."""
    yield claim.start, claim.start + batch_wait(job.origin.declared)
    yield from _queue_limits(facts, claim)
    yield from _short_of_processes(facts, claim.process)
    if _is_suspect(facts, job, claim):
        yield from ((run.start, run.end) for run in facts.runs if run.worker == claim.process)


# Limits. What they allow follows from the jobs that have started, and never from the server's reservations or permits.


def _queue_limits(facts: Facts, stay: Stay) -> list[Period]:
    """Return when a job's queue or lane was paused or at a limit."""
    return _closed_periods(facts, stay.queue, stay.shard, stay.lane, stay if stay.state == "active" else None)


@lru_cache(maxsize=256)
def _closed_periods(facts: Facts, queue: str, shard: str, lane: str | None, own_claim: Stay | None) -> list[Period]:
    pausing = [run for run in facts.runs if facts.has_paused(run) and run.queue == queue and run.lane in (None, lane)]
    closed = [(run.end, run.end + PAUSE) for run in pausing]
    settings = [setting for setting in facts.settings if setting.covers(queue, lane, None)]
    for setting in settings:
        others = [each for each in facts.claims if each.shard == shard and each is not own_claim]
        others = [each for each in others if not setting.lane or each.lane == lane]
        periods = list(_exhausted(facts, {setting.name: setting.value}, others, facts.shares(setting)))
        own = [(each.start, each.end) for each in settings if (each.name, each.lane) == (setting.name, lane)]
        for start, end in gaps(setting.start, setting.end, own if setting.lane == "*" else []):
            closed += within(start, end, periods)
    return closed


def _declared_limits(facts: Facts, job: Job, stay: Stay) -> Iterator[Period]:
    """Yield when the limit in the code of a job's task had no room for the job."""
    task, gates = job.origin.call.task, _gates(facts, job, stay)
    name, is_declared, _ = stay.gate.partition(":")
    rivals = [other for other in facts.jobs.values() if _gates(facts, other, stay) & gates]
    claims = _claims(rivals, stay.shard)
    for other in rivals:  # A worker does not advance a limit that it lacks. Limit: changed rules.
        yield from ((end, end + RESERVATION + SWEEP) for end in _ends_under_another_rule(facts, other))
    for (queue, gate), key in Key.all(facts).items():
        if queue == stay.queue and gate in gates:
            yield from key.closed(claims)
    for limit, start, end in facts.declared_limits(task):
        yield from within(start, end, _exhausted(facts, limit, claims))
        yield from within(start, end, _used_quotas(facts, job, stay, limit, claims))
        if "cost" in limit:
            yield from within(start, end, _turns_of_costly_jobs(facts, stay, rivals, limit))
        if "ordered" in limit:
            yield from within(start, end, _earlier_in_line(facts, job, rivals, limit))
        if is_declared and (not limit or limit.get("name", task) != name):  # Limit: changed rules.
            yield start, facts.deployed_by(start) + _REMOVED_LIMIT + SWEEP
    yield from _sweeps(rivals)


@lru_cache(maxsize=16)
def _operator_limits(facts: Facts, task: str, queue: str, shard: str) -> list[Period]:
    """Return when a task was paused, or at a limit that an operator had set."""
    rivals, closed = [job for job in facts.jobs.values() if job.origin.call.task == task], list[Period]()
    for setting in facts.settings:
        if setting.task and setting.covers(queue, None, task):
            periods = _exhausted(facts, {setting.name: setting.value}, _claims(rivals, shard), facts.shares(setting))
            closed += within(setting.start, setting.end, [*periods, *_sweeps(rivals)])
    return closed


def _sweeps(rivals: list[Job]) -> Iterator[Period]:
    """Yield when an operator had just deleted or moved a job of the same limit. Limit: periodic checks."""
    return ((each.start, each.end + SWEEP) for job in rivals for each in job.underwent((*DELETIONS, *MOVES)))


def _ends_under_another_rule(facts: Facts, job: Job) -> Iterator[float]:
    """Yield the ends of attempts whose limit is not that of the call or an earlier run, which may have had a line."""
    limits = [job.origin.declared.get("limit")]
    for run in job.runs:
        limits.append(run.declared.get("limit"))
        if any(limit != limits[-1] for limit in limits):
            yield run.end
    for stay in (stay for stay in job.stays if stay.is_expired):  # That attempt ended without a run.
        if any(
            limit != limits[0] for limit, _, _ in facts.declared_limits(job.origin.call.task, stay.start, stay.start)
        ):
            yield stay.start


def _gates(facts: Facts, job: Job, waiting: Stay) -> set[object]:
    """Return the limits and keys that a job may have had during a wait. Limit: changed rules."""
    task = job.origin.call.task
    return {
        limit_key(limit, call.call, lane)
        for limit, _, _ in facts.declared_limits(task, job.origin.start, waiting.end)
        for call in facts.possible_calls(job)
        for lane in {stay.lane for stay in job.stays if stay.start <= waiting.end}
    }


def _claims(jobs: list[Job], shard: str) -> list[Stay]:
    return [stay for job in jobs for stay in job.stays if stay.shard == shard and stay.state == "active"]


def _exhausted(facts: Facts, rule: Options, claims: list[Stay], shares: int = 1) -> Iterator[Period]:
    """Yield when a rule left no room beside these claims. One that ends with its job blocked has used nothing."""
    claims = [claim for claim in claims if claim.ended_by != "block"]
    if "paused" in rule:
        yield 0, inf
    if capacity := rule.get("concurrency", "ordered" in rule):
        yield from crowded([(claim.start, claim.end) for claim in claims], max(capacity // shares, 1))
    if "rate" in rule:  # A claim uses a permit, and a late start takes another. Limit: claimed jobs.
        runs = [run for run in facts.runs if facts.claim_of(run) in claims]
        yield from ((each.start, each.start + shares / parse_rate(rule["rate"])[0]) for each in (*claims, *runs))


def _used_quotas(facts: Facts, job: Job, waiting: Stay, limit: Options, claims: list[Stay]) -> Iterator[Period]:
    """Yield when a quota had no room for a job. Only the claims that were not blocked have been charged."""

    def cost(job: Job) -> int:
        return max(each.call.cost for each in facts.possible_calls(job))

    for count, period, is_cost in quotas(limit):
        units: list[Period] = []
        for claim in (stay for stay in claims if stay.ended_by != "block"):
            owner = facts.jobs[claim.job_id]
            charged_by = min([claim.end, *(run.start for run in owner.runs if facts.claim_of(run) is claim)])
            units += [(claim.start, charged_by + period * 61 / 60)] * (cost(owner) if is_cost else 1)
        yield from crowded(units, count + 1 - (cost(job) if is_cost else 1))
        if period > 2:  # Limit: quotas.
            yield from within(_paced_from(facts, waiting, limit), inf, _ahead_of_pace(units, count, period))


def _turns_of_costly_jobs(facts: Facts, waiting: Stay, rivals: list[Job], limit: Options) -> Iterator[Period]:
    """Yield when only a quota kept the next job from starting. Cheaper jobs must not pass that job. Limit: turns."""
    for job in rivals:
        for stay in job.stays:
            if stay.wait == "unblocked" and stay.shard == waiting.shard and overlaps(stay, waiting.start, waiting.end):
                periods = list(_used_quotas(facts, job, stay, limit, _claims(rivals, stay.shard)))
                for start, end in gaps(stay.start, stay.end, _queue_limits(facts, stay)):
                    yield from within(start, end, periods)


def _paced_from(facts: Facts, waiting: Stay, limit: Options) -> float:
    """Return from when lanes could compete for a limit. Their usage outlasts a simulation."""
    if "per_lane" in limit or (waiting.queue == MAIN and facts.plan.shards > 1):
        return inf
    stays = (stay for job in facts.jobs.values() for stay in job.stays if stay.queue == waiting.queue)
    return min((stay.start for stay in stays if stay.lane and stay.state != "scheduled"), default=inf)


def _ahead_of_pace(units: list[Period], count: int, period: float) -> Iterator[Period]:
    """Yield when more of a quota had been used than released. `units` says when each used unit counts."""
    burst = count * (0.8 if period > 15 * 60 else 0.2)
    for period_end in {end for _, end in units}:
        starts = sorted(start for start, end in units if end >= period_end)
        for used, start in enumerate(starts[:count], 1):
            released_at = period_end - period * (count - used) / (count - burst)
            if used > burst and released_at > start:
                yield start, released_at


def _earlier_in_line(facts: Facts, job: Job, rivals: list[Job], limit: Options) -> Iterator[Period]:
    for other in (other for other in rivals if other is not job):
        is_earlier = (other.arrived_at, other.origin.call.number) < (job.created_at(inf), job.origin.call.number)
        if other.arrived_at == job.arrived_at and other.origin.start != job.origin.start:
            # Separate calls that reach the server in the same instant are in the order in which the server ran them.
            is_earlier |= facts.stays.index(other.stays[0]) < facts.stays.index(job.stays[0])
        is_earlier |= other.id < job.id  # A job that joins the line late is placed by its age.
        for stay in other.stays:
            if (is_earlier or other.last_run(stay.start)) and not (stay.state == "dead" and "on_dead" in limit):
                yield stay.start, stay.end
