"""In-process workers that run different releases of one application."""

from contextlib import AsyncExitStack
from itertools import pairwise
from typing import Any

from echomq import Context, EchoMQ, MisfirePolicy, Worker
from echomq.protocol.queries.records import StoredJob
from tests.support.workers import fast_options, running_worker, until, wait_for_counts

__all__ = ["PERIOD_MS", "Releases"]

PERIOD_MS = 40


class Releases:
    """Releases of an application with one periodic task, and the ticks that they have run."""

    def __init__(self, url: str, stack: AsyncExitStack) -> None:
        self.url = url
        self.runs: list[tuple[int, str]] = []
        self._stack = stack

    async def release(
        self, label: str, queue: str = "a", *, every_ms: int | None = PERIOD_MS, shards: int = 1, **options: Any
    ) -> EchoMQ:
        """Return an application whose schedule passes `label` to the task."""
        app = await self._stack.enter_async_context(EchoMQ(self.url, queue=queue, shards={queue: shards}))

        @app.task(name=options.pop("task", "tick"), aliases=options.pop("aliases", ()))
        async def tick(ctx: Context, label: str) -> None:
            job = await app.ajobs(ctx.queue).get_job(ctx.job_id)
            if isinstance(job, StoredJob) and job.tick_ms is not None:  # Unless the server has just lost it.
                self.runs.append((job.tick_ms, label))

        if every_ms is not None:
            catch_up = MisfirePolicy.all(max_catch_up=1000)
            app.every(every_ms / 1000, offset=0, args=(label,), misfire=catch_up, **options)(tick)
        return app

    async def start(self, app: EchoMQ, **options: Any) -> AsyncExitStack:
        """Start a worker, which runs until the result is closed."""
        stack = await self._stack.enter_async_context(AsyncExitStack())
        worker = Worker(app, options=fast_options(maintenance_interval=0.02, **options))
        await stack.enter_async_context(running_worker(worker))
        return stack

    async def run_remaining(self, **shard_counts: int) -> None:
        """Run the jobs that stopped workers have left in these queues."""
        for queue, shards in shard_counts.items():
            app = await self.release("", queue, every_ms=None, shards=shards, aliases=["renamed"])
            async with await self.start(app):
                await wait_for_counts(app.ajobs(queue), pending=0, active=0)

    async def wait_for_runs(self, label: str, count: int = 3) -> None:
        """Wait for more runs with this label."""
        start = len(self.runs)
        await until(lambda: [label for _, label in self.runs[start:]].count(label) >= count)

    @property
    def labels(self) -> list[str]:
        """The label of each stretch of ticks."""
        ordered = ["", *(label for _, label in sorted(self.runs))]
        return [label for before, label in pairwise(ordered) if label != before]

    def assert_one_run_per_tick(self) -> None:
        assert {later - earlier for (earlier, _), (later, _) in pairwise(sorted(self.runs))} == {PERIOD_MS}
