"""The concurrent branches of a durable task: the asyncio tasks and threads from which it calls steps. No I/O.

A job is suspended as a whole, so a branch that reaches a wait is parked until the others can get no further either.
"""

import ast
import asyncio
import gc
import inspect
import linecache
import sys
import threading
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from functools import lru_cache
from itertools import takewhile
from types import FrameType
from typing import Any, Final, Literal, Protocol

from echomq._utils.aio import is_joining, running_task, walk_awaits
from echomq._utils.clock import SYSTEM_CLOCK
from echomq.protocol.steps.records import Suspension
from echomq.tasks.context import CURRENT_STEP

_Block = Literal["handling", "unwinding"]
"""Any `except` block is handling. One that ends with `raise`, and a `finally` block, are unwinding."""

_MAX_TASK_GAP_S: Final = 5.0
"""How long to wait for an asyncio task that is busy outside any step. It may be a library's, and never end."""
_MAX_THREAD_GAP_S: Final = 1.0
"""The same for threads. This wait always applies, because an idle thread of a pool looks like a busy one."""


class Handler(Protocol):
    """Where the task's own function runs."""

    asyncio_task: asyncio.Task[None] | None
    thread_id: int


class Branches:
    """Tracks what the branches of one attempt are doing.

    Attributes:
        running: The names of the steps that are in progress and not parked.
        calling: Those among them whose function has been called, and whose outcome has yet to be stored.
        parked: What each parked branch waits for. None stands for the delivery of the job's cancellation.
        are_cancelled: Whether that has been delivered.
    """

    def __init__(self, handler: Handler) -> None:
        self.running: set[str] = set()
        self.calling: set[str] = set()
        self.parked: dict[object, Suspension | None] = {}
        self.are_cancelled = False
        self._handler = handler
        self._threads: set[threading.Thread] = set()
        self._active_at = 0.0
        self._positions: dict[object, str] = {}

    @property
    def is_main(self) -> bool:
        """Whether the caller is the task's own function."""
        return _current_branch() in (self._handler.asyncio_task, self._handler.thread_id)

    @property
    def is_coroutine(self) -> bool:
        """Whether the caller is an asyncio task, and not a thread."""
        return running_task() is not None

    @property
    def has_context(self) -> bool:
        """Whether the caller has inherited the context variables of the attempt."""
        return any(value is self._handler for value in copy_context().values())

    @property
    def is_awaited(self) -> bool:
        """Whether a coroutine or a task group waits for the calling asyncio task. A thread is assumed to be awaited."""
        if (task := running_task()) is None:
            return True
        callbacks = [getattr(each, "func", each) for each, _ in getattr(task, "_callbacks", None) or ()]
        return any(
            isinstance(getattr(each, "__self__", None), asyncio.Task)
            or str(getattr(each, "__module__", "")).startswith(("asyncio.", "anyio."))
            for each in callbacks
        )

    @property
    def position(self) -> str:
        """The last step or item that the caller has passed. A new branch starts where the task's own function is."""
        main = self._handler.asyncio_task or self._handler.thread_id
        return self._positions.get(_current_branch()) or self._positions.get(main, "")

    @position.setter
    def position(self, value: str) -> None:
        self._positions[_current_branch()] = value

    def start(self, name: str) -> None:
        """Count a step as running."""
        self._active_at = SYSTEM_CLOCK.monotonic()
        if not self.is_main and running_task() is None:
            self._threads.add(threading.current_thread())
        self.running.add(name)

    def finish(self, name: str) -> None:
        """Stop counting a step as running."""
        self._active_at = SYSTEM_CLOCK.monotonic()
        self.running.discard(name)

    @contextmanager
    def park(self, name: str, wait: Suspension | None) -> Iterator[None]:
        """Count a running step as parked."""
        self.parked[branch := _current_branch()] = wait
        self.running.discard(name)
        try:
            yield
        finally:
            self.running.add(name)
            del self.parked[branch]

    def is_first_parked(self) -> bool:
        """Return whether the caller has been parked for longest."""
        return next(iter(self.parked.copy())) == _current_branch()

    def are_idle(self) -> bool:
        """Return whether every other branch has ended, is parked or waits for branches that are."""
        if self.running or (self.are_cancelled and None in list(self.parked.values())):
            return False
        gap_s = SYSTEM_CLOCK.monotonic() - self._active_at
        if gap_s < _MAX_THREAD_GAP_S and any(thread.is_alive() for thread in self._threads.copy()):
            return False
        return gap_s >= _MAX_TASK_GAP_S or all(task in self.parked or is_joining(task) for task in self._other_tasks())

    def is_alone(self) -> bool:
        """Return whether the task has no other branches."""
        return self.is_main and not self._threads and not any(self._other_tasks())

    def have_caught_up(self) -> bool:
        """Return whether the other branches have had the time to reach their stored steps."""
        return self.is_alone() or SYSTEM_CLOCK.monotonic() - self._active_at >= _MAX_TASK_GAP_S

    def _other_tasks(self) -> Iterator[asyncio.Task[Any]]:
        """Yield the attempt's asyncio tasks, apart from the caller and those that a step's function has started."""
        if (current := running_task()) is not None:
            for task in asyncio.all_tasks() - {current}:
                # Tasks only expose their context from Python 3.12.
                context = next((each for each in gc.get_referents(task) if isinstance(each, Context)), Context())
                if context.get(CURRENT_STEP) is None and any(value is self._handler for value in context.values()):
                    yield task

    def cancel(self, message: str) -> None:
        """Deliver the cancellation. A `TaskGroup` ignores that of its members, so the task's coroutine gets it too."""
        self.are_cancelled = True
        if (main := self._handler.asyncio_task) is not None and running_task() is not None:
            main.cancel(message)

    def handled_error(self) -> BaseException | None:
        """Return the exception that the caller is handling, or else the task's own function, which may wait for it."""
        if (error := sys.exception()) is not None or self.is_main:
            return error
        if (main := self._handler.asyncio_task) is not None:
            # A suspended coroutine has no attribute for it, but lists it as its last referent.
            found = [each for coroutine in _own_coroutines(main) for each in gc.get_referents(coroutine)[-1:]]
        else:
            state: Any = sys._current_exceptions().get(self._handler.thread_id)  # noqa: SLF001 - documented
            found = list(state) if isinstance(state, tuple) else [state]  # A tuple before Python 3.12.
        return next((each for each in reversed(found) if isinstance(each, BaseException)), None)

    def cleanup_blocks(self) -> set[_Block]:
        """Return the kinds of clean-up block that the caller, or the task's own function, is in."""
        if (main := self._handler.asyncio_task) is not None:
            frames = [frame for _, frame in walk_awaits(main) if not _is_in_worker(frame)]
        else:
            frames = [*_calling_frames(sys._current_frames().get(self._handler.thread_id))]  # noqa: SLF001 - documented
        blocks: set[_Block] = {
            block
            for frame in (*_calling_frames(inspect.currentframe()), *frames)
            for block, lines in _find_blocks(frame.f_code.co_filename)
            if frame.f_lineno in lines
        }
        return blocks if sys.exception() is None else blocks | {"handling"}


