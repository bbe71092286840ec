"""Variants of `inspect` functions that cover callable objects and tolerate undefined names in annotations.

Python allows unquoted forward references, for which `inspect` raises `NameError` by default. Evaluating an annotation
also loads the lazy imports that it mentions, which may be slow or circular. Here, those stay forward references.
"""

import builtins
import inspect
import sys
import types
from annotationlib import Format, call_annotate_function
from collections.abc import Callable, Collection, Mapping, Sequence
from types import FunctionType, ModuleType
from typing import Any, Final

LAZY_IMPORT: Final[type | None] = getattr(types, "LazyImportType", None)
"""The class of what `lazy import` puts in a module until the name is used. None before Python 3.15."""


def get_annotations(owner: Any, loaded: Collection[str] = ()) -> dict[str, Any]:
    """Return the annotations of a function or class. Only the lazy imports that are named in `loaded` are loaded."""
    annotate = getattr(owner, "__annotate__", None)
    if (eager := without_lazy_imports(annotate, loaded)) is None:
        annotations = inspect.get_annotations(owner, format=Format.FORWARDREF)
    else:
        annotations = call_annotate_function(eager, Format.FORWARDREF, owner=owner)
    for name, annotation in annotations.items():
        # A generic alias such as `Secret` probes its argument for attributes, and Python records those probes as part
        # of a forward reference. The source of the annotation is still intact.
        if annotate is not None and not isinstance(annotation, type) and ".__typing_" in repr(annotation):
            annotations[name] = call_annotate_function(eager or annotate, Format.STRING, owner=owner)[name]
    return annotations


def get_signature(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a callable. It has no annotations if one of them mentions a lazy import."""
    inner = inspect.unwrap(function, stop=lambda outer: not follow_wrapped or _has_own_signature(outer))
    if type(inner) is FunctionType and not _has_own_signature(inner) and without_lazy_imports(inner.__annotate__):
        function = copy_function(inner, inner.__globals__)
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def _has_own_signature(function: object) -> bool:
    return hasattr(function, "__signature__") or isinstance(function, types.MethodType | type)


def without_lazy_imports(evaluate: object, loaded: Collection[str] = ()) -> FunctionType | None:
    """Return a copy of a function that evaluates annotations, without its lazy imports. None if it needs none."""
    if LAZY_IMPORT is None or type(evaluate) is not FunctionType:
        return None
    namespace = hide_lazy_imports(evaluate.__globals__, set(evaluate.__code__.co_names).difference(loaded))
    return None if namespace is evaluate.__globals__ else copy_function(evaluate, namespace)


def hide_lazy_imports(namespace: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return the namespace, or a copy without the variables through which an expression of `names` could import."""

    def is_lazy(value: object, remaining: set[str]) -> bool:
        if issubclass(type(value), ModuleType):  # In `shop.Order`, the package may import `Order` lazily.
            return any(is_lazy(vars(value).get(name), remaining - {name}) for name in remaining)
        return type(value) is LAZY_IMPORT

    hidden = {name for name in names if is_lazy(namespace.get(name), set(names))}
    return {name: value for name, value in namespace.copy().items() if name not in hidden} if hidden else namespace


def copy_function(function: FunctionType, namespace: dict[str, Any]) -> FunctionType:
    """Return a copy of a function that has other global variables, and no annotations."""
    return FunctionType(
        function.__code__, namespace, None, function.__defaults__, function.__closure__, function.__kwdefaults__
    )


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
