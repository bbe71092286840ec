"""The methods of the low-level client that enqueue jobs."""

from collections.abc import Callable, Iterable, Sequence
from typing import Unpack, cast

from msgspec import Struct

from echomq._utils.validation import check_type
from echomq.engine.producer.aio import AsyncJobWriter, AsyncPublisher
from echomq.engine.producer.minter_aio import MAX_COLLISION_RETRIES, AsyncMinter
from echomq.engine.session.node_id_lease import NodeIdLease
from echomq.engine.session.runner_aio import AsyncCallRunner
from echomq.errors import InvalidOptionError
from echomq.features.queue_clients.base_aio import AsyncQueueBase
from echomq.features.sharding.directory_aio import AsyncShardDirectory
from echomq.features.sharding.router_aio import AsyncQueueRouter
from echomq.protocol import Children, Duplicate, Enqueued, FlowJob, Gone, NewJob, Scheduled, UniqueKey
from echomq.protocol.enqueue.calls import enqueue_flow, get_children, select_jobs
from echomq.protocol.enqueue.records import FlowNode, JobOptions
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, check_queue
from echomq.protocol.sizes import MAX_BATCH_SIZE, check_size, check_sizes
from echomq.protocol.validation import check_due

_Verdict = Enqueued | Scheduled | Duplicate


class _Placement(Struct, frozen=True):
    """A job and its queue. `hops` counts the changes of queue between the root and the job."""

    node: FlowNode
    keys: QueueKeys
    hops: int
    parent: "_Placement | None"


