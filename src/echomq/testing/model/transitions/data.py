"""What a job carries: payload, progress, log lines (protocol 4.13; docs/wire.md).

None of these asks that the job is leased. With a token given, only the current one may write (W37).
"""

import json
import re
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.validation import MAX_PROGRESS_BYTES
from echomq.testing.model.lib.jobs import STALE
from echomq.testing.model.lib.script import Bodies, CallArgs
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash

__all__ = ["BODIES", "MAX_PUBLISHED_LINE_BYTES", "as_text"]

MAX_PUBLISHED_LINE_BYTES: Final = 4096
"""Longer log lines are stored, but left out of the published event."""


def update_data(space: Keyspace, call: CallArgs) -> Reply:
    """Replace a job's payload. Replies 1, -1 if the job is gone, or EMQSTALE."""
    row = space.hash(call.keys["job"])
    rejection = check_write_access(row, call)
    if rejection is not None:
        return rejection
    row.set(b"payload", call.args["payload"])
    return 1


def update_progress(space: Keyspace, call: CallArgs) -> Reply:
    """Store and publish a job's progress. Replies 1, -1 if the job is gone, or EMQSTALE."""
    job, progress = call.args["id"], call.args["progress"]
    if len(progress) > MAX_PROGRESS_BYTES:
        return ErrorReply(f"ERR the progress has {len(progress)} bytes and the limit is {MAX_PROGRESS_BYTES}")
    row = space.hash(call.keys["job"])
    rejection = check_write_access(row, call)
    if rejection is not None:
        return rejection
    row.set(b"progress", progress)
    _publish(space, call, {"event": "progress", "job": as_text(job), "progress": as_text(progress)})
    return 1


def add_log(space: Keyspace, call: CallArgs) -> Reply:
    """Append and publish a log line, keeping the last `keep`. Replies the line count, -1 if gone, or EMQSTALE."""
    row, lines = space.hash(call.keys["job"]), space.list(call.keys["logs"])
    rejection = check_write_access(row, call)
    if rejection is not None:
        return rejection
    line = call.args["line"]
    length = lines.push(line)
    if call.args["keep"]:
        keep = call.integer("keep")
        lines.keep_last(keep)
        length = min(keep, length)
    job = call.keys["job"].removeprefix(call.names.row(b""))
    extra = {"line": as_text(line)} if len(line) <= MAX_PUBLISHED_LINE_BYTES else {}
    _publish(space, call, {"event": "log", "job": as_text(job), **extra})
    return length


def logs(space: Keyspace, call: CallArgs) -> Reply:
    """Return a range of a job's log. Replies [logs, total, [lines]] or [gone]."""
    row, lines = space.hash(call.keys["job"]), space.list(call.keys["logs"])
    if b"attempts" not in row:
        return [b"gone"]
    return [b"logs", len(lines), list(lines.slice(call.integer("start"), call.limit("count")))]


def _publish(space: Keyspace, call: CallArgs, event: dict[str, str]) -> None:
    message = json.dumps(event, ensure_ascii=False, separators=(",", ":"))
    space.publish(call.names.key(b"events"), message.encode())


def check_write_access(row: Hash, call: CallArgs) -> Reply:
    """Return the reply that rejects a write to job data, or None to allow it. The fencing token is optional."""
    token = row.get(b"attempts")
    if token is None:
        return -1
    supplied = call.args["token"]
    return ErrorReply(STALE) if supplied and (supplied != token or supplied == b"0") else None


def as_text(value: bytes) -> str:
    """Decode bytes for a JSON event, replacing each invalid UTF-8 byte with U+FFFD."""
    return _INVALID_UTF8.sub("\ufffd", value.decode("utf-8", "surrogateescape"))


_INVALID_UTF8: Final = re.compile("[\udc80-\udcff]")


BODIES: Final[Bodies] = {
    "update_data": update_data,
    "update_progress": update_progress,
    "add_log": add_log,
    "logs": logs,
}
