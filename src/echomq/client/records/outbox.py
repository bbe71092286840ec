"""The rows of the outbox table.

A row holds finished calls, not a message. It therefore goes to the same shard whoever sends it, and a worker can relay
the jobs of tasks and options that it does not know.
"""

import hashlib
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from echomq._utils.clock import SYSTEM_RANDOM
from echomq.protocol import NewJob
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import enqueue_job
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, lane_name
from echomq.protocol.outbox.calls import store_call
from echomq.protocol.outbox.records import StoredCall
from echomq.protocol.shards import ShardLayout
from echomq.tasks import Message
from echomq.tasks.middleware import id_of

__all__ = ["OutboxRow", "RowData", "message_row", "workflow_row"]

_MAX_NAME_LENGTH: Final = 128


class RowData(msgspec.Struct, frozen=True, omit_defaults=True):
    """The `data` column, in msgpack. Other releases read it, so fields can only be added, and need a default.

    Attributes:
        calls: The calls, which address one shard. The last one creates the job or workflow.
        has_chosen_id: Whether the caller chose the id.
        is_workflow: Whether the calls submit a workflow.
        lane: The job's lane, for its `enqueued` event.
        is_scheduled: Whether the job has a due time, likewise.
    """

    calls: list[StoredCall]
    has_chosen_id: bool = False
    is_workflow: bool = False
    lane: str | None = None
    is_scheduled: bool = False


class OutboxRow(msgspec.Struct, eq=False):
    """A job or workflow in the outbox.

    Attributes:
        marker_id: Identifies the row on the server. Unlike the job id, it is never used twice.
        name: The name of the task or workflow.
        order_key: Rows that share one are sent in the order in which they were stored.
        data: An encoded `RowData`.
        previous: The marker id of the last earlier row with this order key that was pending when this one was read.
    """

    marker_id: str
    job_id: JobId
    queue: str
    name: str
    order_key: str | None
    data: bytes
    previous: str | None = None


def message_row(message: Message[Any], layout: ShardLayout, now_ms: int, *, has_chosen_id: bool) -> OutboxRow:
    """Return the row that enqueues a message which has its id. `now_ms` is only needed for a job that expires."""
    expires_at = message.expires_at(now_ms)
    job = message.to_job(id_of(message), message.payload(expires_at=expires_at), expires_at)
    if expires_at is not None and job.delay_ms is not None:  # A late relay must not make it due after its expiry.
        job = msgspec.structs.replace(job, delay_ms=None, at_ms=now_ms + job.delay_ms)
    keys = layout.route(job)
    data = RowData(
        [store_call(enqueue_job(keys, job))],
        has_chosen_id,
        lane=None if job.lane is None else lane_name(job.lane),
        is_scheduled=job.delay_ms is not None or job.at_ms is not None,
    )
    return _new_row(keys, job.job_id, message.definition.name, _order_key(keys, job), data)


def workflow_row(
    keys: QueueKeys, workflow_id: JobId, calls: Sequence[Call[object]], name: str, *, has_chosen_id: bool
) -> OutboxRow:
    """Return the row that submits a workflow to its home."""
    return _new_row(keys, workflow_id, name, None, RowData([*map(store_call, calls)], has_chosen_id, is_workflow=True))


def _new_row(keys: QueueKeys, job_id: JobId, name: str, order_key: str | None, data: RowData) -> OutboxRow:
    encoded = msgspec.msgpack.encode(data)
    return OutboxRow(SYSTEM_RANDOM.token_hex(16), job_id, keys.queue, name[:_MAX_NAME_LENGTH], order_key, encoded)


def _order_key(keys: QueueKeys, job: NewJob) -> str | None:
    return job.order_key and hashlib.sha256(keys.base + job.order_key.encode()).hexdigest()[:32]
