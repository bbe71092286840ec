"""A synchronous connection for the "fsync" and "replicated" levels, and batching that lets threads share a round trip.

An *exchange* sends some calls in one pipeline and reads their replies. At these two durability levels, a write only
succeeds once `WAITAOF` or `WAIT` has confirmed that it is on disk or on the replicas. `SyncDurableConnection` sends the
commands that its `Confirmer` (`connector/durability.py`) chooses for that.

`SyncConnector` uses `GroupCommit` for writes at every level. If ten threads enqueue while one exchange is in progress,
their ten calls become the next exchange, and share one round trip and one confirmation.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import describe_cause
from echomq._utils.locks import NonReentrantLock
from echomq.connector.dispatch import AnyCall
from echomq.connector.durability import Confirmer, Steps, needs_wait
from echomq.connector.sync.connection import StaleConnectionError, SyncConnection
from echomq.errors import ConnectionFailedError, DisconnectedError, EchoMQError, OutcomeUnknownError
from echomq.protocol.call import Call, Reply

_NO_REPLY: Final = (ConnectionFailedError, OutcomeUnknownError)  # Building a union for each call would be slow.


class SyncDurableConnection(SyncConnection):
    """Ends every exchange with `WAIT` or `WAITAOF`."""

    def __init__(self, *args: Any, confirmer: Confirmer) -> None:
        super().__init__(*args)
        self._confirmer = confirmer

    def exchange(
        self, calls: Sequence[AnyCall], deadline: float, timeout_s: float, *, is_raw: bool, asking: bool = False
    ) -> list[Reply | EchoMQError]:
        """Like `SyncConnection.exchange`, but a call that is not confirmed gets an `OutcomeUnknownError`."""
        if is_raw:
            return super().exchange(calls, deadline, timeout_s, is_raw=True, asking=asking)
        if not self._confirmer.is_available:
            unavailable_error, last_reply = self._run_steps(self._confirmer.check(), timeout_s)
            # The connection failed during the check. No call has been sent, so the connector can retry on a new one.
            if isinstance(last_reply, EchoMQError):
                raise StaleConnectionError(DisconnectedError(describe_cause(last_reply)))
            if unavailable_error is not None:
                return [unavailable_error] * len(calls)
        results = super().exchange(calls, deadline, timeout_s, is_raw=False, asking=asking)
        if ran := [index for index, result in enumerate(results) if needs_wait(calls[index], result)]:
            # The confirmation is another exchange, which resets `error_replies`. The connector needs both sets.
            error_replies = list(self.error_replies)
            confirmation, _ = self._run_steps(self._confirmer.confirm((calls[i], results[i]) for i in ran), timeout_s)
            self.error_replies = error_replies + [reply for reply in self.error_replies if reply not in error_replies]
            for index in ran:
                results[index] = confirmation.error_for(calls[index], results[index]) or results[index]
        return results

    def _run_steps[T](self, steps: Steps[T], timeout_s: float) -> tuple[T, Reply]:
        """Return the result of the steps, and the last reply or connection error."""
        commands = next(steps)
        while True:
            if self._confirmer.needs_refresh and self._is_replaced is not None:
                with suppress(EchoMQError):  # The confirmer reads the outcome from the router.
                    self._is_replaced()
            replies = self._run_raw(commands, timeout_s)
            try:
                commands = steps.send(replies)
            except StopIteration as stop:
                return stop.value, replies[-1]

    def _run_raw(self, calls: Sequence[AnyCall], timeout_s: float) -> list[Reply | EchoMQError]:
        """Run raw commands with a deadline of their own, and return any error instead of raising it."""
        try:
            return super().exchange(calls, SYSTEM_CLOCK.monotonic() + timeout_s, timeout_s, is_raw=True)
        except (StaleConnectionError, EchoMQError) as error:
            return [DisconnectedError(str(error))] * len(calls)


class _Group:
    """Calls that are sent together, by whichever of their threads first gets `lock`."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.calls: list[AnyCall] = []
        self.opened_at = 0.0
        self.results: list[Any] | EchoMQError | None = None

    @property
    def has_failed(self) -> bool:
        """Whether the last call got no reply."""
        last = self.results[-1] if isinstance(self.results, list) else self.results
        return isinstance(last, _NO_REPLY)


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.guard = NonReentrantLock()


class GroupCommit:
    """Collects the calls that threads make while an exchange is in progress, and sends them as the next one.

    Every lock is taken by a `with` statement, so an exception from a signal handler cannot strand the other threads.

    Args:
        run_all: Sends calls. Its second argument is the number of seconds to deduct from their timeout, which is
            normally 0. If the previous exchange failed, it is the time that the calls have waited for that exchange, so
            that an outage does not cost them two timeouts.
    """

    def __init__(self, run_all: Callable[[Sequence[AnyCall], float], list[Any]]) -> None:
        self._run_all = run_all
        self._has_failed = False
        self._open = _Group()
        self._open_lock = threading.Lock()
        self._send_lock = threading.Lock()
        self._thread = _ThreadState()

    def run_all[T](self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        """Return a decoded reply or an exception for each call, in order. Raises if none of the group was executed."""
        # The guard raises if a signal handler makes a call while its thread is in here, which would deadlock.
        with self._thread.guard:
            with self._open_lock:
                group, start = self._open, len(self._open.calls)
                group.calls += calls
                group.opened_at = group.opened_at or SYSTEM_CLOCK.monotonic()
            # The first thread to get this lock sends the group. The other threads wait here until it has finished.
            with group.lock:
                if group is self._open:
                    self._send(group)
        if group.results is None:
            reason = "the thread that sent it was interrupted"
            return [
                OutcomeUnknownError(call.description, idempotent=call.transition.idempotent, reason=reason)
                for call in calls
            ]
        if isinstance(group.results, EchoMQError):
            raise group.results
        return group.results[start : start + len(calls)]

    def _send(self, group: _Group) -> None:
        # While this thread waits for the previous exchange, the group stays open and other threads add their calls.
        with self._send_lock:
            with self._open_lock:
                self._open = _Group()
            waited_s = SYSTEM_CLOCK.monotonic() - group.opened_at if self._has_failed else 0
            try:
                group.results = self._run_all(group.calls, waited_s)
            except EchoMQError as error:
                group.results = error
            self._has_failed = group.has_failed
