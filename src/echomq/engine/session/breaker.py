"""A circuit breaker for enqueues, so that an outage does not hold every web request for the whole retry timeout.

The breaker opens when an enqueue has used up its retries. While it is open, each later enqueue calls `check` before it
sends anything. `check` waits briefly for a *probe*: a test write that runs in a background thread and that concurrent
callers share. If the probe succeeds, the enqueue goes ahead. Otherwise the enqueue fails without retries.

Each queue has its own probe, because in a cluster the nodes of other queues may be working.
"""

import os
import threading
from collections.abc import Callable
from typing import Final

from msgspec import Struct, field

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import OverloadedError
from echomq.errors import DisconnectedError, EchoMQError
from echomq.protocol.keys import QueueKeys

_PROBE_WAIT_S: Final = 0.5
"""How long after the start of a probe callers wait for it. The probe continues after they have given up."""

_MAX_AGE_S: Final = 30.0
"""If the last failure is older than this, the server may well be back, so callers wait until the probe has ended."""


class _Probe(Struct):
    started_at: float
    has_ended: threading.Event = field(default_factory=threading.Event)
    admits_calls: bool = False


def _identify(keys: QueueKeys | None) -> bytes:
    return b"" if keys is None else keys.base


def is_outage(error: EchoMQError) -> bool:
    """Return whether an error is worth retrying an enqueue for. Any other error fails the enqueue at once."""
    return error.is_transient and not isinstance(error, OverloadedError)


class CircuitBreaker:
    """Opens when an enqueue has given up on the server, and closes once a write succeeds. Thread-safe.

    Its methods take the keys of the queue that an operation writes to, or None if there is none.

    Args:
        try_write: Makes a write that changes nothing, and raises if it fails. Returns whether its success shows that
            all queues are writable, which closes the breaker.

    Attributes:
        failure: The message of the error that opened the breaker, or None while the breaker is closed.
    """

    def __init__(self, try_write: Callable[[QueueKeys | None], bool]) -> None:
        self.failure: str | None = None
        self._try_write = try_write
        self._failed_at = 0.0
        self._failed_queue = b""
        self._probes: dict[tuple[int, bytes], _Probe] = {}  # By process id and queue. Threads do not survive a fork.

    def record_failure(self, error: EchoMQError, keys: QueueKeys | None) -> None:
        """Open the breaker if an operation has ended, after all its retries, in an outage."""
        if is_outage(error):
            self._probes, self._failed_queue = {}, _identify(keys)
            self._failed_at, self.failure = SYSTEM_CLOCK.monotonic(), str(error)

    def record_write(self, keys: QueueKeys | None) -> None:
        """Close the breaker after a successful write, unless it was opened by a write to another queue."""
        if self._failed_queue in (b"", _identify(keys)):
            self.failure = None

    def check(self, keys: QueueKeys | None = None) -> None:
        """Raise `DisconnectedError` if the server is still unavailable. Blocks while it waits for a probe."""
        if self.failure is None:
            return
        now, probe = SYSTEM_CLOCK.monotonic(), self._probes.get((os.getpid(), _identify(keys)))
        if probe is None or (probe.has_ended.is_set() and not probe.admits_calls):
            probe = _Probe(now)
            threading.Thread(target=self._run, args=(probe, keys), name="echomq-probe", daemon=True).start()
            self._probes[os.getpid(), _identify(keys)] = probe
        is_recent = now - self._failed_at <= _MAX_AGE_S
        probe.has_ended.wait(max(probe.started_at + _PROBE_WAIT_S - now, 0) if is_recent else None)
        if not probe.admits_calls and (failure := self.failure):
            raise DisconnectedError(f"The call was not sent, because the server is still unavailable: {failure}")

    def _run(self, probe: _Probe, keys: QueueKeys | None) -> None:
        try:
            if self._try_write(keys):
                self.failure = None
            probe.admits_calls = True
        except EchoMQError as error:
            self._failed_at = SYSTEM_CLOCK.monotonic()
            probe.admits_calls = not is_outage(error)  # The enqueue itself will report any other error.
        finally:
            probe.has_ended.set()
