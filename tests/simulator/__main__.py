"""Simulate deployments in virtual time, and check echomq's guarantees. See README.md in this directory."""

import argparse
import json
import multiprocessing
import os
import secrets
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import msgspec

from tests.simulator.checker import LATE_START, check
from tests.simulator.failovers import plan_failovers
from tests.simulator.generator import generate
from tests.simulator.history import describe
from tests.simulator.plan import Plan
from tests.simulator.runner import simulate
from tests.simulator.shrinker import shrink
from tests.simulator.world.runtime import import_product

_MAX_LATE_SHARE = 0.01
"""In how many of the seeds a job may start up to one poll late."""


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make simulate", description=__doc__)
    parser.add_argument("--seeds", type=int, help="how many seeds to run (default: 100, or 1 with --trace)")
    parser.add_argument("--start", type=int, default=secrets.randbelow(10**9), help="the first seed (default: random)")
    parser.add_argument("--plan", type=Path, help="run the plan in this file instead of seeds")
    parser.add_argument("--programs", action="store_true", help="make every seed one of durable programs")
    parser.add_argument("--failovers", action="store_true", help="make every seed one of failovers that undo writes")
    parser.add_argument("--jobs", type=int, default=os.process_cpu_count(), help="how many processes to use")
    parser.add_argument("-x", "--exitfirst", action="store_true", help="stop at the first failure")
    parser.add_argument("--shrink", type=int, default=1, metavar="N", help="shrink the first N failures (default: 1)")
    parser.add_argument("--trace", action="count", default=0, help="print the history; twice, also each script call")
    return parser.parse_args()


def _write(text: object) -> None:
    print(text, flush=True)


def _judge(plan: Plan) -> tuple[Plan, dict[str, str]]:
    return plan, check(simulate(plan))


def _judge_all(plans: list[Plan], *, jobs: int, trace: int) -> Iterator[tuple[Plan, dict[str, str]]]:
    if trace:
        for plan in plans:
            history = simulate(plan, verbose=trace > 1)
            _write("\n".join([str(plan), *map(describe, history.records)]))
            yield plan, check(history)
    elif jobs == 1 or len(plans) == 1:
        yield from map(_judge, plans)
    else:
        # If a process crashes, this executor raises an error, whereas `multiprocessing.Pool` would wait forever.
        with ProcessPoolExecutor(jobs, multiprocessing.get_context("fork")) as pool:
            yield from pool.map(_judge, plans)


def _write_shrunk(plan: Plan, name: str) -> None:
    plan, violations = _judge(shrink(plan, lambda candidate: name in check(simulate(candidate))))
    _write(f"seed {plan.seed} shrinks to this plan, in which {violations[name]}:\n{plan}")


def main() -> int:
    arguments = _parse_arguments()
    if arguments.plan:
        plans = [msgspec.json.decode(arguments.plan.read_bytes(), type=Plan)]
    else:
        seeds = range(arguments.start, arguments.start + (arguments.seeds or (1 if arguments.trace else 100)))
        create = plan_failovers if arguments.failovers else partial(generate, only_programs=arguments.programs)
        plans = [create(seed) for seed in seeds]
        _write(f"Simulating seeds {seeds[0]} to {seeds[-1]}")
    import_product()
    total = failed = late = 0
    for plan, violations in _judge_all(plans, jobs=arguments.jobs, trace=arguments.trace):
        total += 1
        for name, message in violations.items():
            _write(f"seed {plan.seed}: {name}: {message}")
        late += bool(violations.pop(LATE_START, None))
        failed += bool(violations)
        if violations and failed <= arguments.shrink and not arguments.trace:
            _write_shrunk(plan, next(iter(violations)))
        if violations and arguments.exitfirst:
            break
    if is_too_late := late > _MAX_LATE_SHARE * total:
        _write(f"A job started late in more than {_MAX_LATE_SHARE:.0%} of the seeds")
    _write(json.dumps({"seeds": total, "failed": failed, "late": late}))
    return int(failed > 0 or is_too_late)


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # The order of a set of strings must be the same in every replay.
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | {"PYTHONHASHSEED": "0"})
    sys.exit(main())
