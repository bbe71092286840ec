"""A deterministic scheduler in virtual time.

Each thread of a simulated process is a greenlet, which runs until it blocks. Time passes only while all are blocked.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count

from greenlet import GreenletExit, getcurrent, greenlet

EPOCH = 1_900_000_015
"""The Unix time at which every simulation starts, `plan.FIRST_MINUTE` seconds before a full minute."""

_TIMER_LATENESS = 0.00002  # As on a real system, the clock has passed a deadline when its timer fires.
_MAX_EVENTS = 1_000_000


class LivelockError(Exception):
    """The simulated processes are busy without end."""


@dataclass(eq=False)
class Process:
    """The threads that are killed or frozen together."""

    name: str
    is_alive: bool = True
    frozen_until: float = 0


class Kernel:
    """Runs callbacks in the order of their time. `now` is in seconds since the start."""

    def __init__(self) -> None:
        self.now = 0.0
        self.is_closed = False
        self.threads: list[Thread] = []
        self.scheduler = getcurrent()
        self._events: list[tuple[float, int, Callable[..., object], tuple[object, ...]]] = []
        self._serials = count()
        self.on_interrupt: Callable[[BaseException], None] = lambda _: None

    def call_at(self, time: float, callback: Callable[..., object], *args: object) -> None:
        heapq.heappush(self._events, (max(time, self.now), next(self._serials), callback, args))

    def spawn(self, process: Process, function: Callable[[], object], *, is_daemon: bool = False) -> "Thread":
        thread = Thread(self, process, function)
        thread.ident, thread.is_daemon = len(self.threads) + 1, is_daemon
        self.threads.append(thread)
        if is_simulated():
            current_thread().children.append(thread)
        thread.wake()
        return thread

    def run(self, main: "Thread", max_events: int = _MAX_EVENTS) -> None:
        """Run until a thread has ended. An exception in any thread propagates."""
        for _ in range(max_events):
            if main.dead:
                return
            self.now, _, callback, args = heapq.heappop(self._events)
            callback(*args)
        raise LivelockError(f"still busy after {max_events} events, at {self.now:.3f}")

    def close(self) -> None:
        """Unwind every thread, because the garbage collector cannot free a suspended greenlet."""
        self.is_closed = True
        for thread in self.threads:
            if not thread.dead:
                thread.throw()
        self.threads.clear()
        self._events.clear()


class Thread(greenlet):  # type: ignore[misc]
    def __init__(self, kernel: Kernel, process: Process, function: Callable[[], object]) -> None:
        super().__init__(self._main, kernel.scheduler)
        self.kernel = kernel
        self.process = process
        self.ident = 0
        self.is_daemon = self.is_killed = False
        self.children: list[Thread] = []
        self.after_wait: Callable[[], None] = lambda: None
        self.exited = WaitQueue()
        self._function = function
        self._turn = 0  # Invalidates the timer and the wake-ups of an earlier wait.

    def block(self, timeout: float | None) -> None:
        """Let other threads run until `wake` or the timeout.

        As in Python, a stop does not end the wait. `after_wait` may raise its exception, whatever the caller is.
        """
        kernel = self.kernel
        if kernel.is_closed:
            raise GreenletExit
        if timeout is not None:
            kernel.call_at(kernel.now + timeout + _TIMER_LATENESS, self._resume, self._turn)
        # Python keeps the loop and the task for each real thread.
        loop = asyncio._get_running_loop()
        task = asyncio.current_task() if loop else None
        if task:
            asyncio._leave_task(task.get_loop(), task)
        asyncio._set_running_loop(None)
        try:
            kernel.scheduler.switch()
        finally:
            asyncio._set_running_loop(loop)
            if task:
                asyncio._enter_task(task.get_loop(), task)
        try:
            self.after_wait()
        except BaseException as error:
            kernel.on_interrupt(error)
            raise

    def wake(self) -> None:
        self.kernel.call_at(self.kernel.now, self._resume, self._turn)

    def kill(self) -> None:
        """Never resume this thread, or any that it has started."""
        self.is_killed = True
        for child in self.children:
            child.kill()

    def _resume(self, turn: int) -> None:
        if turn != self._turn or self.is_killed or not self.process.is_alive:
            return
        if self.process.frozen_until > self.kernel.now:
            self.kernel.call_at(self.process.frozen_until, self._resume, turn)
        else:
            self._turn += 1
            self.switch()

    def _main(self) -> None:
        try:
            self._function()
        except Exception:
            if not self.kernel.is_closed:
                raise
        finally:
            self.exited.notify_all()


def current_thread() -> Thread:
    thread = getcurrent()
    assert isinstance(thread, Thread), "only a simulated thread can block"
    return thread


def is_simulated() -> bool:
    return isinstance(getcurrent(), Thread)


@dataclass
class WaitQueue:
    """The threads that wait for a condition."""

    _threads: deque[Thread] = field(default_factory=deque)

    def wait_for(self, condition: Callable[[], object], timeout: float | None) -> bool:
        if condition():
            return True
        thread = current_thread()
        deadline = None if timeout is None else thread.kernel.now + timeout
        while not condition():
            if deadline is not None and thread.kernel.now >= deadline:
                return False
            self._threads.append(thread)
            try:
                thread.block(None if deadline is None else deadline - thread.kernel.now)
            finally:
                self._threads.remove(thread)
        return True

    def notify_all(self) -> None:
        for thread in self._threads:
            thread.wake()
