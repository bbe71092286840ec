"""How long a worker may park, and who watches for what is due meanwhile (docs/wire.md, `take`, 8).

One parked worker watches for the next instant at which something is due or lapses. The others may park for as long as
they offer, so that an idle queue costs one early riser, not all of them.
"""

import re
from contextlib import suppress
from math import ceil, inf
from typing import Final

from echomq.model.keyspace import Keyspace, KeyTypeError
from echomq.model.names import KeyNames
from echomq.model.values import String

__all__ = ["has_deadlines", "owned_watch", "park", "prepare_park"]

REPEATS_MS: Final = 60_000
"""How long what repeats counts as due: what nobody could fire until then keeps nobody from parking."""

GRACE_MS: Final = 1000
"""How long a watch outlives its instant."""

_WATCH: Final = re.compile(rb"(\S+) ([0-9]+)")
"""Who watches, and until which instant in ms."""


def prepare_park(space: Keyspace, names: KeyNames, watcher: bytes) -> float:
    """Return when something is due or lapses next, in ms, infinity for never; before anything is written.

    Raises `KeyTypeError` for a key that `park` reads or writes.
    """
    if watcher:
        space.string(names.key(b"watch"))
    return _next_instant(space, names)


def park(space: Keyspace, names: KeyNames, watcher: bytes, instant: float, park_ms: int) -> tuple[int, int]:
    """Return whether something is due now, 1 or 0, and for how long the caller may park in ms.

    `instant` is when something is due or lapses next. The caller may have become the watcher, if it has a name.
    """
    now_ms = space.now_ms
    if instant <= now_ms:
        return 1, 0
    if instant - now_ms > park_ms:
        return 0, park_ms
    until_ms = ceil(instant)
    if watcher:
        key = space.string(names.key(b"watch"))
        # What stands there in another form, or for an instant that is past, is nobody's watch.
        found = _WATCH.fullmatch(key.get() or b"")
        if found is not None and found[1] != watcher and now_ms < int(found[2]) <= until_ms:
            return 0, park_ms
        key.set(b"%b %d" % (watcher, until_ms))
        key.expire_in(until_ms + GRACE_MS - now_ms)
    return 0, until_ms - now_ms


def owned_watch(space: Keyspace, names: KeyNames, watcher: bytes) -> String | None:
    """Return the watch if it is this watcher's. Raises `KeyTypeError`."""
    key = space.string(names.key(b"watch"))
    return key if (key.get() or b"").startswith(watcher + b" ") else None


def has_deadlines(space: Keyspace, names: KeyNames) -> bool:
    """Whether anything is due or lapses at some time, or repeats. Raises `KeyTypeError`."""
    return bool(space.zset(names.key(b"schedule"))) | bool(space.zset(names.key(b"active"))) | bool(_runs(space, names))


def _next_instant(space: Keyspace, names: KeyNames) -> float:
    """Return when something is due or lapses next, in ms; infinity when nothing ever does."""
    firsts = [space.zset(names.key(name)).pairs()[:1] for name in (b"schedule", b"active")]
    runs = [run for run in _runs(space, names) if run >= space.now_ms - REPEATS_MS]
    return min([score for first in firsts for _, score in first] + runs, default=inf)


def _runs(space: Keyspace, names: KeyNames) -> list[float]:
    """Return the next runs of what repeats, ours and other speakers', never of a key of another kind."""
    runs: list[float] = []
    for name in (b"schedules", b"repeat"):
        with suppress(KeyTypeError):
            runs.extend(score for _, score in space.zset(names.key(name)).pairs())
    return runs
