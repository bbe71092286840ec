"""The schedules of one queue: the verbs of schedules for asyncio.

A schedule inserts a job at each of its ticks: once a period, or when a cron text says so on the clock of a time zone.
This face is for whoever declares and looks after them, and for whoever fires what is due.

Each method is one transition, whose contract stands at its handle in `echomq.protocol.transitions`; registering, resuming and
firing ask again where the answer says so. No clock but the server's decides: this machine's is a guess, which the
server puts right.

`blocking_scheduling.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import replace

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq.client._async.base import AsyncCallExecutor, AsyncQueueBase
from echomq.client._async.jobs import AsyncJobs
from echomq.client.node_lease import NodeIdLease
from echomq.errors import EchoMQError, ServerError, UnexpectedReplyError
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.limits import MAX_BATCH_SIZE, check_size
from echomq.protocol.records import (
    DueSchedule,
    DueSchedules,
    Duplicate,
    FireDueResult,
    NewSchedule,
    Occurrence,
    OccurrenceOutcome,
    RepeatsFired,
    ScheduleCursor,
    ScheduleEarly,
    ScheduleFired,
    ScheduleGone,
    ScheduleMoved,
    SchedulePage,
    SchedulePaused,
    ScheduleRegistered,
    ScheduleRemoved,
    ScheduleResumed,
    StaleReferenceTime,
    StoredSchedule,
)
from echomq.protocol.timing import DEFAULT_MISFIRE_POLICY, Cron, FiringPlan, MisfirePolicy, Trigger, plan_firing
from echomq.protocol.transitions.firing import due_schedules, fire_repeats, fire_schedule, run_schedule
from echomq.protocol.transitions.schedules import (
    get_schedule,
    list_schedules,
    pause_schedule,
    register_schedule,
    remove_schedule,
    resume_schedule,
)

__all__ = ["AsyncSchedules"]

# How often the ticks of a cron text are computed again. The second time they are computed from the server's own now, so
# a third is needed only when a tick falls into the way there.
_ASKS_MAX = 8

# How often an occurrence is minted anew when its fresh id exists already: see `AsyncJobs.enqueue`.
_COLLISIONS_MAX = 8


class AsyncSchedules(AsyncQueueBase):
    """The schedules of one queue.

    Made by `EchoMQ.schedules`. A schedule's name is text, 1 to 128 of ``A-Z a-z 0-9 . _ @ + - :``, else
    `InvalidNameError` is raised. Every method can raise `ConnectionFailedError` (nothing was sent), `OutcomeUnknownError` (sent, but the link
    was lost; all are safe to repeat, but `run_now` without an id) and `ServerError` (the server refused the transition
    as a whole).
    """

    def __init__(
        self,
        jobs: AsyncJobs,
        executor: AsyncCallExecutor,
        node_lease: Callable[[], NodeIdLease],
        *,
        max_payload_bytes: int,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        super().__init__(jobs.queue, executor)
        self._jobs = jobs
        self._node_lease = node_lease
        self._max_payload_bytes = max_payload_bytes
        self._clock = clock

    # --- declaring --------------------------------------------------------------------------------------------------

    async def register(
        self,
        name: str,
        trigger: Trigger,
        payload: bytes,
        *,
        lane: str | None = None,
        max_attempts: int | None = None,
        misfire: MisfirePolicy = DEFAULT_MISFIRE_POLICY,
        overlaps: bool = True,
    ) -> ScheduleRegistered:
        """Declare a schedule: create it, or make it what is declared (ours).

        Do so as often as you like, as each worker does when it starts. With the same timing its next run, its pause and
        its counts stay, whatever else is changed; with another one the next run is the first tick after now.

        Each occurrence has the payload, the lane and the cap. `misfire` says what becomes of ticks that nobody fired in
        time. Without `overlaps` a tick gets no job while that of the last one waits or runs.
        """
        new = NewSchedule(
            name=name,
            trigger=trigger,
            payload=payload,
            lane=lane,
            max_attempts=max_attempts,
            misfire=misfire,
            overlaps=overlaps,
        )
        answers = await self.register_many([new])
        return answers[0]

    async def register_many(self, schedules: Iterable[NewSchedule]) -> list[ScheduleRegistered]:
        """Declare many schedules, each as `register`, in one round trip; one answer for each, in order (ours).

        All are checked before the first is sent. When one fails its exception is raised, and others may stand.
        """
        new = list(schedules)
        for one in new:
            check_size("payload", one.payload, self._max_payload_bytes)
        answers = list(await self._register(new, self._clock.unix_ms()))
        for _ in range(_ASKS_MAX):
            again = {at: answer.now_ms for at, answer in enumerate(answers) if isinstance(answer, StaleReferenceTime)}
            if not again:
                break
            told = await self._register([new[at] for at in again], max(again.values()))
            for at, answer in zip(again, told, strict=True):
                answers[at] = answer
        return [self._settled(answer) for answer in answers]

    async def remove(self, name: str) -> ScheduleRemoved | ScheduleGone:
        """Delete a schedule; jobs that it has inserted stay (ours).

        A program that declares it brings it back when it starts: pause it instead.
        """
        return await self._executor.run(remove_schedule(self._keys, name))

    async def pause(self, name: str) -> SchedulePaused | ScheduleGone:
        """Let a schedule have no ticks until `resume`, however often it is declared; none is made up for (ours)."""
        return await self._executor.run(pause_schedule(self._keys, name))

    async def resume(self, name: str) -> ScheduleResumed | ScheduleGone:
        """End a pause: it goes on with its first tick after now, a period in its phase (ours)."""
        stored = await self.get(name)
        if isinstance(stored, ScheduleGone):
            return stored
        after_ms = self._clock.unix_ms()
        for _ in range(_ASKS_MAX):
            answer = await self._executor.run(
                resume_schedule(self._keys, name, trigger=stored.trigger, after_ms=after_ms)
            )
            if not isinstance(answer, StaleReferenceTime):
                return answer
            after_ms = answer.now_ms
        raise UnexpectedReplyError(f"resume_schedule of {name} of {self.queue}", [b"now", b"%d" % after_ms])

    # --- reading ----------------------------------------------------------------------------------------------------

    async def get(self, name: str) -> StoredSchedule | ScheduleGone:
        """Return a schedule as it is stored; `StoredSchedule.next_runs` tells its next runs (ours)."""
        return await self._executor.run(get_schedule(self._keys, name))

    async def list(self, *, after: ScheduleCursor | None = None, limit: int = 100) -> SchedulePage:
        """Return a page of the schedules, at most `limit` (1..1000), the soonest first (ours).

        Ask for the next with the page's `after`. Those that are paused or broken come last.
        """
        return await self._executor.run(list_schedules(self._keys, limit=limit, after=after))

    async def list_all(self, *, limit: int = MAX_BATCH_SIZE) -> AsyncIterator[StoredSchedule]:
        """Walk all schedules, asking for `limit` (1..1000) at a time; one that moves on meanwhile may come twice."""
        after: ScheduleCursor | None = None
        while True:
            page = await self.list(after=after, limit=limit)
            for stored in page.schedules:
                yield stored
            if page.after is None:
                return
            after = page.after

    # --- firing -----------------------------------------------------------------------------------------------------

    async def run_now(
        self, name: str, *, job_id: JobId | str | None = None, tick_ms: int | None = None
    ) -> Occurrence | Duplicate | ScheduleGone:
        """Insert a job as the schedule declares it, now, under `job_id` or a new id; its ticks go on as they are (ours).

        A paused one can be run too, and one that does not overlap. `tick_ms` is the instant that the job is for, the
        server's now without it. Repeating with the same `job_id` is safe until it has completed: then `Duplicate`, which
        is never answered without `job_id`.
        """
        if job_id is not None:
            return await self._executor.run(run_schedule(self._keys, name, JobId.parse(job_id), tick_ms=tick_ms))
        new = await self._jobs.mint()
        answer = await self._executor.run(run_schedule(self._keys, name, new, tick_ms=tick_ms))
        for _ in range(_COLLISIONS_MAX):
            if not isinstance(answer, Duplicate):
                break
            self._node_lease().report_collision(new)
            new = await self._jobs.mint()
            answer = await self._executor.run(run_schedule(self._keys, name, new, tick_ms=tick_ms))
        return answer

    async def due(self, *, limit: int = 100, after: ScheduleCursor | None = None) -> DueSchedules:
        """Return the schedules that are due by the server's clock, the longest due first, at most `limit` (ours).

        With `after` only those behind that place.
        """
        return await self._executor.run(due_schedules(self._keys, limit=limit, after=after))

    async def fire_due(
        self,
        *,
        limit: int = 100,
        after: ScheduleCursor | None = None,
        predicate: Callable[[StoredSchedule], bool] | None = None,
    ) -> FireDueResult:
        """Fire what is due, at most `limit` schedules and a thousand jobs or one schedule's (ours).

        However many callers do so at once, each tick is fired once. Two round trips, one when nothing is due. Call
        again while the answer says `more`.

        With `predicate`, which costs a round trip more, those that it refuses are left to others. They stay due: call again
        with `after`, the place that the answer names as `left`, to look behind them.
        """
        due = await self.due(limit=limit, after=after)
        wanted = due.schedules if predicate is None else await self._wanted(due.schedules, predicate)
        plans = _some([(one, _plan_of(one, due.now_ms)) for one in wanted])
        calls = [await self._fire(one, made) for one, made in plans]
        answers = await self._executor.run_all(calls) if calls else []
        fired: list[ScheduleFired] = []
        failed: list[tuple[str, ServerError]] = []
        for (one, _), answer in zip(plans, answers, strict=True):
            if isinstance(answer, ServerError):
                failed.append((one.name, answer))
            elif isinstance(answer, EchoMQError):
                raise answer
            elif isinstance(answer, ScheduleFired):
                fired.append(await self._completed(answer))
        runs = [run for run in [due.next_at_ms, *[one.next_at_ms for one in fired]] if run is not None]
        return FireDueResult(
            fired=tuple(fired),
            more=len(plans) < len(wanted) or any(run <= due.now_ms for run in runs),
            now_ms=due.now_ms,
            next_at_ms=min(runs, default=None),
            failed=tuple(failed),
            corrupt=due.corrupt,
            unreadable=due.unreadable,
            repeats=due.repeats,
            cursor=_last_left(due.schedules, wanted, fired=len(plans)),
        )

    async def fire_repeats(self, *, limit: int = 10) -> RepeatsFired:
        """Fire what is due of the repeatables that other speakers have registered, at most `limit` (protocol 4.18.5).

        They keep their phase, and periods that nobody fired have one job together. Call again while the answer says
        `more`. A pump of another speaker that serves the same queue can fire the same occurrence as well.
        """
        ids = [await self._jobs.mint() for _ in range(limit)]
        return await self._executor.run(fire_repeats(self._keys, ids))

    # --- parts ------------------------------------------------------------------------------------------------------

    async def _register(
        self, new: Sequence[NewSchedule], after_ms: int
    ) -> Sequence[ScheduleRegistered | StaleReferenceTime]:
        return await self._run_all(
            [register_schedule(self._keys, one, after_ms=after_ms) for one in new], at_once=MAX_BATCH_SIZE
        )

    async def _wanted(
        self, due: Sequence[DueSchedule], wants: Callable[[StoredSchedule], bool]
    ) -> Sequence[DueSchedule]:
        """Return those that the caller wants. One that cannot be read is told by firing it."""
        stored = await self._executor.run_all([get_schedule(self._keys, one.name) for one in due]) if due else []
        pairs = zip(due, stored, strict=True)
        return [one for one, found in pairs if not isinstance(found, StoredSchedule) or wants(found)]

    async def _fire(
        self, due: DueSchedule, made: FiringPlan
    ) -> Call[ScheduleFired | ScheduleMoved | ScheduleEarly | ScheduleGone]:
        ids = [await self._jobs.mint() for _ in made.ticks]
        told = made if isinstance(due.trigger, Cron) else None
        return fire_schedule(self._keys, due.name, due_ms=due.due_at_ms, jobs=ids, plan=told)

    async def _completed(self, fired: ScheduleFired) -> ScheduleFired:
        """Insert under a new id what met a job of its fresh id: that id was minted twice, and no tick may be lost."""
        occurrences = list(fired.occurrences)
        for at, one in enumerate(occurrences):
            if one.outcome is OccurrenceOutcome.DUPLICATE:
                self._node_lease().report_collision(one.job_id)
                answer = await self.run_now(fired.name, tick_ms=one.tick_ms)
                occurrences[at] = answer if isinstance(answer, Occurrence) else one
        return replace(fired, occurrences=tuple(occurrences))

    def _settled(self, answer: ScheduleRegistered | StaleReferenceTime) -> ScheduleRegistered:
        if isinstance(answer, ScheduleRegistered):
            return answer
        raise UnexpectedReplyError(
            f"register_schedule of {answer.name} of {self.queue}", [b"now", b"%d" % answer.now_ms]
        )


def _plan_of(due: DueSchedule, now_ms: int) -> FiringPlan:
    return plan_firing(due.trigger, due.misfire, due_ms=due.due_at_ms, now_ms=now_ms)


def _last_left(due: Sequence[DueSchedule], wanted: Sequence[DueSchedule], *, fired: int) -> ScheduleCursor | None:
    """Return the place of the last one that is not wanted, before the first that is and has to wait."""
    names = {one.name for one in wanted}
    until = due.index(wanted[fired]) if fired < len(wanted) else len(due)
    left = [one for one in due[:until] if one.name not in names]
    return ScheduleCursor(b"%d" % left[-1].due_at_ms, left[-1].name.encode()) if left else None


def _some(plans: Sequence[tuple[DueSchedule, FiringPlan]]) -> list[tuple[DueSchedule, FiringPlan]]:
    """Return the first plans, one or more, that have no more ticks than a batch together."""
    some: list[tuple[DueSchedule, FiringPlan]] = []
    ticks = 0
    for due, made in plans:
        ticks += len(made.ticks)
        if some and ticks > MAX_BATCH_SIZE:
            break
        some.append((due, made))
    return some
