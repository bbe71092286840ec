"""Transitions that read the job history and record failed attempts."""

from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.results.calls import MAX_FAILURES_BYTES
from echomq.testing.model.lib.history import parse_batch
from echomq.testing.model.lib.jobs import MAX_REPLY_BYTES, STALE
from echomq.testing.model.lib.script import Bodies, CallArgs
from echomq.testing.model.store.base import KeyType
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

_MAX_EXAMINED_BATCHES: Final = 1000


def read_history(space: Keyspace, call: CallArgs) -> Reply:
    """Read batches of completed jobs, newest first. Replies [next, [[number, ids, records], …]]."""
    entries = list(space.list(call.keys["history"]))
    newest = parse_batch(entries[-1]) if entries else None
    if newest is None:
        return [0, []]
    first_number = newest.number - len(entries) + 1
    del entries[max(call.integer("before", newest.number + 1) - first_number, 0) :]
    needle = b" %b " % call.args["id"] if call.args["id"] else b""
    jobs_left, bytes_left, batches = call.limit("limit", default=100), MAX_REPLY_BYTES, list[Reply]()
    for _ in range(min(len(entries), _MAX_EXAMINED_BATCHES)):
        entry = entries.pop()
        bytes_left -= len(entry)
        if needle in entry and (batch := parse_batch(entry)) is not None:
            key = b"%b:%d" % (call.keys["history"], batch.number)
            if space.kind(key) is KeyType.STRING:
                records = space.string(key).get() or b""
                batches.append([batch.number, batch.ids, records])
                jobs_left, bytes_left = jobs_left - batch.jobs, bytes_left - len(records)
        if jobs_left <= 0 or bytes_left <= 0:
            break
    return [max(first_number + len(entries), 0) if entries else 0, batches]


def save_failures(space: Keyspace, call: CallArgs) -> Reply:
    """Store the record of a job's failed attempts. Replies 1, -1 if the job is gone, or EMQSTALE."""
    failures, token = call.args["failures"], call.args["token"]
    if len(failures) > MAX_FAILURES_BYTES:
        return ErrorReply(f"ERR the failures have {len(failures)} bytes and the limit is {MAX_FAILURES_BYTES}")
    row = space.hash(call.keys["job"])
    if (attempts := row.get(b"attempts")) is None:
        return -1
    if attempts != token or token == b"0":
        return ErrorReply(STALE)
    row.set(b"failures", failures)
    return 1


BODIES: Final[Bodies] = {"read_history": read_history, "save_failures": save_failures}
