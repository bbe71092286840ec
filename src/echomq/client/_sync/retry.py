# Generated from client/_async/retry.py by tools/generate_sync.py. Do not edit.
"""Send the calls that need a retry, a durability level or the registration of their queue.

The session picks the method by the transition of a call, or of the first call in a pipeline:

    Transition            Method                 Retried       Confirmed        Registers the queue
    stores jobs           run, run_all           yes           yes              yes
    stores workflows      run_workflow_writes    submissions   yes              yes
    `pump`                run_pumps              no            with messages    no
    stores settings       run_setting(s)         no            no               yes

An enqueue that was not executed is simply sent again. After a lost reply, the jobs are looked up first and only the
missing ones are sent, because the server accepts an id again once its job has completed.
"""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from typing import Any, Final, Protocol, TypeVar

from msgspec import Struct

from echomq._utils.backoff import backoff_delay_ms
from echomq._utils.clock import SYSTEM_RANDOM
from echomq._utils.log_throttle import LogThrottle
from echomq.client.connections import ServerAddress, SyncConnectionManager
from echomq.client.node_lease import CLUSTER_LEASE_TIMEOUT_MS, LeaseUnreachableError
from echomq.client.registrar import QueueRegistrar
from echomq.connector.handshake import ServerNotReadyError
from echomq.errors import (
    ConnectTimeoutError,
    DisconnectedError,
    EchoMQError,
    OutcomeUnknownError,
    OverloadedError,
    ReadOnlyError,
)
from echomq.protocol import Duplicate, Finished, Gone, StoredJob
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import ENQUEUE_UNIQUE, jobs_in, select_jobs, verdict_for
from echomq.protocol.keys import QueueKeys
from echomq.protocol.monitoring.calls import register_queues
from echomq.protocol.queries.calls import get_job
from echomq.protocol.results.calls import get_result
from echomq.protocol.sizes import MAX_BATCH_SIZE, select_batch_error
from echomq.protocol.workflows.calls import DELIVER
from echomq.protocol.workflows.records import Pumped

__all__ = ["SyncEnqueueExecutor"]

T = TypeVar("T")

_INITIAL_DELAY_MS: Final = 25
_MAX_DELAY_MS: Final = 250

_log: Final = logging.getLogger("echomq.connector")


class _Writer(Protocol):
    def run(self, call: Call[T]) -> T: ...

    def run_all(self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]: ...


class _Presence(Enum):
    """What the server has under a job id."""

    MISSING = auto()
    SAME_JOB = auto()  # The same payload, or a finished job, whose payload cannot be compared.
    OTHER_JOB = auto()


class _Enqueue(Struct):
    """An enqueue call and its latest verdict or error. `unconfirmed` is the error of the last try that may have run."""

    call: Call[Any]
    result: object
    unconfirmed: OutcomeUnknownError | None = None

    def outcome(self) -> Any:
        """Return the verdict or the final error, which is `OutcomeUnknownError` if any try may have run."""
        error = self.result
        if (
            self.unconfirmed is not None
            and isinstance(error, EchoMQError)
            and not isinstance(error, OutcomeUnknownError)
        ):
            reason = f"{self.unconfirmed.reason}, and the last retry failed ({str(error).rstrip('.')})"
            error = OutcomeUnknownError(self.call.description, idempotent=True, reason=reason)
            error.__cause__ = self.result if isinstance(self.result, EchoMQError) else None
        elif isinstance(error, OutcomeUnknownError) and error.operation != self.call.description:  # From a lookup.
            error = type(error)(self.call.description, idempotent=True, reason=error.reason)
        if isinstance(error, OutcomeUnknownError) and not self.call.transition.more_args:
            error.job_id = str(self.call.subject)
        return error


