"""Compares `ctx.iterate` with a `for` loop, for the listed examples and for the QuerySet of each seed.

Usage: `python -m <this module> <database URL> <seed>...`
"""

import logging
import random
import sys
import traceback
import uuid
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import date, timedelta
from typing import Any
from unittest import mock

from asgiref.sync import sync_to_async
from django.db.models import Count, F, Window
from django.db.models.expressions import RawSQL
from django.db.models.functions import Lower, Rank, RowNumber

from echomq import Context, EchoMQ, JobState, Snooze
from echomq.features.steps import querysets
from echomq.testing import MemoryApp, memory_app
from tests.integration.features.transactions.querysets.models import ENTRIES, Team
from tests.support.durable import enqueue

ORDERINGS: list[tuple[Any, ...]] = [
    (),
    ("pk",),
    ("-id",),
    ("day",),
    ("-day", "code"),
    ("score", "-day", "code"),
    ("team", "code"),
    (F("day").asc(nulls_last=True), "code"),
    (Lower("team__name").desc(nulls_first=True), "-code"),
]
CHANGES: dict[str, Callable[[Any], Any]] = {
    "filter": lambda rows: rows.filter(score__lt=2),
    "join": lambda rows: rows.filter(tags__weight__gt=0),
    "related": lambda rows: rows.select_related("team").prefetch_related("tags"),
    "count": lambda rows: rows.annotate(count=Count("tags")),
    "weight": lambda rows: rows.annotate(weight=F("tags__weight")),
    "distinct": lambda rows: rows.distinct(),
    "reverse": lambda rows: rows.reverse(),
    "rank": lambda rows: rows.annotate(rank=Window(Rank(), order_by="-score")),
    "raw rank": lambda rows: rows.annotate(raw=RawSQL("RANK() OVER (ORDER BY code)", ())),
    "first": lambda rows: rows.annotate(n=Window(RowNumber(), partition_by="score", order_by="code")).filter(n__lt=99),
    "by tag": lambda rows: rows.order_by("tags__id", "code"),
    "values": lambda rows: rows.values(),
    "tuples": lambda rows: rows.values_list(named=True),
}
GENERATED = ["filter", "join", "related", "count", "weight", "rank", "distinct", "reverse"]


@dataclass
class Plan:
    """A loop. It is interrupted once before each item whose index is in `stops`, and its `body` changes the table."""

    key: str = "auto"
    size: int = 3
    meta: tuple[Any, ...] = ()
    order_by: tuple[Any, ...] | None = None
    changes: list[str] = field(default_factory=list)
    body: str = "read"
    stops: set[int] = field(default_factory=set)
    is_async: bool = False
    chunk_size: int | None = None
    page_size: int = 500
    max_keys: int = 100_000
    max_loaded_keys: int = 100_000
    result_bytes: int = 0
    """The size of a step's result before the loop."""
    first_meta: tuple[Any, ...] | None = None
    """The model's ordering until the first interruption, if that differs."""
    refusal: str = ""
    """A part of the error that the job must end with."""

    @property
    def allowed_refusal(self) -> str | None:
        """A part of the error that the guide allows for this loop, which depends on its rows."""
        if "rank" in self.changes and self.body in ("delete", "leave") and self.stops:
            return "`Window`"
        if self.max_keys < 100 and self.body == "move" and self.stops:
            return "would come again"
        return None


EXAMPLES = [
    Plan(meta=("day",)),
    Plan(meta=("day",), size=9, max_keys=4, stops={2, 6}),
    *(Plan(key, changes=["filter"], body="create", stops=stops) for key in ENTRIES for stops in (set(), {1, 2})),
    *(Plan("uuid", 9, body=body, stops={1, 7}, page_size=2, max_loaded_keys=4) for body in ("read", "delete")),
    Plan(meta=("day",), size=300, chunk_size=50, stops={2}, result_bytes=2**20 - 1_000),
    Plan(size=1_200, changes=["rank"], chunk_size=400, stops={1}),
    Plan(size=6, changes=["raw rank"], page_size=2),
    Plan(size=6, order_by=("code",), changes=["first"], body="delete", stops={2}, refusal="`Window`"),
    Plan(size=6, order_by=("code",), changes=["first"], stops={2}),
    Plan(size=6, changes=["by tag"], page_size=2, stops={3}),
    Plan(size=6, meta=("day",), first_meta=("pk",), stops={2}),
    Plan(size=6, order_by=("day",), max_keys=4, refusal='order_by("pk")'),
    Plan(size=6, meta=("touched",), max_keys=4, refusal='order_by("pk")'),
]


def generate(rng: random.Random) -> Plan:
    changes = [name for name in GENERATED if rng.random() < 0.25] + rng.choice([[], [], ["values"], ["tuples"]])
    plan = Plan(rng.choice([*ENTRIES]), rng.randint(0, 9), rng.choice(ORDERINGS), changes=changes)
    plan.order_by = rng.choice(ORDERINGS) if rng.random() < 0.4 else None
    plan.stops = set(rng.sample(range(8), rng.choice([0, 1, 3])))
    plan.is_async, plan.chunk_size, plan.page_size = rng.random() < 0.3, rng.choice([None, None, 2]), rng.randint(1, 4)
    plan.body = rng.choice(["read", "create", "move", "delete", "leave"])
    # Only the model's own order has no limit on its rows.
    if plan.order_by is None and plan.meta and not {"join", "count", "weight", "rank"} & {*changes}:
        plan.max_keys = rng.choice([2, 100_000])
    return plan


