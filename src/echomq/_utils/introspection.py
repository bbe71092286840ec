"""Variants of `inspect` functions that cover callable objects and tolerate undefined names in annotations.

Python allows unquoted forward references, for which `inspect` raises `NameError` by default.
"""

import builtins
import inspect
import sys
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

get_annotations = partial(inspect.get_annotations, format=Format.FORWARDREF)
get_signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)


def find_loaded_class(module: str, qualname: str) -> type | None:
    """Return a class by name if this process has already loaded it, without importing anything.

    If the module is not loaded, look among the built-in classes.
    """
    # In a child process, `multiprocessing` calls the main module `__mp_main__`.
    target: object = sys.modules.get("__main__" if module == "__mp_main__" else module, builtins)
    for name in qualname.split("."):  # `getattr` could run the lazy import of a module.
        target = getattr(target, "__dict__", {}).get(name)
    return target if isinstance(target, type) else None


def is_async_callable(function: Callable[..., object]) -> bool:
    """Return whether this is a coroutine function, or an object whose `__call__` is one."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def wraps_async_callable(function: Callable[..., object]) -> bool:
    """Return whether this is a sync wrapper around an async callable, at any depth."""
    return not is_async_callable(function) and is_async_callable(inspect.unwrap(function, stop=is_async_callable))


def name_arguments(names: Sequence[str], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return a call's arguments by name. Positional arguments beyond `names` are in a list under `"*"`."""
    unnamed = {"*": list(args[len(names) :])} if len(args) > len(names) else {}
    return {**dict(zip(names, args, strict=False)), **unnamed, **kwargs}
