"""Job counting and latency measurement shared by the benchmark scripts."""

import json
import os
import sys
import time
from collections.abc import Callable

PAUSE_S = 0.01
PAYLOAD = "x" * 64


def stamp() -> str:
    """Return a payload containing the current time on the system-wide monotonic clock."""
    return str(time.monotonic_ns()).rjust(64, "0")


class Tally:
    """Counts the handlers' calls and calls `done` at the last one."""

    def __init__(self, total: int, *, stamps: bool) -> None:
        self._left = total
        self._stamps = stamps
        self._first: float | None = None
        self._ms: list[float] = []
        self.done: Callable[[], object] = lambda: None
        self.seconds = 0.0
        self.more: dict[str, object] = {}

    def record(self, payload: str | bytes) -> None:
        """Record one handler call."""
        if self._stamps:
            self._ms.append((time.monotonic_ns() - int(payload)) / 1e6)
        if self._first is None:
            self._first = time.perf_counter()
        self._left -= 1
        if not self._left:
            self.seconds = time.perf_counter() - self._first
            self.done()

    def report(self) -> None:
        """Wait for the last acknowledgements, print the result and exit.

        The first latency sample is dropped because it includes connection setup.
        """
        time.sleep(0.3)
        exit_with({"seconds": self.seconds, **({"ms": self._ms[1:]} if self._stamps else {}), **self.more})


def exit_with(result: dict[str, object]) -> None:
    """Print the result and exit immediately, because some workers have no API to stop them."""
    print(json.dumps(result), flush=True)
    os._exit(0)


def ready() -> None:
    """Signal that the worker is ready for jobs."""
    print("ready", flush=True)


def arguments() -> tuple[str, str, int]:
    """Return the role, the server's address and the number of jobs."""
    role, url, count = sys.argv[1:4]
    return role, url, int(count)


def send_all(role: str, count: int, send: Callable[[str], object]) -> None:
    """Run the `single` or `send` role with a synchronous client."""
    send(stamp())  # warm up the connection
    started = time.perf_counter()
    for _ in range(count):
        if role == "send":
            time.sleep(PAUSE_S)
        send(stamp() if role == "send" else PAYLOAD)
    exit_with({"seconds": time.perf_counter() - started})
