"""The rows of the outbox table, and the functions that build them.

The *outbox* is a table in the application's database. What the application enqueues in a transaction is stored there as
rows, which workers send to the queue's server after the commit. A row holds a job, a workflow or a *change*, such as a
signal or a cancellation. The row of a job has the encoded keys and arguments of the enqueue script, so any worker can
send it without knowing the task.

Sending a row sets its *marker*, a key on the server that makes further sends do nothing. Rows with the same *order key*
are sent in the order in which they were stored. Only rows whose order matters have such a key: the changes of one
target, the jobs of an ordered limit, and debounced jobs.
"""

import hashlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import Any, Final, cast

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq.engine.session.encryption import encrypt_call
from echomq.engine.tasks.message import Message, build_job
from echomq.engine.tasks.middleware import id_of
from echomq.errors import DecodeError
from echomq.features.audit.entries import Actor
from echomq.protocol import NewJob, NewSchedule
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import enqueue_job
from echomq.protocol.ids import JobId
from echomq.protocol.keys import DATA_VERSION, QueueKeys, lane_name, split_pair
from echomq.protocol.outbox.calls import store_call
from echomq.protocol.outbox.records import StoredCall
from echomq.protocol.timing.triggers import Cron, Every
from echomq.serialization.encryption import NO_OWNER, Keyring, check_decrypted

_Route = Callable[[str, NewJob], QueueKeys]

_MAX_NAME_LENGTH: Final = 128

_encode: Final = msgspec.msgpack.Encoder(enc_hook=str.__str__).encode  # The hook accepts subclasses, such as JobId.


class Action(StrEnum):
    """What an application can change, apart from enqueueing."""

    SIGNAL = "signal job"
    CANCEL = "cancel job"
    CANCEL_WORKFLOW = "cancel workflow"
    RETRY_WORKFLOW = "retry workflow"
    REGISTER_SCHEDULE = "register schedule"
    PAUSE_SCHEDULE = "pause schedule"
    RESUME_SCHEDULE = "resume schedule"
    REMOVE_SCHEDULE = "remove schedule"

    @property
    def subject(self) -> str:
        """`job`, `workflow` or `schedule`."""
        return self.split()[1]


_ACTIONS: Final = frozenset(Action)


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """A signal, cancellation or the like that waits for a commit. Its call is built later, once its target is found.

    Attributes:
        queue: The queue of the target. For a workflow, it may be unknown.
        target: The id of the job or workflow, or the name of the schedule.
        task: The name of the job's task.
        text: The name of the signal, or the reason of the cancellation.
        value: The encoded value of the signal, or the encoded schedule.
        key: The signal's idempotency key.
        sender: Who has sent the signal.
    """

    action: Action
    queue: str | None
    target: str
    task: str = ""
    text: str = ""
    value: bytes = b""
    key: str | None = None
    sender: Actor | None = None

    @property
    def home(self) -> str:
        """The queue in which the marker of its row is kept."""
        return self.queue or "default"

    def encrypted(self, keyring: Keyring) -> "Change":
        """Return the change as the outbox stores it."""
        return self._convert(lambda data, field: keyring.encrypt(data, field, NO_OWNER))

    def decrypted(self, keyring: Keyring) -> "Change":
        """Reverse `encrypted`, or raise `DecodeError`."""
        return self._convert(
            lambda data, field: check_decrypted(None, keyring.decrypt(data, field, NO_OWNER), "outbox row")
        )

    def _convert(self, convert: Callable[[bytes, bytes], bytes]) -> "Change":
        target = self.target.encode()
        text = convert(self.text.encode(errors="replace"), b"outbox text " + target)
        value = convert(self.value, b"outbox value " + target)
        key = convert((self.key or "").encode(errors="replace"), b"outbox key " + target)
        return msgspec.structs.replace(self, text=text.decode(), value=value, key=key.decode() or None)

    def order_key(self, namespace: str | None) -> str:
        """Return the key that keeps the changes of one target in order."""
        return _hash_key(QueueKeys(self.home, namespace), f"change {self.target}")


class _CronSchedule(NewSchedule, frozen=True, kw_only=True, tag="cron"):
    trigger: Cron


class _IntervalSchedule(NewSchedule, frozen=True, kw_only=True, tag="every"):
    trigger: Every


def encode_schedule(schedule: NewSchedule) -> bytes:
    """Return the `value` of the change that registers a schedule."""
    tagged = _CronSchedule if isinstance(schedule.trigger, Cron) else _IntervalSchedule
    return _encode(tagged(**msgspec.structs.asdict(schedule)))


def decode_schedule(value: bytes) -> NewSchedule:
    """Reverse `encode_schedule`, or raise `DecodeError`."""
    try:
        return cast("NewSchedule", msgspec.msgpack.decode(value, type=_CronSchedule | _IntervalSchedule))
    except msgspec.DecodeError as error:
        raise DecodeError(None, f"its schedule is malformed: {error}") from error


