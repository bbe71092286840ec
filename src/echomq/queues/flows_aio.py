"""Parent and child jobs as the base protocol defines them, for sharing queues with other implementations."""

from collections.abc import Sequence

from msgspec import Struct

from echomq.errors import InvalidOptionError
from echomq.protocol import Children, Duplicate, Enqueued, FlowJob, Gone
from echomq.protocol.enqueue.calls import enqueue_flow, get_children, select_jobs
from echomq.protocol.enqueue.records import FlowNode
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, check_queue
from echomq.protocol.sizes import MAX_BATCH_SIZE, check_size
from echomq.queues.enqueue_aio import AsyncEnqueuer
from echomq.sharding.router_aio import AsyncQueueRouter


class _Placement(Struct, frozen=True):
    """A job and its queue. `hops` counts the changes of queue between the root and the job."""

    node: FlowNode
    keys: QueueKeys
    hops: int
    parent: "_Placement | None"


class AsyncFlowEnqueuer(AsyncEnqueuer):
    """The methods of the jobs client that deal with flows."""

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
        for job, parent in todo:
            if len(todo) > MAX_BATCH_SIZE:
                hint = "Use a workflow for larger graphs."
                raise InvalidOptionError("root", len(todo), f"a flow of at most {MAX_BATCH_SIZE} jobs", hint=hint)
            if not isinstance(job, FlowJob):
                raise InvalidOptionError("job", job, "a FlowJob")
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
