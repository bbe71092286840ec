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

from echomq.engine.producer.aio import AsyncProducer
from echomq.engine.producer.minter_aio import AsyncMinter
from echomq.engine.session.connections import AsyncConnectionManager
from echomq.engine.session.retry_aio import AsyncWriteHooks
from echomq.engine.session.runner_aio import AsyncSessionRunner
from echomq.engine.session.session import SessionManager
from echomq.engine.tasks.handle import HandleBackend
from echomq.engine.tasks.status import JobStatus
from echomq.features.events.publisher_aio import publish_enqueued
from echomq.features.history.retention_aio import AsyncRetention
from echomq.features.limits.aio import AsyncLimitDeclarer
from echomq.features.limits.references_aio import AsyncReferenceChecker
from echomq.features.sharding.counts import ShardCounts
from echomq.features.sharding.directory_aio import AsyncShardDirectory, list_stored_keys
from echomq.features.transactions.deferral_aio import AsyncJobDeferrer
from echomq.features.transactions.deferred import DeferredSends, Outbox
from echomq.protocol.keys import QueueKeys
from echomq.wiring.settings import ClientSettings


class AsyncEnqueueClients:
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
        self.runner = runner = AsyncSessionRunner(sessions, AsyncWriteHooks(counts.list_checks, _make_room))
        self.directory = directory = AsyncShardDirectory(runner, counts, namespace=sessions.namespace)
        self.publish_enqueued = publish = partial(publish_enqueued, runner) if settings.publishes_events else None
        self.limits = AsyncLimitDeclarer(
            runner, directory, settings.declared_limits, lambda: sessions.current.limits_due_at
        )
        self.references = AsyncReferenceChecker(runner, sessions.namespace, lambda: sessions.current.references_due_at)
        minter = AsyncMinter(runner, sessions.node_id_lease)
        deferrer = AsyncJobDeferrer(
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
        self.producer = AsyncProducer(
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


def create_retention(connections: AsyncConnectionManager, namespace: str | None) -> AsyncRetention:
    """Return the client that keeps the records of finished jobs within their memory budget, across a namespace."""
    return AsyncRetention(connections, partial(list_stored_keys, connections, namespace))


async def _make_room(connections: AsyncConnectionManager, keys: QueueKeys) -> bool:
    """Delete records of finished jobs when a queue's server is out of memory, and return whether that freed any."""
    return await create_retention(connections, keys.namespace).make_room(keys.base)
