"""What comes before the run of a task: what it asks for, what earlier attempts left, and whether it may still begin.

Has jobs run one at a time that may be what ends their worker, and would be dead with its next end.

When a worker dies, all jobs that ran in it lose an attempt, and nobody can tell which of them it was. They come back
together, so they would all end dead with the culprit. Alone among its like, it ends nobody but itself.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

from echomq._utils.aio import create_lazy_task
from echomq._utils.clock import RandomSource
from echomq.client._async.jobs import AsyncJobs
from echomq.client.server_clock import ServerClock
from echomq.errors import EXPIRED, DecodeError, EchoMQError, UnknownTaskError
from echomq.protocol.records import AttemptInfo, Updated
from echomq.tasks import Backoff, TaskKind, TaskRegistry, TaskRequest
from echomq.worker.job import ActiveJob, Attempt
from echomq.worker.log import LOG
from echomq.worker.outcome import (
    Buried,
    Cancelled,
    Failed,
    Outcome,
    Postponed,
    action_for_cancellation,
    action_for_unknown_task,
    format_error,
    unreadable,
)

__all__ = ["JobPreparer", "PoisonJobGate"]


_GATE_TIMEOUT_S: Final = 1.0
"""So long a job waits in its slot, while others have short turns. Who waits behind a longer one is to come back."""


class PoisonJobGate:
    """The turns of all queues of one worker.

    Jobs that are `apart` run in processes of their own and end no worker, so they have theirs together. But they lose
    an attempt with their worker as any other does, so they do not run beside one that may end it.
    """

    def __init__(self) -> None:
        self._having: dict[ActiveJob, bool] = {}
        self._began_s = 0.0
        self._changed = asyncio.Event()

    async def acquire(self, hold: ActiveJob, *, in_subprocess: bool) -> bool:
        """Wait a moment for the turn of a job. False: it did not come. Who has had it says `end`."""
        loop = asyncio.get_running_loop()
        if not self._is_free(is_apart=in_subprocess):
            if loop.time() - self._began_s >= _GATE_TIMEOUT_S:
                return False
            try:
                async with asyncio.timeout(_GATE_TIMEOUT_S):
                    while not self._is_free(is_apart=in_subprocess):
                        await self._changed.wait()
            except TimeoutError:
                return False
        self._having[hold] = in_subprocess
        self._began_s = loop.time()
        return True

    def release(self, hold: ActiveJob) -> None:
        """End the turn of a job, if it has one."""
        if self._having.pop(hold, None) is not None:
            self._changed.set()
            self._changed = asyncio.Event()

    def _is_free(self, *, is_apart: bool) -> bool:
        return not self._having or (is_apart and all(self._having.values()))


_RETRY_DELAY_S: Final = 0.2
_GATE_BACKOFF: Final = Backoff(initial=0.5, maximum=120)
_MAX_GATE_DEFERRALS: Final = 12
"""A job that was put off so often runs beside the others: some run for days. That is after some eight minutes, and as
long as the server spares it (docs/wire.md, reap)."""


class JobPreparer:
    """Makes attempts of holds. `on_end` gets the outcome of those that are not to run.

    `on_ready` gets those that something had to be asked for first. `on_interrupt` gets it where a KeyboardInterrupt
    came while a payload was read: it may be the user's Ctrl-C. `running` has the holds that are still wanted.
    """

    def __init__(
        self,
        registry: TaskRegistry,
        jobs: AsyncJobs,
        server_clock: ServerClock,
        running: Mapping[ActiveJob, None],
        *,
        turns: PoisonJobGate,
        backoff: Backoff,
        dice: RandomSource,
        on_ready: Callable[[Attempt], None],
        on_end: Callable[[ActiveJob, Outcome], None],
        on_interrupt: Callable[[ActiveJob, Outcome, KeyboardInterrupt], None],
    ) -> None:
        self._registry = registry
        self._jobs = jobs
        self._server_clock = server_clock
        self._running = running
        self._turns = turns
        self._backoff = backoff
        self._dice = dice
        self._on_ready = on_ready
        self._on_end = on_end
        self._on_interrupt = on_interrupt
        self._loop = asyncio.get_running_loop()
        self._again: list[ActiveJob] = []
        self._asking: set[asyncio.Task[None]] = set()

    def ask(self, hold: ActiveJob) -> None:
        """Ask what earlier attempts left, and go on as `read` does. On a first attempt nothing has to be asked for."""
        self._again.append(hold)
        if len(self._again) == 1:
            self._ask(self._revisit())

    def close(self) -> None:
        """Ask no more."""
        for asking in self._asking:
            asking.cancel()

    def _ask(self, asked: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        asking = create_lazy_task(self._loop, asked)
        self._asking.add(asking)  # a loop holds its tasks weakly
        asking.add_done_callback(self._asking.discard)
        return asking

    async def _revisit(self) -> None:
        """Ask what earlier attempts left, for all that begin in this turn of the loop at once."""
        await asyncio.sleep(0)
        batch, self._again = self._again, []
        while left := [hold for hold in batch if hold in self._running and hold.lost_reason is None]:
            try:
                answers = await self._jobs.get_attempt_info([hold.job_id for hold in left])
            except EchoMQError as error:
                LOG.debug("queue %s: what earlier attempts left is asked again: %s", self._jobs.queue, error)
                await asyncio.sleep(_RETRY_DELAY_S)
                continue
            except Exception as error:  # a bug, which must not leave all of them in their slots for ever
                for hold in left:
                    self._on_end(hold, self._failed(hold, error))
                return
            for hold, past in zip(left, answers, strict=True):
                if hold in self._running:
                    # A row that is gone or broken: its ending will be refused, and says so.
                    attempt = self.read(hold, past if isinstance(past, AttemptInfo) else None)
                    if attempt is not None:
                        self._go_on(attempt)
            return

    def read(self, hold: ActiveJob, past: AttemptInfo | None = None) -> Attempt | None:
        """Find out what the job asks for, and return the attempt. None: it was ended, or something is asked for it."""
        if past is not None and past.cancel_reason is not None:
            self._on_end(hold, action_for_cancellation(past.cancel_reason))
            return None
        try:
            request = self._registry.decode(hold.payload)
        except DecodeError as error:
            self._on_end(hold, unreadable(error))
        except UnknownTaskError as error:
            LOG.warning("queue %s: %r cannot be run here: %s", self._jobs.queue, hold, error)
            self._on_end(
                hold, action_for_unknown_task(error, 1 if past is None else past.unknown_deferrals + 1, self._dice)
            )
        except KeyboardInterrupt as error:
            self._on_interrupt(hold, self._failed(hold, error), error)
        except BaseException as error:  # of a task that cannot be used, or of its own upgrades and checks
            self._on_end(hold, self._failed(hold, error))
        else:
            attempt = Attempt(hold, request, request.definition, request.timeout_ms, hold.token)
            if past is not None:
                attempt.spent -= past.uncounted
                attempt.checkpoint = past.checkpoint
                attempt.since_lapse = hold.token - past.expired_attempt if past.expired_attempt else 0
            may_expire = request.envelope.expires_at is not None and not _has_begun(hold, past)
            return self._unless_expired(attempt) if may_expire else attempt
        return None

    def _failed(self, hold: ActiveJob, error: BaseException) -> Outcome:
        return Failed(format_error(error), self._backoff.delay_ms(hold.token, self._dice), None)

    def _unless_expired(self, attempt: Attempt) -> Attempt | None:
        known_ms = self._server_clock.cached_ms()
        if known_ms is not None:
            return self._unless_expired_at(attempt, known_ms)
        self._wait_for(attempt, self._ask_the_time(attempt))
        return None

    def _wait_for(self, attempt: Attempt, asked: Coroutine[Any, Any, None]) -> None:
        attempt.hold.asyncio_task = self._ask(asked)
        attempt.hold.cancel = attempt.hold.asyncio_task.cancel

    async def _ask_the_time(self, attempt: Attempt) -> None:
        """Ask until the server tells: a lost link is no failure of the task. Whose lease is lost is cancelled."""
        hold = attempt.hold
        while hold in self._running and hold.lost_reason is None:
            try:
                now_ms = await self._server_clock.now_ms()
            except EchoMQError as error:
                LOG.debug("queue %s: the time is asked again: %s", self._jobs.queue, error)
                await asyncio.sleep(_RETRY_DELAY_S)
                continue
            except Exception as error:
                self._on_end(hold, self._failed(hold, error))
                return
            if hold in self._running:
                hold.asyncio_task = hold.cancel = None
                if self._unless_expired_at(attempt, now_ms) is not None:
                    self._go_on(attempt)
            return

    def _unless_expired_at(self, attempt: Attempt, now_ms: int) -> Attempt | None:
        if attempt.request.is_expired(now_ms):
            self._on_end(attempt.hold, _expired(attempt.request, now_ms))
            return None
        attempt.expires_s = self._loop.time() + ((attempt.request.envelope.expires_at or 0) - now_ms) / 1000
        return attempt

    # --- a last attempt after lapses --------------------------------------------------------------------------------

    def _go_on(self, attempt: Attempt) -> None:
        if attempt.since_lapse:
            self._wait_for(attempt, self._begin_last(attempt))
        else:
            self._on_ready(attempt)

    async def _begin_last(self, attempt: Attempt) -> None:
        """Have a job run that would be dead if its worker died once more: in its turn, or put off."""
        hold, is_ready = attempt.hold, False
        try:
            if attempt.since_lapse <= _MAX_GATE_DEFERRALS and not await self._turns.acquire(
                hold, in_subprocess=_is_apart(attempt)
            ):
                LOG.info(
                    "queue %s: %r is not begun beside another job: their worker died, and one of them may be why",
                    self._jobs.queue,
                    hold,
                )
                self._on_end(hold, Postponed(_GATE_BACKOFF.delay_ms(attempt.since_lapse, self._dice)))
            else:
                is_ready = await self._tell_begun(hold)
        except Exception as error:  # a bug, which must not leave it in its slot for ever
            self._on_end(hold, self._failed(hold, error))
        finally:
            if not is_ready:
                self._turns.release(hold)
        if is_ready:
            hold.asyncio_task = hold.cancel = None
            attempt.is_watched = True  # so that its turn ends with it
            self._on_ready(attempt)

    async def _tell_begun(self, hold: ActiveJob) -> bool:
        """Tell the server that a job begins, which counts from here on. False: it has ended, or is not ours."""
        while hold in self._running and hold.lost_reason is None:
            try:
                answer = await self._jobs.mark_started(hold.job_id, hold.token)
            except EchoMQError as error:
                LOG.debug("queue %s: that %r begins is told again: %s", self._jobs.queue, hold, error)
                await asyncio.sleep(_RETRY_DELAY_S)
                continue
            if not isinstance(answer, Updated):
                self._on_end(hold, Cancelled())  # which is refused, and says so
            return hold in self._running
        return False


def _has_begun(hold: ActiveJob, past: AttemptInfo | None) -> bool:
    """Say whether an earlier attempt may have begun the work: all may but those that have said otherwise."""
    return hold.token - 1 > (0 if past is None else past.unknown_deferrals + past.not_started)


def _is_apart(attempt: Attempt) -> bool:
    return attempt.definition.kind is TaskKind.PROCESS


def _expired(request: TaskRequest, now_ms: int) -> Outcome:
    late_ms = now_ms - (request.envelope.expires_at or 0)
    return Buried(f"{EXPIRED}: it was to begin {late_ms} ms earlier at the latest, by the server's clock")
