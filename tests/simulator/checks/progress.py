"""The promise that a job does not wait without a reason. It finds lost wake-ups, which periodic checks would hide."""

from collections.abc import Iterable, Iterator
from math import inf

from tests.simulator.checks.facts import (
    DELETIONS,
    IDLE_PUMP,
    MOVES,
    RECOVERY,
    RESCHEDULES,
    REVIVALS,
    TICK,
    WORKFLOWS,
    Facts,
    Job,
    batch_wait,
    delay,
    is_debounced,
    option,
    unique_key,
    uniqueness,
)
from tests.simulator.history import Run
from tests.simulator.plan import MAIN, PAUSE

Period = tuple[float, float]

_MAX_IDLE = 0.7
"""A busy worker looks for due jobs twice per second, with jitter. Limit: periodic checks."""
_SWEEP = 1.0
"""How often workers look for gates and workflows that an operator has changed."""
_SLOWEST_RATE = 0.5
_RECHECK = 5
"""How often a debounced job checks on a predecessor that is suspended."""


def ready_jobs_start_promptly(facts: Facts) -> Iterator[str]:
    """A job that is due starts within a second, unless a pause, a limit, a fault or busy workers hold it up."""
    general = list(_general_delays(facts))
    for job in facts.jobs.values():
        if facts.may_be_resent(job):
            continue
        # The model does not follow a job to the limit or the unique key of another lane.
        is_keyed = facts.gate_of(job) or unique_key(job.origin)
        moved_at = min((move.start for move in job.underwent(MOVES) if is_keyed or move.event.remote), default=inf)
        yield from _check_due_time(facts, job)
        # A batch that finds no free slot is released, and fills again in another worker.
        longest = _MAX_IDLE + 2 * max(map(batch_wait, facts.plan.tasks.values()))
        for due, until in _waits(facts, job):
            is_first = not any(run.start < until for run in job.runs)
            if until - due > longest and not (is_first and facts.may_be_diverted(job.origin)):
                reasons = [*general, *_settings(facts, job), *_limit(facts, job, until), *_predecessors(facts, job)]
                for start, end in _gaps(due, min(until, moved_at), reasons):
                    if end - start > longest:
                        yield f"{job} waited from {start:.3f} to {end:.3f} for no reason"
    yield from _check_first_claims(facts, general)


def _check_first_claims(facts: Facts, general: list[Period]) -> Iterator[str]:
    """A task's own limit does not delay a claim, because the jobs that it blocks return their slots and tokens."""
    if any(map(batch_wait, facts.plan.tasks.values())):
        return
    for time, job, listed, details in facts.inspections():
        if listed.state == "pending" and not details.claims and not job.actions and not unique_key(job.origin):
            for start, end in _gaps(_first_due(facts, job), time, [*general, *_settings(facts, job)]):
                if end - start > _MAX_IDLE:
                    yield f"{job} was not claimed from {start:.3f} to {end:.3f}"


def _may_waste_tokens(facts: Facts) -> bool:
    """Return whether a claim may use a token without starting a run at once, as that of an expired job does.

    Limit: claimed jobs.
    """
    return bool(facts.faults or facts.actions) or any(
        option(call, "expires_in")
        or batch_wait(call.declared)
        or "wait_for" in call.call.steps
        or call.route == "task_by_name"
        for call in facts.enqueues.values()
    )


def _check_due_time(facts: Facts, job: Job) -> Iterator[str]:
    """Check the time for which a new job is scheduled, unless a rate limit or a predecessor may have postponed it."""
    if "limit" in job.origin.declared or job.origin.route in WORKFLOWS:
        return
    changes = [setting.start for setting in facts.settings] + [action.start for action in job.actions]
    for time, listed in job.sightings:
        if facts.is_disturbed(0, time) or any(start <= time for start in changes):
            return
        is_settled = not job.last_run(time) and all(enqueue.end < time for enqueue in job.enqueues)
        is_first = all(end < job.origin.start for _, end in _predecessors(facts, job))
        if is_settled and is_first and (listed.due or 0) > (due := _first_due(facts, job)) + TICK:
            yield f"{job} is scheduled for {listed.due} instead of {due:.3f}"


def _waits(facts: Facts, job: Job) -> Iterator[Period]:
    """Yield the periods from when a job was due until it started, or was last seen waiting."""
    for previous, run in zip([None, *job.runs], [*job.runs, None], strict=True):
        since, until = previous.end if previous else 0, run.start if run else inf
        seen = [(time, listed.state) for time, listed in job.sightings if since < time < until]
        if run is None:
            until = max((time for time, state in seen if state != "dead"), default=0)
        due = _next_due(facts, job, previous) if previous else _first_due(facts, job)
        if changes := job.underwent((*RESCHEDULES, *DELETIONS), since, until):
            due, since = inf, max(change.end + change.event.seconds for change in changes)
        if previous or not is_debounced(job.origin):
            due = min([due, *(time for time, state in seen if state in ("pending", "blocked") and time >= since)])
        yield due, until


def _next_due(facts: Facts, job: Job, run: Run) -> float:
    due = facts.due_after(run) or inf
    if (
        run.outcome == "suspended"
        and facts.verdict(run)
        and (step := facts.steps[run.serial][-1]).kind == "wait_for_signal"
    ):
        received = {visit.value for visit in facts.steps_of(job, step.name)}
        for signal in facts.signals(job):
            if signal.verdict == "SignalSent" and signal.event.options.get("value", 1) in received:
                due = min(due, max(run.end, signal.end))
    return due


