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

__all__ = ["BODIES", "LINE_TOLD_BYTES_MAX", "as_text"]

LINE_TOLD_BYTES_MAX: Final = 4096
"""A line longer than this is not told to listeners, only that there is one."""


def update_data(space: Keyspace, given: CallArgs) -> Reply:
    """Replace the payload: 1, -1 when the job is gone, or EMQSTALE."""
    row = space.hash(given.keys["job"])
    refusal = _refusal(row, given)
    if refusal is not None:
        return refusal
    row.set(b"payload", given.args["payload"])
    return 1


def update_progress(space: Keyspace, given: CallArgs) -> Reply:
    """Write the progress and publish it on the queue's channel: 1, -1 when the job is gone, or EMQSTALE."""
    job, progress = given.args["id"], given.args["progress"]
    if len(progress) > MAX_PROGRESS_BYTES:
        return ErrorReply(f"ERR the progress has {len(progress)} bytes and the limit is {MAX_PROGRESS_BYTES}")
    row = space.hash(given.keys["job"])
    refusal = _refusal(row, given)
    if refusal is not None:
        return refusal
    row.set(b"progress", progress)
    _publish(space, given, {"event": "progress", "job": as_text(job), "progress": as_text(progress)})
    return 1


def add_log(space: Keyspace, given: CallArgs) -> Reply:
    """Append a line, keep the last `keep`, and publish it: how many are kept, -1 when the job is gone, or EMQSTALE."""
    row, lines = space.hash(given.keys["job"]), space.list(given.keys["logs"])
    refusal = _refusal(row, given)
    if refusal is not None:
        return refusal
    line = given.args["line"]
    length = lines.push(line)
    if given.args["keep"]:
        keep = given.number("keep")
        lines.keep_last(keep)
        length = min(keep, length)
    job = given.keys["job"].removeprefix(given.names.row(b""))
    told = {"line": as_text(line)} if len(line) <= LINE_TOLD_BYTES_MAX else {}
    _publish(space, given, {"event": "log", "job": as_text(job), **told})
    return length


def logs(space: Keyspace, given: CallArgs) -> Reply:
    """Return a slice of the log and its whole length in one step (W38): [logs, total, [lines]] or [gone]."""
    row, lines = space.hash(given.keys["job"]), space.list(given.keys["logs"])
    if b"attempts" not in row:
        return [b"gone"]
    return [b"logs", len(lines), list(lines.slice(given.number("start"), given.limit("count")))]


def _publish(space: Keyspace, given: CallArgs, event: dict[str, str]) -> None:
    message = json.dumps(event, ensure_ascii=False, separators=(",", ":"))
    space.publish(given.names.key(b"events"), message.encode())


def _refusal(row: Hash, given: CallArgs) -> Reply:
    token = row.get(b"attempts")
    if token is None:
        return -1
    shown = given.args["token"]
    return ErrorReply(STALE) if shown and (shown != token or shown == b"0") else None


def as_text(value: bytes) -> str:
    """Return bytes as JSON can say them: each byte of what is no UTF-8 becomes U+FFFD. The row keeps the bytes."""
    return _NO_UTF8.sub("\ufffd", value.decode("utf-8", "surrogateescape"))


_NO_UTF8: Final = re.compile("[\udc80-\udcff]")


BODIES: Final[Bodies] = {
    "update_data": update_data,
    "update_progress": update_progress,
    "add_log": add_log,
    "logs": logs,
}
