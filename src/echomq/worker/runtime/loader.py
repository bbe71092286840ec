"""Finds the application that `package.module:name` says, and checks that a worker can serve it."""

import importlib
import pkgutil
import sys
import traceback
from collections.abc import Collection
from difflib import get_close_matches
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Final

from echomq.app import EchoMQ
from echomq.errors import InvalidAppError, InvalidOptionError, ValidationError

__all__ = ["check_queues", "load_app"]

_MACHINERY: Final = (str(Path(importlib.__file__).parent), "<frozen importlib", str(Path(__file__).parent))
_PACKAGE: Final = str(Path(__file__).parents[2])
_NAMED_MAX: Final = 10


def load_app(place: str) -> EchoMQ:
    """Import the module and return its application. The current directory is looked in first, as `python -m` does.

    Raises `InvalidAppError`, in a sentence, for whatever goes wrong; of an error in the module's own code the traceback is
    written to standard error, and of one that echomq found in it, or that ends the program, the line is named.
    """
    module_name, colon, name = place.partition(":")
    if not all(part.isidentifier() for part in module_name.split(".")):
        raise InvalidAppError(place, "its module is no name such as `package.module`: write it as Python imports it")
    if (here := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, here)
    module = _imported(place, module_name)
    if not colon or not name:
        raise InvalidAppError(place, f"it names a module alone: name the application in it too{_instead(module)}")
    app = _of_module(place, module, name)
    app.registry.check()
    if not len(app.registry):
        raise InvalidAppError(place, "it has no tasks: does its module import those that declare them?")
    return app


def check_queues(app: EchoMQ, queues: Collection[str]) -> None:
    """Raise `InvalidOptionError` for a queue that no task of the application has."""
    known = sorted(app.registry.queues)
    for queue in queues:
        if queue not in known:
            near = get_close_matches(queue, known, n=1)
            meant = f" (did you mean {near[0]}?)" if near else ""
            raise InvalidOptionError("queues", queue, f"the queues of its tasks, {_some(known)}{meant}")


def _imported(place: str, name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is not None and f"{name}.".startswith(f"{error.name}."):
            raise InvalidAppError(place, _not_found(error.name)) from error
        raise InvalidAppError(place, _went_wrong(error)) from error
    except SystemExit as error:
        raise InvalidAppError(place, f"importing it ends the program{_own_line(error.__traceback__)}") from error
    except Exception as error:
        raise InvalidAppError(place, _went_wrong(error)) from error


def _not_found(name: str) -> str:
    holder = sys.modules.get(name.rpartition(".")[0])
    if holder is not None and (instead := _instead(holder, name.rpartition(".")[2])):
        return f"there is no module {name}{instead}"  # as with `shop.app` and `shop.py`, where `shop:app` is meant
    return (
        f"there is no module {name}: it was looked for in {Path.cwd()} and where this Python ({sys.executable}) has"
        " its packages"
    )


def _went_wrong(error: Exception) -> str:
    if isinstance(error, ValidationError):  # its sentence says all, so the line that it is about is enough
        return f"importing it failed{_own_line(error.__traceback__)}: {str(error)[:1000]}"
    trace = _own_part(error.__traceback__)
    traceback.print_exception(type(error), error, trace, file=sys.stderr)
    return f"importing it failed, as shown above: {type(error).__name__}: {str(error)[:500]}"


def _own_line(trace: TracebackType | None) -> str:
    """Return the innermost line that is not of echomq, as a part of a sentence."""
    frames = [each for each in traceback.extract_tb(_own_part(trace)) if not each.filename.startswith(_PACKAGE)]
    return f" at {frames[-1].filename}:{frames[-1].lineno}, `{frames[-1].line}`" if frames else ""


def _own_part(trace: TracebackType | None) -> TracebackType | None:
    """Leave out the frames of the import machinery at the beginning."""
    while trace is not None and trace.tb_next is not None:
        if not trace.tb_frame.f_code.co_filename.startswith(_MACHINERY):
            return trace
        trace = trace.tb_next
    return trace


def _of_module(place: str, module: ModuleType, name: str) -> EchoMQ:
    found: object = module
    for part in name.split("."):
        try:
            found = getattr(found, part)
        except AttributeError:
            raise InvalidAppError(place, f"{module.__name__} has no {name}{_instead(module, name)}") from None
    if not isinstance(found, EchoMQ):
        what = f"of the type {type(found).__name__}"
        raise InvalidAppError(place, f"{name} is {what} and no EchoMQ{_instead(module)}")
    return found


def _instead(module: ModuleType, meant: str = "") -> str:
    apps = [name for name, value in vars(module).items() if isinstance(value, EchoMQ)]
    if apps:
        return f" (did you mean {' or '.join(f'{module.__name__}:{app}' for app in apps[:3])}?)"
    near = get_close_matches(meant, vars(module), n=1)
    if near:
        return f" (did you mean {near[0]}?)"
    inside = [each.name for each in pkgutil.iter_modules(getattr(module, "__path__", []))]
    return f"; the modules of this package are {_some(inside)}" if inside else ""


def _some(names: Collection[str]) -> str:
    shown = list(names)[:_NAMED_MAX]
    more = len(names) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")
