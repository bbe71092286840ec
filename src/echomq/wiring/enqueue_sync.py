# Generated from enqueue_aio.py by tools/generate_sync.py. Do not edit.
"""Create an application's producer, which enqueues jobs, and the parts that it needs.

This happens once for the sync API and once for the async API. The other clients of the application reuse the parts:

- `runner` sends requests to the server, with retries and encryption.
- `directory` finds the shard for a job, if its queue is split into shards to spread it over a cluster.
- `limits` stores the limits of `app.limits(...)` on the server.
- `references` checks that a job that is enqueued by its task's name does not bypass the task's `limit` or `unique`.

Only the producer uses the *deferrer*, which holds a job back until a database transaction commits. The *minter* creates
job ids.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from echomq.engine.producer.minter_sync import SyncMinter
from echomq.engine.producer.sync import SyncProducer
from echomq.engine.session.connections import SyncConnectionManager
from echomq.engine.session.retry_sync import SyncWriteHooks
from echomq.engine.session.runner_sync import SyncSessionRunner
from echomq.engine.session.session import SessionManager
from echomq.engine.tasks.handle import HandleBackend
from echomq.engine.tasks.status import JobStatus
from echomq.features.events.publisher_sync import publish_enqueued
from echomq.features.history.retention_sync import SyncRetention
from echomq.features.limits.references_sync import SyncReferenceChecker
from echomq.features.limits.sync import SyncLimitDeclarer
from echomq.features.sharding.counts import ShardCounts
from echomq.features.sharding.directory_sync import SyncShardDirectory, list_stored_keys
from echomq.features.transactions.deferral_sync import SyncJobDeferrer
from echomq.features.transactions.deferred import DeferredSends, Outbox
from echomq.protocol.keys import QueueKeys
from echomq.wiring.settings import ClientSettings


class SyncEnqueueClients:
    """The producer of an application and its parts.

    Args:
        sessions: The application's connections.
        settings: The application's settings.
        counts: The number of shards of each queue.
        backend: Serves the job handles that the producer returns.
        deferred: The jobs that wait for a commit.
        send_deferred: Sends such jobs after the commit.
        get_outbox: Returns the outbox, if any: a database table that stores jobs as part of a transaction.
    """

    def __init__(
        self,
        sessions: SessionManager,
        settings: ClientSettings,
        counts: ShardCounts,
        backend: HandleBackend,
        *,
        deferred: DeferredSends[JobStatus],
        send_deferred: Callable[..., Any],
        get_outbox: Callable[[], Outbox | None],
    ) -> None:
        self.runner = runner = SyncSessionRunner(sessions, SyncWriteHooks(counts.list_checks, _make_room))
        self.directory = directory = SyncShardDirectory(runner, counts, namespace=sessions.namespace)
        self.publish_enqueued = publish = partial(publish_enqueued, runner) if settings.publishes_events else None
        self.limits = SyncLimitDeclarer(
            runner, directory, settings.declared_limits, lambda: sessions.current.limits_due_at
        )
        self.references = SyncReferenceChecker(runner, sessions.namespace, lambda: sessions.current.references_due_at)
        minter = SyncMinter(runner, sessions.node_id_lease)
        deferrer = SyncJobDeferrer(
            sessions,
            settings.middleware,
            minter,
            backend,
            send_deferred,
            router=directory,
            references=self.references,
            deferred=deferred,
            get_outbox=get_outbox,
            max_payload_bytes=settings.max_payload_bytes,
        )
        self.producer = SyncProducer(
            sessions,
            runner,
            minter,
            settings.middleware,
            backend,
            router=directory,
            deferrer=deferrer,
            declarer=self.limits,
            check_references=self.references.check,
            publish_enqueued=publish,
            max_payload_bytes=settings.max_payload_bytes,
        )


def create_retention(connections: SyncConnectionManager, namespace: str | None) -> SyncRetention:
    """Return the client that keeps the records of finished jobs within their memory budget, across a namespace."""
    return SyncRetention(connections, partial(list_stored_keys, connections, namespace))


def _make_room(connections: SyncConnectionManager, keys: QueueKeys) -> bool:
    """Delete records of finished jobs when a queue's server is out of memory, and return whether that freed any."""
    return create_retention(connections, keys.namespace).make_room(keys.base)
