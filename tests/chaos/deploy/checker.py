"""Checks the history of a deploy run. No I/O.

Verdicts rest on the order of events, so a slow machine cannot change them. Each check yields the name of a broken
guarantee and an example.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import combinations, pairwise
from math import inf

from tests.chaos.deploy.events import (
    LIMITED_QUEUE,
    MAX_CRASHES,
    RATES,
    SCHEDULES,
    TICK_MS,
    Cancelling,
    Deployed,
    Deploying,
    Ended,
    Enqueued,
    Event,
    Fault,
    FaultBegan,
    FaultEnded,
    Finished,
    Job,
    Outcome,
    Retrying,
    Running,
    Started,
    StartsDue,
    Ticked,
    TicksDue,
    TimedOut,
)

# The server limits claims. A start follows a little later, and each change of the limit can allow one more.
_EXTRA_STARTS = 3
_START_DELAY_S = 0.5
_Violations = Iterator[tuple[str, str]]


@dataclass
class _Attempt:
    """One run of a job's code. `first` and `last` are the positions of its events.

    `faults` are those that hit its worker before the next attempt started or the job was seen finished, so they may
    have interrupted it or prevented its acknowledgement.
    """

    start: Started
    first: int
    last: int
    outcome: Outcome | None = None
    faults: set[Fault] = field(default_factory=set)


@dataclass
class _Life:
    """A job from its enqueue, or from an explicit retry, until it finished. It is lost if the server restarted."""

    job: Job
    is_workflow_node: bool
    enqueued_at: int
    attempts: list[_Attempt] = field(default_factory=list)
    finished: Finished | None = None
    finished_at: float = inf
    is_cancelled: bool = False
    is_lost: bool = False
    overlaps_crash: bool = False

    @property
    def has_returned(self) -> bool:
        return any(attempt.outcome == "returned" for attempt in self.attempts)

    @property
    def breaks_process(self) -> bool:
        return self.job.behavior in ("crash", "hang")

    @property
    def may_be_cut_off(self) -> bool:
        """Whether a fault may have ended the only attempt. A crash can come just before the task's first line."""
        return self.job.max_attempts == 1 and (bool(self.attempts[-1].faults) if self.attempts else self.overlaps_crash)

    def count_used(self, attempts: Sequence[_Attempt]) -> int:
        """Return how many of these attempts may count toward `max_attempts`."""
        return sum(
            self.breaks_process or attempt.outcome in ("raised", "failed") or "kill" in attempt.faults
            for attempt in attempts
        )


def check(events: Sequence[Event]) -> dict[str, str]:
    """Return the broken guarantees, by name, with examples. The result is empty if the run passed."""
    lives = _collect_lives(events)
    checks = [_check_overlaps(lives), _check_nodes(lives), _check_deadlines(events), _check_ticks(events)]
    checks.append(_check_rates(events, lives))
    for life in lives:
        checks += [_check_attempts(life), _check_end(life)]
    if not _select(events, TimedOut):  # The driver abandons its jobs then.
        checks.append(_check_all_finished(lives))
    examples = defaultdict(list)
    for violations in checks:
        for name, example in violations:
            examples[name].append(example)
    return {name: f"{len(found)}, such as {found[0]}" for name, found in examples.items()}


def find_unstarted(events: Sequence[Event], due: StartsDue) -> set[int]:
    return set(due.jobs) - {start.job for start in _select(events, Started)}


def find_silent_schedules(events: Sequence[Event], due: TicksDue) -> set[str]:
    return set(due.schedules) - {tick.schedule for tick in _select(events, Ticked) if tick.tick_ms > due.since * 1000}


def find_missing_ticks(events: Sequence[Event]) -> list[int]:
    """Return the gaps in the schedule that makes up for missed ticks, since the server last lost its data."""
    since = 0.0
    for began, ended in zip(_select(events, FaultBegan), _select(events, FaultEnded), strict=False):
        since = ended.at if began.fault == "restart" else since
    ticks = {t.tick_ms for t in _select(events, Ticked) if t.schedule == "steady" and t.tick_ms > since * 1000}
    return sorted(set(range(min(ticks), max(ticks), TICK_MS)) - ticks) if ticks else []


def _select[E](events: Sequence[Event], kind: type[E]) -> list[E]:
    return [event for event in events if isinstance(event, kind)]


