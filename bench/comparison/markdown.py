"""Format the tables and numbers of the generated documentation."""

from collections.abc import Iterable


def table(headings: tuple[str, ...], rows: Iterable[Iterable[str]], *, is_numeric: bool = False) -> str:
    """Format a table. With `is_numeric`, all columns but the first are right-aligned."""
    rule = ("---", *["---:" if is_numeric else "---"] * (len(headings) - 1))
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headings, rule, *rows))


def number(value: float) -> str:
    """Format with three significant digits."""
    return f"{float(f'{value:.3g}'):,.{0 if value >= 99.95 else 1 if value >= 9.995 else 2}f}"
