"""A circuit breaker for enqueues, so that an outage does not hold every web request for the whole retry timeout.

While it is open, a caller only waits briefly for a *probe*: a shared attempt to write, made in a background thread.
Each queue has its own probe, because the other nodes of a cluster may be working.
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
"""How long after the start of a probe callers wait for it. It continues without them."""

_MAX_AGE_S: Final = 30.0
"""An older failure is no reason to refuse a call, so callers wait for the end of the probe."""


class _Probe(Struct):
    started_at: float
    has_ended: threading.Event = field(default_factory=threading.Event)
    admits_calls: bool = False


def _identify(keys: QueueKeys | None) -> bytes:
    return b"" if keys is None else keys.base


def is_outage(error: EchoMQError) -> bool:
    """Return whether an enqueue waits for this error to pass. Any other fails it at once."""
    return error.is_transient and not isinstance(error, OverloadedError)


class CircuitBreaker:
    """Opens when an enqueue has given up on the server, and closes once a write succeeds. Thread-safe.

    Its methods take the keys of the queue that an operation writes to, or None if there is none.

    Args:
        try_write: Makes a write that changes nothing, and returns whether its success holds for all queues.

    Attributes:
        failure: The error that has opened it, or None while it is closed.
    """

    def __init__(self, try_write: Callable[[QueueKeys | None], bool]) -> None:
        self.failure: str | None = None
        self._try_write = try_write
        self._failed_at = 0.0
        self._failed_queue = b""
        self._probes: dict[tuple[int, bytes], _Probe] = {}

    def record_failure(self, error: EchoMQError, keys: QueueKeys | None) -> None:
        """Open the breaker if an operation has ended, after all its retries, in an outage."""
        if is_outage(error):
            self._probes, self._failed_queue = {}, _identify(keys)
            self._failed_at, self.failure = SYSTEM_CLOCK.monotonic(), str(error)

    def record_write(self, keys: QueueKeys | None) -> None:
        """Close the breaker after a successful write, unless another queue has opened it."""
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
            probe.admits_calls = not is_outage(error)  # The call itself will report it.
        finally:
            probe.has_ended.set()
