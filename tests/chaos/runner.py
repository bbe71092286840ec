"""Run fault scenarios against real servers, workers and producers, and check the recorded histories.

    make chaos
    make chaos ARGS="--times 20 --json"
    make chaos ARGS="black-hole --remove-fencing"
    make chaos ARGS="deploy --times 100 --seed 1"
    make chaos ARGS="memory --times 5 --seed 3"
    make chaos ARGS="network --mode lua"

The exit status is 1 if any run broke a guarantee. The logs and histories of those runs are kept.
"""

import argparse
import json
import multiprocessing
import os
import random
import shutil
import sys
import tempfile
import traceback
from collections import defaultdict
from concurrent.futures import Future, ProcessPoolExecutor, as_completed
from itertools import product
from pathlib import Path
from typing import Any

from tests.chaos.checker import Report
from tests.chaos.deploy.steps import STEPS, run_deploy
from tests.chaos.memory.scenario import run_memory
from tests.chaos.network.checker import NetworkReport
from tests.chaos.network.hosts import missing_requirement
from tests.chaos.network.scenarios import NETWORK_SCENARIOS, run_network
from tests.chaos.network.summary import GAPS_CAPTION, summarize_gaps, tabulate_gaps
from tests.chaos.sabotage import build_unfenced_module
from tests.chaos.scenarios import SCENARIOS, run_scenario
from tests.support.servers import built_module
from tests.support.subprocesses import restore_default_signals