class RowData(msgspec.Struct, frozen=True, omit_defaults=True):
    """The `data` column, in msgpack. Other echomq releases read it, so fields can only be added, and need a default.

    Attributes:
        calls: The calls, which address one queue. The last one creates the job or workflow.
        has_chosen_id: Whether the caller chose the id.
        is_workflow: Whether the calls submit a workflow.
        lane: The job's lane, for its `enqueued` event.
        is_scheduled: Whether the job has a due time, also for that event.
        change: What to do instead of any calls.
        version: The producer's data version. The row carries it because the producer may never have reached the server,
            where versions are normally compared.
        other_key: Encryption changes the names from which order keys are derived. While it is being turned on or off,
            this is the order key that processes with the other setting use. The row follows their rows too.
    """

    calls: list[StoredCall]
    has_chosen_id: bool = False
    is_workflow: bool = False
    lane: str | None = None
    is_scheduled: bool = False
    change: Change | None = None
    version: int = 1
    other_key: str | None = None


class _OtherKey(msgspec.Struct):
    other_key: str | None = None


_OTHER_KEY_DECODER: Final = msgspec.msgpack.Decoder(_OtherKey)


class OutboxRow(msgspec.Struct, eq=False):
    """A job, workflow or change in the outbox.

    Attributes:
        marker_id: Identifies the row on the server. Unlike the job id, it is never used twice.
        name: The name of the task or workflow, or the `Action` of a change.
        order_key: Rows that share one are sent in the order in which they were stored.
        data: An encoded `RowData`.
        previous: The marker id of the last earlier row with this order key that was pending when this one was linked.
            Until then, it names no row, so that the server holds this one back.
    """

    marker_id: str
    job_id: JobId
    queue: str
    name: str
    order_key: str | None
    data: bytes
    previous: str | None = None

    def __post_init__(self) -> None:
        if self.order_key:
            self.previous = "unlinked"

    @property
    def is_change(self) -> bool:
        """Whether the row changes something that exists."""
        # A task's name has no space, so it never equals an action. A workflow's name could, but it has no order key.
        return self.order_key is not None and self.name in _ACTIONS


def read_other_key(row: OutboxRow) -> str | None:
    """Return `RowData.other_key` without decoding the rest. A malformed row is reported when it is sent."""
    with suppress(msgspec.DecodeError, UnicodeError):
        return _OTHER_KEY_DECODER.decode(row.data).other_key
    return None


def message_row(message: Message[Any], route: _Route, now_ms: int, *, has_chosen_id: bool) -> OutboxRow:
    """Return the row that enqueues a message which has its id. `now_ms` is only needed for a job that expires."""
    expires_at = message.expires_at(now_ms)
    job = build_job(message, id_of(message), message.payload(expires_at=expires_at), expires_at)
    # The expiry is absolute, but a delay would count from the send. Make the due time absolute too, so that a late send
    # cannot make the job due after its expiry.
    if expires_at is not None and job.delay_ms is not None:
        job = msgspec.structs.replace(job, delay_ms=None, at_ms=now_ms + job.delay_ms)
    keys = route(message.definition.queue, job)
    # There are zero, one or two keys, so pad them with None.
    order_key, other_key, *_ = *_order_keys(keys, job), None, None
    data = RowData(
        [store_call(encrypt_call(message.definition.get_keyring(), enqueue_job(keys, job)))],
        has_chosen_id,
        lane=None if job.lane is None else lane_name(job.lane),
        is_scheduled=job.delay_ms is not None or job.at_ms is not None,
        other_key=other_key,
    )
    return _new_row(keys, job.job_id, message.definition.name, order_key, data)


def workflow_row(
    keys: QueueKeys, workflow_id: JobId, calls: Sequence[Call[object]], name: str, *, has_chosen_id: bool
) -> OutboxRow:
    """Return the row that submits a workflow to the queue that will store it."""
    return _new_row(keys, workflow_id, name, None, RowData([*map(store_call, calls)], has_chosen_id, is_workflow=True))


def change_row(change: Change, namespace: str | None) -> OutboxRow:
    """Return the row that makes a change."""
    if change.action.subject == "schedule":
        # A schedule has no job id, so generate one that operators can use to refer to this row.
        smallest = JobId.smallest_at(SYSTEM_CLOCK.unix_ms())
        job_id = JobId.from_snowflake(smallest.snowflake + int(SYSTEM_RANDOM.token_hex(2), 16))
    else:
        job_id = JobId.parse(change.target)
    keys, data = QueueKeys(change.home, namespace), RowData([], change=change)
    return _new_row(keys, job_id, change.action.value, change.order_key(namespace), data)


def order_keys_of(message: Message[Any], route: _Route) -> list[str]:
    """Return the order keys that the row of a message could have."""
    if message.definition.limit is None and message.options.unique is None:
        return []
    job = build_job(message, id_of(message), b"")
    return _order_keys(route(message.definition.queue, job), job)


def _new_row(keys: QueueKeys, job_id: JobId, name: str, order_key: str | None, data: RowData) -> OutboxRow:
    encoded = _encode(msgspec.structs.replace(data, version=DATA_VERSION))
    return OutboxRow(SYSTEM_RANDOM.token_hex(16), job_id, keys.queue, name[:_MAX_NAME_LENGTH], order_key, encoded)


def _order_keys(keys: QueueKeys, job: NewJob) -> list[str]:
    return [_hash_key(keys, name) for name in split_pair(job.order_key)] if job.order_key else []


def _hash_key(keys: QueueKeys, name: str) -> str:
    return hashlib.sha256(keys.base + name.encode()).hexdigest()[:32]
