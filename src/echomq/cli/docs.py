"""`echomq docs`: the pages of the documentation, which an installation brings along."""

from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Final

from echomq.cli.exits import ExitCode
from echomq.cli.render import View
from echomq.errors import InvalidOptionError

__all__ = ["pages", "show_pages"]

_PACKAGE: Final = Path(__file__).parent.parent
_PLACES: Final = (_PACKAGE / "_docs", _PACKAGE.parent.parent / "docs")
"""Where they lie in an installation, and in a working copy of the sources."""


def pages(places: Sequence[Path] = _PLACES) -> dict[str, Path]:
    """Return the pages by their names; none where an installation has left them out."""
    found = next((place for place in places if place.is_dir()), None)
    return {} if found is None else {path.stem: path for path in sorted(found.glob("*.md"))}


def show_pages(name: str | None, view: View) -> int:
    """List the pages with what each is about, or show one as it is written. Raises `InvalidOptionError` for no page."""
    there = pages()
    if not there:
        view.say("echomq: this installation has no pages: they are in the directory docs of the sources")
        return ExitCode.PRECONDITION_FAILED
    if name is None:
        view.rows(
            {}, "pages", [{"page": each, "about": _title(path), "path": str(path)} for each, path in there.items()]
        )
        return ExitCode.OK
    path = there.get(name.removesuffix(".md"))
    if path is None:
        near = get_close_matches(name, there, n=1)
        raise InvalidOptionError("page", name, ", ".join(there) + (f" (did you mean {near[0]}?)" if near else ""))
    view.lines({"page": path.stem, "path": str(path)}, "lines", path.read_text("utf-8").splitlines())
    return ExitCode.OK


def _title(path: Path) -> str:
    with path.open(encoding="utf-8") as page:
        return page.readline().lstrip("# ").rstrip()
