"""Gives the engine's worker access to one queue or shard of an application."""

from functools import lru_cache

from echomq.app import EchoMQ, state_of
from echomq.engine.worker.job import ActiveJobSet, QueueResources
from echomq.engine.worker.stats import FetchStatus
from echomq.limits.admission import GateKeeper
from echomq.output.writer import OutputChannel
from echomq.protocol.keys import QueueKeys
from echomq.protocol.shards import ShardLayout
from echomq.workflows.queue_aio import AsyncWorkflows


def create_queue_resources(app: EchoMQ, keys: QueueKeys, active: ActiveJobSet, *, shard_count: int) -> QueueResources:
    """Return the resources of one shard, which the engine treats as an ordinary queue."""

    @lru_cache(maxsize=1024)
    def workflows(name: str, index: int) -> AsyncWorkflows:
        # A workflow's home may be a queue whose shards this application does not declare.
        return app.aworkflows(name).with_layout(ShardLayout([QueueKeys(name, keys.namespace, index)]))

    runner, sync_runner, fetch = state_of(app).backend.aio.runner, state_of(app).backend.sync.runner, FetchStatus()
    return QueueResources(
        keys,
        runner,
        sync_runner,
        workflows,
        state_of(app).backend.workflow_backend,
        GateKeeper(keys, runner, fetch, app.registry, shard_count=shard_count),
        OutputChannel(keys, lambda: runner, lambda: sync_runner),
        active,
        fetch,
        keyring=app.registry.keyring,
        max_payload_bytes=state_of(app).backend.settings.max_payload_bytes,
        also_paused=[
            QueueKeys(keys.queue, keys.namespace, index) for index in range(shard_count) if index != keys.shard
        ],
    )