def describe(row: Any) -> dict[str, Any]:
    values = row if isinstance(row, dict) else row._asdict() if hasattr(row, "_asdict") else vars(row)
    return {name: value for name, value in values.items() if not name.startswith("_")}


class Comparison:
    """Fills the tables for a plan, and runs its loop as a job."""

    def __init__(self, plan: Plan, rng: random.Random) -> None:
        self.plan, self.rng, self.seen = plan, rng, list[dict[str, Any]]()
        self.model, tag = ENTRIES[plan.key]
        self.stops, self.chunks = set(plan.stops), 0
        self.model._meta.ordering = plan.meta if plan.first_meta is None else plan.first_meta
        tag.objects.all().delete()
        self.model.objects.all().delete()
        self.model.objects.bulk_create(map(self.build, rng.sample(range(plan.size), plan.size)))
        pks = self.model.objects.order_by("code").values_list("pk", flat=True)[:9]
        tag.objects.bulk_create(
            tag(entry_id=pk, weight=rng.randrange(3)) for pk in pks for _ in range(rng.randrange(4))
        )
        self.expected = [*map(describe, self.select())]
        self.left = Counter(row["id"] for row in self.expected)

    def build(self, code: int) -> Any:
        rng = self.rng
        day = rng.choice([None, *(date(2030, 1, day) for day in (1, 2, 3))])
        pk = uuid.UUID(int=rng.getrandbits(128), version=4) if self.plan.key == "uuid" else None
        return self.model(id=pk, code=code, day=day, score=rng.randrange(3), team_id=rng.choice([None, 1, 2, 3]))

    def select(self) -> Any:
        rows = self.model.objects.filter(code__gte=0)
        rows = rows if self.plan.order_by is None else rows.order_by(*self.plan.order_by)
        for name in self.plan.changes:
            rows = CHANGES[name](rows)
        return rows

    def visit(self, chunk: Any) -> None:
        if self.chunks in self.stops:
            self.stops.remove(self.chunks)
            self.model._meta.ordering = self.plan.meta
            raise Snooze(0)
        self.chunks += 1
        for row in map(describe, chunk if self.plan.chunk_size else [chunk]):
            self.seen.append(row)
            assert len(self.seen) <= len(self.expected), "the loop has too many rows"
            self.left[row["id"]] -= 1
            if not self.left[row["id"]]:  # A join may yield the row again, and would then show the change.
                self.change(self.model.objects.filter(pk=row["id"]), row)

    def change(self, stored: Any, row: dict[str, Any]) -> None:
        if self.plan.body == "create":
            self.build(100 + len(self.seen)).save(force_insert=True)
        elif self.plan.body == "move":
            stored.update(day=row["day"] and row["day"] + timedelta(days=1))
        elif self.plan.body == "delete":
            stored.delete()
        elif self.plan.body == "leave":
            stored.update(code=-1)

    def function(self, ctx: Context) -> None:
        ctx.step("load", lambda: "x" * self.plan.result_bytes)
        for chunk in ctx.iterate("rows", self.select(), chunk_size=self.plan.chunk_size):
            self.visit(chunk)

    async def coroutine(self, ctx: Context) -> None:
        await ctx.astep("load", lambda: "x" * self.plan.result_bytes)
        async for chunk in ctx.aiterate("rows", self.select(), chunk_size=self.plan.chunk_size):
            await sync_to_async(self.visit)(chunk)

    def check(self, jobs: MemoryApp, name: str) -> None:
        plan, seen, expected, is_ordered = self.plan, self.seen, self.expected, self.select().ordered
        limits: dict[str, Any] = {"MAX_KEYED_ITEMS": plan.max_keys, "_MAX_LOADED_KEYS": plan.max_loaded_keys}
        with mock.patch.multiple(querysets, _PAGE_SIZE=plan.page_size, **limits):
            job = enqueue(jobs, self.coroutine if plan.is_async else self.function, name=name)
            jobs.drain(raise_errors=False)
        status = job.status()
        if plan.refusal or status.state is not JobState.COMPLETED:
            refusal = plan.refusal or plan.allowed_refusal
            assert refusal, status.error
            assert refusal in (status.error or ""), status.error
            assert all(row in expected for row in seen), (seen, expected)
            return
        got, wanted = Counter(map(str, seen)), Counter(map(str, expected))
        assert got == wanted, f"extra: {got - wanted}, missing: {wanted - got}"
        if is_ordered:
            # The database is free to order the rows of one day, and the rows that a join has made from one row.
            column = "day" if (plan.order_by or plan.meta) == ("day",) and plan.first_meta is None else "id"
            assert [row[column] for row in seen] == [row[column] for row in expected], (seen, expected)


def main() -> int:
    logging.disable()
    Team.objects.bulk_create(Team(id=number, name=name) for number, name in enumerate("bAc", start=1))
    plans = [(0, replace(plan, is_async=is_async)) for plan in EXAMPLES for is_async in (False, True)]
    plans += [(seed, generate(random.Random(seed))) for seed in map(int, sys.argv[2:])]
    failures = 0
    with memory_app(EchoMQ()) as jobs:
        for number, (seed, plan) in enumerate(plans):
            try:
                Comparison(plan, random.Random(seed)).check(jobs, f"task{number}")
            except Exception:
                failures += 1
                sys.stdout.write(f"Seed {seed}: {plan}\n{traceback.format_exc(limit=-1)[:1500]}\n")
    return min(failures, 1)


if __name__ == "__main__":
    sys.exit(main())
