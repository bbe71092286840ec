"""Let a caller give up on a blocking operation, by running the operation in another thread."""

import os
import queue
import threading
from collections.abc import Callable

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.locks import ForkSafeLock

type _Inbox = queue.SimpleQueue[Callable[[], None] | None]


class RequestThread:
    """Runs operations in order, in a thread that starts on demand. Thread-safe.

    The thread is reused because starting one for each operation would cost as much as a send.

    Args:
        name: The name of the thread.
        max_idle_s: How long the thread waits for another operation before it ends.
        on_idle: Is called in the thread before it ends.
    """

    def __init__(self, name: str, max_idle_s: float, on_idle: Callable[[], None] = lambda: None) -> None:
        self._name = name
        self._max_idle_s = max_idle_s
        self._on_idle = on_idle
        self._lock = ForkSafeLock()
        # By process id, because a forked child does not inherit the thread.
        self._running: dict[int, tuple[threading.Thread, _Inbox]] = {}
        self._busy_since: float | None = None

    @property
    def is_running(self) -> bool:
        """Whether this process has the thread at the moment."""
        return os.getpid() in self._running

    def is_stuck(self, limit_s: float) -> bool:
        """Return whether one operation has taken about this long. A call can also time out behind many short ones."""
        since = self._busy_since
        return since is not None and SYSTEM_CLOCK.monotonic() - since > limit_s * 0.9

    def call[T](self, operation: Callable[[], T], timeout_s: float) -> T:
        """Return the operation's result or raise its error. After a `TimeoutError`, the operation still runs."""
        reply: queue.SimpleQueue[T | BaseException] = queue.SimpleQueue()  # Much cheaper than a `Future`.

        def run() -> None:
            outcome: T | BaseException
            try:
                outcome = operation()
            except BaseException as error:
                outcome = error
            with self._lock:
                self._busy_since = None if inbox.empty() else SYSTEM_CLOCK.monotonic()
            reply.put(outcome)

        with self._lock:
            _, inbox = self._running.get(os.getpid()) or self._start()
            self._busy_since = self._busy_since or SYSTEM_CLOCK.monotonic()
            inbox.put(run)
        try:
            outcome = reply.get(timeout=timeout_s)
        except queue.Empty:
            raise TimeoutError(f"no reply within {timeout_s:g}s") from None
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def stop(self, timeout_s: float) -> None:
        """Have the thread end as soon as it is idle, and wait for that."""
        if (running := self._running.get(os.getpid())) is not None:
            thread, inbox = running
            inbox.put(None)
            thread.join(timeout_s)

    def _start(self) -> tuple[threading.Thread, _Inbox]:
        inbox: _Inbox = queue.SimpleQueue()
        thread = threading.Thread(target=self._run, args=(inbox,), name=self._name, daemon=True)
        thread.start()
        self._running[os.getpid()], self._busy_since = (thread, inbox), None
        return thread, inbox

    def _run(self, inbox: _Inbox) -> None:
        while True:
            try:
                operation = inbox.get(timeout=self._max_idle_s)
            except queue.Empty:
                operation = None
            if operation is not None:
                operation()
                del operation  # Its arguments may be large.
                continue
            self._on_idle()
            with self._lock:
                if inbox.empty():
                    del self._running[os.getpid()]
                    return
