"""Tells the server how attempts ended: collects endings and sends them as batches.

All endings that come together within `batch_window_ms` are one `complete_many`, with failures and hand-backs beside it in the
same write. While a batch is on its way the next one gathers, so a busy worker pays one round trip for many jobs and a
lone job pays no wait.

A batch that failed is sent again, with growing waits, for as long as the attempt can still be ours: the lease thread
goes on renewing what waits here, so a short outage costs nothing but time. Repeating is safe, since each ending carries
its token. When the first answer was lost and the repeat is refused, the first one most likely counted; that is logged
as "unconfirmed", because nobody can know.

A batch that the server refuses may have one damaged job in it, so it is halved until the refused endings stand alone.
Those wait by themselves from there on, each for its own time, and hold up nobody else. Refusals that are the server's
own (it is full, a replica, still loading, …) meet every ending alike: such a batch waits as a whole.

What is noted about each ending: the counters, the log line, the hold, and whoever else wants to know.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, assert_never

from msgspec import Struct

from echomq._utils.backoff import backoff_delay_ms
from echomq._utils.clock import Clock, RandomSource
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.text import pluralize
from echomq.client._async.jobs import AsyncJobs
from echomq.errors import (
    ConnectionFailedError,
    EchoMQError,
    NoPermissionError,
    OutOfMemoryError,
    ReadOnlyError,
    ServerError,
    ServerLoadingError,
    UnexpectedReplyError,
    ValidationError,
    WrongTypeError,
)
from echomq.protocol.ids import JobId
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import Completed, Completion, Corrupt, Dead, Delayed, Gone, Released, Scheduled, Stale
from echomq.worker.job import ActiveJob, ActiveJobSet
from echomq.worker.log import COMPLETED_LOG, LOG, log_ack
from echomq.worker.options import WorkerOptions
from echomq.worker.outcome import BuryAction, DeferAction, ReleaseAction, RetryAction
from echomq.worker.service import Service
from echomq.worker.stats import WorkerStats

__all__ = ["MAX_ACK_BATCH_BYTES", "AckRecorder", "AckVerdict", "Acker", "PendingAck", "send_ack"]


AckVerdict = Completed | Gone | Stale | Corrupt | Scheduled | Dead | Released | Delayed


class PendingAck(Struct, eq=False):
    """What is to be told about one attempt.

    `is_repeated`: a first telling may have arrived. `refusals`: how often the server refused it when it was told alone.
    `is_noted`: nothing more is to be told. `repeats`: which of its refusals to log, None before the first.
    """

    job: ActiveJob
    action: Completion | RetryAction | ReleaseAction | DeferAction | BuryAction
    is_recorded: bool = False
    maybe_delivered: bool = False
    rejections: int = 0
    log_throttle: LogThrottle | None = None


class AckRecorder:
    """Notes how endings were received.

    `on_settled` is told each answer, or None when the ending was given up, while there is such a listener;
    `on_scheduled`, a job that was put off, and after how many ms it is due.
    """

    def __init__(
        self,
        queue: str,
        holds: ActiveJobSet,
        counts: WorkerStats,
        *,
        on_acked: Callable[[PendingAck, AckVerdict | None], None] | None = None,
        on_scheduled: Callable[[JobId, int], None],
    ) -> None:
        self._queue = queue
        self._holds = holds
        self._counts = counts
        self.on_acked = on_acked
        self._on_scheduled = on_scheduled
        self._repeats = LogThrottle()

    def record_completed(self, endings: Sequence[PendingAck]) -> None:
        """Note many ordinary endings."""
        self._counts.completed += len(endings)
        self._holds.discard([ending.job for ending in endings])
        is_logged = COMPLETED_LOG.isEnabledFor(logging.DEBUG)
        for ending in endings:
            ending.is_recorded = True
            if is_logged:
                log_ack(ending.job, ending.action, Completed(ending.job.job_id))
            if self.on_acked is not None:
                self.on_acked(ending, Completed(ending.job.job_id))

    def record(self, ending: PendingAck, answer: AckVerdict) -> None:
        """Note the server's answer to an ending."""
        queue, hold = self._queue, ending.job
        ending.is_recorded = True
        self._holds.discard([hold])
        if not isinstance(answer, Stale | Gone | Corrupt):
            log_ack(hold, ending.action, answer)
        match answer:
            case Completed():
                self._counts.completed += 1
            case Scheduled():
                self._counts.retried += 1
                delay_ms = _delay_ms(ending)
                self._on_scheduled(hold.job_id, delay_ms)
            case Dead():
                self._counts.dead += 1
            case Delayed():
                self._counts.deferred += 1
                assert isinstance(ending.action, DeferAction)
                delay_ms = ending.action.delay_ms
                self._on_scheduled(hold.job_id, delay_ms)
            case Released():
                self._counts.released += 1
            case Stale() | Gone():
                self._note_refused(ending, answer)
            case Corrupt():
                self._counts.corrupt += 1
                LOG.error("queue %s: the row of %r is no job's: `remove` clears it away", queue, hold)
            case _:
                assert_never(answer)
        if self.on_acked is not None:
            self.on_acked(ending, answer)

    def _note_refused(self, ending: PendingAck, answer: Stale | Gone) -> None:
        queue, hold = self._queue, ending.job
        if ending.maybe_delivered:
            self._counts.unconfirmed += 1
            LOG.warning(
                "queue %s: the ending of %r is unconfirmed: the link was lost before the first answer, and the repeat"
                " was refused (%s), most likely because the first one counted",
                queue,
                hold,
                type(answer).__name__,
            )
            return
        self._counts.stale += 1
        why = "another attempt decides about the job" if isinstance(answer, Stale) else "the job is gone"
        LOG.warning("queue %s: the ending of %r was refused, %s", queue, hold, why)

    def record_send_failure(self, batch: list[PendingAck], error: EchoMQError) -> list[PendingAck]:
        """Note that a batch failed, and return it, to be told again. A row of failures is not logged line by line."""
        self._counts.errors += 1
        LOG.log(
            logging.WARNING if self._repeats.should_log(type(error).__name__) else logging.DEBUG,
            "queue %s: not told yet, and sent again: the ending of %r%s: %s",
            self._queue,
            batch[0].job,
            f" and {pluralize(len(batch) - 1, 'more ending')}" if len(batch) > 1 else "",
            error,
        )
        self._may_have_arrived(batch, error)
        return batch

    def record_send_success(self) -> None:
        """Note that what failed before goes through again."""
        self._repeats.reset()

    def record_split(self, batch: list[PendingAck], error: EchoMQError) -> None:
        """Note that a batch was refused as a whole, and that its parts are told apart."""
        self._counts.errors += 1
        LOG.debug("queue %s: %d endings were refused together and are told apart: %s", self._queue, len(batch), error)
        self._may_have_arrived(batch, error)

    def record_rejection(self, ending: PendingAck, error: EchoMQError, *, retry_in_ms: float) -> None:
        """Note that the server refuses one ending, told alone."""
        self._counts.errors += 1
        ending.log_throttle = ending.log_throttle or LogThrottle()
        LOG.log(
            logging.ERROR if ending.log_throttle.should_log(str(error)) else logging.DEBUG,
            "queue %s: the ending of %r is refused by the server and is told again in %d ms: %s",
            self._queue,
            ending.job,
            retry_in_ms,
            error,
        )
        self._may_have_arrived([ending], error)

    @staticmethod
    def _may_have_arrived(batch: list[PendingAck], error: EchoMQError) -> None:
        if not isinstance(
            error, ConnectionFailedError | ServerError
        ):  # these say that nothing happened; others do not know
            for ending in batch:
                ending.maybe_delivered = True

    def record_abandoned(self, ending: PendingAck) -> None:
        """Note that an ending can be told no more."""
        ending.is_recorded = True
        self._counts.lost += 1
        self._holds.discard([ending.job])
        LOG.error(
            "queue %s: the ending of %r (%s) could not be told before its lease ran out: the job runs again",
            self._queue,
            ending.job,
            type(ending.action).__name__,
        )
        if self.on_acked is not None:
            self.on_acked(ending, None)