def _current_branch() -> object:
    return running_task() or threading.get_ident()


def _own_coroutines(task: asyncio.Task[Any]) -> Iterable[Any]:
    return (coroutine for coroutine, frame in walk_awaits(task) if not _is_in_worker(frame))


def _calling_frames(innermost: FrameType | None) -> Iterable[FrameType]:
    frames = [] if innermost is None else [frame for frame, _ in traceback.walk_stack(innermost)]
    return takewhile(lambda frame: not _is_in_worker(frame), frames)


def _is_in_worker(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith(("echomq.worker.", "asyncio.events", "asyncio.runners"))


@lru_cache(maxsize=256)
def _find_blocks(filename: str) -> list[tuple[_Block, range]]:
    """Return the lines of a file's clean-up blocks. Only the source shows a `finally` that no exception has entered."""
    blocks: list[tuple[_Block, list[Any]]] = []
    with suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(filename)))):
            if isinstance(node, ast.Try | ast.TryStar):
                blocks += ("handling", node.handlers), ("unwinding", node.finalbody)
            elif isinstance(node, ast.ExceptHandler) and isinstance(node.body[-1], ast.Raise):
                blocks.append(("unwinding", node.body))
    return [(block, range(body[0].lineno, body[-1].end_lineno + 1)) for block, body in blocks if body]
