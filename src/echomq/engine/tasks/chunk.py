"""The value that `JobHandle.output` yields. `echomq.features.output` stores and reads it.

A running task can stream output with `Context.emit` and `Context.log`, and each call adds one *chunk*. If the code that
has emitted chunks runs again, as in a retry, readers get a `reset` chunk that tells them to discard the earlier ones.
"""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from msgspec import to_builtins

from echomq.serialization.models import is_pydantic_model


@dataclass(frozen=True, slots=True)
class Chunk:
    """An item of a job's output, as yielded by `JobHandle.output`.

    Attributes:
        type: The type that was passed to `Context.emit`, or one of the following. `log` is a line from `Context.log`.
            `reset` supersedes the earlier chunks of its `part`, or all of them if that is None. `gap` means that chunks
            are missing here. `idle` means that nothing has happened for `keepalive`.
        value: What the task has emitted. None for `reset`, `gap` and `idle`.
        part: Groups the chunks that a reader discards together if the code that emitted them, such as a step, runs
            again. The chunks of the new run take their place. Part 0 is only reset when all parts are.
        cursor: Pass it as `after` to continue behind this chunk.
    """

    type: str
    value: Any
    part: int | None
    cursor: str

    def to_sse(self) -> str:
        """Return the chunk as a server-sent event, for the `onmessage` handler of an `EventSource`.

        The event's id is the cursor, and its data is the JSON object `{"type": ..., "part": ..., "value": ...}`. Times
        become ISO 8601, bytes Base64, sets lists, models objects, and other values that JSON lacks their `str`.
        """
        return f"id: {self.cursor}\n{format_sse(type=self.type, part=self.part, value=self.value)}"


def format_sse(**fields: object) -> str:
    """Return a server-sent event whose data is a JSON object. JSON escapes line breaks, so the data is one line."""
    return f"data: {json.dumps(_to_json(fields))}\n\n"


def _to_json(value: Any) -> object:
    """Convert any value to JSON data. This must not raise, or a browser would retry the same chunk forever."""
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, Mapping):
        return {str(_to_json(key)): _to_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_to_json(item) for item in value]
    try:
        return _to_json(value.model_dump() if is_pydantic_model(type(value)) else to_builtins(value, enc_hook=str))
    except TypeError, ValueError:
        return str(value)
