"""Track how far a reader of `JobHandle.output` has come, and decode what it reads. No I/O.

Besides the task's own chunks, a reader gets three notices: `RESET` withdraws earlier chunks, for example after a retry,
`GAP` stands for chunks that are lost or unreadable, and `IDLE` is a keepalive.
"""

from echomq._utils.errors import MissingKeyError
from echomq.engine.tasks.chunk import Chunk
from echomq.errors import DecodeError
from echomq.features.output.chunks import decode_chunk_value
from echomq.protocol.output.records import GAP, IDLE, RESET, START, OutputPage, StoredChunk
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.serialization.tags import TypeRegistry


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
        # The server's stream does not continue from the cursor, so the page starts at the beginning. A `RESET` without
        # a part withdraws everything that the reader has.
        if page.is_restarted:
            self.cursor, self._is_in_gap = START, False
            chunks.append(Chunk(RESET, None, None, START))
        # Until the cursor moves, each read reports the same lost chunks. Yield only one `GAP` for them.
        if page.is_missing and not self._is_in_gap:
            self._is_in_gap = True
            chunks.append(Chunk(GAP, None, 0, self.cursor))
        if page.chunks:
            self.cursor, self._is_in_gap = page.chunks[-1].cursor, False
        self.has_more = len(page.chunks) == MAX_BATCH_SIZE
        return [*chunks, *map(self._decode, page.chunks)]

    def idle(self) -> Chunk:
        """Return the keepalive chunk, for when the job has emitted nothing for a while."""
        return Chunk(IDLE, None, 0, self.cursor)

    def _decode(self, stored: StoredChunk) -> Chunk:
        try:
            value = None if stored.type in (RESET, GAP) else decode_chunk_value(stored.data, self._types)
        except MissingKeyError:
            raise
        except DecodeError:
            return Chunk(GAP, None, 0, stored.cursor)
        return Chunk(stored.type, value, stored.part, stored.cursor)
