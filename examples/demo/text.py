"""Format counts, file names and tables."""

from collections.abc import Sequence


def pluralize(count: int, noun: str) -> str:
    """Format a count with a regular noun: "1 job", "2,000 jobs"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def ellipsize(text: str, width: int) -> str:
    """Truncate a string to `width` characters, including the ellipsis."""
    return text if len(text) <= width else f"{text[: width - 1]}…"


def escape(text: str) -> str:
    """Replace non-printable characters with backslash escapes."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def format_table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Align rows of equal length in columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
