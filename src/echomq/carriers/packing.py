"""Packs the commands of batches as RESP.

A batch has four parts for each job, so packing it shows at a hundred thousand jobs a second. Joining each part with
what stands before it costs two thirds of filling a template or of hiredis, and keeps no template of a thousand holes.
"""

from collections.abc import Sequence
from typing import Final

from echomq.transitions.call import Arg

__all__ = ["MAX_TEMPLATE_ARGS", "pack_large"]

MAX_TEMPLATE_ARGS: Final = 64
"""So many arguments are better joined than filled into a template."""

# What begins a part of so many bytes, and ends the one before it.
_BULK_HEADERS: Final = tuple([b"\r\n$%d\r\n" % size for size in range(1024)])


def pack_large(name: Sequence[bytes], keys: Sequence[bytes], args: Sequence[Arg]) -> bytes:
    """Return a command: its name and what else stands before the keys, the keys, and the arguments."""
    texts: list[bytes] = [*name, *keys, *args]  # type: ignore[list-item]  # numbers are written below
    pieces = [b""] * (2 * len(texts))
    try:
        pieces[::2] = map(_BULK_HEADERS.__getitem__, map(len, texts))
    except (IndexError, TypeError):  # one of them is long, or a number
        texts = [text if isinstance(text, bytes) else b"%d" % text for text in texts]
        pieces[::2] = [b"\r\n$%d\r\n" % len(text) for text in texts]
    pieces[1::2] = texts
    return b"*%d%b\r\n" % (len(texts), b"".join(pieces))
