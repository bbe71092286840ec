"""A circuit breaker for enqueues, so that an outage does not hold every web request for the whole retry timeout.

While it is open, a caller only waits briefly for a *probe*: a shared attempt to connect, made in a background thread.
"""

import os
import threading
from collections.abc import Callable
from typing import Final, NamedTuple

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.errors import DisconnectedError, EchoMQError

_PROBE_WAIT_S: Final = 0.5
"""How long after the start of a probe callers wait for it. It continues without them."""

_MAX_AGE_S: Final = 30.0
"""An older failure says nothing about the server."""


class _Probe(NamedTuple):
    has_ended: threading.Event
    started_at: float
    pid: int


class CircuitBreaker:
    """Opens when an enqueue has given up on the server, and closes once `connect` succeeds. Thread-safe.

    Attributes:
        failure: The latest error while it is open, and otherwise None.
    """

    def __init__(self, connect: Callable[[], object]) -> None:
        self.failure: str | None = None
        self._connect = connect
        self._failed_at = 0.0
        self._probe: _Probe | None = None

    def record(self, result: object) -> None:
        """Open the breaker if an operation has ended, after all its retries, with an unreachable server."""
        if isinstance(result, EchoMQError) and result.is_unreachable:
            self._failed_at, self.failure = SYSTEM_CLOCK.monotonic(), str(result)

    def check(self) -> None:
        """Raise `DisconnectedError` if the server is still unavailable. Blocks for half a second at most."""
        now, probe = SYSTEM_CLOCK.monotonic(), self._probe
        if now - self._failed_at > _MAX_AGE_S:
            self.failure = None
            return
        if probe is None or probe.has_ended.is_set() or probe.pid != os.getpid():
            probe = self._probe = _Probe(threading.Event(), now, os.getpid())
            threading.Thread(target=self._run, args=(probe,), name="echomq-probe", daemon=True).start()
        probe.has_ended.wait(max(probe.started_at + _PROBE_WAIT_S - now, 0))
        if (failure := self.failure) is not None:
            raise DisconnectedError(f"The call was not sent, because the server is still unavailable: {failure}")

    def _run(self, probe: _Probe) -> None:
        try:
            self._connect()
            self.failure = None
        except EchoMQError as error:
            self.record(error)
            if not error.is_unreachable:  # The call itself will report it.
                self.failure = None
        finally:
            probe.has_ended.set()
