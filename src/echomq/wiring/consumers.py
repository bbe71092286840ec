"""Builds the consumers of a worker when it starts, and attaches the features to them.

A *consumer* fetches and runs the jobs of one queue. A queue that is split into shards gets one consumer for each shard.
The engine's `QueueConsumer` knows nothing about schedules, workflows or limits, so `ConsumerFactory` passes those in as
features.

A *cap* is the most slots that one queue may use. A *raw* worker passes payloads to a single handler, and ignores the
application's tasks.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from msgspec import Struct, field, structs

from echomq._utils.text import join_names, pluralize
from echomq.app import EchoMQ, state_of
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.worker.consumer import QueueConsumer, SharedServices
from echomq.engine.worker.consumer_set import ConsumedQueue
from echomq.engine.worker.execution.allocator import needs_task_process
from echomq.engine.worker.execution.features import WorkerResources
from echomq.engine.worker.fetch.slots import QueueSlots, SlotPool
from echomq.engine.worker.job_table import JobTable
from echomq.engine.worker.options import WorkerOptions
from echomq.engine.worker.queue_resources import ActiveJobSet
from echomq.engine.worker.service import ServiceContext
from echomq.engine.worker.telemetry.log import LOG
from echomq.errors import InvalidOptionError
from echomq.features.clock_jumps.worker import ClockMonitor
from echomq.features.events.worker import EventPublisher
from echomq.features.history.worker import RetentionKeeper
from echomq.features.limits.reports import rule_of
from echomq.features.limits.worker import LimiterServices, StoredLimits
from echomq.features.queue_clients.cleanup import Cleanup
from echomq.features.schedules.scheduler import Scheduler
from echomq.features.sharding.worker import ShardedQueue, list_shards
from echomq.features.task_processes.process_pool import ProcessPool
from echomq.features.workflows.worker import WorkflowServices
from echomq.protocol.declarations.calls import digest
from echomq.protocol.keys import QueueKeys
from echomq.protocol.schedules.calls import register_schedule
from echomq.wiring.attempt import QueueFeatures, create_queue_resources
from echomq.wiring.deadlock import DeadlockDetector
from echomq.wiring.declarations import Declarations

_MAX_QUEUE_POLL_SCALE: Final = 64
_MAX_SHARD_POLL_SCALE: Final = 6
_join: Final = partial(join_names, limit=20)


def consumed_keys(app: EchoMQ, queues: Collection[str]) -> list[QueueKeys]:
    """Return the keys of each consumer, in the order in which a supervisor's `JobTable` numbers them."""
    return list_shards({queue: state_of(app).shard_count(queue) for queue in queues}, app.namespace)


def poll_scale(app: EchoMQ, queues: Collection[str]) -> int:
    """Return the factor by which to lengthen `poll_interval`.

    Each consumer polls separately. With three queues, each polls a third as often, so the load of an idle worker stays
    the same. Shards count too, but only raise the factor up to `_MAX_SHARD_POLL_SCALE`. The factor is limited for
    queues too, because a job whose wake-up was lost waits for the next poll.
    """
    return max(min(len(queues), _MAX_QUEUE_POLL_SCALE), min(len(consumed_keys(app, queues)), _MAX_SHARD_POLL_SCALE))


