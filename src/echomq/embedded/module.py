"""Finds the module that was compiled with this installation: the same transitions as commands of the server.

A wheel has it as echomq/_native/emq.so, a source tree as module/emq.so. It is there when a C compiler was there when
that was built; without it all goes by scripts, and the wheel says why.
"""

from pathlib import Path

__all__ = ["missing_module_reason", "module_path"]

_PACKAGE = Path(__file__).parents[1]


def module_path() -> Path | None:
    """Return the file that a server loads with ``--loadmodule`` or ``MODULE LOAD``; None when there is none."""
    return _find_build_output("emq.so")


def missing_module_reason() -> str:
    """Return why this installation has no module: the end of a sentence, after a colon or a comma."""
    told = _find_build_output("why_not.txt")
    if told is not None:
        return told.read_text("utf-8", "replace").strip()
    if _module_source_dir() is not None:
        return "it runs from its sources, where nobody has built it yet (make -C module)"
    return "it was built without, and did not keep the reason"


def _find_build_output(name: str) -> Path | None:
    sources = _module_source_dir()
    places = [_PACKAGE / "_native" / name, *([] if sources is None else [sources / name])]
    return next((place for place in places if place.is_file()), None)


def _module_source_dir() -> Path | None:
    """Return the directory of the sources in C, in a source tree."""
    beside = _PACKAGE.parents[1] / "module"
    return beside if (beside / "emq.h").is_file() else None
