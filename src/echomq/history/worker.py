"""Keeps the records of finished work within the retention budget, in every queue of the namespace.

A worker checks after it has written a small, random part of the budget. The number of checks therefore follows the
data that the whole fleet writes, and not its size. While the server is mostly empty, a check is one `INFO`.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK, RandomSource
from echomq._utils.text import format_bytes, pluralize
from echomq.connector.address import Address
from echomq.engine.session.session import Session
from echomq.engine.tasks.definition import DEFAULT_RESULT_TTL_MS
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.log import LOG
from echomq.engine.worker.options import WorkerOptions
from echomq.engine.worker.service import BatchResult, OutageLogger, ServiceContext
from echomq.engine.worker.stats import WorkerStats
from echomq.errors import EchoMQError
from echomq.history.budget import WARNING_SHARE, plan_for_budget
from echomq.history.retention_aio import AsyncRetention
from echomq.protocol import Completion
from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys
from echomq.protocol.retention.calls import index_results
from echomq.protocol.retention.records import QueueMemory
from echomq.protocol.sizes import verdicts_or_raise

_INTERVAL_MS: Final = 600_000
_FIRST_CHECK_DELAY_S: Final = 120  # A worker that is soon replaced only checks if it has written enough.
_CHECKS_PER_BUDGET: Final = 16
_INDEX_AFTER_BYTES: Final = 128 * 1024
_MIN_FINAL_INDEX_BYTES: Final = 16 * 1024
_MAX_NAMES: Final = 100
_MAX_UNSENT_CALLS: Final = 1_000
_STOP_TIMEOUT_MS: Final = 2_000
_WARNING_INTERVAL_S: Final = 3_600
_RECEIPT_PREFIX_LENGTH: Final = 9

# What the server needs, apart from payloads and results.
_KEY_BYTES: Final = 300
_RECEIPT_BYTES: Final = 16
_DEAD_BYTES: Final = 3_000


@dataclass(slots=True)
class _Results:
    """Results and receipts of one task that have yet to be indexed."""

    names: dict[str, None] = field(default_factory=dict)
    size: int = 0
    expires_at_ms: int = 0


class RetentionKeeper:
    """Indexes the results that one worker stores, and drops the oldest records when they exceed the budget.

    Attributes:
        budget: That of the server which was checked last, or 0 before the first check.
    """

    def __init__(
        self,
        session: Session,
        namespace: str | None,
        options: WorkerOptions,
        stats: WorkerStats,
        *,
        rng: RandomSource,
        outage: OutageLogger,
    ) -> None:
        self.budget = 0
        self._connections = session.aio
        self._retention = AsyncRetention(session.aio, namespace)
        self._options = options
        self._rng = rng
        self._results: dict[tuple[QueueKeys, str], _Results] = {}
        self._unsent = deque[Call[int]](maxlen=_MAX_UNSENT_CALLS)
        self._unindexed_bytes = 0
        self._written_bytes = 0
        self._check_at_bytes: float = _INDEX_AFTER_BYTES
        self._warned_at: dict[str, float] = {}
        context = ServiceContext(queue="*", stats=stats, rng=rng, outage=outage)
        self._indexer = context.periodic("result index", self._index)
        settled_at = SYSTEM_CLOCK.monotonic() + _FIRST_CHECK_DELAY_S
        self._checker = context.periodic(
            "retention",
            self._check,
            interval_ms=_INTERVAL_MS,
            is_suspended=lambda: SYSTEM_CLOCK.monotonic() < settled_at,
        )

    @asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Work in the background during a block."""
        services = self._indexer, self._checker
        for service in services:
            service.start()
        try:
            yield
        finally:
            for service in services:
                service.stop()
            await asyncio.gather(*(service.join(timeout_ms=_STOP_TIMEOUT_MS) for service in services))
            if self._unindexed_bytes >= _MIN_FINAL_INDEX_BYTES:
                with suppress(TimeoutError):  # Results that are not indexed still expire.
                    await asyncio.wait_for(self._index(), _STOP_TIMEOUT_MS / 1000)

    def record_completed(self, keys: QueueKeys, jobs: Sequence[ActiveJob]) -> None:
        """Count what the completion of jobs has stored."""
        now_ms, stored, recorded = SYSTEM_CLOCK.monotonic_ms(), 0, 0
        for task, group in groupby(jobs, attrgetter("task_name")):
            results = self._results.pop((keys, task), None) or _Results()
            for job in group:
                action = job.action
                if type(action) is Completion and action.result is not None and action.result_ttl_ms:
                    name, size, ttl_ms = str(job.job_id), len(action.result), action.result_ttl_ms
                else:
                    name, size, ttl_ms = str(job.job_id)[:_RECEIPT_PREFIX_LENGTH], _RECEIPT_BYTES, DEFAULT_RESULT_TTL_MS
                if name not in results.names:
                    if len(results.names) == _MAX_NAMES or results.size >= _INDEX_AFTER_BYTES:
                        self._seal(keys, task, results)
                        results = _Results()
                    results.names[name] = None
                    size += _KEY_BYTES
                results.size += size
                results.expires_at_ms = max(results.expires_at_ms, now_ms + ttl_ms)
                stored += size
                recorded += len(job.payload or b"") + _KEY_BYTES
            self._results[keys, task] = results
        self._unindexed_bytes += stored
        if self._unindexed_bytes >= _INDEX_AFTER_BYTES:
            self._indexer.trigger()
        self._count_written(stored + recorded)

    def record_dead(self, job: ActiveJob) -> None:
        """Count a job that has been dead-lettered."""
        self._count_written(len(job.payload or b"") + _DEAD_BYTES)

    def record_output(self, size: int) -> None:
        """Count output that a job is storing. Writers need to know the budget, because they can outrun the checks."""
        if not self.budget and self._written_bytes < _INDEX_AFTER_BYTES:
            size = _INDEX_AFTER_BYTES
        self._count_written(size)

    def _count_written(self, size: int) -> None:
        self._written_bytes += size
        if self._written_bytes >= self._check_at_bytes:
            self._checker.trigger()

    def _seal(self, keys: QueueKeys, task: str, results: _Results) -> None:
        if (ttl_ms := results.expires_at_ms - SYSTEM_CLOCK.monotonic_ms()) > 0:
            self._unsent.append(index_results(keys, task, results.names, size=results.size, ttl_ms=ttl_ms))

    async def _index(self) -> BatchResult:
        for (keys, task), results in self._results.items():
            self._seal(keys, task, results)
        calls, self._results, self._unindexed_bytes = list(self._unsent), {}, 0
        self._unsent.clear()
        with self._tolerate_errors():
            verdicts_or_raise(await self._connections.run_all(calls))
        return BatchResult(moved=False, more=False)

    async def _check(self) -> BatchResult:
        started_at_bytes, self._check_at_bytes, budgets = self._written_bytes, math.inf, list[int]()
        with self._tolerate_errors():
            for node in await self._connections.primaries():
                with self._tolerate_errors():
                    budgets.append(await self._check_server(node))
        # With exponential intervals, workers that have started together do not all wait equally long.
        mean = min(budgets) / _CHECKS_PER_BUDGET if budgets else _INDEX_AFTER_BYTES
        self._check_at_bytes = started_at_bytes - mean * math.log(1 - 0.95 * self._rng.fraction())
        return BatchResult(moved=False, more=self._written_bytes > self._check_at_bytes)

    @contextmanager
    def _tolerate_errors(self) -> Iterator[None]:
        """Leave the retry to the next trigger. A service's own backoff could outlast an outage by minutes."""
        try:
            yield
        except EchoMQError as error:
            if not error.is_transient and self._may_warn("error"):
                LOG.warning("Cannot apply the retention budget: %s", error)

    async def _check_server(self, node: Address) -> int:
        """Apply the budget of one server, and return it."""
        server = await self._retention.read_server(node)
        self.budget = budget = self._options.retention_bytes or server.default_budget
        if 0 < server.used < budget * WARNING_SHARE:
            return budget
        shards = await self._retention.measure(node, budget)
        caps = plan_for_budget([*shards.values()], budget)
        if self._options.dead_ttl is None:
            caps.pop("dead", None)
        else:
            self._warn_about_dead_jobs(shards, budget)
        for (queue, kind), count in (await self._retention.apply(shards, caps)).items():
            if kind == "dead":
                message = "Queue %s: dropped the oldest %s to stay within the retention budget of %s"
                LOG.warning(message, queue, pluralize(count, "dead job"), format_bytes(budget))
            elif kind in ("output", "results", "workflows") and self._may_warn(kind):
                message = (
                    "Queue %s: dropping %s early to stay within the retention budget of %s. See `echomq queue memory`"
                )
                LOG.warning(message, queue, kind, format_bytes(budget))
        return budget

    def _warn_about_dead_jobs(self, shards: Mapping[QueueKeys, QueueMemory], budget: int) -> None:
        sizes = {keys: memory.sizes["dead"] for keys, memory in shards.items()}
        if sum(sizes.values()) > budget * WARNING_SHARE and self._may_warn("dead"):
            LOG.warning(
                "Dead jobs take %s, most of it in queue %s. From %s, the oldest may be dropped. Retry or remove them,"
                " or raise --retention",
                format_bytes(sum(sizes.values())),
                max(sizes, key=sizes.__getitem__).queue,
                format_bytes(budget // 2),
            )

    def _may_warn(self, subject: str) -> bool:
        now = SYSTEM_CLOCK.monotonic()
        if is_due := now - self._warned_at.get(subject, -math.inf) >= _WARNING_INTERVAL_S:
            self._warned_at[subject] = now
        return is_due
