"""An exception as bounded text: what is stored as a job's last error.

Nothing a handler raises may hurt the worker (weakness W29 of the protocol): exceptions whose text cannot be made,
exceptions without text, groups, text that is no UTF-8, and text of any length all become a few kilobytes that can be
stored.
"""

import contextlib
import os
import traceback
from collections.abc import Sequence
from textwrap import indent
from types import TracebackType
from typing import Final

from echomq.tasks import ControlFlow

__all__ = ["format_error", "refused_result", "user_frames", "user_traceback"]

_MESSAGE_MAX: Final = 2_000
_NAME_MAX: Final = 300
_PARTS_MAX: Final = 10
_NAMED_MAX: Final = 3
_SHORT_MAX: Final = 200
_NOTE_MAX: Final = 500
_FRAMES_MAX: Final = 12
_FEW_FRAMES: Final = 3
_TRACE_MAX: Final = 8_000
_UNNAMED: Final = ("builtins", "__main__", "__mp_main__")
_MACHINERY: Final = os.path.dirname(__file__) + os.sep  # noqa: PTH120 - as the names of code objects are written
_BETWEEN: Final = frozenset({contextlib.__file__})


def format_error(error: BaseException) -> str:
    """Return type and message, notes, the members of a group, the end of the traceback, and the cause. Raises nothing.

    The first line stands for all: for a group it names the first members, and of a decision (`ControlFlow`) it is the
    reason. Tracebacks begin with the program's own code.
    """
    try:
        return _described(error)
    except BaseException as inner:  # an error that raises when it is asked for anything
        return f"{_name(type(error))}: (it could not be described: {_name(type(inner))})"


def _described(error: BaseException) -> str:
    parts = error.exceptions[:_PARTS_MAX] if isinstance(error, BaseExceptionGroup) else ()
    lines = [_headline(error) + _in_short(parts), *_notes(error)]
    for at, part in enumerate(parts):
        lines += [f"  with {_headline(part)}", indent(_trace(part, _FEW_FRAMES), "  ") if at < _NAMED_MAX else ""]
    lines.append(_trace(error, _FRAMES_MAX))
    cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    if cause is not None:
        lines += [f"after {_headline(cause)}", _trace(cause, _FEW_FRAMES)]
    return "\n".join(line for line in lines if line).encode("utf-8", "replace").decode()


def _in_short(parts: Sequence[BaseException]) -> str:
    """Return what the first line says of the members of a group."""
    shown = [_headline(part).partition("\n")[0][:_SHORT_MAX] for part in parts[:_NAMED_MAX]]
    more = "; …" if len(parts) > len(shown) else ""
    return f" [{'; '.join(shown)}{more}]" if shown else ""


def _notes(error: BaseException) -> list[str]:
    """Return what was added by `add_note`."""
    notes = getattr(error, "__notes__", None)
    told = [note for note in notes if isinstance(note, str)] if isinstance(notes, list) else []
    return [note[:_NOTE_MAX] for note in told[:_PARTS_MAX]]


def refused_result(result: object) -> str:
    """Return the error of a handler that returned something else than bytes or None."""
    what = type(result).__name__
    if hasattr(result, "__await__"):
        return (
            f"the handler returned a {what}, which nobody awaits: declare it with `async def`, so that it runs in the"
            " event loop"
        )
    return f"the handler returned a {what}: a result is bytes or None, encode it first"


def _headline(error: BaseException) -> str:
    name = _name(type(error))
    try:
        text = str(error)
    except BaseException as inner:
        text = f"(its text could not be made: {_name(type(inner))})"
    if len(text) > _MESSAGE_MAX:
        text = f"{text[:_MESSAGE_MAX]} … ({len(text)} characters)"
    if text and issubclass(type(error), ControlFlow):
        return text
    return f"{name}: {text}" if text else name


def _name(kind: type) -> str:
    try:
        name = kind.__qualname__ if kind.__module__ in _UNNAMED else f"{kind.__module__}.{kind.__qualname__}"
    except BaseException:
        name = "an exception whose type tells no name"
    return name[:_NAME_MAX]


def _trace(error: BaseException, frames: int) -> str:
    with contextlib.suppress(Exception):  # source files that changed or vanished are no reason to fail
        own = user_traceback(error.__traceback__)
        return "".join(traceback.format_tb(own, limit=-frames))[-_TRACE_MAX:].rstrip()
    return ""


def user_traceback(trace: TracebackType | None) -> TracebackType | None:
    """Return a traceback from the program's own first line on, without the worker's that led there.

    What follows is kept, whoever's it is; and all of it where the program has no line in it.
    """
    own = trace
    while own is not None and _is_machinery(own.tb_frame.f_code.co_filename):
        own = own.tb_next
    return trace if own is None else own


def user_frames(frames: list[traceback.FrameSummary]) -> list[traceback.FrameSummary]:
    """Return of a stack, outermost first, what the program's own code does below the worker that called it.

    All of it where no worker called it, or nothing of the program's.
    """
    called = next((at for at, frame in enumerate(frames) if frame.filename.startswith(_MACHINERY)), len(frames))
    own = next((at for at in range(called, len(frames)) if not _is_machinery(frames[at].filename)), len(frames))
    return frames[own:] or frames


def _is_machinery(file: str) -> bool:
    return file.startswith(_MACHINERY) or file in _BETWEEN
