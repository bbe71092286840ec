"""The promises about schedules."""

from collections.abc import Iterator
from itertools import count, pairwise, takewhile
from math import inf

from tests.simulator.checks.facts import TICK, TRANSIT, Facts, Job, option, overlaps, unique_key, uniqueness
from tests.simulator.history import Enqueue, Stay
from tests.simulator.plan import FIRST_MINUTE, RERUN_HEADER

_POLL = 0.7
"""How long workers can take to find a due tick. Limit: periodic checks."""
_RESTORE = 10.0
"""How long they can take to restore a declared schedule that an operator has removed."""


def schedules_fire_once_per_tick(facts: Facts) -> Iterator[str]:
    """A schedule creates a job for each tick and no more, and with `overlaps=False` one at a time."""
    for enqueue in facts.enqueues.values():
        if enqueue.route == "schedule" and enqueue.outcome == "accepted":
            schedule = _Schedule(facts, enqueue)
            for message in (*schedule.find_extra_jobs(), *schedule.find_missed_ticks()):
                yield f"schedule #{enqueue.call.number} {message}"


def jobs_know_their_tick(facts: Facts) -> Iterator[str]:
    """A schedule's job and its reruns see the tick as `ctx.scheduled_at`, however late. Other jobs see None."""
    for job in facts.jobs.values():
        expected = _tick_of(facts, job)
        for run in job.runs:
            if run.scheduled_at != expected:
                yield f"{job} saw the tick {run.scheduled_at} instead of {expected} at {run.start:.3f}"


def _tick_of(facts: Facts, job: Job) -> float | None:
    original_id = option(job.origin, "headers", {}).get(RERUN_HEADER, job.id)
    original = facts.jobs.get(facts.history.original(original_id), job)
    return next((stay.tick[1] for stay in original.stays[:1] if stay.tick), None)


class _Schedule:
    def __init__(self, facts: Facts, enqueue: Enqueue) -> None:
        name = f"s{enqueue.call.number}"
        self._facts = facts
        self._enqueue = enqueue
        self._options = facts.events[enqueue.call.number].options
        self._period: float = self._options.get("every", 60)
        self._actions = [action for action in facts.actions if action.target == name]
        self._stays = [stay for stay in facts.stays if stay.tick and stay.tick[0] == name]
        self._created: dict[str, Stay] = {}
        for stay in self._stays:
            self._created.setdefault(stay.job_id, stay)
        self._fired = [
            (stay.tick[1], stay) for stay in self._created.values() if stay.tick and stay.process != "operator"
        ]

    def find_extra_jobs(self) -> Iterator[str]:
        if len(self._created) - len(self._fired) > sum(each.event.do == "schedules.run_now" for each in self._actions):
            yield "created a job that has no tick"
        for (first, _), (second, _) in pairwise(self._fired):
            if second < first + self._period - TICK:
                yield f"fired for both {first:.3f} and {second:.3f}"
        ticks = [tick for start, _, end in self._periods() for tick in self._ticks(start, end)]
        for tick, stay in self._fired:
            if stay.start < tick - TICK or not any(abs(tick - each) < TICK for each in ticks):
                yield f"fired at {stay.start:.3f} for {tick:.3f}, which was not due"
        for previous, stay in pairwise(self._created.values()) if "overlaps" in self._options else ():
            unfinished = [each for each in self._stays if each.job_id == previous.job_id and each.state != "dead"]
            if stay.process != "operator" and any(each.start <= stay.start < each.end for each in unfinished):
                yield f"fired at {stay.start:.3f}, while its previous job was unfinished"

    def find_missed_ticks(self) -> Iterator[str]:
        for start, known_at, end in self._periods():
            # The last deploy removes the declarations.
            until = (
                min(end, max(each.start for each in self._facts.faults if each.kind == "shutdown"))
                if "declared" in self._options
                else end
            )
            for tick in self._ticks(start, end, known_at):
                deadline = self._deadline(tick)
                if tick < known_at or deadline > until:
                    continue
                following = [
                    (each, stay) for each, stay in self._fired if each > tick - TICK and stay.start <= deadline
                ]
                # Only the latest of the ticks that are due runs, unless the schedule catches up.
                has_fired = following and (following[0][0] < tick + TICK or self._options.get("misfire") != "all")
                decided_by = following[0][1].start - 0.0001 if following else deadline
                if not has_fired and not self._may_skip(tick, decided_by):
                    yield f"had not fired for {tick:.3f} by {deadline:.3f}"

    def _deadline(self, time: float) -> float:
        time += _POLL + TRANSIT
        for fault in self._facts.worker_faults(0, inf) + [each for each in self._facts.faults if each.kind == "full"]:
            time = self._facts.delayed_until(time, fault.process)
        return time

    def _periods(self) -> Iterator[tuple[float, float, float]]:
        """Yield the earliest and the latest start, and the end, of each period without a pause or a removal."""
        is_declared = "declared" in self._options
        start, known_at = self._enqueue.start, self._deadline(self._enqueue.end) if is_declared else self._enqueue.end
        for action in self._actions:
            if action.verdict in ("SchedulePaused", "ScheduleRemoved") and start < inf:
                yield start, known_at, action.start
                start = inf
            if action.verdict == "ScheduleResumed" and start == inf:
                start = known_at = action.start
            elif action.verdict == "ScheduleRemoved" and is_declared:
                start, known_at = action.start, self._deadline(action.start + _RESTORE)
        if start < inf:
            yield start, known_at, self._facts.snapshots[-1].start

    def _ticks(self, start: float, end: float, known_at: float = 0) -> Iterator[float]:
        """Yield the ticks in a period. An interval without an offset counts from its registration."""
        if "cron" in self._options or "offset" in self._options:
            phase = FIRST_MINUTE + self._options.get("offset", 0)
        else:
            phase = next((tick for tick, _ in self._fired if start <= tick <= end), known_at)
            start = max(start, known_at + 2 * TICK)  # The registration itself is no tick.
        first = start - TICK + (phase - start + TICK) % self._period
        return takewhile(lambda tick: tick <= end + TICK, count(first, self._period))

    def _may_skip(self, start: float, end: float) -> bool:
        """Return whether the previous job was unfinished in a period, or another job may have had the unique key."""
        key, unique = unique_key(self._enqueue), uniqueness(self._enqueue) or {}
        stays = self._stays if key or "overlaps" in self._options else []
        rivals = [
            stay for job in self._facts.jobs.values() if key and unique_key(job.origin) == key for stay in job.stays
        ]
        since = start - unique.get("period", 0) - TICK
        return any(stay.state != "dead" and overlaps(stay, since, end) for stay in stays + rivals)
