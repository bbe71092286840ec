"""Decides which code a chunk from `ctx.emit` belongs to, so that a retry replaces only what it emits again. No I/O.

The *owner* of a chunk is the code that runs again as a whole: a step, an item of an iteration, or else the task itself.
If a task emits A, calls a step that emits B, and emits C, then A and C are two *parts* of the task's output. A retry
skips the finished step, and replaces A and C on either side of B. `features/output/writer.py` numbers the parts and
resets them.
"""

import threading
from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, NamedTuple
from weakref import WeakSet

from echomq._utils.event_loop import running_task
from echomq.errors import ValidationError
from echomq.features.output.writer import OutputChange
from echomq.features.steps.branches import Branches
from echomq.protocol.output.records import LOG

_OWNER: Final[ContextVar[tuple[object, str]]] = ContextVar("echomq_output_owner", default=(None, ""))


class _Running(NamedTuple):
    """A step or an item in progress, the owners around it, and whether the task's own function has called it."""

    outer: tuple[str, ...]
    is_step: bool
    is_main: bool


class OutputOwners:
    """Tracks the owner in each branch (an asyncio task or thread that calls steps). The task itself is owner `""`."""

    def __init__(self, branches: Branches, apply: Callable[[OutputChange], None]) -> None:
        self._branches = branches
        self._apply = apply
        self._positions = Counter[str]()
        self._main = ""
        self._running: dict[str, _Running] = {}
        self._step_callers = WeakSet[object]()

    def chunk(self, type_name: str, data: bytes) -> OutputChange:
        """Return the change that emits a chunk for the caller. Raises `ValidationError` if its owner is ambiguous."""
        owner, *others = [""] if type_name == LOG else self._find_owners()
        if others:
            raise ValidationError(
                f"Cannot tell which of the running steps {sorted([owner, *others])!r:.200} this chunk belongs to. Start"
                " the thread or asyncio task that emits it inside its step, and give a thread the step's context with"
                " `asyncio.to_thread` or `contextvars.copy_context().run`."
            )
        return OutputChange("emit", owner, data, type_name, self._positions[owner])

    def enter(self, owner: str, *, is_step: bool) -> str:
        """Begin to run a step or an item, and return the owner to pass to `leave` afterwards."""
        outer, is_main = self._current, self._branches.is_main
        self._apply(OutputChange("restart", owner))
        around = running.outer if (running := self._running.get(outer)) else ()
        self._running[owner] = _Running((*around, outer), is_step, is_main)
        self._switch(owner, is_main=is_main)
        return outer

    def leave(self, owner: str, outer: str) -> None:
        """Stop running a step or an item."""
        self._running.pop(owner, None)
        self._switch(outer, is_main=self._branches.is_main)

    def pass_step(self) -> None:
        """Note that the caller has passed a step, so that its owner's next chunk begins a new part."""
        self._step_callers.add(_caller())
        self._positions[self._current] += 1

    @property
    def enclosing_iteration(self) -> str | None:
        """The name of the iteration, if the caller is in an item that has not finished."""
        running = self._running.get(owner := self._current)
        return None if running is None or running.is_step else owner.partition("\t")[0]

    def find_checkpoint_owner(self) -> str:
        """Return the owner whose chunks become final if the caller stores a checkpoint."""
        owners = self._find_owners()
        return owners[0] if len(owners) == 1 else self._current

    def keep(self, owner: str) -> None:
        """Record that the work of an owner so far is stored, and will not be repeated."""
        self._apply(OutputChange("keep", owner))

    def finish(self, owner: str) -> None:
        """Like `keep`, for a step or an item that has ended."""
        self._positions.pop(owner, None)
        self.keep(owner)

    @property
    def _current(self) -> str:
        """The owner in the caller's context. A thread inherits no context, and gets the task function's owner."""
        owners, owner = _OWNER.get()
        if owners is self._positions:
            return owner
        return "" if running_task() is not None and self._branches.has_context else self._main

    def _switch(self, owner: str, *, is_main: bool) -> None:
        # `_positions` only serves to identify this attempt. Unlike `self`, it does not keep the job alive.
        _OWNER.set((self._positions, owner))
        if is_main:
            self._main = owner

    def _find_owners(self) -> list[str]:
        """Return the owners that the caller may be working for.

        A branch runs again in the next attempt, so it works for the owner in its context. Any other caller is a helper,
        such as a pool's thread, or an asyncio task that emits what it reads from an `asyncio.Queue`. A helper works for
        the innermost running steps. If there are several such steps, the owner is ambiguous.
        """
        branches, current = self._branches, self._current
        if branches.is_main or _caller() in self._step_callers:
            return [current]
        running = self._running.copy()
        has_context = _OWNER.get()[0] is self._positions or branches.has_context
        # If the caller has inherited an owner that is still running, only the steps inside that owner are candidates.
        scope = current if has_context and current in running else ""
        steps = {name: each for name, each in running.items() if each.is_step and (not scope or scope in each.outer)}
        # A caller with the task's context may be a branch that has not called a step yet. It only counts as a helper
        # while the task's own function is in a step, because that function is then not waiting for a branch.
        if has_context and not any(each.is_main for each in steps.values()):
            return [current]
        enclosing = {name for each in steps.values() for name in each.outer}
        innermost = [name for name in steps if name not in enclosing]
        # The caller's owner, such as an item of a loop, may itself be inside all of those steps.
        is_inside = current in running and set(innermost) <= set(running[current].outer)
        return [current] if is_inside or not innermost else innermost


def _caller() -> object:
    return running_task() or threading.current_thread()
