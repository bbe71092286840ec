"""Refuses code that reads ahead in `Context.iterate`.

An item counts as finished once the next item is requested. `itertools.batched` requests a whole chunk before the task
has worked on any item of it, so a retry would skip those items. Only the forms that can be told from a correct loop are
refused. For example, `list(islice(items, 100))` makes the same calls as a `for` loop.
"""

import gc
import itertools
from collections.abc import Generator
from types import GeneratorType
from typing import Any, Final, Self

from echomq.engine.tasks.retry import Fail

_MAX_HOLDS: Final[dict[type, int]] = {itertools.batched: 0, itertools.pairwise: 0, zip: 1, itertools.zip_longest: 1}
"""How often each type may hold the loop's iterator. `zip(items, items)` is the older way to make chunks."""

_WRAPPERS: Final = (
    *(tuple, enumerate, filter, map, zip, GeneratorType),
    *(itertools.chain, itertools.islice, itertools.filterfalse, itertools.takewhile),
)
_MAX_DEPTH: Final = 8


class LoopIterator[T]:
    """The iterator that `Context.iterate` returns. Before the first item, it checks what is reading it."""

    __slots__ = ("_has_begun", "_is_collected", "_items", "_name")

    def __init__(self, name: str, items: Generator[T]) -> None:
        self._name = name
        self._items = items
        self._has_begun = self._is_collected = False

    def __iter__(self) -> Self:
        self._is_collected = False
        return self

    def __length_hint__(self) -> Any:
        # `list` and `sorted` ask for the length after they have called `iter`. A progress bar asks before.
        self._is_collected = True
        return NotImplemented

    def __next__(self) -> T:
        if not self._has_begun:
            if (reader := "`list`, `sorted` or the like" if self._is_collected else _find_reader(self)) is not None:
                raise Fail(
                    f"Step {self._name!r} is read by {reader}, which takes items before the task has worked on them."
                    " A retry would skip those items. Loop over `ctx.iterate` itself, and pass `chunk_size=` to get"
                    " several items at a time."
                )
            self._has_begun = True
        return next(self._items)

    def close(self) -> None:
        """End the loop, and leave the current item unfinished."""
        self._items.close()


def _find_reader(iterator: object) -> str | None:
    """Return the name of a standard iterator that reads ahead in this one.

    These types are written in C and make no call that sets them apart, so only the garbage collector can find them.
    """
    # A reader is younger than the iterator. The youngest generation is small, and nearly always has both.
    objects = gc.get_objects(generation=0)
    if id(iterator) not in map(id, reversed(objects)):
        objects = gc.get_objects()
    for each in objects:
        # A class can be unhashable, but not if its metaclass is `type`.
        if type(cls := type(each)) is type and cls in _MAX_HOLDS and _count_holds(each, iterator) > _MAX_HOLDS[cls]:
            return f"`{cls.__name__}`"
    return None


def _count_holds(reader: object, iterator: object) -> int:
    """Return how many of a reader's arguments are an iterator, or pass its items on."""
    arguments = [each for held in gc.get_referents(reader) for each in (held if type(held) is tuple else [held])]
    return sum(_holds(argument, iterator) for argument in arguments)


def _holds(argument: object, iterator: object) -> bool:
    held = [argument]
    for _ in range(_MAX_DEPTH):
        if any(each is iterator for each in held):
            return True
        held = gc.get_referents(*{id(each): each for each in held if type(each) in _WRAPPERS}.values())
    return False
