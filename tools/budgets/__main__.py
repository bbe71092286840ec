"""Check the costs in budgets.json, and fail if one has risen by more than 5%. See README.md."""

import argparse
import json
import multiprocessing
import shutil
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from tools.budgets.compare import Verdict, compare, update
from tools.budgets.idle import IDLE_SCENARIOS, measure_idle
from tools.budgets.imports import IMPORTS_SCENARIO, measure_imports
from tools.budgets.lists import LISTS_SCENARIO, measure_lists
from tools.budgets.measure import Breakdown, measure
from tools.budgets.scenarios import SCENARIOS
from tools.budgets.testing import TESTING_SCENARIOS, measure_testing
from tools.budgets.values import VALUES_SCENARIO, measure_values

BUDGETS = Path(__file__).with_name("budgets.json")
STANDALONE_SCENARIOS: dict[str, Callable[[], Breakdown]] = {
    **{name: partial(measure_idle, name) for name in IDLE_SCENARIOS},
    **{name: partial(measure_testing, name) for name in TESTING_SCENARIOS},
    IMPORTS_SCENARIO: measure_imports,
    LISTS_SCENARIO: measure_lists,
    VALUES_SCENARIO: measure_values,
}
"""The scenarios that do their own counting."""
ALL_SCENARIOS = (*SCENARIOS, *STANDALONE_SCENARIOS)
PROCESSES = 2
"""This does not follow the cores, because a server's instructions depend a little on the scenarios that it has run."""


def measure_all(chosen: Sequence[str], *, use_callgrind: bool) -> tuple[str, dict[str, Breakdown]]:
    """Return the server's version and architecture, and the counts of each chosen scenario."""
    with_server = [name for name in chosen if name in SCENARIOS]
    with ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("spawn")) as pool:
        parts = [
            pool.submit(measure, with_server[first::PROCESSES], use_callgrind=use_callgrind)
            for first in range(PROCESSES)
        ]
        others = {name: pool.submit(STANDALONE_SCENARIOS[name]) for name in chosen if name not in SCENARIOS}
        breakdowns = {name: future.result() for name, future in others.items()}
        servers, counts = zip(*(part.result() for part in parts), strict=True)
    for each in counts:
        breakdowns |= each
    return servers[0], {name: breakdowns[name] for name in chosen}


def print_breakdown(scenario: str, breakdown: Breakdown) -> None:
    """Print the count of each command, function or module, sorted so that two runs can be compared with diff."""
    for metric, counts in breakdown.items():
        for name, count in counts.items():
            print(f"{scenario:14}{metric:15}{count:10.2f}  {name}")
        print()


def main() -> int:
    """Measure, compare and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tools.budgets", description=__doc__)
    parser.add_argument("--update", action="store_true", help="record the measured costs as the new budgets")
    parser.add_argument("--breakdown", action="store_true", help="print the count of each command and function")
    parser.add_argument("--no-callgrind", action="store_true", help="do not count the server's instructions")
    parser.add_argument("--only", action="append", choices=ALL_SCENARIOS, help="measure this scenario (repeatable)")
    options = parser.parse_args()
    use_callgrind = not options.no_callgrind
    if use_callgrind and shutil.which("valgrind") is None:
        parser.error("counting instructions requires valgrind: install it, or pass --no-callgrind")

    recorded = json.loads(BUDGETS.read_text())
    server, breakdowns = measure_all(options.only or ALL_SCENARIOS, use_callgrind=use_callgrind)
    costs = {}
    for scenario, breakdown in breakdowns.items():
        costs[scenario] = {metric: round(sum(counts.values()), 1) for metric, counts in breakdown.items()}
        if options.breakdown:
            print_breakdown(scenario, breakdown)
    is_other_server = use_callgrind and server != recorded["server"]
    comparisons = compare(costs, recorded["costs"], with_instructions=use_callgrind and not is_other_server)
    print(*comparisons, sep="\n")
    if is_other_server:
        print(f"Instructions were not compared: their budgets are for {recorded['server']}, and this is {server}.")

    if options.update:
        if is_other_server:
            if options.only:
                parser.error("all budgets must be for the same server: leave out --only, or pass --no-callgrind")
            recorded["server"] = server
        recorded["costs"] = update(costs, recorded["costs"])
        BUDGETS.write_text(json.dumps(recorded, indent=2) + "\n")
        print(f"Updated {BUDGETS}.")
        return 0
    if any(comparison.verdict is not Verdict.WITHIN for comparison in comparisons):
        print("Find the cause with `make budgets ARGS=--breakdown`, or accept it with `make budgets ARGS=--update`.")
    return int(any(comparison.verdict.fails for comparison in comparisons))


if __name__ == "__main__":
    sys.exit(main())
