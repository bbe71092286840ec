"""Transitions that erase the data of jobs. `features/admin/bulk/erasure/` decides their order.

`tagged` stands for members of the key `tags:due`, each of which is a job's tags followed by its id.
"""

from collections.abc import Iterable
from functools import partial
from typing import Final

from echomq.protocol.call import Call, MalformedReplyError, Reply, Transition
from echomq.protocol.decoding import decode_bytes, decode_count_reply, decode_list
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, check_lane
from echomq.protocol.states import StoredState

ERASED: Final = "erased"

ERASE = Transition(name="erase", keys=("base",), args=("id", "state"), more_args=("tagged",), idempotent=True)


def erase(keys: QueueKeys, job_id: JobId, state: StoredState | None = None, tagged: Iterable[bytes] = ()) -> Call[str]:
    """Erase a job's row, output and result, and return `ERASED` or the reason for leaving them. Safe to retry."""
    return ERASE.for_queue(keys, (job_id, (state or "").encode(), *tagged), _decode_erase, job_id)


def _decode_erase(reply: Reply) -> str:
    match reply:
        case [bytes(status)] if status in (b"erased", b"running", b"undo", b"moved", b"left_state"):
            return status.decode()
    raise MalformedReplyError


ERASE_NODE = Transition(name="erase_node", keys=("base",), args=("workflow", "id", "force"), idempotent=True)


def erase_node(keys: QueueKeys, workflow_id: JobId, job_id: JobId, *, force: bool = False) -> Call[int]:
    """Erase a job from its workflow. Without `force`, return 0 instead if its node is enqueued. Safe to retry."""
    return ERASE_NODE.for_queue(keys, (workflow_id, job_id, b"1" if force else b""), decode_count_reply)


ERASE_RECORDS = Transition(
    name="erase_records", keys=("base",), args=("number", "old", "new"), more_args=("tagged",), idempotent=True
)


def erase_records(
    keys: QueueKeys, tagged: Iterable[bytes], number: int = 0, old: bytes = b"", new: bytes = b""
) -> Call[int]:
    """Remove tags and replace a batch of the history, or return 0 if that is no longer `old`. Safe to retry."""
    return ERASE_RECORDS.for_queue(keys, (number, old, new, *tagged), decode_count_reply)


ERASE_ENTRY = Transition(name="erase_entry", keys=("list",), args=("old", "new"), idempotent=True)


def erase_entry(key: bytes, old: bytes, new: bytes) -> Call[int]:
    """Replace an entry of a list, or return 0 if it is gone. Safe to retry."""
    subject = QueueKeys.from_key(key).queue if key.startswith(b"emq:") else "the audit log"
    return Call(ERASE_ENTRY, (key,), (old, new), decode_count_reply, subject)


ERASE_USAGE = Transition(name="erase_usage", keys=("base",), args=("group",), idempotent=True)


def erase_usage(keys: QueueKeys, lane: str) -> Call[int]:
    """Delete the usage of a lane, and return the number of periods that had any. Safe to retry."""
    return ERASE_USAGE.for_queue(keys, (check_lane(lane),), decode_count_reply)


READ_STORED = Transition(name="read_stored", keys=("base",), args=("name", "start"), idempotent=True, effect="read")


def read_stored(keys: QueueKeys, name: str, start: int = 0) -> Call[tuple[int, list[list[bytes]]]]:
    """Return the next `start`, or 0 at the end, and a page of a key's items, which stay encrypted. Read-only."""
    return READ_STORED.for_queue(keys, (name.encode(), start), _decode_page)


def _decode_page(reply: Reply) -> tuple[int, list[list[bytes]]]:
    match reply:
        case [int(start), items]:
            return start, decode_list(partial(decode_list, decode_bytes), items)
    raise MalformedReplyError


FIND_UNLISTED = Transition(name="find_unlisted", keys=("base",), args=("cursor",), idempotent=True, effect="read")


def find_unlisted(keys: QueueKeys, cursor: int = 0) -> Call[tuple[int, list[list[bytes]]]]:
    """Return the next cursor, or 0 at the end, and batches of the history that have lost their entry. Read-only."""
    return FIND_UNLISTED.for_queue(keys, (b"%d" % cursor,), _decode_scan)


def _decode_scan(reply: Reply) -> tuple[int, list[list[bytes]]]:
    match reply:
        case [bytes(cursor), items] if cursor.isdigit():
            return _decode_page([int(cursor), items])
    raise MalformedReplyError


FIND_ROWS = Transition(name="find_rows", keys=("base",), args=("cursor", "group"), idempotent=True, effect="read")


def find_rows(keys: QueueKeys, cursor: int = 0, *, lane: str = "") -> Call[tuple[int, list[JobId]]]:
    """Return the next cursor, or 0 at the end, and some of the jobs that have a row. Read-only."""
    return FIND_ROWS.for_queue(keys, (b"%d" % cursor, lane.encode(errors="replace")), _decode_rows)


def _decode_rows(reply: Reply) -> tuple[int, list[JobId]]:
    match reply:
        case [bytes(cursor), ids] if cursor.isdigit():
            return int(cursor), [*map(JobId.from_server, decode_list(decode_bytes, ids))]
    raise MalformedReplyError
