"""Decides when a queue's writes have been failing for so long that the worker is not ready. No I/O.

A server can answer reads and still reject writes, for example if it has become a replica or its disk is full. The
worker records the results of its writes here, and its health check calls `describe`. Once writes have been failing for
more than 20 seconds, the worker reports that it is not ready.

Each kind of write is tracked separately, because one kind can succeed while another fails. For example, lease renewals
do not wait for replicas, and have their own connection. A read, or a claim that finds no job, does not count as a
success.

The worker may never repeat a failed write, as when another worker empties the queue. To notice the recovery anyway, a
`WriteProbe` keeps sending test writes until no failure is left.
"""

import asyncio
from typing import Final, Literal, NamedTuple

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq._utils.errors import UnconfirmedError, describe_cause
from echomq.errors import DurabilityError, EchoMQError, ServerError

type WriteKind = Literal["claims", "job starts", "lease renewals", "acknowledgements", "test writes"]

_MAX_FAILING_MS: Final = 20_000
"""Every process follows a failover within this time, so failures that last longer have another cause."""

_MAX_RETRY_GAP_MS: Final = 10_000  # Longer than the backoff and the default reply timeout of any kind of write.

_CURES: Final = {
    "READONLY": "Promote a replica, or point the worker's URL at the primary.",
    "NOREPLICAS": "Restore the replicas, or lower min-replicas-to-write.",
    "MISCONF": "Check the server log for a full disk or a permission error.",
    "NOPERM": "Give the worker's user the permissions that `echomq acl worker` prints.",
}


class _Failure(NamedTuple):
    first_ms: int
    last_ms: int
    explanation: str


class WriteFailures:
    """The current failures of one queue's writes. Only the worker's event loop may change them.

    Attributes:
        failing: The kinds of write that failed the last time. Hot paths skip `record_success` while it is empty.
        needs_probe: Set while there is a reason to doubt that the server accepts writes.
    """

    def __init__(self, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self.failing: dict[WriteKind, _Failure] = {}
        self.needs_probe = asyncio.Event()

    def record_failure(self, kind: WriteKind, error: EchoMQError) -> None:
        """Record that a write was rejected, got no reply or was not confirmed."""
        now_ms = self._clock.monotonic_ms()
        first_ms = self.failing[kind].first_ms if kind in self.failing else now_ms
        self.failing[kind] = _Failure(first_ms, now_ms, _explain(error))
        self.needs_probe.set()

    def record_success(self, kind: WriteKind) -> None:
        """Record that a write has succeeded."""
        self.failing.pop(kind, None)

    def record_probe(self, error: EchoMQError | None) -> None:
        """Record the result of a test write, and forget the failures that are over."""
        if error is not None:
            self.record_failure("test writes", error)
        elif "test writes" in self.failing:
            self.failing.clear()  # The server has recovered.
        # A test write can succeed while a real write fails, for example if an ACL denies only one command. Such a
        # failure only counts as over once it has not recurred for `_MAX_RETRY_GAP_MS`.
        cutoff_ms = self._clock.monotonic_ms() - _MAX_RETRY_GAP_MS
        self.failing = {kind: failure for kind, failure in self.failing.items() if failure.last_ms >= cutoff_ms}
        if not self.failing:
            self.needs_probe.clear()

    def describe(self, queue: str) -> str | None:
        """Return which writes have been failing for too long, with the cause and the cure, or None. Thread-safe."""
        for kind, failure in self.failing.copy().items():
            if (failing_ms := failure.last_ms - failure.first_ms) > _MAX_FAILING_MS:
                subject = f"{kind.capitalize()} on queue {queue}"
                return f"{subject} have been failing for {failing_ms // 1000}s: {failure.explanation}"
        return None


def _explain(error: EchoMQError) -> str:
    if isinstance(error, ServerError) and error.code in _CURES:
        return f"{error.reply.rstrip('.')}. {_CURES[error.code]}"
    if isinstance(error, UnconfirmedError):
        return f"{error.reason.rstrip('.')}. Check the server's replicas and its disk."
    if isinstance(error, DurabilityError):
        return f"{error.reason}."  # It includes advice.
    if isinstance(error, ServerError):
        return str(error)  # It includes advice.
    cause = describe_cause(error)
    return f"{cause.rstrip('.')}. Check that the server is running, is not paused and can be reached from the worker."
