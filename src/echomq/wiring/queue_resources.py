"""Gives the engine's worker access to one queue or shard of an application."""

from echomq.app import EchoMQ, state_of
from echomq.engine.worker.job import ActiveJobSet, QueueResources
from echomq.protocol.keys import QueueKeys


def create_queue_resources(app: EchoMQ, keys: QueueKeys, active: ActiveJobSet, *, shard_count: int) -> QueueResources:
    """Return the resources of one shard, which the engine treats as an ordinary queue."""
    runner, sync_runner = state_of(app).backend.aio.runner, state_of(app).backend.sync.runner
    return QueueResources(
        keys,
        runner,
        sync_runner,
        active,
        keyring=app.registry.keyring,
        max_payload_bytes=state_of(app).backend.settings.max_payload_bytes,
        also_paused=[
            QueueKeys(keys.queue, keys.namespace, index) for index in range(shard_count) if index != keys.shard
        ],
    )