def _collect_lives(events: Sequence[Event]) -> list[_Life]:
    # A job can start before the driver has recorded its enqueue.
    current = {
        event.job.number: _Life(event.job, event.job_id is None, position)
        for position, event in enumerate(events)
        if isinstance(event, Enqueued)
    }
    lives = list(current.values())
    attempts: dict[str, _Attempt] = {}
    for position, event in enumerate(events):
        match event:
            case Started(number, attempt):
                attempts[attempt] = _Attempt(event, position, position)
                current[number].attempts.append(attempts[attempt])
            case Running(attempt):
                attempts[attempt].last = position
            case Ended(attempt, outcome):
                attempts[attempt].last, attempts[attempt].outcome = position, outcome
            case Finished(number):
                current[number].finished, current[number].finished_at = event, position
            case Cancelling(number):
                current[number].is_cancelled = True
            case Retrying(number):
                current[number] = _Life(current[number].job, is_workflow_node=False, enqueued_at=position)
                lives.append(current[number])
    _add_faults(events, lives)
    return lives


def _add_faults(events: Sequence[Event], lives: Sequence[_Life]) -> None:
    for began, event in enumerate(events):
        if not isinstance(event, FaultBegan):
            continue
        ended = next((at for at in range(began, len(events)) if isinstance(events[at], FaultEnded)), inf)
        for life in lives:
            life.is_lost |= event.fault == "restart" and life.enqueued_at < began < life.finished_at
            life.overlaps_crash |= event.fault == "crash" and life.enqueued_at < ended and began < life.finished_at
            ends = [*(attempt.first for attempt in life.attempts[1:]), life.finished_at]
            for attempt, end in zip(life.attempts, ends, strict=False):
                if attempt.start.worker in event.workers and attempt.first < ended and began < end:
                    attempt.faults.add(event.fault)


def _check_attempts(life: _Life) -> _Violations:
    job, attempts = life.job, life.attempts
    if job.max_attempts == 1 and len(attempts) > 1:
        yield "started twice", str(job)
        return

    for count, attempt in enumerate(attempts):
        if attempt.start.retries > life.count_used(attempts[:count]):
            faults = {fault for earlier in attempts[:count] for fault in earlier.faults}
            cause = "a graceful stop" if "stop" in faults else "another job's crash" if "crash" in faults else "waiting"
            yield f"{cause} used an attempt", str(job)

    failures = 0
    for attempt in attempts[:-1]:
        if attempt.faults:
            continue
        failures += attempt.outcome == "raised"
        if attempt.outcome == "failed" or failures >= job.max_attempts:
            yield "ran after its final failure", str(job)
        elif attempt.outcome == "returned":
            yield "ran after it had completed", str(job)
        elif attempt.outcome in (None, "interrupted") and not life.breaks_process:
            yield "interrupted without a stop", str(job)

    # The first crash may be among other jobs, and then does not show which one is to blame.
    limit = MAX_CRASHES if job.behavior == "crash" else job.max_attempts
    if (life.breaks_process or job.behavior == "allocate") and len(attempts) > limit:
        yield "restarted without bound", str(job)


def _check_end(life: _Life) -> _Violations:
    if life.finished is None:
        return
    job, error = life.job, life.finished.error
    if any(attempt.last > life.finished_at for attempt in life.attempts):
        yield "reported as ended while running", str(job)
    if error is None:
        if not life.has_returned and not life.is_cancelled:
            yield "lost", str(job)
    elif job.behavior == "hang" and "JobTimeoutError" not in error:
        yield "timeout not reported", f"{job}: {error}"
    elif job.behavior == "hang" and life.finished.attempts < job.max_attempts:
        yield "a timeout counted as a crash", f"{job}: {error}"
    elif not _may_be_dead(life, error):
        if not life.attempts:
            yield "dead without having run", f"{job}: {error}"
        elif any("crash" in attempt.faults for attempt in life.attempts):
            yield "dead for another job's crash", f"{job}: {error}"
        else:
            yield "dead with attempts left", f"{job}: {error}"


def _may_be_dead(life: _Life, error: str) -> bool:
    if (life.is_cancelled and error.startswith("cancelled")) or (
        life.may_be_cut_off and error.startswith("interrupted:")
    ):
        return True
    if not life.attempts:
        return life.job.behavior == "hang"  # Its timeout is short enough to pass before its first line.
    last, used = life.attempts[-1], life.count_used(life.attempts)
    if life.breaks_process or last.outcome == "failed" or (life.job.kind, last.outcome) == ("parent", "raised"):
        return True
    if "kill" in last.faults and life.job.max_attempts > 1:
        return used >= min(life.job.max_attempts, MAX_CRASHES)
    return last.outcome == "raised" and (used >= life.job.max_attempts or life.is_cancelled)


