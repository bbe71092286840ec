"""What the demo says about what it found, in a person's words."""

import os
from typing import Final

from echomq.counted import pluralize
from echomq.demo.files import FileSet, display_path

__all__ = ["describe_files"]

_NAMED: Final = 10


def describe_files(found: FileSet) -> list[str]:
    """Return what was found and what was left out, in sentences."""
    directory = display_path(os.fsencode(found.directory))
    said = [f"{directory} has {pluralize(len(found.files), 'file')} of {found.size_bytes / 1e6:,.1f} MB in all."]
    if found.is_truncated:
        said.append("There are more; the demo takes only so many (--limit).")
    if found.unreadable:
        named = ", ".join(display_path(path) for path in found.unreadable[:_NAMED])
        rest = len(found.unreadable) - _NAMED
        said.append(f"Left out, because they cannot be read: {named}" + (f" and {rest:,} more." if rest > 0 else "."))
    return said
