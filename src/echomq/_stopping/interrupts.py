"""Stop a sync job by raising an exception in its thread, at a point where that harms no other job.

The worker needs this when a sync task times out or is cancelled. Python cannot kill a thread, and an exception at an
arbitrary instruction could leave a lock or a connection pool broken for the other jobs in the process.

The worker runs the task inside an `Interrupt` block, and calls `request` to stop it. From then on, `frame_tracer.py`
has the thread check its position before each instruction. The thread raises the exception itself at the next *safe
point*. `safe_points.py` defines those points. Usually it is the next call that the application's code makes.

Three kinds of code are marked. Outside an `Interrupt` block, the marks have no effect.

- An `interruptible` function belongs to the application: a task, or the function of one of its durable steps. The
  exception can be raised in it.
- A `shielded` function is echomq code that a task calls, and has no safe points. If it can wait for long, it calls
  `limit_wait`, which raises the exception.
- An import, and a database commit that `protect_commits` has named, are never cut short, not even in `limit_wait`.

If the task runs an event loop of its own, the exception is raised between two callbacks of that loop. It can also be
raised in a coroutine that does not yield. Once that coroutine has ended, the exception is raised again in the loop.

On a Python that is newer than `safe_points.py` knows, no thread is traced. The exception is then raised only by
`limit_wait`, by `interruptible` and by a signal handler. A thread that reaches none of them runs into its hard timeout.
"""

import functools
import inspect
import logging
import sys
import threading
import traceback
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from itertools import takewhile
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self, cast

from echomq._stopping.frame_tracer import FrameTracer, stack_from, stack_of
from echomq._stopping.safe_points import (
    Region,
    SafePointFinder,
    can_read_bytecode,
    find_event_loop,
    find_main_task,
    is_application,
    is_between_callbacks,
    is_loop_returning,
    runs_callbacks,
    site_of,
)
from echomq._utils.clock import SYSTEM_CLOCK

if TYPE_CHECKING:  # A sync producer does not import it.
    import asyncio


_OVERDUE_WAIT_S: Final = 0.01
"""How long `limit_wait` lets a wait last after the deadline, until another thread or process requests the stop."""
_MAX_WAIT_S: Final = 0.25
"""How long a shielded wait can take to notice a request that has no deadline, such as a cancellation."""
_MAX_LIBRARY_WAIT_S: Final = 0.5
"""How long a library's function gets to return before it can be interrupted. `request` may shorten this time."""
_SAMPLES_PER_WAIT: Final = 10
_MIN_POLL_INTERVAL_S: Final = 0.005

_log: Final = logging.getLogger("echomq.worker")

_BY_THREAD: Final[dict[int, "Interrupt"]] = {}
_COMMITS: Final[list[CodeType]] = []
_IS_EXITING: Final = threading.Event()


def _do_nothing() -> None: ...


@functools.cache  # Once for each process.
def _warn_of_unknown_python() -> None:
    _log.warning(
        "This version of echomq cannot interrupt a sync task in a thread on Python %d.%d. A task that does not return "
        "runs until its hard timeout, and its worker process is then replaced. Upgrade echomq, or use an older Python.",
        *sys.version_info[:2],
    )


class _State(Enum):
    IDLE = auto()
    DUE = auto()  # The thread has yet to reach a safe point.
    RAISED = auto()  # The exception is on its way. It is due again if a library swallows or replaces it.
    DONE = auto()


