"""Which code a chunk belongs to, and where a reader of the output stands. No I/O.

The *owner* of a chunk is the code that runs again as a whole: a step, an item of an iteration, or else the task itself.
The steps that an owner calls divide its chunks into *parts*, so that each keeps its place among theirs when it is
emitted again. `worker/output.py` numbers the parts and resets them.
"""

from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, Literal

from msgspec import Struct

from echomq._utils.aio import running_task
from echomq.client.records.branches import Branches
from echomq.errors import DecodeError, MissingKeyError
from echomq.protocol.output.records import GAP, IDLE, RESET, START, OutputPage, StoredChunk
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.tasks.output import Chunk, decode_chunk_value
from echomq.tasks.serialization.tags import TypeRegistry

__all__ = ["OutputChange", "OutputOwners", "OutputPosition"]

_OWNER: Final[ContextVar[tuple[object, str]]] = ContextVar("echomq_output_owner", default=(None, ""))


class OutputChange(Struct, frozen=True, array_like=True, gc=False):
    """What a task does to its output, in a form that a task process can send.

    Attributes:
        action: `emit` adds a chunk. `restart` supersedes the owner's chunks, and `keep` makes them final. `checkpoint`
            announces one that makes them final if it is stored.
        owner: The name of the step or item, or empty for the task.
        data: The value of the chunk, or the checkpoint.
        type: The type of the chunk.
        position: The number of steps that the owner has passed.
    """

    action: Literal["emit", "restart", "keep", "checkpoint"]
    owner: str = ""
    data: bytes = b""
    type: str = ""
    position: int = 0


class OutputOwners:
    """Tracks the owner in each branch of an attempt, and passes the changes to `apply`."""

    def __init__(self, branches: Branches, apply: Callable[[OutputChange], None]) -> None:
        self._branches = branches
        self._apply = apply
        self._positions = Counter[str]()
        self._main = ""

    @property
    def current(self) -> str:
        """The caller's owner. A thread inherits no context, so it works for that of the task's own function."""
        owners, owner = _OWNER.get()
        return owner if owners is self._positions else self._main if running_task() is None else ""

    def chunk(self, type_name: str, data: bytes) -> OutputChange:
        """Return the change that emits a chunk for the caller."""
        return OutputChange("emit", owner := self.current, data, type_name, self._positions[owner])

    def enter(self, owner: str) -> str:
        """Begin to run a step or an item, and return the owner to pass to `switch` afterwards."""
        outer = self.current
        self._apply(OutputChange("restart", owner))
        self.switch(owner)
        return outer

    def switch(self, owner: str) -> None:
        """Set the caller's owner."""
        _OWNER.set((self._positions, owner))  # Unlike this object, the counter does not keep the job alive.
        if self._branches.is_main:
            self._main = owner

    def pass_step(self) -> None:
        """Begin the next part of the caller's owner."""
        self._positions[self.current] += 1

    def announce_checkpoint(self, data: bytes) -> None:
        """Call this before storing a checkpoint, and `keep` afterwards."""
        self._apply(OutputChange("checkpoint", self.current, data))

    def keep(self, owner: str) -> None:
        """Record that the work of an owner so far is stored, and will not be repeated."""
        self._apply(OutputChange("keep", owner))

    def finish(self, owner: str) -> None:
        """Like `keep`, for a step or an item that has ended."""
        self._positions.pop(owner, None)
        self.keep(owner)


class OutputPosition:
    """Turns the pages of a job's output into chunks.

    Attributes:
        cursor: Where the next page starts.
        has_more: Whether the last page was full.
    """

    def __init__(self, cursor: str, types: TypeRegistry) -> None:
        self.cursor = cursor
        self.has_more = False
        self._types = types
        self._is_in_gap = False

    def advance(self, page: OutputPage) -> list[Chunk]:
        """Return the chunks of a page that was read from `cursor`."""
        chunks = []
        if page.is_restarted:
            self.cursor, self._is_in_gap = START, False
            chunks.append(Chunk(RESET, None, None, START))
        if page.is_missing and not self._is_in_gap:
            self._is_in_gap = True
            chunks.append(Chunk(GAP, None, 0, START))
        if page.chunks:
            self.cursor = page.chunks[-1].cursor
        self.has_more = len(page.chunks) == MAX_BATCH_SIZE
        return [*chunks, *map(self._decode, page.chunks)]

    def idle(self) -> Chunk:
        """Return the chunk that stands for a quiet time."""
        return Chunk(IDLE, None, 0, self.cursor)

    def _decode(self, stored: StoredChunk) -> Chunk:
        try:
            value = None if stored.type in (RESET, GAP) else decode_chunk_value(stored.data, self._types)
        except MissingKeyError:
            raise
        except DecodeError:
            return Chunk(GAP, None, 0, stored.cursor)
        return Chunk(stored.type, value, stored.part, stored.cursor)
