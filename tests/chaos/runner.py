"""Run fault scenarios against real servers, workers and producers, and check the recorded histories.

    make chaos
    make chaos ARGS="--times 20 --json"
    make chaos ARGS="black-hole --remove-fencing"

The exit status is 1 if any run broke a guarantee. The logs and histories of those runs are kept.
"""

import argparse
import json
import multiprocessing
import os
import shutil
import sys
import tempfile
import traceback
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor, as_completed
from itertools import product
from pathlib import Path

from tests.chaos.checker import Report
from tests.chaos.sabotage import build_unfenced_module
from tests.chaos.scenarios import SCENARIOS, run_scenario
from tests.support.servers import built_module

_MODES = ("lua", "module")
_COUNTS = {
    "accepted": "accepted",
    "rejected": "errors",
    "workflows": "workflows",
    "lost": "lost",
    "lost_from_memory": "lost (memory)",
    "completed_twice": "completed 2x",
    "completed_after_rollback": "2x (rollback)",
    "executed_twice": "executed 2x",
    "unfenced": "unfenced",
}
_HEADINGS = {
    **{name: name for name in ("scenario", "mode", "durability", "runs", "failed")},
    **_COUNTS,
    "recovery_s": "recovery (s)",
    "bound_s": "its bound (s)",
    "min_margin_s": "min margin (s)",
}


def main() -> int:
    """Run the chosen scenarios and return the exit status."""
    args = _parse_arguments()
    modes = [args.mode] if args.mode else _MODES
    reports: dict[tuple[str, str], list[Report]] = defaultdict(list)
    args.output.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory() as scratch,
        ProcessPoolExecutor(args.jobs, multiprocessing.get_context("spawn")) as pool,
    ):
        modules: dict[str, str | None] = {"lua": None}
        if "module" in modes:
            modules["module"] = build_unfenced_module(Path(scratch)) if args.remove_fencing else built_module()
            if modules["module"] is None:
                sys.exit("The native module needs a C compiler. Install one or pass --mode lua.")
        futures = {
            pool.submit(_run, name, mode, modules[mode], args.output, args.remove_fencing): (name, mode)
            for _, name, mode in product(range(args.times), args.scenarios, modes)
        }
        try:
            for done, future in enumerate(as_completed(futures), start=1):
                report, directory = future.result()
                reports[futures[future]].append(report)
                result = f"FAILED {report.violations}, see {directory}" if report.violations else "ok"
                print(f"[{done}/{len(futures)}] {' '.join(futures[future])}: {result}", file=sys.stderr)
        finally:
            pool.shutdown(cancel_futures=True)

    rows = [summarize(name, mode, reports[name, mode]) for name, mode in product(args.scenarios, modes)]
    print(_format_table(rows))
    failed = sum(bool(report.violations) for group in reports.values() for report in group)
    if args.json:
        print(json.dumps({"runs": len(futures), "failed": failed, "scenarios": rows}))
    return 1 if failed else 0


def summarize(name: str, mode: str, reports: list[Report]) -> dict[str, object]:
    """Add up the runs of a scenario. Each run has its own bound, which depends on its failover time."""
    slowest = max(reports, key=lambda report: report.recovery_s)
    judged = [report for report in reports if report.bound_s] or reports
    return {
        "scenario": name,
        "mode": mode,
        "durability": SCENARIOS[name].durability,
        "runs": len(reports),
        "failed": sum(bool(report.violations) for report in reports),
        **{count: sum(getattr(report, count) for report in reports) for count in _COUNTS},
        "recovery_s": round(slowest.recovery_s, 2),
        "bound_s": round(slowest.bound_s, 2),
        "min_margin_s": round(min(report.bound_s - report.recovery_s for report in judged), 2),
    }


def _run(name: str, mode: str, module: str | None, output: Path, remove_fencing: bool) -> tuple[Report, Path]:
    directory = Path(tempfile.mkdtemp(prefix=f"{name}-{mode}-", dir=output.absolute()))
    try:
        report = run_scenario(name, directory, module=module, sabotage="fencing" if remove_fencing else None)
    except Exception as error:
        (directory / "error.txt").write_text(traceback.format_exc())
        report = Report(violations={"error": repr(error)})
    if not report.violations:
        shutil.rmtree(directory)
    return report, directory


def _parse_arguments() -> argparse.Namespace:
    epilog = f"scenarios: {', '.join(SCENARIOS)}"
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("make chaos", description=__doc__, epilog=epilog, formatter_class=formatter)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help="the scenarios to run (default: all)")
    parser.add_argument("--mode", choices=_MODES, help="run only without or only with the module (default: both)")
    parser.add_argument("--times", type=int, default=1, help="runs per scenario and mode")
    parser.add_argument("--jobs", type=int, default=2 * (os.cpu_count() or 1), help="runs at the same time")
    parser.add_argument("--json", action="store_true", help="end the output with the results as one line of JSON")
    parser.add_argument("--output", type=Path, default=Path("build/chaos"), help="where failed runs keep their logs")
    parser.add_argument("--remove-fencing", action="store_true", help="accept stale tokens; black-hole must then fail")
    args = parser.parse_args()
    if unknown := [name for name in args.scenarios if name not in SCENARIOS]:
        parser.error(f"unknown scenario {unknown[0]!r}; choose from {', '.join(SCENARIOS)}")
    args.scenarios = args.scenarios or list(SCENARIOS)
    return args


def _format_table(rows: list[dict[str, object]]) -> str:
    lines = [list(_HEADINGS.values()), ["---"] * len(_HEADINGS), *([str(row[n]) for n in _HEADINGS] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)
