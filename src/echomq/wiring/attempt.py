"""Builds the objects through which a queue's running jobs use steps, output, limits, workflows and task processes.

The engine, which runs jobs, cannot import those features. So a worker creates a `QueueFeatures` for each queue that it
consumes, and passes its `attempts` to the engine. `drain()`, which runs jobs in a test, does the same.

A queue can be split into shards. Each shard then gets its own objects.
"""

from functools import lru_cache, partial

from echomq.app import EchoMQ, state_of
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.tasks.retry import Backoff
from echomq.engine.worker.execution.features import AttemptFeatures, WorkerResources
from echomq.engine.worker.execution.progress import ProgressSender
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.queue_resources import ActiveJobSet, QueueResources
from echomq.features.limits.admission import LimiterClient
from echomq.features.limits.attempt import LimitChecker
from echomq.features.limits.options import accepts_by_name
from echomq.features.output.writer import OutputChannel
from echomq.features.steps.attempt import LocalStepBackend, end_steps
from echomq.features.task_processes.process_pool import ProcessPool
from echomq.features.task_processes.runner import PoolRunner
from echomq.features.workflows.attempt import NodeAttempt
from echomq.features.workflows.queue_aio import AsyncWorkflows, pin_for_job
from echomq.protocol.keys import QueueKeys
from echomq.serialization.envelope import NodeLink


def create_queue_resources(app: EchoMQ, keys: QueueKeys, active: ActiveJobSet) -> QueueResources:
    """Return the keys and connections for running the jobs of a queue, or of one of its shards."""
    backend = state_of(app).backend
    shard_count = backend.aio.directory.declared_count(keys.queue) or 1
    # A task that raises `RateLimited` pauses the queue's other shards too.
    others = [QueueKeys(keys.queue, keys.namespace, index) for index in range(shard_count) if index != keys.shard]
    return QueueResources(
        keys,
        backend.aio.runner,
        backend.sync.runner,
        active,
        keyring=app.registry.keyring,
        max_payload_bytes=backend.settings.max_payload_bytes,
        also_paused=others,
    )


class LocalContextBackend(LocalStepBackend):
    """Implements what a task does through its `Context` (steps, progress and output) in the worker process."""

    def __init__(
        self, app: EchoMQ, output: OutputChannel, backoff: Backoff, lifespan_resources: LifespanResources
    ) -> None:
        super().__init__(output.queue, output, state_of(app).backend.workflow_backend, backoff)
        self.lifespan_resources = lifespan_resources
        self.update, self.aupdate = output.progress.update, output.progress.aupdate


class QueueFeatures:
    """The features' objects for one queue. Without a `pool`, process tasks run in threads.

    Attributes:
        attempts: The callbacks and backends for the engine's executor, which runs the jobs. The other attributes are
            also used by the worker's background services.
    """

    def __init__(
        self, app: EchoMQ, queue: QueueResources, resources: WorkerResources, pool: ProcessPool | None
    ) -> None:
        @lru_cache(maxsize=1024)
        def workflows(name: str, index: int) -> AsyncWorkflows:
            # Address the shard that stores the workflow directly, since this application may not know its queue.
            return pin_for_job(AsyncWorkflows(name, queue.runner), QueueKeys(name, queue.keys.namespace, index))

        def attach_workflow_node(job: ActiveJob, link: NodeLink) -> None:
            # The job is a node of a workflow. An attachment lets a feature take part in the attempt at a job.
            job.attachments.append(NodeAttempt(link, partial(workflows, link.queue, link.shard)))

        shard_count = state_of(app).backend.aio.directory.declared_count(queue.keys.queue) or 1
        progress, backoff = ProgressSender(queue, resources.stats), resources.options.retry_backoff
        self.workflows = state_of(app).backend.aio.create_advancer(queue.keys)
        self.limiters = LimiterClient(queue.keys, queue.runner, queue.fetch, app.registry)
        self.output = OutputChannel(queue, progress)
        backend = LocalContextBackend(app, self.output, backoff, resources.lifespan_resources)
        self.attempts = AttemptFeatures(
            backend=backend,
            processes=None if pool is None else PoolRunner(pool, resources, backend, progress),
            attach_workflow_node=attach_workflow_node,
            attach_limits=LimitChecker(queue, self.limiters, partial(accepts_by_name, shards=shard_count)).attach,
            may_block=self.limiters.may_block,
            end_steps=lambda job: end_steps(queue, workflows(queue.keys.queue, queue.keys.shard), job),
            resume_output=self.output.resume,
            close=self.close,
        )

    async def close(self, timeout_s: float) -> None:
        """Wait for the progress and the output that no acknowledgement has sent."""
        await self.output.progress.close(timeout_s)
        await self.output.close(timeout_s)
