"""Variants of `inspect` functions that cover callable objects and tolerate undefined names in annotations.

Python 3.14 allows unquoted forward references, for which `inspect` raises `NameError` by default.
"""

import inspect
import sys
from collections.abc import Callable
from functools import partial

if sys.version_info >= (3, 14):
    from annotationlib import Format

    get_annotations = partial(inspect.get_annotations, format=Format.FORWARDREF)
    get_signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
else:
    get_annotations = inspect.get_annotations
    get_signature = inspect.signature


def is_async_callable(function: Callable[..., object]) -> bool:
    """Return whether this is a coroutine function, or an object whose `__call__` is one."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def wraps_async_callable(function: Callable[..., object]) -> bool:
    """Return whether this is a sync wrapper around an async callable, at any depth."""
    return not is_async_callable(function) and is_async_callable(inspect.unwrap(function, stop=is_async_callable))