def _check_all_finished(lives: Sequence[_Life]) -> _Violations:
    for life in lives:
        is_done = life.finished or (
            life.is_workflow_node
            and (life.has_returned or life.may_be_cut_off or life.job.behavior in ("raise", "fail"))
        )
        if not is_done and not life.is_lost:
            yield "unfinished", str(life.job)


def _check_overlaps(lives: Sequence[_Life]) -> _Violations:
    """A dead process records nothing, so an event of one attempt after the start of the next proves an overlap."""
    groups: dict[tuple[str, int], list[_Attempt]] = defaultdict(list)
    for life in lives:
        groups["job", life.job.number] += life.attempts
        if life.job.key is not None and not life.is_lost:
            groups["unique key", life.job.key] += life.attempts
    for (kind, number), attempts in groups.items():
        for earlier, later in pairwise(sorted(attempts, key=lambda attempt: attempt.first)):
            if earlier.last > later.first:
                yield "attempts overlapped", f"{kind} {number}: {earlier.start.attempt} and {later.start.attempt}"


def _check_nodes(lives: Sequence[_Life]) -> _Violations:
    returned = {
        life.job.number: min((a.last for a in life.attempts if a.outcome == "returned"), default=inf) for life in lives
    }
    for life in lives:
        if life.attempts and any(returned[number] > life.attempts[0].first for number in life.job.after):
            yield "node started early", str(life.job)


def _check_deadlines(events: Sequence[Event]) -> _Violations:
    for position, event in enumerate(events):
        match event:
            case StartsDue() if jobs := find_unstarted(events[:position], event):
                yield "not started despite a free slot", f"jobs {sorted(jobs)}"
            case TicksDue() if schedules := find_silent_schedules(events[:position], event):
                yield "ticks did not resume", f"schedules {sorted(schedules)}"
            case Deployed(version, rate) if rate != RATES[version]:
                yield "limit not reconciled", f"{rate} instead of {RATES[version]} per second"
            case TimedOut(waiting_for):
                yield "timed out", f"waiting for {waiting_for}"


def _list_periods(events: Sequence[Event]) -> Iterator[tuple[float, float, int | None]]:
    """Yield when the server had its declarations, with the version of all workers, or None during a deploy."""
    begin, version = inf, None
    for event in events:
        is_restart = isinstance(event, FaultBegan) and event.fault == "restart"
        if is_restart or isinstance(event, Deploying | Deployed):
            yield begin, event.at, version
            begin = inf if is_restart else event.at
            version = event.version if isinstance(event, Deployed) else None
    yield begin, inf, version


def _check_ticks(events: Sequence[Event]) -> _Violations:
    ticks = _select(events, Ticked)
    jobs = defaultdict(set)
    for tick in ticks:
        jobs[tick.schedule, tick.tick_ms].add(tick.job_id)
    for (schedule, tick_ms), job_ids in jobs.items():
        if len(job_ids) > 1:
            yield "tick ran twice", f"{schedule} at {tick_ms}"
    for tick_ms in find_missing_ticks(events):
        yield "tick did not run", f"steady at {tick_ms}"
    for begin, end, version in _list_periods(events):
        for tick in ticks:
            # The next version may run the last tick before its start as a missed one.
            is_judged = tick.schedule in SCHEDULES[1] and begin * 1000 < tick.tick_ms < end * 1000 - TICK_MS
            if version and is_judged and SCHEDULES[version].get(tick.schedule) != tick.queue:
                yield "undeclared schedule fired", f"{tick.schedule} on {tick.queue} at {tick.tick_ms}"


def _check_rates(events: Sequence[Event], lives: Sequence[_Life]) -> _Violations:
    starts = sorted(a.start.at for life in lives if life.job.queue == LIMITED_QUEUE for a in life.attempts)
    for begin, end, version in _list_periods(events):
        rate = RATES[version] if version else max(RATES.values())
        for (i, first), (j, last) in combinations(enumerate(at for at in starts if begin < at < end), 2):
            if j - i + 1 > _EXTRA_STARTS + rate * (last - first + _START_DELAY_S):
                yield "rate limit exceeded", f"{j - i + 1} starts in {last - first:.2f} s at {rate} per second"
                break