class SyncEnqueueExecutor:
    """Runs the calls of an enqueue, and retries them for up to `timeout_s` after the first try began.

    Args:
        address: The server.
        connections: Runs the calls that need no confirmation.
        writer: Runs calls at the application's durability level.
        registrar: Decides when a call also has to register its queue.
        sleep: Sleeps for a number of seconds.
        timeout_s: No retry starts later than this. 0 disables retries.
    """

    def __init__(
        self,
        address: ServerAddress,
        connections: SyncConnectionManager,
        writer: _Writer,
        registrar: QueueRegistrar,
        sleep: Callable[[float], None],
        *,
        timeout_s: float,
    ) -> None:
        self._address = address
        self._connections = connections
        self._writer = writer
        self._registrar = registrar
        self._sleep = sleep
        self._timeout_s = timeout_s
        self._log_throttle = LogThrottle(initial=5, maximum=60)

    def run(self, call: Call[T]) -> T:
        """Run an enqueue call. A job that an earlier try has created is reported as new."""
        started = time.monotonic()
        try:
            if self._registrar.is_due(call, started):
                verdict = _unwrap(self._send(self._writer, [call]))
            else:
                verdict = self._writer.run(call)
        except EchoMQError as error:
            first_error = error
        else:
            self._address.was_reached = True
            return verdict
        return _unwrap(self._retry_failed([call], [first_error], started))

    def run_all(self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        """Pipeline enqueue calls and return a verdict or an exception for each, in order."""
        started = time.monotonic()
        results = self._send(self._writer, calls)
        if select_batch_error(results) is None:
            self._address.was_reached = True
            return results
        return self._retry_failed(calls, results, started)

    def run_settings(self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        """Pipeline calls that store settings or schedules, and register their queues. They are not retried."""
        return self._send(self._connections, calls)

    def run_setting(self, call: Call[T]) -> T:
        """Like `run_settings`, for one call."""
        return _unwrap(self.run_settings([call]))

    def run_workflow_writes(self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        """Pipeline calls that store workflows or their jobs at the durability level, and register their queues.

        A submission is simply sent again after a transient error. A delivery is left to the next pump.
        """
        results = self._send(self._writer, calls)
        for delay_s in () if calls[0].transition is DELIVER else self._delays(time.monotonic()):
            if not self._should_retry(error := select_batch_error(results)):
                break
            self._log_retry(error)
            self._sleep(delay_s)
            self._registrar.reset()
            results = self._send(self._writer, calls)
        self._address.was_reached |= select_batch_error(results) is None
        return results

    def run_pumps(self, calls: Sequence[Call[Any]]) -> list[Any]:
        """Pipeline pumps, and repeat at the durability level those that have messages for other shards.

        If a failover undid a message that had been delivered, its shard would release the step again, or give the
        number to a different message, which the target would ignore. Other pumps need not wait for a confirmation.
        """
        results = self._connections.run_all(calls)
        if self._writer is self._connections:
            return results
        sending = {i: result for i, result in enumerate(results) if isinstance(result, Pumped) and result.batches}
        confirmed = _run_all(self._writer, [calls[index] for index in sending])
        for (index, first), second in zip(sending.items(), confirmed, strict=True):
            results[index] = second
            if isinstance(second, Pumped):
                results[index] = Pumped(first.count + second.count, second.more, second.batches)
        return results

    def lease_node_id(self, call: Call[T]) -> T:
        """Run a request for a node id.

        Raises:
            LeaseUnreachableError: The cluster node that grants leases does not reply, but others may.
        """
        if len(self.retry(self._connections.primaries)) == 1:
            verdict = self.retry(lambda: self._connections.run(call))
            self._address.was_reached = True
            return verdict
        self._address.was_reached = True
        try:
            return self._connections.run_within(call, CLUSTER_LEASE_TIMEOUT_MS)
        except EchoMQError as error:
            if not _is_transient(error):
                raise
            raise LeaseUnreachableError(str(error)) from error

    def retry(self, operation: Callable[[], T]) -> T:
        """Run an operation that an enqueue depends on and that is safe to retry."""
        delays = self._delays(time.monotonic())
        while True:
            try:
                result = operation()
            except EchoMQError as error:
                if not self._should_retry(error) or (delay_s := next(delays, None)) is None:
                    raise
                self._log_retry(error)
            else:
                return result
            self._sleep(delay_s)

    def _send(self, runner: _Writer, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        """Pipeline calls, and register their queues if that is due. The registration never affects the results."""
        registrar = self._registrar
        if not (queues := registrar.take_due(calls)):
            return _run_all(runner, calls)
        if not (registrar.is_single_node or self._connections.is_single_node):
            results = _run_all(runner, calls)
            registrar.register_in_background(queues)
            return results
        registrar.is_single_node = True  # Other event loops need not find that out again.
        pipeline: list[Call[Any]] = [*calls, register_queues(queues)]
        results = _run_all(runner, pipeline)
        registrar.record_result(queues, results.pop())
        return results

    def _retry_failed(
        self, calls: Sequence[Call[T]], results: Sequence[T | EchoMQError], started: float
    ) -> list[T | EchoMQError]:
        enqueues = [_Enqueue(call, result) for call, result in zip(calls, results, strict=True)]
        for delay_s in self._delays(started):
            failed = [enqueue for enqueue in enqueues if self._should_retry(enqueue.result)]
            if not failed:
                break
            self._log_retry(failed[0].result)
            for enqueue in failed:
                if isinstance(enqueue.result, OutcomeUnknownError):
                    enqueue.unconfirmed = enqueue.result
            self._sleep(delay_s)
            self._registrar.reset()  # The server may come back without its data.
            self._resend([enqueue for enqueue in failed if enqueue.unconfirmed is None])
            self._resend_missing([enqueue for enqueue in failed if enqueue.unconfirmed is not None])
        return [enqueue.outcome() for enqueue in enqueues]

    def _resend(self, enqueues: Sequence[_Enqueue]) -> None:
        results = self._send(self._writer, [enqueue.call for enqueue in enqueues])
        for enqueue, result in zip(enqueues, results, strict=True):
            enqueue.result = result

    def _resend_missing(self, enqueues: Sequence[_Enqueue]) -> None:
        """Look up the jobs of calls that may have run, and resend those that the server does not have."""
        try:
            by_call = self._look_up([enqueue.call for enqueue in enqueues])
        except EchoMQError as error:
            for enqueue in enqueues:
                enqueue.result = error
            return
        resent: list[_Enqueue] = []
        calls: list[Call[Any]] = []
        for enqueue, presences in zip(enqueues, by_call, strict=True):
            # If a missing job turns out to be a duplicate, the first copy has only just arrived.
            enqueue.result = verdict_for(enqueue.call, [found is not _Presence.OTHER_JOB for found in presences])
            if _Presence.MISSING in presences:
                resent.append(enqueue)
                calls.append(select_jobs(enqueue.call, [found is _Presence.MISSING for found in presences]))
        for enqueue, result in zip(resent, self._send(self._writer, calls), strict=True):
            if isinstance(result, EchoMQError) or _is_held_by_other_job(enqueue.call, result):
                enqueue.result = result

    def _look_up(self, calls: Sequence[Call[Any]]) -> list[list[_Presence]]:
        """Return what the server has under the id of each job, grouped by call."""
        jobs_by_call = [(QueueKeys.from_key(call.keys[0]), jobs_in(call)) for call in calls]
        jobs = [(keys, job_id, payload) for keys, sent in jobs_by_call for job_id, payload in sent]
        presences: list[_Presence] = []
        for start in range(0, len(jobs), MAX_BATCH_SIZE):
            batch = jobs[start : start + MAX_BATCH_SIZE]
            # The writer confirms what it reads, so a job that is found is as durable as one that is written.
            states = _run_or_raise(self._writer, [get_result(keys, job_id) for keys, job_id, _ in batch])
            unfinished = [job for job, state in zip(batch, states, strict=True) if type(state) not in (Finished, Gone)]
            rows = iter(_run_or_raise(self._connections, [get_job(keys, id_) for keys, id_, _ in unfinished]))
            for (_, _, payload), state in zip(batch, states, strict=True):
                if isinstance(state, Gone):
                    presences.append(_Presence.MISSING)
                else:
                    row = None if isinstance(state, Finished) else next(rows)
                    # A duplicate may have replaced the payload of a debounced job.
                    is_other = isinstance(row, StoredJob) and row.payload != payload and not row.duplicates
                    presences.append(_Presence.OTHER_JOB if is_other else _Presence.SAME_JOB)
        remaining = iter(presences)
        return [[next(remaining) for _ in sent] for _, sent in jobs_by_call]

    def _log_retry(self, error: object) -> None:
        """Explain why callers are waiting, without logging a warning for each of them."""
        level = logging.WARNING if self._log_throttle.should_log(now=int(time.monotonic())) else logging.DEBUG
        _log.log(level, "Enqueue failed, retrying for up to %gs: %s", self._timeout_s, error)

    def _delays(self, started: float) -> Iterator[float]:
        """Yield the pause before each retry, in seconds, for as long as there is time left."""
        attempt = 0
        while (remaining_s := started + self._timeout_s - time.monotonic()) > 0:
            delay_ms = backoff_delay_ms(attempt, SYSTEM_RANDOM, initial_ms=_INITIAL_DELAY_MS, max_ms=_MAX_DELAY_MS)
            yield min(delay_ms / 1000, remaining_s)
            attempt += 1

    def _should_retry(self, result: object) -> bool:
        """Return whether a result is a transient error from a server that is known to exist. Updates `was_reached`."""
        if not isinstance(result, EchoMQError) or not _is_transient(result):
            return False
        if type(result) in (DisconnectedError, ConnectTimeoutError):
            is_starting = isinstance(result.__cause__, ServerNotReadyError)
            self._address.was_reached |= is_starting or self._connections.has_reached_server
        elif not isinstance(result, ReadOnlyError):  # The URL may be that of a replica.
            self._address.was_reached = True
        return self._address.was_reached


def _unwrap(results: Sequence[T | EchoMQError]) -> T:
    (result,) = results
    if isinstance(result, EchoMQError):
        raise result
    return result


def _is_held_by_other_job(call: Call[Any], verdict: object) -> bool:
    return call.transition is ENQUEUE_UNIQUE and isinstance(verdict, Duplicate) and verdict.job_id != call.subject


def _is_transient(error: EchoMQError) -> bool:
    return error.is_transient and not isinstance(error, OverloadedError)


def _run_all(runner: _Writer, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
    try:
        return runner.run_all(calls) if calls else []
    except EchoMQError as error:
        return [error] * len(calls)


def _run_or_raise(runner: _Writer, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
    results = _run_all(runner, calls)
    if (error := select_batch_error(results)) is not None:
        raise error
    return results