def _delay_ms(ending: PendingAck) -> int:
    return ending.action.delay_ms if isinstance(ending.action, RetryAction) else 0


MAX_ACK_BATCH_BYTES: Final = 4 * 1024 * 1024
"""Results of one batch, in bytes; a single larger one goes alone."""

_WAIT_MAX_MS: Final = 5_000

# First words of replies that say something about the server, not about what was asked.
_SERVERS_OWN: Final = frozenset({"BUSY", "CLUSTERDOWN", "MASTERDOWN", "MISCONF", "NOAUTH", "NOREPLICAS", "TRYAGAIN"})


class Acker(Service):
    """Sends endings and has the ledger note each answer.

    `is_last` says that nothing runs, so no company will come. `on_told` is called after each batch: fewer may wait now.
    """

    def __init__(
        self,
        jobs: AsyncJobs,
        recorder: AckRecorder,
        options: WorkerOptions,
        *,
        clock: Clock,
        rng: RandomSource,
        is_last: Callable[[], bool],
        on_flushed: Callable[[], None],
    ) -> None:
        super().__init__("settle")
        self._jobs = jobs
        self._ledger = recorder
        self._options = options
        self._clock = clock
        self._dice = rng
        self._is_last = is_last
        self._on_told = on_flushed
        self._waiting: deque[PendingAck] = deque()
        self._refused: dict[PendingAck, asyncio.TimerHandle] = {}
        self._sending = 0
        self._some = asyncio.Event()
        self._enough = asyncio.Event()
        self._failures = 0

    def add(self, ending: PendingAck) -> None:
        """Take an ending to be told."""
        self._waiting.append(ending)
        if len(self._waiting) == 1:
            self._some.set()
        if len(self._waiting) >= MAX_BATCH_SIZE or self._is_last():
            self._enough.set()

    @property
    def unacknowledged(self) -> list[ActiveJob]:
        """The attempts whose ending waits, or is on its way."""
        return [ending.job for ending in (*self._waiting, *self._refused)]

    @property
    def pending_count(self) -> int:
        """How many endings wait, or are on their way."""
        return len(self._waiting) + len(self._refused) + self._sending

    def stop(self) -> None:
        """Tell what is left and end."""
        super().stop()
        self._some.set()
        self._enough.set()

    async def _serve(self) -> None:
        try:
            await self._tell_all()
        finally:
            for timer in self._refused.values():
                timer.cancel()

    async def _tell_all(self) -> None:
        while await self._gathered():
            batch = self._next_batch()
            self._sending = len(batch)
            try:
                failed = await self._send(batch)
            except BaseException:  # cancelled: nobody knows what arrived, so it is unsettled still
                left = [ending for ending in batch if not ending.is_recorded and ending not in self._refused]
                self._waiting.extendleft(reversed(left))
                raise
            finally:
                self._sending = 0
            self._waiting.extendleft(reversed(failed))
            self._on_told()
            if failed:
                await self._back_off()
            else:
                self._failures = 0
                self._ledger.record_send_success()

    async def _gathered(self) -> bool:
        """Wait for an ending, and a little for its company. False when there is none and none will come."""
        if not self._waiting:
            if self.is_stopping and not self._refused:
                return False
            self._some.clear()
            self._enough.clear()
            await self._some.wait()
        if not self._enough.is_set() and self._options.batch_window_ms:
            try:
                async with asyncio.timeout(self._options.batch_window_ms / 1000):
                    await self._enough.wait()
            except TimeoutError:
                pass
        if not self.is_stopping:
            self._enough.clear()
        return bool(self._waiting or self._refused) or not self.is_stopping

    async def _back_off(self) -> None:
        wait_ms = backoff_delay_ms(self._failures, self._dice, initial_ms=50, max_ms=_WAIT_MAX_MS)
        self._failures += 1
        await asyncio.sleep(wait_ms / 1000)

    def _next_batch(self) -> list[PendingAck]:
        """Take endings that can still be told, up to the bounds of a batch; give up those that cannot."""
        batch: list[PendingAck] = []
        size_bytes = 0
        now_ms = self._clock.monotonic_ms()
        waiting = self._waiting
        while waiting and len(batch) < MAX_BATCH_SIZE:
            ending = waiting[0]
            what = ending.action
            if isinstance(what, Completion) and what.result is not None:
                size_bytes += len(what.result)
                if batch and size_bytes > MAX_ACK_BATCH_BYTES:
                    break
            waiting.popleft()
            if ending.job.deadline_ms <= now_ms:
                self._ledger.record_abandoned(ending)
            else:
                batch.append(ending)
        return batch

    async def _send(self, batch: list[PendingAck]) -> list[PendingAck]:
        """Send a batch and note the answers. Returns those endings that have to be told again."""
        together = [ending for ending in batch if isinstance(ending.action, Completion) and not ending.rejections]
        if len(together) == len(batch):
            return await self._complete(batch) if batch else []
        # Calls that are made in one turn of the loop share one write.
        sent = [self._complete(together)] if together else []
        for ending in batch:
            if not isinstance(ending.action, Completion):
                sent.append(self._report(ending))
            elif ending.rejections:
                sent.append(self._complete([ending]))
        return _joined(await asyncio.gather(*sent))

    async def _complete(self, batch: list[PendingAck]) -> list[PendingAck]:
        items = [ending.action for ending in batch if isinstance(ending.action, Completion)]
        try:
            answers = await self._jobs.complete_many(items)
        except ValidationError as error:  # one of the results is too large: it must not hold up the others
            if len(batch) > 1:
                return await self._apart(batch)
            batch[0].action = BuryAction(f"{error}. The work of the job was done, so it does not run again")
            return await self._report(batch[0])
        except EchoMQError as error:
            if not _is_about_items(error):
                return self._ledger.record_send_failure(batch, error)
            if len(batch) == 1:
                return self._refuse(batch[0], error)
            self._ledger.record_split(batch, error)
            return await self._apart(batch)
        done = [ending for ending, answer in zip(batch, answers, strict=True) if isinstance(answer, Completed)]
        self._ledger.record_completed(done)
        if len(done) < len(batch):
            for ending, answer in zip(batch, answers, strict=True):
                if not isinstance(answer, Completed):
                    self._ledger.record(ending, answer)
        return []

    async def _apart(self, batch: list[PendingAck]) -> list[PendingAck]:
        middle = len(batch) // 2
        return _joined(await asyncio.gather(self._complete(batch[:middle]), self._complete(batch[middle:])))

    async def _report(self, ending: PendingAck) -> list[PendingAck]:
        try:
            self._ledger.record(ending, await send_ack(self._jobs, ending))
        except EchoMQError as error:
            return (
                self._refuse(ending, error)
                if _is_about_items(error)
                else self._ledger.record_send_failure([ending], error)
            )
        return []

    def _refuse(self, ending: PendingAck, error: EchoMQError) -> list[PendingAck]:
        """Note what the server refused alone. A broken row is final; anything else is told again, apart from others."""
        if _is_broken_row(error):
            self._ledger.record(ending, Corrupt(ending.job.job_id))
            return []
        wait_ms = backoff_delay_ms(ending.rejections, self._dice, initial_ms=50, max_ms=_WAIT_MAX_MS)
        ending.rejections += 1
        self._sending -= 1
        self._ledger.record_rejection(ending, error, retry_in_ms=wait_ms)
        loop = asyncio.get_running_loop()
        self._refused[ending] = loop.call_later(wait_ms / 1000, self._tell_again, ending)
        return []

    def _tell_again(self, ending: PendingAck) -> None:
        del self._refused[ending]
        self.add(ending)


