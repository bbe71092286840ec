"""The options that select jobs."""

from typing import Annotated, Any

import typer

from echomq._utils.validation import parse_duration_ms

__all__ = [
    "ErrorOption",
    "GroupOption",
    "LaneFilterOption",
    "MaxAgeOption",
    "MinAgeOption",
    "TaskOption",
    "parse_filters",
]

TaskOption = Annotated[str | None, typer.Option(help="Only jobs of this task.")]
LaneFilterOption = Annotated[str | None, typer.Option(help="Only jobs in this lane.")]
ErrorOption = Annotated[str | None, typer.Option(help="Only jobs whose last error contains this text.")]
GroupOption = Annotated[
    str | None, typer.Option("--group", metavar="KEY", help="Only jobs in this group of `echomq job errors`.")
]
MinAgeOption = Annotated[
    str | None,
    typer.Option(help="Only jobs that finished at least this long ago, such as 2d."),
]
MaxAgeOption = Annotated[
    str | None,
    typer.Option(help="Only jobs that finished at most this long ago, such as 30m."),
]


def parse_filters(
    task: str | None,
    lane: str | None,
    error: str | None,
    group_key: str | None,
    min_age: str | None,
    max_age: str | None,
) -> dict[str, Any]:
    """Convert the options to a filter."""
    return {
        "task": task,
        "lane": lane,
        "error": error,
        "group": group_key,
        "min_age": None if min_age is None else parse_duration_ms("--min-age", min_age) / 1000,
        "max_age": None if max_age is None else parse_duration_ms("--max-age", max_age) / 1000,
    }