def scale_poll_interval(app: EchoMQ, queues: Collection[str], options: WorkerOptions) -> WorkerOptions:
    """Return the options with `poll_interval` lengthened for the consumers of these queues."""
    # An idle worker finds expired leases by polling, so sharding must not stretch the interval beyond the lease.
    interval_ms = min(options.poll_interval_ms * poll_scale(app, queues), options.lease_ms // 2)
    unsharded_ms = options.poll_interval_ms * min(len(queues), _MAX_QUEUE_POLL_SCALE)
    return replace(options, poll_interval=max(interval_ms, unsharded_ms) / 1000)


def group_name(app: EchoMQ, queues: Collection[str], options: WorkerOptions, *, is_raw: bool) -> str:
    """Return a digest of a worker's queues, tasks, schedules, limits and retention.

    Workers with the same digest are interchangeable. They elect one leader, which does most of the periodic cleanup.
    """
    facts: list[object] = [*queues, options.cleanup_interval_ms, options.lease_ms]
    facts += state_of(app).retention.items()
    if not is_raw:
        tasks = [task.definition for task in app.registry]
        facts += [(task.name, task.limit and (task.limit.name, rule_of(task.limit))) for task in tasks]
        for periodic in [each for each in state_of(app).periodic_registry if each.queue in queues]:
            facts.append((periodic.queue, register_schedule(QueueKeys(periodic.queue), periodic.to_schedule()).args))
        facts += [*state_of(app).declared_limits.items(), state_of(app).middleware.subscription]
    return digest(sorted(map(repr, facts)))


class ConsumerFactory(Struct, frozen=True):
    """Creates the consumers for one `Worker.run`.

    Attributes:
        numbers: The position of each consumer's `QueueKeys.base` in `consumed_keys`.
        tasks: The result of `expected_tasks`, or empty for a raw worker.
    """

    app: EchoMQ
    numbers: Mapping[bytes, int]
    resources: WorkerResources
    shared: SharedServices
    context: ServiceContext
    declarations: Declarations
    retention: RetentionKeeper
    deadlocks: DeadlockDetector
    processes: ProcessPool | None
    table: JobTable | None
    tasks: Mapping[str, Sequence[TaskDefinition]]
    clock_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def consume(self, pool: SlotPool, queue: str) -> ConsumedQueue:
        """Create the consumer of a queue, or those of its shards."""
        shards = consumed_keys(self.app, [queue])
        if len(shards) > 1:
            return ShardedQueue(pool, shards, self._create_consumer)
        return ConsumedQueue(self._create_consumer(shards[0], QueueSlots(pool, queue)))

    def _create_consumer(self, keys: QueueKeys, slots: QueueSlots) -> QueueConsumer:
        app, state, resources, shared = self.app, state_of(self.app), self.resources, self.shared
        name, options, leadership = keys.queue, resources.options, shared.leadership
        active = ActiveJobSet(self.table, self.numbers[keys.base])
        queue = create_queue_resources(app, keys, active)
        attached = QueueFeatures(app, queue, resources, self.processes)
        attached.output.retention = self.retention
        context = structs.replace(self.context, queue=keys.label)

        limiters = LimiterServices(attached.limiters, context, leadership, 2 * options.maintenance_interval_ms)
        clock = ClockMonitor(
            queue, resources.server_clock, context, lease_ms=options.lease_ms, shared_lock=self.clock_lock
        )
        features = [
            clock,
            WorkflowServices(
                attached.workflows, queue.fetch, context, leadership, options.poll_interval_ms, check_clock=clock.check
            ),
            limiters,
            Cleanup(queue, options, context=context, leadership=leadership, check_clock=clock.check),
            Scheduler(
                state_of(app).backend.aio.create_firer(keys),
                resources.stats,
                batch_size=options.maintenance_batch_size,
                schedule_filter=self.declarations.filters[name, keys.shard],
            ),
        ]
        if state.declares_settings(name):
            features.append(StoredLimits(partial(self.declarations.store_settings, keys), shared.session))
        if state.publishes_events:
            features.append(EventPublisher(queue.runner, keys))

        consumer = QueueConsumer(
            queue,
            resources,
            shared,
            context=context,
            features=features,
            attempts=attached.attempts,
            slots=slots,
            tasks=self.tasks.get(name, ()),
        )
        # These callbacks belong to objects that were created after `attached`, so they are connected last.
        attached.limiters.watch(limiters.advancer.trigger, consumer.fetcher.job_scheduled)
        self.deadlocks.add_queue(app.ajobs(name), active, consumer.run_queue.demand, consumer.executor)
        return consumer


def check_capped_queues(queues: Collection[str], options: WorkerOptions) -> None:
    """Reject a cap on a queue that the worker does not consume, which is probably misspelled."""
    for queue in options.queue_concurrency:
        if queue not in queues:
            raise InvalidOptionError("queue_concurrency", queue, f"for a queue of this worker ({_join(queues)})")


def check_no_process_tasks(app: EchoMQ, queues: Collection[str]) -> None:
    """Reject a worker without task processes if a task of its queues cannot run anywhere else."""
    tasks = [task.definition for task in app.registry]
    if names := [task.name for task in tasks if task.requires_process and task.queue in queues]:
        hint = f"These tasks only run in task processes: {_join(names)}."
        raise InvalidOptionError("process_pool_size", 0, "at least 1", hint=hint)


def has_process_jobs(app: EchoMQ, queues: Collection[str], options: WorkerOptions) -> bool:
    """Return whether `echomq worker` expects jobs that run in task processes."""
    local = {queue for lifespan in state_of(app).lifespans for queue in lifespan.queues}
    return options.process_pool_size != 0 and any(
        needs_task_process(task, is_pooled=queue not in local)
        for queue, tasks in expected_tasks(app, queues).items()
        for task in tasks
    )


def warn_about_caps(
    app: EchoMQ, queues: Collection[str], options: WorkerOptions, pooled_queues: Collection[str]
) -> None:
    """Warn if the capped queues can still take every slot or task process from a queue that has no cap."""
    if not (caps := options.queue_concurrency):
        return
    in_processes = [
        queue
        for queue, tasks in expected_tasks(app, queues).items()
        if any(needs_task_process(task, is_pooled=queue in pooled_queues) for task in tasks)
    ]
    for users, size, resource, flag in (
        (queues, options.concurrency, "slot", "--concurrency"),
        (in_processes, options.process_pool_size, "task process", "--process-pool-size"),
    ):
        total = sum(caps.get(queue, 0) for queue in users)
        if size and total >= size and (others := [queue for queue in users if queue not in caps]):
            message = "--queue-concurrency keeps no %s free for %s. Lower it, or raise %s to at least %d."
            LOG.warning(message, resource, _join(others), flag, total + 1)


def warn_about_exclusive_tasks(count: int, concurrency: int, reason: str) -> None:
    """Warn if only `count` jobs of the tasks that name no executor can run at a time, and the worker has more slots."""
    if count < concurrency:
        message = (
            "Of the `def` tasks that name no executor, only %s can run at a time although the concurrency is %d,"
            ' because each needs a process to itself and %s. Give thread-safe tasks executor="thread".'
        )
        LOG.warning(message, pluralize(count, "job"), concurrency, reason)


def log_start(app: EchoMQ, queues: Collection[str], concurrency: int, *, is_raw: bool) -> None:
    """Log one line for each queue that the worker is about to consume."""
    tasks = _declared_tasks(app)
    for queue in queues:
        shards = f", {count} shards" if (count := state_of(app).shard_count(queue)) > 1 else ""
        message = "Worker started on queue %s (using %s, total concurrency %d%s)%s"
        LOG.info(
            message, queue, app.server, concurrency, shards, "" if is_raw else _describe_tasks(tasks.get(queue, ()))
        )


def expected_tasks(app: EchoMQ, queues: Collection[str]) -> dict[str, list[TaskDefinition]]:
    """Return the tasks of each queue. A queue that no task declares can receive any of them."""
    declared, everything = _declared_tasks(app), [task.definition for task in app.registry]
    return {queue: declared.get(queue, everything) for queue in queues}


def _declared_tasks(app: EchoMQ) -> dict[str, list[TaskDefinition]]:
    by_queue: dict[str, list[TaskDefinition]] = {}
    for task in app.registry:
        by_queue.setdefault(task.definition.queue, []).append(task.definition)
    return by_queue


def _describe_tasks(tasks: Sequence[TaskDefinition]) -> str:
    """List a queue's tasks for the end of the startup log line."""
    return f"; tasks: {_join(sorted(task.name for task in tasks)) or 'none'}"