class Interrupt:
    """A context manager, within which the thread that has entered it can be stopped once.

    Args:
        deadline: When the job times out, on the monotonic clock. Infinite if it has no timeout.
        on_raise: Called just before the exception is raised.
        package: The top-level package of the task, which is not a library even if it is installed.
        is_committing: Returns whether a coroutine of the task is in a commit, which the thread's stack does not show.
    """

    _tracer: FrameTracer  # Set on entry.

    def __init__(
        self,
        deadline: float,
        on_raise: Callable[[], object] = _do_nothing,
        package: str = "",
        is_committing: Callable[[], object] = _do_nothing,
    ) -> None:
        self.deadline = deadline
        self.has_raised = False
        self._on_raise = on_raise
        self._package = package
        self._is_committing = is_committing
        # The task of the job's own event loop in which the exception was raised. It is done from the start if the
        # exception was raised in a plain callback.
        self._interrupted_task: asyncio.Future[Any] | None = None
        self._has_cancelled_main = False
        self._state = _State.IDLE
        self._error: BaseException | None = None
        self._finder: SafePointFinder | None = None
        self._is_allowed = False
        self._thread_id = 0
        self._lock = threading.RLock()  # A signal handler may call `request`.

    def __enter__(self) -> Self:
        self._tracer = FrameTracer()
        self._thread_id = threading.get_ident()
        _BY_THREAD[self._thread_id] = self
        return self

    def __exit__(self, *_exc_info: object) -> None:
        _BY_THREAD.pop(self._thread_id, None)
        self._finish()
        error, self._error, self._on_raise = self._error, None, _do_nothing  # Both can refer to the job.
        self._is_committing = _do_nothing
        if self.has_raised and error is not None:
            _trim_traceback(error)

    def request(self, error: BaseException, grace_s: float | None = None) -> None:
        """Have `error` raised at the thread's next safe point. Later requests are ignored.

        If a signal handler calls this in the job's own thread, the error is raised without waiting for a safe point,
        which also ends a blocking call. Only a task process should do that, because it has no other jobs and is
        replaced afterwards.

        Args:
            error: The exception.
            grace_s: How long the job has to exit, if that is known.
        """
        max_wait_s = _MAX_LIBRARY_WAIT_S if grace_s is None else min(_MAX_LIBRARY_WAIT_S, grace_s / 4)
        with self._lock:
            if self._state is not _State.IDLE:
                return
            self._error = error
            self._finder = SafePointFinder(self._package, max_wait_s) if can_read_bytecode() else None
            self._state = _State.DUE
            if self._is_allowed and self._thread_id == threading.get_ident() and not self._is_in_spared_cleanup():
                self.raise_if_due()
            self._note_position(error)
            self._sample()
        if can_read_bytecode():
            self._wake_event_loop()
            self._start_sampling(max(max_wait_s / _SAMPLES_PER_WAIT, _MIN_POLL_INTERVAL_S))
        else:
            _warn_of_unknown_python()

    def call[T](self, is_interruptible: bool, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:  # noqa: FBT001
        """Call a function with interruptions allowed or not, and then restore the previous setting."""
        __tracebackhide__ = True
        was_allowed = self._is_allowed
        try:
            self._is_allowed = is_interruptible
            if is_interruptible:
                self.raise_if_due()
            return function(*args, **kwargs)
        finally:
            self._is_allowed = was_allowed
            if is_interruptible and self._state is _State.RAISED:
                # A step turns the exception into another one on purpose, so do not raise it a second time.
                self._finish()
            elif was_allowed and self._state is _State.DUE:
                self._sample()

    def raise_if_due(self) -> None:
        """Raise the exception here if it has been requested, unless the thread is in an import or a commit."""
        __tracebackhide__ = True
        if self._state is _State.DUE:
            stack = _inside_job(stack_from(inspect.currentframe()))
            if not any(map(_is_protected, stack)):
                self._raise(stack)

    def _is_in_spared_cleanup(self) -> bool:
        """Even a signal handler's request waits for the application's `except`, `finally` and `with` cleanup."""
        if not can_read_bytecode():
            return False
        stack = _inside_job(stack_of(self._thread_id))
        return any(is_application(each, self._package) and site_of(each).region is not Region.BODY for each in stack)

    def _raise(self, stack: Sequence[FrameType]) -> NoReturn:
        __tracebackhide__ = True
        assert self._error is not None
        with self._lock:
            self._state, self.has_raised = _State.RAISED, True
            if can_read_bytecode():
                self._interrupted_task = _find_interrupted_task(stack)
                if self._interrupted_task is not None:
                    self._interrupted_task.add_done_callback(self._check_event_loop)
                self._watch_cleanup(stack)
        self._on_raise()
        raise self._error.with_traceback(None)

    def _watch_cleanup(self, stack: Sequence[FrameType]) -> None:
        frames = [frame for frame in stack if is_application(frame, self._package) or runs_callbacks(frame)]
        self._tracer.watch(frames, self._on_instruction)

    @property
    def _is_swallowed_by_loop(self) -> bool:
        task = self._interrupted_task  # Read once, because the job's thread may clear it.
        return self._state is _State.RAISED and task is not None and task.done()

    def _check_event_loop(self, _task: object = None) -> None:
        """Run as a callback of the job's own event loop, and have that loop end afterwards if it should."""
        with self._lock:
            if self._thread_id != threading.get_ident() or not self._is_allowed or self._is_committing():
                return
            job_stack = _inside_job(stack_from(inspect.currentframe()))[1:]
            stack = _inside_call(job_stack)
            if self._is_swallowed_by_loop:
                self._watch_cleanup(job_stack)
            elif self._state is _State.DUE and self._finder is not None:
                self._sample()
                if not self._finder.may_end_event_loop(stack, keeps_result=len(stack) < len(job_stack)):
                    return
            else:
                return
            # A native loop, such as uvloop, has no frame in which to raise the exception. Its runner cancels the other
            # tasks once the main task has ended, and a second cancellation would cut their cleanup short.
            if not (any(map(runs_callbacks, stack)) or self._has_cancelled_main) and (task := find_main_task(stack)):
                self._has_cancelled_main = True
                task.cancel()

    def _finish(self) -> None:
        with self._lock:
            self._state, self._finder, self._interrupted_task = _State.DONE, None, None
            self._tracer.close()

    def _on_instruction(self, frame: FrameType) -> None:
        """Raise the exception if this is a safe point. The tracer calls this in the job's thread."""
        __tracebackhide__ = True
        if runs_callbacks(frame):
            if self._is_committing():
                return
            if self._is_swallowed_by_loop:
                self._raise_again_unless_loop_returns(_inside_job(stack_from(frame)))
        elif self._state is _State.RAISED:
            site = site_of(frame)
            if site.ends_handler and sys.exception() is self._error:
                self._finish()  # The application has caught it, and may take its time to clean up.
            elif site.is_safe_point and site.region is Region.BODY:
                # The task is back in its normal code, so a library has swallowed or replaced the exception.
                self._state = _State.DUE
        if self._state is _State.DUE and self._is_allowed and self._finder is not None:
            job_stack = _inside_job(stack_from(frame))
            stack = _inside_call(job_stack)
            # A step runs in a nested `Interrupt.call`, so `stack` is shorter than `job_stack` inside a step. The result
            # of a step is still wanted after a stop.
            if self._finder.is_safe(stack, keeps_result=len(stack) < len(job_stack)):
                self.raise_if_due()

    def _raise_again_unless_loop_returns(self, stack: Sequence[FrameType]) -> None:
        __tracebackhide__ = True
        if is_loop_returning(stack):
            # The exception is leaving the loop. Any later run of a loop is cleanup, and must be allowed to finish.
            self._interrupted_task = None
        elif is_between_callbacks(stack):
            self._raise(stack)

    def _start_sampling(self, interval_s: float) -> None:
        # A separate thread samples the job's stack, to find out which library calls are taking too long.
        def keep_sampling() -> None:
            sampled_at = SYSTEM_CLOCK.monotonic()
            while self._state is not _State.DONE:
                SYSTEM_CLOCK.sleep(interval_s)
                previous, sampled_at = sampled_at, SYSTEM_CLOCK.monotonic()
                # If the whole process was held up, the job's thread could not run either. Limit the time that counts
                # against its library calls.
                self._sample(min(sampled_at - previous, interval_s * _SAMPLES_PER_WAIT / 2))
                self._wake_event_loop()

        with suppress(RuntimeError):  # No thread is available. The first sample already covers the application's code.
            threading.Thread(target=keep_sampling, name="echomq-stop", daemon=True).start()

    def _wake_event_loop(self) -> None:
        """If the job runs an event loop of its own, make sure that the loop reaches its safe point."""
        is_due = self._state is _State.DUE or self._is_swallowed_by_loop
        if is_due and (loop := find_event_loop(_inside_job(stack_of(self._thread_id)))) is not None:
            with suppress(RuntimeError):  # The loop has been closed meanwhile.
                loop.call_soon_threadsafe(self._check_event_loop)

    def _sample(self, elapsed_s: float = 0) -> None:
        """Trace the frames that may reach a safe point. Tracing is slow, so leave out those of an import or commit."""
        with self._lock:
            if self._state is _State.DUE and self._finder and (stack := _inside_job(stack_of(self._thread_id))):
                outside = [*takewhile(lambda frame: not _is_protected(frame), reversed(stack))][::-1]
                frames = self._finder.sample(outside, elapsed_s)
                self._tracer.watch([frame for frame in frames if frame.f_code is not _BOUNDARY], self._on_instruction)
            elif self._state is _State.RAISED:
                self._tracer.refresh()  # The cleanup can block too.

    def _note_position(self, error: BaseException) -> None:
        """Note on the error where the task is now, because the traceback will show the safe point that comes later."""
        for frame in _inside_job(stack_of(self._thread_id)):
            if is_application(frame, self._package):
                place = f'"{frame.f_code.co_filename}", line {frame.f_lineno}, in {frame.f_code.co_name}'
                error.add_note(f"When it was told to stop, the task was at {place}")
                return


# A frame of `Interrupt.call` marks where a task, a step or a shielded function begins on the stack.
_BOUNDARY: Final = Interrupt.call.__code__


def _inside_job(stack: list[FrameType]) -> list[FrameType]:
    """Return the part of a stack that the outermost `Interrupt.call` has called."""
    return stack[: max((index for index, frame in enumerate(stack) if frame.f_code is _BOUNDARY), default=0)]


def _inside_call(stack: list[FrameType]) -> list[FrameType]:
    """Return the part of a stack that the innermost `Interrupt.call` has called."""
    return [*takewhile(lambda frame: frame.f_code is not _BOUNDARY, stack)]


def _find_interrupted_task(stack: Sequence[FrameType]) -> "asyncio.Future[Any] | None":
    """Return a future that is done once the job's own event loop has caught an exception that is raised now."""
    if (loop := find_event_loop(stack)) is None or not loop.is_running():
        return None
    task: asyncio.Task[Any] | None = sys.modules["asyncio"].current_task(loop)
    if task is not None:
        return task
    if not any(frame.f_code.co_qualname == "Handle._run" for frame in stack):
        return None  # The exception leaves the loop.
    future: asyncio.Future[None] = loop.create_future()
    future.set_result(None)
    return future


def _is_protected(frame: FrameType) -> bool:
    return frame.f_code in _COMMITS or frame.f_code.co_filename.startswith("<frozen importlib.")


def protect_commits(*functions: Callable[..., object]) -> None:
    """Name a library's functions that commit a transaction and then send its jobs, so that a stop waits for them."""
    _COMMITS.extend(inspect.unwrap(function).__code__ for function in functions)


def wait_for_commits(timeout_s: float) -> bool:
    """Wait until no thread is in a commit, before the process is ended by force. Return False at the timeout."""
    _IS_EXITING.set()
    deadline = SYSTEM_CLOCK.monotonic() + timeout_s
    while SYSTEM_CLOCK.monotonic() < deadline:
        SYSTEM_CLOCK.sleep(_MIN_POLL_INTERVAL_S)
        if not is_any_thread_committing():
            return True
    return False


def is_any_thread_committing() -> bool:
    """Return whether a thread of this process is in a commit that `protect_commits` has named."""
    return any(_is_committing(thread.ident or 0) for thread in threading.enumerate())


def block_if_exiting() -> None:
    """Block the calling thread forever if `wait_for_commits` has been called, so that it starts no new database work.

    The Django and SQLAlchemy integrations call this. Daemon threads, such as log threads, and a thread that is already
    committing are not blocked.
    """
    if _IS_EXITING.is_set() and not threading.current_thread().daemon and not _is_committing(threading.get_ident()):
        threading.Event().wait()


def _is_committing(thread_id: int) -> bool:
    return any(frame.f_code in _COMMITS for frame in stack_of(thread_id))


def interruptible[F: Callable[..., Any]](function: F, *, keeps_result: bool = False) -> F:
    """Wrap a function of the application, so that its job can be interrupted in it.

    If a stop was requested but the function returns without reaching a safe point, the wrapper raises the exception.
    With `keeps_result`, the wrapper returns the result instead, and the stop waits for a later safe point.
    """

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        if (interrupt := _BY_THREAD.get(threading.get_ident())) is None:
            return function(*args, **kwargs)
        result = interrupt.call(True, function, *args, **kwargs)  # noqa: FBT003 - positional-only
        if not keeps_result:
            interrupt.raise_if_due()
        return result

    return cast("F", wrapper)


def shield[F: Callable[..., Any]](function: F) -> F:
    """Wrap a function so that it cannot be interrupted. Outside an `Interrupt` block, return it as is."""
    if (interrupt := _BY_THREAD.get(threading.get_ident())) is None:
        return function
    return cast("F", functools.partial(interrupt.call, False, function))  # noqa: FBT003 - positional-only


def shielded[F: Callable[..., Any]](function: F) -> F:
    """Mark a function that an application can call, and that must not be cut short when its job is stopped."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        return shield(function)(*args, **kwargs)

    return cast("F", wrapper)


def shielded_iterator[F: Callable[..., Any]](function: F) -> F:
    """Like `shielded`, for a function that returns an iterator. The body of the caller's loop is not shielded."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if threading.get_ident() not in _BY_THREAD:
            return function(*args, **kwargs)
        return _iterate_shielded(shield(function)(*args, **kwargs))

    return cast("F", wrapper)


def limit_wait(seconds: float) -> float:
    """Raise the job's exception if a stop is due. Otherwise return how many of the `seconds` the caller may wait.

    A shielded function calls this in a loop, so that it notices a stop in time.
    """
    if (interrupt := _BY_THREAD.get(threading.get_ident())) is None or interrupt.has_raised:
        return seconds
    interrupt.raise_if_due()
    return min(seconds, _MAX_WAIT_S, max(interrupt.deadline - SYSTEM_CLOCK.monotonic(), _OVERDUE_WAIT_S))


def _iterate_shielded[T](items: Iterator[T]) -> Generator[T]:
    end = cast("T", object())
    try:
        while (item := shield(next)(items, end)) is not end:
            yield item
    finally:
        if isinstance(items, Generator):
            shield(items.close)()


def _trim_traceback(error: BaseException) -> None:
    """Drop the frames that have raised an interrupt from its traceback, and clear the local variables of the rest.

    Those variables may hold a pooled connection, or a suspended generator with a lock, until they are freed.
    """
    traceback.clear_frames(trace := error.__traceback__)
    last_foreign = None
    while trace is not None:
        # A signal handler has raised the exception, so end the traceback at the call that the signal has interrupted.
        if trace.tb_frame.f_code is Interrupt.request.__code__ and last_foreign is not None:
            last_foreign.tb_next = None
        elif not str(trace.tb_frame.f_globals.get("__name__")).startswith("echomq."):
            last_foreign = trace
        if trace.tb_next is not None and trace.tb_next.tb_frame.f_globals.get("__name__") == FrameTracer.__module__:
            trace.tb_next = None
        trace = trace.tb_next
