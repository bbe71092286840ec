"""The screen of `echomq top`: a title, errors and several tables."""

import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from echomq.cli.output import JsonValue, Record, escape, print_lines, terminal_width

Tables = Mapping[str, Sequence[Record]]

_UNLIMITED_WIDTH: Final = 1000
_STATE_STYLES: Final = {"ok": "green", "running": "green"}
# These columns hold quantities as text, such as `3m 20s`, and are right-aligned like numbers.
_DURATION_COLUMNS: Final = frozenset({"oldest", "time", "memory", "busy"})
_NAME_COLUMNS: Final = frozenset({"queue", "queues", "task", "lane", "worker"})


def print_view(title: str, tables: Tables, errors: Sequence[str]) -> None:
    """Print everything once."""
    view = _render(title, tables, errors, height=None)
    if terminal_width() is not None:
        Console().print(view)
        return
    lines = Console(width=_UNLIMITED_WIDTH).render_lines(view, pad=False)
    print_lines("".join(segment.text for segment in line).rstrip() for line in lines)


@contextmanager
def live_view() -> Iterator[Callable[[str, Tables, Sequence[str]], None]]:
    """Switch to the alternate screen, and provide a function like `print_view` that redraws it."""
    console = Console()
    with Live(console=console, screen=True, auto_refresh=False) as live:
        yield lambda title, tables, errors: live.update(_render(title, tables, errors, console.height), refresh=True)


def _render(title: str, tables: Tables, errors: Sequence[str], height: int | None) -> Group:
    """Lay out the view. `height` is the number of lines on the live screen, or None to include every row."""
    is_live = height is not None
    parts: list[RenderableType] = [Text(escape(title), "bold", no_wrap=is_live, overflow="ellipsis")]
    if height is not None:
        # An error ends with advice on how to fix it, so wrap it instead of cutting it off. Errors get at most half of
        # the screen.
        width = Console().width
        errors = [line for error in errors for line in textwrap.wrap(escape(error), width)][: height // 2]
    parts += (Text(escape(error), "red", no_wrap=is_live, overflow="ellipsis") for error in errors)
    lines = {name: len(rows) for name, rows in tables.items()}
    if height is not None:
        # Divide the remaining lines among the tables, each of which also needs a blank line and a header. Start with
        # the shortest table, so that the lines that it does not need go to the longer tables.
        free = height - len(parts) - 2 * len(tables)
        for index, name in enumerate(sorted(lines, key=lines.__getitem__)):
            lines[name] = min(lines[name], max(free // (len(tables) - index), 2))
            free -= lines[name]
    for name, rows in tables.items():
        shown = rows if len(rows) <= lines[name] else rows[: lines[name] - 1]
        parts += [Text(), _table(shown) if shown else Text(f"no {name}", "dim")]
        if len(shown) < len(rows):
            parts.append(Text(f"and {len(rows) - len(shown):,} more", "dim"))
    return Group(*parts)


def _table(rows: Sequence[Record]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold cyan")
    for name, value in rows[0].items():
        is_number = isinstance(value, int) or name in _DURATION_COLUMNS
        # Rich shrinks the columns that may wrap first, so a narrow terminal shortens names instead of numbers.
        table.add_column(
            Text(name.replace("_", " ").upper(), no_wrap=True),
            justify="right" if is_number else "left",
            no_wrap=name not in _NAME_COLUMNS,
        )
    for row in rows:
        table.add_row(*(_cell(name, value) for name, value in row.items()))
    return table


def _cell(name: str, value: JsonValue) -> Text:
    text = "-" if value is None else f"{value:,}" if isinstance(value, int) else escape(str(value))
    style = _STATE_STYLES.get(text, "yellow") if name == "state" else "" if value else "dim"
    return Text(text, style, no_wrap=True, overflow="ellipsis")
