"""What an attempt knows of the undos that it has to run, after its job has failed for good or was cancelled. No I/O.

An undo is the function in `ctx.step(..., undo=refund)`. It is *outstanding* from when its step finishes until the undo
has run. A step with `irreversible=True` drops the outstanding undos when it finishes. A step is *unsettled* if it was
called but has no stored outcome, for example because its worker died. The job's *journal* on the server lists the
outstanding and the unsettled steps.

Functions cannot be stored. To get the undos, one more attempt *replays* the task: it runs the task again with the
stored results, until it has *reached* each of those steps.

That replay cannot start a new step. If a deploy has added a step before a step with an undo, or has removed or renamed
the step, the job therefore ends with `undo incomplete:`. Restoring the code and retrying the job runs the undos. The
job also ends in this way if the replay waits for a concurrent branch, and the task reaches no step for 30 seconds. That
can happen if a branch raises, and its `TaskGroup` cancels another branch that is awaiting something other than a step.
If the first branch raises after a step, it waits `CATCH_UP_S` for the other.
"""

import threading
from collections.abc import Callable
from types import CellType, FunctionType
from typing import Any, Final, NamedTuple

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.tasks.retry import Fail, RetryPolicy
from echomq.protocol.steps.records import IN_BRANCH, Journal, Record, RecordKind, UndoChange, undo_name
from echomq.serialization.codecs import InvalidValueError
from echomq.serialization.values import ValueCodec

REACH_TIMEOUT_S: Final = 30.0
"""How long to wait for the task's other threads or asyncio tasks to reach a step, before it counts as missing."""

CATCH_UP_S: Final = 1.0
"""How long a replay holds back steps in case their branches are about to raise. The wait is short, because such a
branch may hold a lock or a semaphore that the other branches need."""


class StepCall(NamedTuple):
    """The function of a step or of an undo, with its options. An undo has no codec, as its result is discarded."""

    name: str
    function: Callable[[], Any]
    codec: ValueCodec | None
    policy: RetryPolicy
    undo: Callable[[Any], object] | None = None
    is_irreversible: bool = False

    @property
    def affects_undos(self) -> bool:
        """Whether the step has an undo or is irreversible."""
        return self.undo is not None or self.is_irreversible

    def call_undo(self, stored: bytes) -> object:
        """Call the undo with the step's stored result. If that cannot be read, only this undo fails."""
        assert self.undo is not None
        assert self.codec is not None
        try:
            result = self.codec.decode(stored)
        except InvalidValueError as error:
            raise Fail(f"its stored result cannot be read: {error.describe()}") from None
        return self.undo(result)

    def change_for(self, outcome: RecordKind, *, is_undoing: bool) -> UndoChange:
        """Return what an outcome of this call does to the job's outstanding undos.

        In the attempt that runs the undos, an unsettled step stays unsettled until it has a final outcome.
        """
        if self.codec is None:  # The call is an undo.
            return UndoChange.UNDONE if outcome is RecordKind.RESULT else UndoChange.NONE
        if not self.affects_undos or (is_undoing and outcome is RecordKind.RETRYING):
            return UndoChange.NONE
        if outcome is not RecordKind.RESULT:
            return UndoChange.FAILED
        return UndoChange.IRREVERSIBLE if self.is_irreversible else UndoChange.UNDOABLE


class Undos:
    """Collects the steps of a replay that have an undo or are irreversible.

    Attributes:
        reached: Those steps by name.
        refused: The first step or wait at which the replay could not go on, because it has not finished.
        lock: Held by the branch that runs the undos.
    """

    def __init__(self) -> None:
        self.reached: dict[str, StepCall] = {}
        self.refused: str | None = None
        self.lock = threading.Lock()
        self._captured: dict[int, tuple[str, CellType, object]] = {}  # By the id of the cell.
        self._reached_at = SYSTEM_CLOCK.monotonic()
        self._catch_up_until: float | None = None

    def start_catching_up(self) -> float:
        """Return the deadline that all waiting branches share. The first call sets it to `CATCH_UP_S` from now."""
        if self._catch_up_until is None:
            self._catch_up_until = SYSTEM_CLOCK.monotonic() + CATCH_UP_S
        return self._catch_up_until

    def reach(self, call: StepCall) -> None:
        """Take note of a step that the task has called."""
        self._reached_at = SYSTEM_CLOCK.monotonic()
        if call.affects_undos:
            self.reached[call.name] = call

    def find_unbound(self, undo: Callable[[Any], object]) -> str | None:
        """Return a variable that this undo or an earlier one has captured, and that has changed or has no value yet.

        All undos are called from within the last step that has an undo. By then, a loop variable has its last value.
        For example, `undo=lambda _: release(item)` in a loop would release the last item each time.
        """
        if isinstance(undo, FunctionType):
            for name, cell in zip(undo.__code__.co_freevars, undo.__closure__ or (), strict=True):
                try:
                    self._captured.setdefault(id(cell), (name, cell, cell.cell_contents))
                except ValueError:
                    return name
        return next(
            (name for name, cell, value in list(self._captured.values()) if cell.cell_contents is not value), None
        )

    def find_missing(self, journal: Journal) -> list[str]:
        """Return the steps that the undos depend on, and that the replay has not reached yet."""
        reached = self.reached
        missing = [name for name in journal.outstanding if name not in reached or reached[name].undo is None]
        return missing + [name for name in journal.unsettled if name not in reached]

    def expects_any(self, journal: Journal, steps: dict[str, Record], *, before: float, is_main: bool) -> bool:
        """Return whether another thread or asyncio task may yet reach a missing step numbered less than `before`."""
        if SYSTEM_CLOCK.monotonic() - self._reached_at >= REACH_TIMEOUT_S:
            return False
        records = [record for name in self.find_missing(journal) if (record := steps[undo_name(name)]).number < before]
        if is_main:  # The task's own function only waits for steps that may have been called elsewhere.
            return any(
                record.kind is not RecordKind.DECLARED or record.value == IN_BRANCH.encode() for record in records
            )
        return bool(records)
