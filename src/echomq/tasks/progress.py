"""What a task has told of its progress, taken apart: an event and a status say the same of it."""

from typing import NamedTuple

import msgspec

__all__ = ["Progress", "parse_progress"]


class Progress(NamedTuple):
    """How far a job is, from 0 to 1, and what was told in words; None for what was not told.

    `value` is what a generator has yielded, as plain JSON values, where it was neither a share nor words.
    """

    fraction: float | None = None
    message: str | None = None
    value: object = None


_NOTHING = Progress()


def parse_progress(told: str | bytes | None) -> Progress:
    """Return what a `Context` or a generator has told; nothing for what another program has written there."""
    if told is None:
        return _NOTHING
    try:
        fields: object = msgspec.json.decode(told)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return _NOTHING
    if not isinstance(fields, dict):
        return _NOTHING
    fraction, message = fields.get("fraction"), fields.get("message")
    return Progress(
        fraction if isinstance(fraction, int | float) else None,
        message if isinstance(message, str) else None,
        fields.get("value"),
    )