_MODES = ("lua", "module")
_DEPLOY = "deploy"
_MEMORY = "memory"
_SEEDED = (_DEPLOY, _MEMORY)
_NETWORK = "network"
_NAMES = [*SCENARIOS, *_SEEDED, *NETWORK_SCENARIOS]
_COUNTS = {
    "accepted": "accepted",
    "rejected": "errors",
    "workflows": "workflows",
    "steps": "steps",
    "outbox": "outbox",
    "lost": "lost",
    "lost_from_memory": "lost (memory)",
    "completed_twice": "completed 2x",
    "completed_after_rollback": "2x (rollback)",
    "executed_twice": "executed 2x",
    "unfenced": "unfenced",
    "steps_repeated": "steps 2x",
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
    restore_default_signals()
    modes = [args.mode] if args.mode else _MODES
    reports: dict[tuple[str, str], list[Any]] = defaultdict(list)
    failed_seeds: dict[str, list[int]] = {name: [] for name in args.scenarios if name in _SEEDED}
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
        futures: dict[Future[tuple[Report | NetworkReport, Path]], tuple[str, str, int]] = {}
        runs = product(range(args.seed, args.seed + args.times), args.scenarios)
        # A network run starts many processes at once, which could make the short leases of other runs expire.
        for seed, name in sorted(runs, key=lambda run: run[1] in NETWORK_SCENARIOS):
            for mode in [modes[seed % len(modes)]] if name in _SEEDED else modes:
                futures[pool.submit(_run, name, mode, seed, modules[mode], args)] = (name, mode, seed)
        try:
            for done, future in enumerate(as_completed(futures), start=1):
                (report, directory), (name, mode, seed) = future.result(), futures[future]
                reports[name, mode].append(report)
                label = f"{name} {mode}"
                if name in _SEEDED:
                    label += f" --seed {seed}"
                    failed_seeds[name] += [seed] if report.violations else []
                details = "".join(f"\n  {violation}: {example}" for violation, example in report.violations.items())
                result = f"FAILED, see {directory}{details}" if report.violations else "ok"
                print(f"[{done}/{len(futures)}] {label}: {result}", file=sys.stderr)
        finally:
            pool.shutdown(cancel_futures=True)

    return _print_results(args, reports, failed_seeds)


def _print_results(
    args: argparse.Namespace, reports: dict[tuple[str, str], list[Any]], failed_seeds: dict[str, list[int]]
) -> int:
    """Print the tables and return the exit status."""
    keys = [key for key in product(args.scenarios, _MODES) if key in reports]
    rows = [summarize(name, mode, reports[name, mode]) for name, mode in keys if name in SCENARIOS]
    if rows:
        print(_format_table([list(_HEADINGS.values()), *([str(row[name]) for name in _HEADINGS] for row in rows)]))
    network = [summarize_gaps(name, mode, reports[name, mode]) for name, mode in keys if name in NETWORK_SCENARIOS]
    if network:
        print(f"\n{GAPS_CAPTION}\n\n{_format_table(tabulate_gaps(network))}")
    for name, seeds in failed_seeds.items():
        print(f"{name}: {args.times} runs from seed {args.seed}, failed seeds: {sorted(seeds) or 'none'}")
    failed = sum(bool(report.violations) for group in reports.values() for report in group)
    if args.json:
        totals = {"runs": sum(map(len, reports.values())), "failed": failed, "failed_seeds": failed_seeds}
        print(json.dumps({**totals, "scenarios": rows, _NETWORK: network}))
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


def _run(
    name: str, mode: str, seed: int, module: str | None, args: argparse.Namespace
) -> tuple[Report | NetworkReport, Path]:
    prefix = f"{name}-{seed}-{mode}-" if name in _SEEDED else f"{name}-{mode}-"
    directory = Path(tempfile.mkdtemp(prefix=prefix, dir=args.output.absolute()))
    report: Report | NetworkReport
    try:
        if name in NETWORK_SCENARIOS:
            report = run_network(name, directory, module=module, source=args.source)
        elif name == _DEPLOY:
            report = Report(violations=run_deploy(seed, directory, module=module, steps=args.step, source=args.source))
        elif name == _MEMORY:
            report = Report(violations=run_memory(seed, directory, module=module, source=args.source))
        else:
            report = run_scenario(name, directory, module=module, sabotage="fencing" if args.remove_fencing else None)
    except Exception as error:
        (directory / "error.txt").write_text(traceback.format_exc())
        report = (NetworkReport if name in NETWORK_SCENARIOS else Report)(violations={"error": repr(error)})
    if not report.violations:
        shutil.rmtree(directory)
    return report, directory


def _parse_arguments() -> argparse.Namespace:
    epilog = f"scenarios: {', '.join([*SCENARIOS, *_SEEDED])}\n{_NETWORK} stands for: {', '.join(NETWORK_SCENARIOS)}"
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("make chaos", description=__doc__, epilog=epilog, formatter_class=formatter)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help="the scenarios to run (default: all)")
    parser.add_argument("--mode", choices=_MODES, help="run only without or only with the module (default: both)")
    parser.add_argument("--times", type=int, default=1, help="runs per scenario and mode")
    parser.add_argument("--jobs", type=int, default=os.process_cpu_count(), help="runs at once; one for each core")
    parser.add_argument("--json", action="store_true", help="end the output with the results as one line of JSON")
    parser.add_argument("--output", type=Path, default=Path("build/chaos"), help="where failed runs keep their logs")
    parser.add_argument("--remove-fencing", action="store_true", help="accept stale tokens; black-hole must then fail")
    parser.add_argument(
        "--source", type=Path, help="the src directory of another checkout, for deploy, memory and network"
    )
    deploy = parser.add_argument_group(" and ".join(_SEEDED), "Each run has the next seed, and the modes alternate.")
    deploy.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="the first one (default: random)")
    deploy.add_argument(
        "--step", action="append", choices=STEPS, default=[], help="for deploy, instead of random steps"
    )
    args = parser.parse_args()
    if args.source and not (args.source / "echomq").is_dir():
        parser.error(f"{args.source} has no echomq package; pass the src directory of a checkout")
    args.scenarios = [name for arg in args.scenarios for name in (NETWORK_SCENARIOS if arg == _NETWORK else [arg])]
    if unknown := [name for name in args.scenarios if name not in _NAMES]:
        parser.error(f"unknown scenario {unknown[0]!r}; choose from {', '.join(_NAMES)}")
    args.scenarios = args.scenarios or _NAMES
    if NETWORK_SCENARIOS.keys() & args.scenarios and (reason := missing_requirement()):
        print(f"Skipping the network scenarios: {reason}.", file=sys.stderr)
        args.scenarios = [name for name in args.scenarios if name not in NETWORK_SCENARIOS]
    return args


def _format_table(rows: list[list[str]]) -> str:
    lines = [rows[0], ["---"] * len(rows[0]), *rows[1:]]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths, strict=False))} |" for line in lines)
