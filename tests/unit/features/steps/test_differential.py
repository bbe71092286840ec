"""Every attempt of a generated async program takes the decisions that the earlier attempts have taken.

`--explore` draws new seeds. `ECHOMQ_TEST_SEEDS=100:400` runs a range of seeds, and `ECHOMQ_TEST_SEEDS=7` only one.
"""

import asyncio
import itertools
import random
from collections import Counter, defaultdict
from contextlib import suppress
from typing import NamedTuple

import pytest

from echomq import Context, JobState, Snooze
from echomq.testing import MemoryApp
from tests.support.durable import enqueue
from tests.support.seeds import choose_seeds

SEEDS = range(20)
JOINS = ("chain", "gather", "group", "race", "race and cancel", "as_completed", "background")


class Node(NamedTuple):
    """A step, a wait, or a way to join the children. A step's function takes `ticks` iterations and `seconds`."""

    kind: str
    name: str
    children: tuple[Node, ...] = ()
    ticks: int = 0
    seconds: float = 0
    failures: int = 0


def generate(rng: random.Random) -> list[Node]:
    names = map(str, itertools.count())

    def node(depth: int) -> Node:
        if depth and rng.random() < 0.3 * depth + 0.3:
            return Node(rng.choice(JOINS), next(names), tuple(node(depth - 1) for _ in range(rng.randint(2, 3))))
        ticks, seconds = rng.choice([0, 0, 1, 2, 5, 20, 45]), rng.choice([0, 0, 0, 0.001, 0.004])
        return Node("step", next(names), (), ticks, seconds, rng.choice([0, 0, 0, 0, 0, 1, 2]))

    def wait() -> Node:
        return Node(rng.choice(["sleep", "sleep", "signal", "snooze"]), next(names))

    return [each for _ in range(rng.randint(1, 2)) for each in (node(rng.randint(1, 3)), wait())]


class Program:
    """Runs the nodes, and collects what each attempt has observed at each of them."""

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes = nodes
        self.calls = Counter[str]()
        self.decisions = defaultdict[str, set[str]](set)

    async def main(self, ctx: Context) -> None:
        for node in self.nodes:
            await self.run(ctx, node)

    async def call(self, node: Node) -> str:
        for _ in range(node.ticks):
            await asyncio.sleep(0)
        if node.seconds:
            await asyncio.sleep(node.seconds)
        self.calls[node.name] += 1
        if self.calls[node.name] <= node.failures:
            raise ConnectionError
        return node.name

    async def run(self, ctx: Context, node: Node) -> str:
        decision = "none"
        if node.kind == "step":
            with suppress(ConnectionError):
                decision = await ctx.astep(node.name, self.call, node)
        elif node.kind == "sleep":
            await ctx.asleep(node.name, 60)
        elif node.kind == "signal":
            await ctx.await_for_signal(node.name, timeout=60)
        elif node.kind == "snooze":
            self.calls[node.name] += 1
            if self.calls[node.name] == 1:
                raise Snooze(1)
        else:
            decision = await self.join(ctx, node)
        self.decisions[node.name].add(decision)
        return decision

    async def join(self, ctx: Context, node: Node) -> str:
        finished: list[str] = []

        async def branch(child: Node) -> None:
            finished.append(await self.run(ctx, child))

        if node.kind == "chain":
            for child in node.children:
                await branch(child)
        elif node.kind == "gather":
            await asyncio.gather(*map(branch, node.children))
        else:
            first, *others = node.children
            async with asyncio.TaskGroup() as group:
                children = others if node.kind == "background" else node.children
                tasks = [group.create_task(branch(child)) for child in children]
                if node.kind == "background":
                    await branch(first)
                elif node.kind == "as_completed":
                    await next(iter(asyncio.as_completed(tasks)))
                elif node.kind != "group":
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                finished.append(f"done: {[task.done() for task in tasks]}")
                for task in tasks if node.kind == "race and cancel" else ():
                    task.cancel()
        return f"({', '.join(finished)})"


def find_differences(jobs: MemoryApp, seed: int) -> object:
    rng = random.Random(seed)
    program = Program(generate(rng))
    job = enqueue(jobs, program.main, name=f"task{seed}", max_attempts=2, backoff=rng.choice([0, 0.002, 30]))
    jobs.run_for(3600, raise_errors=False)
    if (status := job.status()).state is not JobState.COMPLETED:
        return status.error or status.state
    return {name: seen for name, seen in program.decisions.items() if len(seen) > 1}


@pytest.mark.slow
def test_every_replay_takes_the_same_decisions(jobs: MemoryApp, request: pytest.FixtureRequest) -> None:
    assert {seed: found for seed in choose_seeds(request, SEEDS) if (found := find_differences(jobs, seed))} == {}