def _first_due(facts: Facts, job: Job) -> float:
    origin = job.origin
    event = facts.events[origin.call.number]
    if origin.route in WORKFLOWS:
        index = event.calls.index(origin.call)
        if index == 0 or event.do == "group":
            return origin.end + delay(origin)
        earlier = {call.number for call in event.calls[:index]}
        ends = [
            facts.ended_by(other, or_dead=True) for other in facts.jobs.values() if other.origin.call.number in earlier
        ]
        ends += [action.end + IDLE_PUMP for action in facts.actions if action.event.do in (*DELETIONS, *REVIVALS)]
        return max(ends, default=inf) + delay(origin)
    if not all(map(facts.is_certain, job.enqueues)):
        return inf
    times = [enqueue.end + delay(enqueue) for enqueue in job.enqueues]
    if not any(map(is_debounced, job.enqueues)):
        return min(times)
    longest = max((uniqueness(enqueue) or {}).get("max_delay", inf) for enqueue in job.enqueues)
    return float(min(max(times), max(times[0], origin.end + longest)))


def _general_delays(facts: Facts) -> Iterator[Period]:
    # Idle workers learn of the last retries that a stopping worker has scheduled when they next poll.
    poll_interval = 2 * len(facts.plan.queues) * facts.plan.shards
    # A producer can only hold up jobs that it has left in the outbox, or in the middle of an action or a submission.
    needs_producer = facts.plan.has_outbox or any(each.remote or each.do in WORKFLOWS for each in facts.plan.events)
    for fault in (
        each for each in facts.faults if needs_producer or each.process != "producer"
    ):  # Limit: worker faults.
        yield fault.start, fault.end + (poll_interval if fault.kind == "shutdown" else RECOVERY)
    for fault in facts.worker_faults(0, inf):
        yield from ((run.start, run.end) for run in facts.runs if run.end > fault.start)  # A suspect runs alone.
    for run in facts.runs:
        if run.end > facts.shutdown_deadline(run) and facts.has_timed_out(run):
            yield (
                run.end,
                run.end + RECOVERY,
            )  # Its lease is left to expire, so that the attempt counts. Limit: threads.
    for action in facts.actions:
        if action.event.do in (*DELETIONS, *MOVES, "jobs.reschedule") and action.before != action.after:
            yield action.start, action.end + _SWEEP
        if action.event.do == "workers.pause":
            resumes = [other for other in facts.actions if other.event.do == "workers.resume"]
            yield action.start, max((other.end for other in resumes), default=inf)
    yield from ((run.end, run.end + PAUSE) for run in facts.runs if run.outcome == "rate_limited")
    yield from _full_periods(facts.runs, facts.plan.workers * facts.plan.concurrency)


def _settings(facts: Facts, job: Job) -> Iterator[Period]:
    place = option(job.origin, "queue", MAIN), option(job.origin, "lane"), job.origin.call.task
    # The job that has reserved a slot of this one's limit may be held up in another lane.
    is_limited = facts.gate_of(job) or any(setting.task for setting in facts.settings) or job.underwent(MOVES)
    for setting in facts.settings:
        if not is_limited and not setting.covers(*place):
            continue
        periods: Iterable[Period] = ()
        if setting.name == "paused" or (setting.name == "rate" and not setting.task and _may_waste_tokens(facts)):
            periods = [(0, inf)]
        elif setting.name == "rate":
            periods = [(run.start, run.start + _SLOWEST_RATE * facts.plan.shards) for run in facts.runs]
        elif setting.name == "concurrency":
            periods = _full_periods(facts.runs, max(setting.value // facts.plan.shards, 1))
        yield from ((max(start, setting.start), min(end, setting.end)) for start, end in periods)


def _limit(facts: Facts, job: Job, until: float) -> Iterator[Period]:
    yield facts.changed_at(job.origin.call.task, "limit"), inf  # The old rule lasts for another minute.
    limit = job.origin.declared.get("limit", {})
    gates = {facts.gate(enqueue.call.number, option(enqueue, "lane")) for enqueue in job.enqueues}
    runs = [run for run in facts.runs if facts.gate(run.number, run.lane) in gates]
    if "rate" in limit:
        yield from ((run.start, run.start + 1 / int(limit["rate"].partition("/")[0])) for run in runs)
    if "concurrency" in limit:
        yield from _full_periods(runs, limit["concurrency"])
    for other in facts.jobs.values() if "ordered" in limit else ():
        is_behind = facts.is_certain(job.origin) and job.origin.end < other.origin.start and not other.last_run(until)
        if other is not job and (other.underwent(MOVES) or facts.gate_of(other) in gates) and not is_behind:
            yield 0, facts.ended_by(other, or_dead="on_dead" in limit)


def _predecessors(facts: Facts, job: Job) -> Iterator[Period]:
    key = unique_key(job.origin)
    for other in facts.jobs.values() if key else ():
        is_earlier = other.origin.start <= job.origin.end or not facts.is_certain(job.origin)
        if other is not job and unique_key(other.origin) == key and is_earlier:
            if any(facts.steps[run.serial] for run in other.runs):
                yield 0, facts.ended_by(other, or_dead=True) + _RECHECK
            if not other.runs and (wait := batch_wait(other.origin.declared)):  # It may be in a batch that is filling.
                yield job.origin.start, job.origin.end + wait + 0.5
            yield from ((run.start - batch_wait(run.declared), run.end + 0.5) for run in other.runs)


def _full_periods(runs: list[Run], capacity: int) -> Iterator[Period]:
    for run in runs:
        ends = sorted(other.end for other in runs if other.start - batch_wait(other.declared) <= run.start < other.end)
        if len(ends) >= capacity:
            yield run.start - batch_wait(run.declared), ends[-capacity]


def _gaps(start: float, end: float, periods: list[Period]) -> Iterator[Period]:
    for period_start, period_end in sorted(periods):
        if period_start < min(period_end, end):
            yield start, period_start
            start = max(start, period_end)
    yield start, end