class AsyncEnqueuer(AsyncQueueBase):
    """The base class of the jobs client. `node_id_lease` returns the node id lease of the current session."""

    def __init__(
        self,
        queue: str,
        runner: AsyncCallRunner,
        node_id_lease: Callable[[], NodeIdLease],
        *,
        max_payload_bytes: int,
        namespace: str | None = None,
        directory: AsyncShardDirectory | None = None,
        publish_enqueued: AsyncPublisher | None = None,
    ) -> None:
        super().__init__(queue, runner, namespace=namespace, directory=directory)
        self._minter = AsyncMinter(runner, node_id_lease)
        self._writer = AsyncJobWriter(runner, self._minter, publish_enqueued)
        self._max_payload_bytes = max_payload_bytes
        self.declared_shards = 1 if directory is None else directory.declared_count(queue)
        """The application's shard count for this queue, or None if it adopts the stored one."""
        self._publish_enqueued = publish_enqueued
        self.publishes_events = publish_enqueued is not None
        """Whether this client publishes an event for each job that it enqueues or cancels."""

    async def mint(self) -> JobId:
        """Return a new job id, leasing a node id from the server first if necessary.

        Ids are ascending within a process. Pass one to `enqueue` to make that call idempotent.
        """
        return await self._minter.mint()

    async def enqueue(
        self, payload: bytes, *, job_id: JobId | str | None = None, **options: Unpack[JobOptions]
    ) -> Enqueued | Duplicate:
        """Enqueue a job that is ready to run.

        Args:
            payload: The job's data.
            job_id: An id from `mint`, which makes the call idempotent until the job completes. Defaults to a new id.
            **options: `lane`, `max_attempts` and `priority`. See `echomq.protocol.NewJob`.

        Returns:
            `Enqueued`, or `Duplicate` if `job_id` already exists. The existing job is left unchanged.

        Raises:
            InvalidNameError: The lane name is invalid.
            PayloadTooLargeError: The payload exceeds `max_payload_bytes`.
            QueueFullError: The queue or lane is at its backlog limit.
        """
        job = NewJob(self._check_job(payload, job_id) or await self.mint(), payload, **options)
        return cast("Enqueued | Duplicate", await self._send(job, is_minted=job_id is None))

    async def enqueue_at(
        self, payload: bytes, *, at_ms: int, job_id: JobId | str | None = None, **options: Unpack[JobOptions]
    ) -> Scheduled | Duplicate:
        """Like `enqueue`, but schedule the job for `at_ms` in Unix milliseconds. A past time is due immediately."""
        check_due(delay_ms=None, at_ms=at_ms)
        job = NewJob(self._check_job(payload, job_id) or await self.mint(), payload, at_ms=at_ms, **options)
        return cast("Scheduled | Duplicate", await self._send(job, is_minted=job_id is None))

    async def enqueue_in(
        self, payload: bytes, *, delay_ms: int, job_id: JobId | str | None = None, **options: Unpack[JobOptions]
    ) -> Scheduled | Duplicate:
        """Like `enqueue`, but schedule the job `delay_ms` from now on the server clock."""
        check_due(delay_ms=delay_ms, at_ms=None)
        job = NewJob(self._check_job(payload, job_id) or await self.mint(), payload, delay_ms=delay_ms, **options)
        return cast("Scheduled | Duplicate", await self._send(job, is_minted=job_id is None))

    async def enqueue_unique(
        self,
        payload: bytes,
        key: UniqueKey,
        *,
        delay_ms: int | None = None,
        at_ms: int | None = None,
        job_id: JobId | str | None = None,
        **options: Unpack[JobOptions],
    ) -> Enqueued | Scheduled | Duplicate:
        """Like `enqueue`, `enqueue_in` or `enqueue_at`, unless another job holds `key`. `Duplicate` then names it."""
        new_id = self._check_job(payload, job_id) or await self.mint()
        job = NewJob(new_id, payload, delay_ms=delay_ms, at_ms=at_ms, unique=key, **options)
        return await self._send(job, is_minted=job_id is None)

    async def enqueue_many(
        self, jobs: Iterable[bytes | NewJob], **options: Unpack[JobOptions]
    ) -> list[Enqueued | Scheduled | Duplicate]:
        """Enqueue jobs in pipelined, atomic batches of up to 780 jobs or 4 MiB.

        All jobs are validated before any is sent. For a sharded queue, each shard gets its own batches. Scheduled and
        unique jobs follow the batches, pipelined as individual calls.

        Args:
            jobs: Payloads, which get new ids, or `NewJob` objects, which carry their own id and options.
            **options: The options of the jobs given as payloads, as for `enqueue`.

        Returns:
            One verdict per job, in order.

        Raises:
            PartialEnqueueError: A batch failed, but some jobs were or may have been enqueued. Pass its `remaining` jobs
                to this method to finish. If its `cause` is a `QueueFullError`, they exceed a backlog limit.
            QueueFullError: No job fits under the backlog limits.
        """
        items = list(jobs)
        payloads = [item.payload if isinstance(item, NewJob) else item for item in items]
        check_sizes("payload", payloads, self._max_payload_bytes)
        minted = {index for index, item in enumerate(items) if not isinstance(item, NewJob)}
        new_ids = iter(await self._minter.mint_many(len(minted)))
        new_jobs = [item if isinstance(item, NewJob) else NewJob(next(new_ids), item, **options) for item in items]
        if not new_jobs:
            return []
        layout = await self._router.layout_for(new_jobs[0].job_id, new_jobs[0].lane)
        return await self._writer.write_many(layout.only or layout.route, new_jobs, minted)

    async def _send(self, job: NewJob, *, is_minted: bool) -> _Verdict:
        layout = self._router.known_layout() or await self._router.layout_for(job.job_id, job.lane)
        return (await self._writer.write(layout.only or layout.route, job, is_minted=is_minted))[1]

    def _check_job(self, payload: bytes, job_id: JobId | str | None) -> JobId | None:
        """Validate the input before any I/O, and return the job's id unless minting it needs the server."""
        check_size("payload", payload, self._max_payload_bytes)
        return self._minter.try_mint() if job_id is None else JobId.parse(job_id)

    # Flows: the parent and child jobs of the base protocol, for sharing queues with other implementations

    async def enqueue_flow(self, root: FlowJob) -> list[Enqueued | Duplicate]:
        """Enqueue a tree of up to 1,000 jobs, in which each parent runs after its children.

        A flow on one shard is added atomically. Otherwise parents are added first, and an error can leave them waiting.
        Give every job a `job_id` to be able to call this method again, which then adds only what is missing.

        For tasks, use a workflow instead.

        Args:
            root: The job that runs last. Its queue defaults to this one.

        Returns:
            One verdict per job: the root, then each level of the tree in order.

        Raises:
            InvalidOptionError: The flow has too many jobs, or an id appears twice.
            PayloadTooLargeError: A payload exceeds `max_payload_bytes`.
        """
        verdicts = await self._add_flow(root)
        for _ in range(MAX_COLLISION_RETRIES if root.job_id is None else 0):
            if not isinstance(verdicts[0], Duplicate):
                break
            self._minter.report_collision(verdicts[0].job_id)
            verdicts = await self._add_flow(root)
        return verdicts

    async def _add_flow(self, root: FlowJob) -> list[Enqueued | Duplicate]:
        placements = await self._place_flow(root)
        batches: dict[tuple[int, bytes], list[_Placement]] = {}
        for placement in sorted(placements, key=lambda placement: placement.hops):
            batches.setdefault((placement.hops, placement.keys.base), []).append(placement)
        # Building the calls validates everything before the first write.
        calls = [enqueue_flow(members[0].keys, [member.node for member in members]) for members in batches.values()]
        verdicts: dict[JobId, Enqueued | Duplicate] = {}
        for members, call in zip(batches.values(), calls, strict=True):
            if any(expected := await self._find_expected(members, verdicts)):
                added = await self._runner.run(select_jobs(call, expected))
                verdicts.update((verdict.job_id, verdict) for verdict in added)
        ordered = [verdicts.get(each.node.job_id) or Duplicate(each.node.job_id) for each in placements]
        if self._publish_enqueued:
            pairs = zip(placements, ordered, strict=True)
            jobs = [(each.keys, verdict, each.node.payload, each.node.lane) for each, verdict in pairs]
            await self._publish_enqueued(jobs)
        return ordered

    async def get_children(self, job_id: JobId | str) -> Children | Gone:
        """Return the results and errors of a flow parent's children. They are deleted when the parent completes."""
        return await self._router.run_for_job(get_children, job_id)

    async def _place_flow(self, root: FlowJob) -> list[_Placement]:
        """Give each job an id and a queue, level by level."""
        placements: dict[JobId, _Placement] = {}
        todo: list[tuple[FlowJob, _Placement | None]] = [(root, None)]
        self._minter.require_renewal()  # Two flows with the same ids would be merged.
        for job, parent in todo:
            if len(todo) > MAX_BATCH_SIZE:
                hint = "Use a workflow for larger graphs."
                raise InvalidOptionError("root", len(todo), f"a flow of at most {MAX_BATCH_SIZE} jobs", hint=hint)
            check_type("job", job, FlowJob, "a FlowJob")
            check_size("payload", job.payload, self._max_payload_bytes)
            job_id = await self.mint() if job.job_id is None else JobId.parse(job.job_id)
            if job_id in placements:
                raise InvalidOptionError("job_id", str(job_id), "unique within the flow")
            queue = job.queue or (self.queue if parent is None else parent.keys.queue)
            keys = await self._for_queue(queue).keys_for(job_id, job.lane)
            is_remote = parent is not None and parent.keys.base != keys.base
            node = FlowNode(
                job_id,
                job.payload,
                job.max_attempts,
                job.lane,
                len(job.children),
                None if parent is None else parent.node.job_id,
                parent.keys.wire_name if parent is not None and is_remote else None,
                job.ignore_failure,
            )
            hops = 0 if parent is None else parent.hops + is_remote
            placements[job_id] = _Placement(node, keys, hops, parent)
            todo += [(child, placements[job_id]) for child in job.children]
        return list(placements.values())

    def _for_queue(self, queue: str) -> AsyncQueueRouter:
        if check_queue(queue) == self.queue:
            return self._router
        return AsyncQueueRouter(queue, self._runner, namespace=self.keys.namespace, directory=self._router.directory)

    async def _find_expected(
        self, members: Sequence[_Placement], verdicts: dict[JobId, Enqueued | Duplicate]
    ) -> list[bool]:
        """Return whether each job's parent still waits for it, which the script cannot check across queues."""
        reports: dict[JobId, Children | Gone] = {}
        expected = []
        for member in members:
            node, parent = member.node, member.parent
            if parent is None or not node.parent_queue or isinstance(verdicts.get(parent.node.job_id), Enqueued):
                expected.append(True)
                continue
            parent_id = parent.node.job_id
            if parent_id not in reports:
                reports[parent_id] = await self._runner.run(get_children(parent.keys, parent_id))
            report = reports[parent_id]
            expected.append(
                isinstance(report, Children)
                and report.is_waiting
                and node.job_id not in report.results
                and node.job_id not in report.errors
            )
        return expected
