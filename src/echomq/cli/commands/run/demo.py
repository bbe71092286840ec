"""The `echomq demo` command."""

import contextlib
import io
import os
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Final

import typer

from echomq._utils.text import ellipsize, pluralize
from echomq.cli.base import require_extra
from echomq.cli.demo.display import create_display
from echomq.cli.demo.live import live_shop
from echomq.cli.demo.report import DemoReport, LaneStats
from echomq.cli.demo.scenario import DemoOptions, run_demo
from echomq.cli.demo.workload import DEFAULT_MAX_FILES
from echomq.cli.exit_codes import ExitCode
from echomq.cli.options import JsonOption, UrlOption
from echomq.cli.output import Record, escape, format_table, notice, print_json, print_lines, print_url
from echomq.client.connections import ServerAddress
from echomq.errors import ValidationError

EXAMPLES: Final = ("echomq demo ~/photos --limit 5000 --json", "echomq demo --dashboard")

_MAX_SHOWN_PROBLEMS: Final = 20
_LARGEST_LANES_SHOWN: Final = 6
_SMALLEST_LANES_SHOWN: Final = 3
_MAX_FOLDER_WIDTH: Final = 32


def demo(
    directory: Annotated[
        Path | None, typer.Argument(metavar="[DIR]", help="Directory to read. Defaults to the Python standard library.")
    ] = None,
    *,
    limit: Annotated[int, typer.Option(min=1, help="Maximum number of files.")] = DEFAULT_MAX_FILES,
    dashboard: Annotated[
        bool, typer.Option("--dashboard", help="Show the dashboard with a simulated workload until Ctrl-C instead.")
    ] = False,
    port: Annotated[int, typer.Option(help="Port for --dashboard. 0 picks a free one.")] = 8765,
    url: UrlOption = None,
    json: JsonOption = False,
) -> ExitCode:
    """Kill a worker mid-run and verify that no job is lost.

    Enqueues one job per file to compute its size, line count and SHA-256. One of two workers is killed with SIGKILL
    while it has active jobs, and every result is then verified. Exits with code 1 if any is missing or wrong. The demo
    uses a temporary queue and does not modify the files.

    With --dashboard, the demo runs on a temporary server of its own and prints the dashboard's URL.
    """
    if dashboard:
        if directory is not None or limit != DEFAULT_MAX_FILES or url not in (None, os.environ.get("ECHOMQ_URL")):
            raise ValidationError("--dashboard uses its own workload and server; remove DIR, --limit and --url")
        _show_dashboard(port, json=json)
        return ExitCode.OK
    with (
        contextlib.closing(ServerAddress.select(url, embedded=True, environ=os.environ)) as address,
        create_display(sys.stderr or io.StringIO()) as display,
    ):
        report = run_demo(address.resolve(), DemoOptions(directory=directory, limit=limit), display)
    if json:
        print_json(report_to_json(report))
    else:
        print_lines(format_report(report))
    return ExitCode.OK if report.is_ok else ExitCode.FAILED


def _show_dashboard(port: int, *, json: bool) -> None:
    require_extra("dashboard")
    from echomq.dashboard import Dashboard, server  # noqa: PLC0415 - requires the extra

    with server.listen("127.0.0.1", port) as listener, live_shop() as (app, server_url):
        url = f"{server.local_url(listener)}/"

        def announce() -> None:
            notice(f"simulating an online shop on the temporary server {server_url}; press Ctrl-C to stop")
            print_url(url, json=json, server_url=server_url)

        server.serve(Dashboard(app, auth="none"), listener, announce)


def report_to_json(report: DemoReport) -> Record:
    """Convert the report to a JSON object."""
    return {"ok": report.is_ok, **asdict(report)}


def format_report(report: DemoReport) -> list[str]:
    """Format the report as lines of text."""
    totals = (
        f"{report.files:,} files, {report.results:,} results, {report.lost:,} lost, {report.mismatched:,} mismatched"
    )
    lines = ["", f"Results:     {totals}" + (f", {report.failed:,} failed" if report.failed else "")]
    if report.changed:
        lines.append(f"Unverified:  {pluralize(report.changed, 'file')} changed during the run")
    if report.killed:
        lines.append(
            f"Recovery:    {report.held_recovered:,} of {pluralize(report.held, 'interrupted job')} completed by other"
            f" workers ({report.recovered:,} retried in total)"
        )
    else:
        lines.append("Recovery:    not tested; all jobs finished before a worker could be killed")
    if report.jobs_per_s is not None:
        lines.append(f"Throughput:  {report.jobs_per_s:,.0f} jobs/s")
    if report.start_p50_ms is not None:
        lines.append(
            f"Queue wait:  p50 {_format_ms(report.start_p50_ms)}, p99 {_format_ms(report.start_p99_ms)}"
            f" (all jobs enqueued up front{'; excludes retries' if report.recovered else ''})"
        )
    lines.append(f"Duration:    {report.run_s:.1f}s processing including lease expiry, {report.total_s:.1f}s total")

    if len(report.lanes) > 1:
        if (fairness := report.fairness) is not None:
            lines.append(
                f"Fairness:    Jain's index {fairness.median:.3f} median, {fairness.worst:.3f} worst"
                f" (1 = equal shares; {pluralize(fairness.windows, 'window')} of {fairness.window_starts:,} jobs)"
            )
        lines += ["", *_format_lanes(report.lanes)]

    lines.append("")
    lines += [
        f"{problem.kind}: {problem.path} (job {problem.job_id}): {problem.reason}"
        for problem in report.problems[:_MAX_SHOWN_PROBLEMS]
    ]
    omitted = report.lost + report.mismatched + report.failed + report.changed - _MAX_SHOWN_PROBLEMS
    if omitted > 0:
        lines.append(f"and {omitted:,} more")
    lines.append(
        "OK: no jobs were lost and all results are correct."
        if report.is_ok
        else "FAILED: some results are missing or incorrect."
    )
    return lines


def _format_lanes(lanes: Sequence[LaneStats]) -> list[str]:
    """Tabulate the largest and smallest lanes."""
    rows: list[Record] = [
        {
            "lane": "(no folder)" if lane.folder is None else ellipsize(escape(lane.folder), _MAX_FOLDER_WIDTH),
            "jobs": f"{lane.files:,}",
            "wait_p50": _format_ms(lane.start_p50_ms),
            "wait_p99": _format_ms(lane.start_p99_ms),
        }
        for lane in lanes
    ]
    omitted = len(rows) - _LARGEST_LANES_SHOWN - _SMALLEST_LANES_SHOWN
    if omitted > 1:  # Replacing a single row with a placeholder would save nothing.
        rows[_LARGEST_LANES_SHOWN:-_SMALLEST_LANES_SHOWN] = [dict.fromkeys(rows[0]) | {"lane": f"… {omitted:,} more"}]
    return format_table(rows)


def _format_ms(value: int | None) -> str:
    return "" if value is None else f"{value:,} ms"
