"""The tasks' side of the output stream, and its readers."""

from contextlib import aclosing
from typing import Any

from echomq import Context, JobHandle
from echomq.errors import ResultNotFoundError
from tests.simulator.history import Emit, History, Read, Run, Seen
from tests.simulator.moves import handle_of_copy
from tests.simulator.plan import MARKER
from tests.simulator.world.kernel import Kernel


class Emitter:
    """Emits the chunks of one run if its call has output. The value of each names the record of it."""

    def __init__(self, ctx: Context, run: Run, history: History, kernel: Kernel, *, is_enabled: bool) -> None:
        self._ctx = ctx
        self._run = run
        self._history = history
        self._kernel = kernel
        self._is_enabled = is_enabled

    async def emit(self, owner: str, place: str, branch: str = "") -> None:
        if self._is_enabled and not self._kernel.is_closed:
            value = f"{MARKER} {len(self._history.records)}"
            emit = Emit(start=self._kernel.now, serial=self._run.serial, owner=owner, place=place, value=value)
            emit.branch = branch
            self._history.add(emit)
            try:
                await self._ctx.aemit(value)
            finally:
                emit.end = self._kernel.now


async def follow(handle: JobHandle[Any], read: Read, kernel: Kernel) -> None:
    """Read the output of a job, or of its copy if it is moved."""
    try:
        await _read(handle, read, kernel)
    except ResultNotFoundError as error:
        await follow(handle_of_copy(handle, error), read, kernel)


async def _read(handle: JobHandle[Any], read: Read, kernel: Kernel) -> None:
    """Read the output to its end. A reader that resumes starts again from its cursor after every second chunk."""
    while True:
        async with aclosing(handle.aoutput(after=read.chunks[-1].cursor if read.chunks else None)) as chunks:
            async for chunk in chunks:
                read.chunks.append(Seen(chunk.type, chunk.value, chunk.part, chunk.cursor))
                if read.kind == "resuming" and len(read.chunks) % 2 == 0 and chunk.type == "message":
                    break
            else:
                read.end = kernel.now
                return
