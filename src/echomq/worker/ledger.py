"""What is noted about each ending: the counters, the log line, the hold, and whoever else wants to know."""

import logging
from collections.abc import Callable, Sequence
from typing import assert_never

from msgspec import Struct

from echomq.counted import pluralize
from echomq.deaths import CANCELLED, parse_dead_reason
from echomq.errors import ConnectionFailedError, EchoMQError, ServerError
from echomq.ids import JobId
from echomq.records import Completed, Completion, Corrupt, Dead, Delayed, Gone, Released, Scheduled, Stale
from echomq.worker.counts import WorkerStats
from echomq.worker.hold import ActiveJob, ActiveJobSet
from echomq.worker.log import COMPLETED_LOG, LOG, log_with_trace
from echomq.worker.repeats import LogThrottle
from echomq.worker.verdict import BuryAction, DeferAction, ReleaseAction, RetryAction

__all__ = ["AckRecorder", "AckVerdict", "PendingAck"]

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
                COMPLETED_LOG.debug("queue %s: %r is done", self._queue, ending.job)
            if self.on_acked is not None:
                self.on_acked(ending, Completed(ending.job.job_id))

    def record(self, ending: PendingAck, answer: AckVerdict) -> None:
        """Note the server's answer to an ending."""
        queue, hold = self._queue, ending.job
        ending.is_recorded = True
        self._holds.discard([hold])
        match answer:
            case Completed():
                self._counts.completed += 1
                COMPLETED_LOG.debug("queue %s: %r is done", queue, hold)
            case Scheduled():
                self._counts.retried += 1
                delay_ms, (why, trace) = _delay_ms(ending), _error_of(ending)
                if trace:
                    LOG.debug("%r: %s\n%s", hold, why, trace)
                LOG.warning("queue %s: %r failed and runs again in %d ms: %s", queue, hold, delay_ms, why)
                self._on_scheduled(hold.job_id, delay_ms)
            case Dead():
                self._counts.dead += 1
                self._note_death(ending, *_error_of(ending))
            case Delayed():
                self._counts.postponed += 1
                assert isinstance(ending.action, DeferAction)
                delay_ms = ending.action.delay_ms
                LOG.info("queue %s: %r runs again in %d ms, the attempt is not spent", queue, hold, delay_ms)
                self._on_scheduled(hold.job_id, delay_ms)
            case Released():
                self._counts.released += 1
                LOG.info("queue %s: %r was handed back, the attempt is not spent", queue, hold)
            case Stale() | Gone():
                self._note_refused(ending, answer)
            case Corrupt():
                self._counts.broken += 1
                LOG.error("queue %s: the row of %r is no job's: `remove` clears it away", queue, hold)
            case _:
                assert_never(answer)
        if self.on_acked is not None:
            self.on_acked(ending, answer)

    def _note_death(self, ending: PendingAck, error: str, trace: str) -> None:
        death = parse_dead_reason(error) if isinstance(ending.action, BuryAction) else None
        if death is not None:
            level = logging.INFO if death.kind == CANCELLED else logging.WARNING
            LOG.log(level, "queue %s: %s %s: %s", self._queue, ending.job.job_id, death.summary, death.detail)
            return
        why = "whatever attempts are left" if isinstance(ending.action, BuryAction) else "no attempt is left"
        line = "queue %s: %r failed and is dead, %s: %s"
        log_with_trace(logging.ERROR, trace, line, self._queue, ending.job, why, error)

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


def _error_of(ending: PendingAck) -> tuple[str, str]:
    """Return the first line of an attempt's error, and what follows it: notes and the traceback."""
    assert isinstance(ending.action, RetryAction | BuryAction)
    first, _, rest = ending.action.error.partition("\n")
    return first, rest
