"""Task names: validation, and the default that is derived from a function.

A job names its task in its payload, so the producer and the worker must derive the same name, such as `shop.mail.send`.
That takes extra work for a file that runs as a script: its module is `__main__`, but a worker imports it by its real
name.
"""

import inspect
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from echomq.errors import InvalidOptionError, InvalidTaskError

_TASK_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,128}")
_INVALID_CHARACTER: Final = re.compile(r"[^A-Za-z0-9._-]")
_RULE: Final = "1 to 128 characters from [A-Za-z0-9._-]"
_MAIN_MODULES: Final = ("__main__", "__mp_main__")


def check_task_name(name: str) -> str:
    """Return a valid task name, or raise `InvalidTaskError`."""
    if not _is_valid(name):
        advice = "Pass `task.name`, not the task" if hasattr(name, "enqueue") else "Set one with `name=`"
        raise InvalidTaskError(str(name), f"the name must be {_RULE}. {advice}.")
    return name


def check_aliases(name: str, aliases: object) -> tuple[str, ...]:
    """Return the distinct aliases other than `name`, or raise `InvalidOptionError`."""
    if not isinstance(aliases, list | tuple | set | frozenset) or not all(map(_is_valid, aliases)):
        raise InvalidOptionError("aliases", aliases, f"a list of task names, each {_RULE}")
    return tuple(alias for alias in dict.fromkeys(aliases) if alias != name)


def check_stored_name(task: str, aliases: Sequence[str], option: str, name: str | None) -> None:
    """Reject a renamed task's `Limit` or `Unique` that has no `name`, and so is stored under the task's new name.

    Falling back to an alias would only postpone the change of name until that alias is removed.
    """
    if aliases and name is None:
        raise InvalidTaskError(
            task,
            f"it has `aliases`, so `{option.lower()}` would not hold between jobs from before and after the rename."
            f' Pass the name that the deployed task has, as in `{option.lower()}={option}(name="{aliases[0]}")`, and'
            " keep that `name` when you remove the alias.",
        )


def default_task_name(function: Callable[..., Any]) -> str:
    """Return `module.qualname`, without any enclosing functions. Code that has no file gets no module prefix."""
    qualname = function.__qualname__.rpartition("<locals>.")[2]
    module = module_name(function)
    return qualname if module is None else f"{module}.{qualname}"


def module_name(function: Callable[..., Any]) -> str | None:
    """Return the name under which a worker imports the function's module, or None for interactive code."""
    name: str | None = function.__module__
    if name not in _MAIN_MODULES:
        return name
    original = inspect.unwrap(function)
    if not inspect.isfunction(original):
        return script_module_name(vars(sys.modules["__main__"]))
    # Use the function's own globals, because a debugger or profiler runs a script in separate globals.
    # Recognize a REPL by a filename such as `<stdin>`, because its `__file__` is that of the REPL's implementation.
    return None if original.__code__.co_filename.startswith("<") else script_module_name(original.__globals__)


def script_module_name(script_globals: Mapping[str, Any]) -> str | None:
    """Return the name that a running script would have if it were imported, or None if it has no file."""
    file = script_globals.get("__file__")
    if not isinstance(file, str):
        return None
    path = Path(file).absolute()
    package = script_globals.get("__package__") or _find_package(path)  # `python -m` sets `__package__`.
    return _INVALID_CHARACTER.sub("_", f"{package}.{path.stem}" if package else path.stem)


def _find_package(file: Path) -> str:
    parts: list[str] = []
    for directory in file.parents:
        # `echomq worker` imports from the current directory, even if that is a package.
        if not (directory / "__init__.py").is_file() or directory.resolve() == Path.cwd():
            break
        parts.insert(0, directory.name)
    return ".".join(parts)


def _is_valid(name: object) -> bool:
    return isinstance(name, str) and _TASK_NAME.fullmatch(name) is not None
