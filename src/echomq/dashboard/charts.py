"""Build chart specifications from per-minute statistics. `static/charts.js` documents the format and draws them."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final, NotRequired, TypedDict

from echomq.dashboard.web import choice_param
from echomq.features.admin.workers.activity import MinuteStats, Timing
from echomq.protocol.monitoring.calls import Mark

PERIODS: Final = {"15m": 15, "1h": 60, "6h": 360, "24h": 1440}
"""The periods that a page offers, in minutes."""


class Chart(TypedDict):
    """The input of `static/charts.js`."""

    kind: str
    unit: str
    times: list[int]
    series: list[dict[str, object]]
    marks: NotRequired[list[dict[str, object]]]


def period_param(params: Mapping[str, Any]) -> str:
    """Return the key of the selected period."""
    return choice_param(params, "period", PERIODS, default="1h")


def rate_chart(now: datetime, *, completed: int, dead: int) -> Chart:
    """Report one reading of the lifetime counters, from which the browser derives jobs per second."""
    return _chart("rate", "count", [now], ("Completed", "good", [completed]), ("Dead", "bad", [dead]))


def activity_charts(minutes: Sequence[MinuteStats], marks: Sequence[Mark]) -> dict[str, Chart]:
    """Return the charts `throughput` and `latency`, with a line for each deploy, loss of data and clock jump."""
    charts = {"throughput": _throughput_chart(minutes), "latency": _latency_chart(minutes)}
    for chart in charts.values():
        chart["marks"] = [
            {
                "time": mark.at_ms,
                "label": mark.release or ("Clock jump" if mark.jump_ms else "Data lost"),
                "tone": "muted" if mark.release else "bad",
            }
            for mark in marks
            if chart["times"] and mark.at_ms >= chart["times"][0]
        ]
    return charts


def _throughput_chart(minutes: Sequence[MinuteStats]) -> Chart:
    """Plot completed jobs and failed attempts per minute."""
    return _chart(
        "bars",
        "count",
        [stats.minute for stats in minutes],
        ("Completed", "good", [stats.completed for stats in minutes]),
        ("Failed attempts", "bad", [stats.failed for stats in minutes]),
    )


def _latency_chart(minutes: Sequence[MinuteStats]) -> Chart:
    """Plot the 95th percentiles of wait time and run time."""
    return _chart(
        "lines",
        "seconds",
        [stats.minute for stats in minutes],
        ("Wait time", "warn", [_p95(stats.wait) for stats in minutes]),
        ("Run time", "info", [_p95(stats.run) for stats in minutes]),
    )


def _p95(timing: Timing | None) -> float | None:
    return None if timing is None else round(timing.p95, 5)


def _chart(kind: str, unit: str, times: Sequence[datetime], *series: tuple[str, str, Sequence[float | None]]) -> Chart:
    return {
        "kind": kind,
        "unit": unit,
        "times": [round(time.timestamp() * 1000) for time in times],
        "series": [{"label": label, "tone": tone, "values": values} for label, tone, values in series],
    }
