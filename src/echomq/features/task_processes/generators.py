"""Gives each fork the random numbers that an import of its own would have given it.

A generator whose seed the application has chosen goes on from that seed in every fork. Any other generator is reseeded.
A generator does not show where its seed came from, so `ImportWatch` reports the calls of the import to `Generators`.
"""

import gc
import os
import random  # noqa: TID251 - the application's generators
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import ModuleType
from typing import Any, Final

from echomq._utils.clock import SYSTEM_CLOCK

GLOBAL_GENERATOR: Final = random._inst  # noqa: SLF001 - the functions of `random` are its methods
_TIME_UNITS: Final = (1, 10**3, 10**6, 10**9)
_MISSING: Final = object()


class Generators:
    """What the import has done to the random number generators.

    Attributes:
        unseeded: The generators of `random` whose seed was not chosen.
        drawn_seeds: The numbers that have come from the system's entropy. NumPy takes its default seeds from there.
    """

    def __init__(self) -> None:
        self.unseeded: weakref.WeakSet[random.Random] = weakref.WeakSet([GLOBAL_GENERATOR])
        self.drawn_seeds: set[object] = set()
        self._has_restored_numpy = self._has_seeded_torch = False
        self._restores: list[Callable[[], None]] = []

    def record_seed(self, generator: random.Random, seed: object) -> None:
        """Record a call of `Random.seed`."""
        with suppress(TypeError):  # The generator has no hash.
            (self.unseeded.add if seed is None or _is_current_time(seed) else self.unseeded.discard)(generator)

    def record_call(self, owner: object, function: object) -> bool:
        """Record a call of a method of `owner`. Return whether that is the global generator of a library."""
        if owner is GLOBAL_GENERATOR:
            if getattr(function, "__name__", "") == "setstate":  # The call has undone a temporary seed.
                self.unseeded.add(GLOBAL_GENERATOR)
        elif owner is _find_global("numpy.random.mtrand", "_rand"):
            self._has_restored_numpy |= getattr(function, "__name__", "") == "set_state"
        elif owner is _find_global("torch", "default_generator"):
            if (name := getattr(function, "__name__", "")) in ("manual_seed", "seed", "set_state"):
                self._has_seeded_torch = name == "manual_seed"
        else:
            return False
        return True

    def save(self) -> None:
        """Decide what a fork does to each generator, after it has reseeded the global ones of `random` and NumPy."""
        if GLOBAL_GENERATOR not in self.unseeded:
            self._restores.append(partial(GLOBAL_GENERATOR.setstate, GLOBAL_GENERATOR.getstate()))
        if (numpy := sys.modules.get("numpy.random")) is None:
            return
        base, shared = numpy.BitGenerator, numpy.get_bit_generator()
        # `numpy.random.seed` discards the `seed_seq`, and starts the state with the seed.
        if shared.seed_seq is None and not (
            self._has_restored_numpy or _is_current_time(int(shared.state["state"]["key"][0]))
        ):
            self._restores.append(partial(numpy.set_state, numpy.get_state()))
        for each in [each for each in gc.get_objects() if issubclass(type(each), base) and each is not shared]:
            seed = getattr(each.seed_seq, "entropy", None)
            if type(seed) is int and (seed in self.drawn_seeds or _is_current_time(seed)):
                self._restores.append(partial(_reseed_numpy, each))

    def restore(self) -> None:
        """In a fork, carry out the decisions of `save`."""
        for generator in self.unseeded:
            random.Random.seed(generator)
        for restore in self._restores:
            restore()
        if "torch.random" in sys.modules and not self._has_seeded_torch:
            sys.modules["torch"].default_generator.seed()
        if (sqlite := sys.modules.get("sqlite3")) is not None:
            with suppress(sqlite.Error):  # SQLite reseeds `random()` when a new process opens a file.
                sqlite.connect(f"file:{os.devnull}?mode=ro", uri=True).close()


def _reseed_numpy(generator: Any) -> None:
    generator.state = type(generator)().state


def _find_global(module: str, name: str) -> object:
    """Return a variable of a module that may still be loading."""
    loaded = sys.modules.get(module)
    return vars(loaded).get(name, _MISSING) if type(loaded) is ModuleType else _MISSING


def _is_current_time(seed: object) -> bool:
    """A seed from the clock is meant to differ between processes."""
    now = SYSTEM_CLOCK.time()
    return isinstance(seed, int | float) and any(now * unit / 1.001 < seed < now * unit * 1.001 for unit in _TIME_UNITS)
