"""Deferred imports and attributes, so that a process that only defines tasks does not load the rest of echomq.

A child that is forked while another thread is importing a module waits forever for that module's import lock. So a
process completes its deferred imports before it forks, which also lets the children of a preforking server share them.
"""

import contextlib
import logging  # noqa: F401 - see `register_at_fork` below
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import import_module
from types import ModuleType
from typing import Any

from echomq._utils.platforms import register_at_fork

_deferred: list[str] = []


def import_before_fork(name: str) -> None:
    """Make a deferred import of the module `name` safe in a process that has threads and forks."""
    _deferred.append(name)


@contextlib.contextmanager
def skip_deferred_imports() -> Iterator[None]:
    """Fork without completing the deferred imports. Only safe in a process that has no other thread."""
    names, _deferred[:] = _deferred.copy(), []
    try:
        yield
    finally:
        _deferred.extend(names)


def _import_deferred() -> None:
    for name in _deferred:
        import_module(name)  # Waits if another thread is importing it.


# Hooks that precede a fork run in reverse order of registration. The hook of `logging` takes a lock that imports need,
# so our hook must run before it. Importing `logging` above ensures that its hook is registered first.
register_at_fork(before=_import_deferred)


class LazyModule:
    """A module that is imported when one of its attributes is read. Import the real one under `TYPE_CHECKING`.

    Unlike `importlib.util.LazyLoader`, this is thread-safe on every Python version and leaves `sys.modules` alone.
    """

    __slots__ = ("_module", "_name")

    def __init__(self, name: str) -> None:
        self._name = name
        self._module: ModuleType | None = None
        import_before_fork(name)

    def __getattr__(self, name: str) -> Any:
        if self._module is None:
            self._module = import_module(self._name)
        return getattr(self._module, name)


def lazy_exports(
    package: str, exports: Mapping[str, Sequence[str]]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return a `__getattr__` and a `__dir__` with which a package imports some of its exports on first use.

    Args:
        package: The name of the package. It should also import the exports under `TYPE_CHECKING`.
        exports: The exported names, by the module that defines them.
    """
    namespace = vars(sys.modules[package])
    modules = {name: module for module, names in exports.items() for name in names}

    def get_export(name: str) -> object:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        value = namespace[name] = getattr(import_module(modules[name]), name)
        return value

    return get_export, lambda: sorted({*namespace, *modules})
