# Generated from client/_async/outbox.py by tools/generate_sync.py. Do not edit.
"""What the clients do differently if the application has a transactional outbox, whose methods block."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar

from echomq.client._sync.queue.jobs import Jobs
from echomq.client.deferred import Outbox
from echomq.client.waits import SyncWaits
from echomq.protocol.ids import JobId
from echomq.tasks import Message
from echomq.tasks.middleware import Deferral

__all__ = ["check_shard_counts", "defer_in_outage", "find_or_send", "mint_ids"]

T = TypeVar("T")


def mint_ids(jobs: Jobs, count: int, outbox: Outbox | None) -> list[JobId]:
    """Return new job ids. With an outbox, that works without the server."""
    if count == 1 and (job_id := jobs.try_mint()):  # Faster than `mint_many`.
        return [job_id]
    if outbox is None or not count:
        return jobs.mint_many(count)
    return SyncWaits.for_call(partial(outbox.mint_many, jobs.queue, count))


def defer_in_outage(messages: Sequence[Message[Any]], outbox: Outbox | None) -> Deferral | None:
    """Divert jobs that no transaction holds to the outbox, if there is one and the server is unavailable."""
    if outbox is None or any(message.options.on_commit is False for message in messages):
        return None
    return SyncWaits.for_call(outbox.divert)


def find_or_send(job_id: JobId, find: Callable[[], T | None], outbox: Outbox | None) -> T | None:
    """Look up a job or a workflow. If the server does not know it, send its row and look again."""
    if (found := find()) is not None or outbox is None:
        return found
    SyncWaits.for_call(partial(outbox.send_stored, job_id))
    return find()


def check_shard_counts(messages: Iterable[Message[Any]], outbox: Outbox | None) -> None:
    """Raise `ShardCountError` before rows are stored for the wrong shards, if the server responds."""
    if outbox is not None:
        for queue in dict.fromkeys(message.definition.queue for message in messages):
            if outbox.needs_shard_check(queue):
                SyncWaits.for_call(partial(outbox.check_shards, queue))