async def send_ack(jobs: AsyncJobs, ending: PendingAck) -> AckVerdict:
    """Tell one ending, by the call of its kind, and return the answer. Raises what that call raises."""
    job, token, what = ending.job.job_id, ending.job.token, ending.action
    match what:
        case RetryAction(delay_ms, max_attempts, error):
            return await jobs.retry(job, token, delay_ms=delay_ms, max_attempts=max_attempts, error=error)
        case ReleaseAction():
            return await jobs.release(job, token, not_started=ending.job.never_ran)
        case DeferAction(delay_ms, unknown):
            return await jobs.delay(job, token, delay_ms=delay_ms, uncounted=True, unknown_deferrals=unknown)
        case BuryAction(error):
            return await jobs.bury(job, token, error=error)
        case Completion():
            (answer,) = await jobs.complete_many([what])
            return answer
        case _:
            assert_never(what)


def _is_about_items(error: EchoMQError) -> bool:
    """Say whether one of the items may be why the server refused them all."""
    if isinstance(error, OutOfMemoryError | ReadOnlyError | ServerLoadingError | NoPermissionError):
        return False
    return isinstance(error, UnexpectedReplyError) or (
        isinstance(error, ServerError) and error.code not in _SERVERS_OWN
    )


def _is_broken_row(error: EchoMQError) -> bool:
    """Say whether a transition of one job was refused because its row is no hash (docs/wire.md, rule 3)."""
    return isinstance(error, WrongTypeError) and error.reply.startswith("WRONGTYPE the row of ")


def _joined(parts: Iterable[list[PendingAck]]) -> list[PendingAck]:
    return [ending for part in parts for ending in part]
