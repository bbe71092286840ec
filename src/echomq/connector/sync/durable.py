"""A synchronous connection that confirms its writes, and the batching that lets threads share a wait.

`echomq.connector.durability` describes the steps.
"""

import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from echomq._utils.locks import NonReentrantLock
from echomq.connector.dispatch import AnyCall
from echomq.connector.durability import (
    MAY_READ_POLICY,
    DurableOptions,
    barrier_call,
    check_available,
    check_confirmed,
    check_policy,
    needs_barrier,
    policy_call,
    unconfirmed_error,
    wait_call,
)
from echomq.connector.options import Durability
from echomq.connector.sync.connection import StaleConnectionError, SyncConnection
from echomq.errors import DisconnectedError, EchoMQError, OutcomeUnknownError
from echomq.protocol.call import Call, ErrorReply, Reply

__all__ = ["GroupCommit", "SyncDurableConnection"]

T = TypeVar("T")


class SyncDurableConnection(SyncConnection):
    """Ends every exchange with `WAIT` or `WAITAOF`."""

    _is_available = False

    def exchange(
        self, calls: Sequence[AnyCall], deadline: float, timeout_s: float, *, is_raw: bool, asking: bool = False
    ) -> list[Reply | EchoMQError]:
        """Like `SyncConnection.exchange`, but a call that is not confirmed gets an `OutcomeUnknownError`."""
        if is_raw:
            return super().exchange(calls, deadline, timeout_s, is_raw=True, asking=asking)
        assert isinstance(self._options, DurableOptions)
        durability = self._options.durability
        if not self._is_available:
            reads_policy = durability.level == "fsync" and self._run_raw([MAY_READ_POLICY], timeout_s) == [1]
            checks = [policy_call(self._options)] if reads_policy else []
            *policy, reply = self._run_raw([*checks, wait_call(durability)], timeout_s)
            if isinstance(reply, EchoMQError):
                reason = reply.reason if isinstance(reply, OutcomeUnknownError) else str(reply)
                raise StaleConnectionError(DisconnectedError(reason))
            unavailable_error = check_available(durability, reply, str(self.address))
            if policy and unavailable_error is None:
                unavailable_error = check_policy(policy[0], str(self.address))
            if unavailable_error is not None:
                return [unavailable_error] * len(calls)
            self._is_available = check_confirmed(durability, reply) is None
        results = super().exchange(calls, deadline, timeout_s, is_raw=False, asking=asking)
        error_replies = list(self.error_replies)
        self._confirm(durability, calls, results, timeout_s)
        self.error_replies = error_replies + [reply for reply in self.error_replies if reply not in error_replies]
        return results

    def _confirm(
        self, durability: Durability, calls: Sequence[AnyCall], results: list[Reply | EchoMQError], timeout_s: float
    ) -> None:
        """Wait for the calls that have run, and replace the results of those that are not confirmed."""
        ran = [index for index, result in enumerate(results) if not isinstance(result, ErrorReply | EchoMQError)]
        if not ran:
            return
        no_ops = [index for index in ran if needs_barrier(calls[index], results[index])]
        barrier = [barrier_call(calls[index]) for index in no_ops[-1:]]
        *barrier_replies, reply = self._run_raw([*barrier, wait_call(durability)], timeout_s)
        problem = reply.reason if isinstance(reply, OutcomeUnknownError) else check_confirmed(durability, reply)
        self._is_available = problem is None
        if problem is not None:
            for index in ran:
                results[index] = unconfirmed_error(calls[index], problem)
        elif barrier_replies != [b"OK"]:
            for index in no_ops:
                results[index] = unconfirmed_error(calls[index], f"it could not be confirmed ({barrier_replies[0]})")

    def _run_raw(self, calls: Sequence[AnyCall], timeout_s: float) -> list[Reply | EchoMQError]:
        """Run raw commands with a deadline of their own, and return any error instead of raising it."""
        try:
            return super().exchange(calls, time.monotonic() + timeout_s, timeout_s, is_raw=True)
        except (StaleConnectionError, EchoMQError) as error:
            return [DisconnectedError(str(error))] * len(calls)


class _Group:
    """Calls that are sent together, by whichever of their threads first gets `lock`."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.calls: list[AnyCall] = []
        self.results: list[Any] | None = None


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.guard = NonReentrantLock()


class GroupCommit:
    """Collects the calls that threads make while an exchange is in progress, and sends them as the next one.

    Every lock is taken by a `with` statement, so an exception from a signal handler cannot strand the other threads.
    """

    def __init__(self, run_all: Callable[[Sequence[AnyCall]], list[Any]]) -> None:
        self._run_all = run_all
        self._open = _Group()
        self._open_lock = threading.Lock()
        self._send_lock = threading.Lock()
        self._thread = _ThreadState()

    def run_all(self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        """Return a verdict or an exception for each call, in order."""
        with self._thread.guard:
            with self._open_lock:
                group, start = self._open, len(self._open.calls)
                group.calls += calls
            with group.lock:
                if group is self._open:
                    self._send(group)
        if group.results is None:
            return [unconfirmed_error(call, "the thread that sent it was interrupted") for call in calls]
        return group.results[start : start + len(calls)]

    def _send(self, group: _Group) -> None:
        with self._send_lock:
            with self._open_lock:
                self._open = _Group()
            try:
                group.results = self._run_all(group.calls)
            except EchoMQError as error:
                group.results = [error] * len(group.calls)
