"""Run the plans of some seeds with and without echomq, at each level of a database, and print the differences.

    python -m tests.integration.features.transactions.differential.compare FRAMEWORK DATABASE_URL SERVER_SOCKET SEED...

This is a program, so that each run can have a fork of a process in which no framework has been configured.
"""

import itertools
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor

import sqlalchemy as sa

from tests.integration.features.transactions.differential.frameworks import LEVELS
from tests.integration.features.transactions.differential.plans import JOBS, KEYS, Action, Plan, generate, shrink
from tests.integration.features.transactions.differential.runner import Configuration, Outcome, run_plans
from tests.integration.features.transactions.differential.sqlite_limits import has_stale_snapshot, remove_stranded_jobs


def find_difference(plain: Outcome, outbox: Outcome) -> str | None:
    """Describe the first broken promise, as `kind: details`."""

    def select(*actions: Action, key: int | None = None) -> list[int]:
        return [step.number for step in plain.committed if step.action in actions and key in (None, step.key)]

    # The expected jobs come from `committed`, so check that list against the data.
    balances = [sum(number + 1 for number in select(Action.UPDATE, key=key)) for key in KEYS]
    if (sorted(select(Action.INSERT)), balances) != (plain.orders, plain.balances):
        return f"fault of this test: {plain}"

    for expected, actual in itertools.zip_longest(plain.events, outbox.events):
        if expected != actual:
            return f"different result: (step, result) is {expected} without the outbox, and {actual} with it"
    if (plain.orders, plain.balances) != (outbox.orders, outbox.balances):
        return f"different data: {plain.orders, plain.balances} became {outbox.orders, outbox.balances}"

    latest = [number for key in KEYS for number in select(Action.DEBOUNCED_JOB, key=key)[-1:]]
    jobs = sorted(select(Action.PLAIN_JOB, Action.ORDERED_JOB) + latest)
    if sorted(outbox.jobs) != jobs:
        is_extra = set(outbox.jobs) - set(select(*JOBS))
        kind = "job without a commit" if is_extra else "missing job" if len(outbox.jobs) < len(jobs) else "wrong job"
        return f"{kind}: expected {jobs}, got {sorted(outbox.jobs)}"
    for ordered in (select(Action.ORDERED_JOB, key=key) for key in KEYS):
        if (arrived := [number for number in outbox.jobs if number in ordered]) != ordered:
            return f"wrong order: expected {ordered}, got {arrived}"
    return None


def compare(configuration: Configuration, plans: list[Plan]) -> list[str | None]:
    def run_in_fork(*, has_outbox: bool) -> list[Outcome]:
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            return pool.submit(run_plans, configuration, plans, has_outbox=has_outbox).result()

    def judge(plan: Plan, plain: Outcome, outbox: Outcome) -> str | None:
        if configuration.url.get_backend_name() != "sqlite":
            return find_difference(plain, outbox)
        plain, outbox = remove_stranded_jobs(plan, plain, outbox)
        return None if has_stale_snapshot(configuration.level, plain, outbox) else find_difference(plain, outbox)

    return list(map(judge, plans, run_in_fork(has_outbox=False), run_in_fork(has_outbox=True), strict=True))


def explain(configuration: Configuration, seed: int, difference: str) -> str:
    """Return a short plan with the same kind of difference."""
    kind = difference.partition(":")[0]
    plan = shrink(generate(seed), lambda shorter: (compare(configuration, [shorter])[0] or "").startswith(kind))
    return "\n".join([f"Seed {seed} shrinks to:", *map(str, plan), str(compare(configuration, [plan])[0])])


def main(framework: str, database_url: str, server_path: str, *arguments: str) -> None:
    url, seeds = sa.make_url(database_url), [*map(int, arguments)]
    failures = []
    for level in LEVELS[url.get_backend_name()]:
        configuration = Configuration(framework, url, level, server_path)
        for seed, difference in zip(seeds, compare(configuration, [*map(generate, seeds)]), strict=True):
            if difference is not None:
                print(f"{level.isolation}, {level.setup}, seed {seed}: {difference}")
                failures.append((configuration, seed, difference))
    if failures:
        print(explain(*failures[0]))
        sys.exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
