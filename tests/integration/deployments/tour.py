"""A scenario that makes every public client call once and records the outcomes."""

import asyncio
import dataclasses
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import msgspec
import pytest

from echomq import Context, EchoMQ, Limit, Worker
from echomq.app import state_of
from echomq.errors import QueueFullError
from echomq.features.queue_clients.advance_aio import AsyncFlowAdvancer
from echomq.features.workflows.queue_aio import store_draft
from echomq.protocol import Completion, NewSchedule, UniqueKey
from echomq.protocol.ack.calls import complete, complete_recorded
from echomq.protocol.ack.records import Retention
from echomq.protocol.attempt.calls import clear_crashes, get_attempt_info, mark_started, mark_stopping
from echomq.protocol.claim.calls import wake
from echomq.protocol.enqueue.calls import sweep_unique
from echomq.protocol.gates.calls import admit, advance_gates, block, sweep_gates
from echomq.protocol.gates.records import EndedAttempt
from echomq.protocol.limits.calls import reserve_start
from echomq.protocol.maintenance.calls import purge
from echomq.protocol.notices.calls import take_notices
from echomq.protocol.notices.records import Subscription
from echomq.protocol.queries.records import Counts
from echomq.protocol.records import Token
from echomq.protocol.results.calls import read_history, save_failures, watch_many
from echomq.protocol.steps.calls import load_journal, save_step, suspend
from echomq.protocol.steps.records import NewRecord, RecordKind, Suspension
from echomq.protocol.timing.triggers import Every
from echomq.protocol.workflows.calls import start_child
from echomq.protocol.workflows.records import NewNode, NodeJob
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker
from tests.support.workflows import child_step

Outcome = tuple[type, str, object]

SHARDED_QUEUE, SHARDS = "sharded", 6
LEASE_MS = HOUR_MS = 3_600_000
RETENTION = Retention(receipt_ttl_ms=HOUR_MS, max_jobs=100, max_bytes=100_000, max_age_ms=HOUR_MS)


def summarize(value: object) -> object:
    """Reduce a return value to what is the same on every server: types, sizes and counts, but no ids or times."""
    if isinstance(value, Counts):
        return dict(value.by_name)
    if isinstance(value, list | tuple):
        return [summarize(item) for item in value]
    if isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(value):
        fields = [getattr(value, name) for name in inspect.get_annotations(type(value)) if hasattr(value, name)]
        return type(value).__name__, [len(field) for field in fields if isinstance(field, tuple)]
    return value if value is None or (isinstance(value, int) and value < HOUR_MS) else type(value).__name__


class _Recorded:
    """Makes the methods of an async or sync client awaitable, and records their outcomes."""

    def __init__(self, tour: "Tour", target: object) -> None:
        self._tour, self.target = tour, target

    @property
    def consumer(self) -> "_Recorded":
        return _Recorded(self._tour, self.target.consumer)  # type: ignore[attr-defined]

    @property
    def router(self) -> "_Recorded":
        return _Recorded(self._tour, self.target._router)  # type: ignore[attr-defined]

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self.target, name)
        if not self._tour.is_sync:
            method = getattr(self.target, f"a{name}", method)

        async def call(*args: Any, **kwargs: Any) -> Any:
            await asyncio.to_thread(self._tour.before_call)
            if name in ("events", "list_all", "output", "scan", "scan_errors"):
                result = await _collect(method(*args, **kwargs))
            elif self._tour.is_sync:
                result = await asyncio.to_thread(method, *args, **kwargs)
            else:
                result = await method(*args, **kwargs)
            self._tour.outcomes.append((type(self.target), name, summarize(result)))
            return result

        return call


async def _collect(items: AsyncIterator[object] | Iterator[object]) -> list[object]:
    if isinstance(items, Iterator):
        return await asyncio.to_thread(list, items)
    return [item async for item in items]


class Tour:
    """Runs the scenario on an empty server. `before_call` can disturb the server between any two calls."""

    def __init__(self, url: str, queue: str, *, is_sync: bool, before_call: Callable[[], object] = tuple) -> None:
        self.is_sync, self.before_call = is_sync, before_call
        self.outcomes: list[Outcome] = []
        self._url, self._queue = url, queue
        self._app = app = EchoMQ(url, namespace="tour", shards={SHARDED_QUEUE: SHARDS})
        prefix = "" if is_sync else "a"
        self.app = _Recorded(self, app)
        self.jobs, self.lanes, self.schedules = (
            _Recorded(self, getattr(app, prefix + name)(queue)) for name in ("jobs", "lanes", "schedules")
        )
        self.workflows = _Recorded(self, getattr(app, prefix + "workflows")(queue))
        self.bulk, self.history, self.inspector, self.shared = (
            _Recorded(self, getattr(app, prefix + name)()) for name in ("bulk", "history", "inspector", "shared")
        )

    async def run(self) -> list[Outcome]:
        """Return the class, the method name and a summary of the return value for each call."""
        async with asyncio.timeout(WAIT_TIMEOUT_S), self._app:
            assert await self.app.is_ready(WAIT_TIMEOUT_S)
            for part in (self._attempts, self._management, self._lanes, self._keys, self._schedules, self._tasks):
                await part()
                await self.jobs.counts()
                await self._obliterate()
            await self._workflows()
            await self._shards()
            await self._events()
            await self._shared_state()
        return self.outcomes

    async def _obliterate(self) -> None:
        await self.jobs.pause()
        await self._repeat(self.jobs.obliterate, force=True)
        assert await self.inspector.queues() == []

    async def _repeat(self, call: Callable[..., Any], **options: object) -> None:
        """Follow a SCAN cursor, recording only the last batch because their number depends on the server."""
        verdict = await call(**options)
        while cursor := getattr(verdict, "cursor", None):
            self.outcomes.pop()
            verdict = await call(cursor=cursor, **options)

    async def _attempts(self) -> None:
        jobs = self.jobs
        await jobs.enqueue(b"x", job_id=await jobs.mint())
        await jobs.enqueue_many([b"x"] * 7)
        await jobs.router.run_on_only_shard(wake, wakeups=1)
        first = await jobs.consumer.claim(lease_ms=LEASE_MS)
        job_id, token = first.job_id, first.token
        await jobs.router.run_for_job(reserve_start, job_id, token, held_ms=1)
        await jobs.pause_task("report")
        await jobs.set_task_limits("report", concurrency=2)
        await jobs.router.run_for_job(admit, job_id, token, declared=None, task="report")
        await jobs.router.run_for_job(block, job_id, Token(token + 1), "report")
        await jobs.get_task_limits()
        await jobs.resume_task("report")
        await jobs.set_task_limits("report", concurrency=None)
        await jobs.router.run_on_only_shard(advance_gates, [("report", EndedAttempt(job_id))])
        await jobs.router.run_on_only_shard(sweep_gates, {})
        await jobs.router.run_on_only_shard(mark_started, [(job_id, token)])
        await jobs.router.run_on_only_shard(mark_stopping, [(job_id, token)])
        await jobs.consumer.extend(job_id, token, lease_ms=LEASE_MS)
        await jobs.consumer.extend_many([(job_id, token)], lease_ms=LEASE_MS)
        await jobs.consumer.update_progress(job_id, b"1", token=token)
        await jobs.update_data(job_id, b"y", token=token)
        await jobs.consumer.add_log(job_id, b"line", token=token)
        await jobs.router.run_for_job(save_step, job_id, token, NewRecord("a", RecordKind.RESULT), 1 << 20)
        await jobs.router.run_for_job(load_journal, job_id)
        await jobs.signal(job_id, "go")
        await jobs.router.run_for_job(clear_crashes, job_id, token)
        await jobs.router.run_for_job(save_failures, job_id, token, b"")
        await jobs.router.run_on_only_shard(watch_many, "tour", [job_id])
        await jobs.router.run_on_only_shard(watch_many, "tour", [job_id])
        for read in (jobs.logs, jobs.get_job, jobs.get_state):
            await read(job_id)
        await jobs.get_jobs([job_id])
        await jobs.router.run_on_only_shard(get_attempt_info, [job_id])
        assert (await self.inspector.job(job_id)).lease_expires_at
        await jobs.consumer.complete(job_id, token, result=b"1", result_ttl_ms=HOUR_MS)
        await jobs.router.run_for_job(complete, job_id, token, superseded=True)
        await jobs.get_result(job_id)
        await jobs.get_results([job_id])

        a, b = (await jobs.consumer.take(lease_ms=LEASE_MS, size=2)).jobs
        await jobs.consumer.complete_many([Completion(a.job_id, a.token)])
        await jobs.router.run_on_only_shard(complete_recorded, [Completion(b.job_id, b.token)], b"", RETENTION)
        a, b, c, d = (await jobs.consumer.take(lease_ms=LEASE_MS, size=4)).jobs
        await jobs.consumer.release(a.job_id, a.token)
        await jobs.consumer.delay(b.job_id, b.token, delay_ms=HOUR_MS)
        await jobs.consumer.retry(c.job_id, c.token, delay_ms=HOUR_MS, max_attempts=3, error="failed")
        await jobs.consumer.bury(d.job_id, d.token, error="failed")
        await jobs.reap()
        await jobs.metrics("completed")

    async def _management(self) -> None:
        jobs, inspector, queue = self.jobs, self.inspector, self._queue
        soon = (await jobs.enqueue_in(b"x", delay_ms=HOUR_MS)).job_id
        due_at_ms = (await inspector.job(soon, queue=queue)).status.due_at_ms
        assert [reason.code for reason in await inspector.why(soon)] == ["delayed"]
        later = (await jobs.enqueue_at(b"x", at_ms=due_at_ms)).job_id
        await jobs.reschedule(later, at_ms=1)
        await jobs.promote()
        await jobs.promote_now(soon)
        await self.bulk.run_now([soon])
        await jobs.cancel(later)
        await jobs.browse("pending")
        await inspector.jobs(f"queue:{queue} state:pending")
        await inspector.scan("external_id:order-7")
        await inspector.count("tag:order:7")
        revivals: tuple[Callable[[], Any], ...] = (
            lambda: jobs.reprocess(soon),
            lambda: self.bulk.retry(f"queue:{queue} state:dead"),
        )
        for revive in revivals:
            claimed = await jobs.consumer.claim(lease_ms=LEASE_MS)
            await jobs.consumer.bury(claimed.job_id, claimed.token, error="failed")
            await inspector.scan_errors(f"queue:{queue}")
            await revive()
        await self.bulk.move([soon], to="target")
        await self.bulk.move("queue:target", to=queue)
        soon = max(job.record.job_id for job in (await inspector.jobs(f"queue:{queue}")).jobs)  # Its copy.
        target = _Recorded(self, self._app.jobs("target") if self.is_sync else self._app.ajobs("target"))
        await target.pause()
        await self._repeat(target.obliterate)
        for act in (self.bulk.run_now, self.bulk.cancel, self.bulk.remove, self.bulk.erase):
            await act(f"queue:{queue} tag:order:7")
        await jobs.router.run_on_only_shard(purge, limit=100, age_ms=HOUR_MS)
        await jobs.enqueue_unique(b"x", UniqueKey("k"), delay_ms=HOUR_MS)
        await jobs.router.run_on_only_shard(sweep_unique, recheck_ms=HOUR_MS, limit=100)
        await self._repeat(jobs.repair)
        self._app.limits(queue, lane_concurrency=100)
        await state_of(self._app).backend.aio.limits.store(queue)
        await jobs.set_limits(rate="1000/s burst 1000")
        assert (await jobs.get_limits()).lane_concurrency == 100
        await jobs.set_limits(rate=None, lane_concurrency=None)
        await jobs.pause_for(duration_ms=HOUR_MS)
        await jobs.set_limits(concurrency=5)
        assert (await inspector.queue_info(queue)).concurrency == 5
        await jobs.free_memory("charts")
        await inspector.memory(queue)
        await inspector.health(queue)
        await self.bulk.rerun([soon])
        await jobs.pause()
        assert await jobs.is_paused()
        assert (await inspector.queue_info(queue)).paused
        await jobs.resume()
        assert await inspector.queues() == [queue]
        assert await state_of(self._app).backend.aio.namespaces() == ["tour"]
        assert await inspector.workers() == []
        assert sum(minute.completed for minute in await inspector.series()) == 0
        assert await inspector.task_stats() == []
        assert await self.history.get(soon) is not None
        await jobs.get_children(soon)
        await jobs.remove(soon)
        await jobs.purge()

    async def _lanes(self) -> None:
        lanes = self.lanes
        enqueued = await self.jobs.enqueue_many([b"x"] * 8, lane="red")
        await lanes.reassign(enqueued[-1].job_id, "blue")
        await lanes.pause("blue")
        await lanes.set_limits("red", concurrency=5)
        await lanes.set_limits("blue", rate="1000/s burst 1000")
        await lanes.set_limits("blue", max_backlog=1)
        await self.jobs.set_limits(max_backlog=1000)
        with pytest.raises(QueueFullError):
            await self.jobs.enqueue(b"x", lane="blue")
        await lanes.pause_for("blue", duration_ms=HOUR_MS)
        assert (await lanes.get_limits("red")).concurrency == 5
        await lanes.set_weight("red", 2)
        await lanes.claim(lease_ms=LEASE_MS)
        await lanes.claim_weighted(lease_ms=LEASE_MS)
        await lanes.claim_lane(lease_ms=LEASE_MS, size=1)
        await lanes.list_all()
        for call in (self.inspector.lanes, self.inspector.backlog, self.inspector.lane_usage):
            await call(self._queue)
        await self.inspector.lane(self._queue, "red")
        assert (await self.inspector.why_lane(self._queue, "unused"))[-1].code == "lane_empty"
        assert await state_of(self._app).backend.aio.merged_queue(self._queue).miscounted_lanes() == []
        for call in (lanes.get, lanes.depth, lanes.reap, lanes.purge):
            await call("red")
        await lanes.resume("blue")

    async def _keys(self) -> None:
        @self._app.task(name="deliver", queue=self._queue, limit=Limit(concurrency=1, key="endpoint"))
        def deliver(endpoint: int) -> None: ...

        jobs = self.jobs
        first, second = [await jobs.pause_key("deliver", endpoint) for endpoint in (1, 2)]
        assert {key.key_id for key in (await jobs.get_paused_keys()).keys} == {first.key_id, second.key_id}
        assert await jobs.resume_key("deliver", 1)
        assert await jobs.resume_key_by_id(second.key_id)

    async def _schedules(self) -> None:
        schedules = self.schedules
        await schedules.register("daily", Every(86_400), b"x")
        await schedules._register_many([NewSchedule(name="weekly", trigger=Every(604_800), payload=b"x")])
        await self.app.schedule("task", self._app.task_by_name("other", queue=self._queue).message(), every=86_400)
        backend = state_of(self._app).backend
        clients = backend.sync if self.is_sync else backend.aio
        firer = _Recorded(self, clients.create_firer(self._app.jobs(self._queue).keys))
        for call in (schedules.list, schedules.list_all, firer.fire_due, firer.fire_repeats):
            await call()
        await firer.run_now("weekly", None, None)
        for call in (schedules.get, schedules.pause, schedules.resume, schedules.run_now, schedules.remove):
            await call("daily")

    async def _tasks(self) -> None:
        @self._app.task(name="double", queue=self._queue)
        async def double(ctx: Context, number: int) -> int:
            await ctx.aprogress(0.5)
            await ctx.alog("line")
            await ctx.acheckpoint(1)
            return 2 * number

        @self._app.task(name="double_sync", queue=self._queue)
        def double_sync(ctx: Context, number: int) -> int:
            ctx.progress(0.5)
            ctx.log("line")
            ctx.checkpoint(1)
            return 2 * number

        task = _Recorded(self, double_sync if self.is_sync else double)
        cancelled, kept = (_Recorded(self, handle) for handle in await task.enqueue_many([(1,), (2,)]))
        await cancelled.signal("go")
        await cancelled.cancel()
        assert (await kept.status()).workers == 0
        async with running_worker(Worker(self._app, options=fast_options())):
            assert await kept.result() == 4
            assert await _Recorded(self, await task.enqueue(3)).result() == 6
        await kept.events()
        assert [chunk.value for chunk in await kept.output()] == ["line"]
        await self.jobs.router.run_on_only_shard(read_history, limit=1)

    async def _events(self) -> None:
        """Receive the events of every shard."""
        async with EchoMQ(self._url, namespace="tour", shards={SHARDED_QUEUE: SHARDS}, events=True) as producer:
            jobs, count = producer.ajobs(SHARDED_QUEUE), 10 * SHARDS
            if self.is_sync:
                with self._app.events(SHARDED_QUEUE, types=["enqueued"]) as sync_events:
                    verdicts = await jobs.enqueue_many([b"x"] * count)
                    received = [sync_events.get(WAIT_TIMEOUT_S) for _ in range(count)]
            else:
                async with self._app.aevents(SHARDED_QUEUE, types=["enqueued"]) as events:
                    verdicts = await jobs.enqueue_many([b"x"] * count)
                    received = [await events.get(WAIT_TIMEOUT_S) for _ in range(count)]
        assert {event and event.job_id for event in received} == {verdict.job_id for verdict in verdicts}
        self.outcomes.append((EchoMQ, "events", len(received)))

    async def _workflows(self) -> None:
        workflows = self.workflows
        workflow_id, draft_id, *ids = [await self.jobs.mint() for _ in range(4)]
        nodes = [
            NewNode("a", NodeJob(ids[0], self._queue, b"x")),
            NewNode("b", NodeJob(ids[1], self._queue, b"x"), (0,)),
        ]
        router = self._app.aworkflows(self._queue)._router
        await store_draft(router, draft_id, nodes, name="draft", retention_ms=HOUR_MS)
        await self.jobs.enqueue(b"parent")
        parent = await self.jobs.consumer.claim(lease_ms=LEASE_MS)
        await self.jobs.router.run_for_job(suspend, parent.job_id, parent.token, Suspension("nap"))
        parent = await self.jobs.consumer.claim(lease_ms=LEASE_MS)
        await self.jobs.router.run_for_job(start_child, parent.job_id, parent.token, child_step(draft_id))
        await self.jobs.remove(parent.job_id)
        await workflows.submit(workflow_id, nodes, name="chain", retention_ms=HOUR_MS)
        claimed = await self.jobs.consumer.claim(lease_ms=LEASE_MS)
        await self.jobs.consumer.complete(claimed.job_id, claimed.token, result=b"r")
        advancer = AsyncFlowAdvancer(router.runner, router.keys)
        for call in (advancer.advance, advancer.sweep, workflows.list):
            await call()
        await workflows.nodes(workflow_id, [0, 1])
        await self.inspector.workflow(workflow_id)
        for call in (workflows.get, workflows.cancel, workflows.retry, workflows.delete):
            assert await call(workflow_id)
        await self._obliterate()

    async def _shared_state(self) -> None:
        await self.shared.add_markers("seen", ["a"])
        assert list(await self.shared.get_markers("seen", ["a", "b"])) == ["a"]
        assert await self.shared.reserve_permit("api", "1/s") >= 0
        await self.shared.campaign("boss", "a", ttl=3600)
        assert (await self.shared.get_election("boss")).leader == "a"

    async def _shards(self) -> None:
        for client in (self.jobs, self.jobs.consumer, self.lanes, self.schedules, self.workflows):
            await client.router.check_count()
            await client.shards()
        job_id = (await self.jobs.enqueue(b"x")).job_id
        await self.jobs.router.keys_for(job_id)
        await self.jobs.router.locate_job(job_id)
        await self.jobs.router.run_on_only_shard(take_notices, Subscription(discards=True), limit=0)
        await self.jobs.router.run_on_only_shard(take_notices, Subscription(discards=True), limit=1)

        @self._app.task(name="negate", queue=SHARDED_QUEUE)
        async def negate(number: int) -> int:
            return -number

        await self._app.ajobs(SHARDED_QUEUE)._router.check_count()
        handles = await _Recorded(self, negate).enqueue_many([(number,) for number in range(2 * SHARDS)])
        async with running_worker(Worker(self._app, queues=[SHARDED_QUEUE], options=fast_options())):
            for number, handle in enumerate(handles):
                assert await _Recorded(self, handle).result() == -number
