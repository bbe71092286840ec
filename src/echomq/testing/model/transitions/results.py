"""Transitions that read job results and register listeners for them."""

import re
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.history import find_receipt
from echomq.testing.model.lib.jobs import MAX_REPLY_BYTES, Job, NoJob, inspect_job
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun, try_read
from echomq.testing.model.lib.watchers import add_listener
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

_LISTENER: Final = re.compile(rb"[!-~]{1,64}")


def get_result(space: Keyspace, call: CallArgs) -> Reply:
    """Return a job's outcome. Replies [completed, …], [dead, …], [waiting, …] or [gone]."""
    row, stored = space.hash(call.keys["job"]), space.hash(call.keys["result"])
    attempts = row.get(b"attempts")
    if attempts is not None:
        state = row.get(b"state") or b""
        if state == b"dead":
            return [b"dead", row.get(b"last_error") or b"", attempts]
        return [b"waiting", state, attempts]
    if len(stored):
        return [b"completed", *(stored.get(name) for name in (b"result", b"attempts", b"completed_at"))]
    return find_receipt(space, call.names, call.keys["job"].removeprefix(call.names.row(b"")))


def watch_many(space: Keyspace, call: CallArgs) -> Reply:
    """Return the outcome of each job, and register the listener on those that have not finished."""
    listener = call.args["listener"]
    if _LISTENER.fullmatch(listener) is None:
        return ErrorReply("ERR the listener must be 1 to 64 printable characters without spaces")
    script, replies, total_bytes = ScriptRun(space, call.names), list[Reply](), 0
    for (job_id,) in call.more_args:
        reply = _read_outcome(script, job_id)
        if reply[0] == b"waiting":
            add_listener(space.hash(script.names.row(job_id)), listener)
        elif len(reply) > 2:
            total_bytes += len(reply[1])
        replies.append([*reply])
        if total_bytes > MAX_REPLY_BYTES:
            break
    return replies


def _read_outcome(script: ScriptRun, job_id: bytes) -> list[bytes]:
    """Return [completed, …], [dead, …], [waiting, …], [gone] or [broken]."""
    found = inspect_job(script, job_id)
    if isinstance(found, Job):
        if found.state == b"dead":
            return [b"dead", found.row.get(b"last_error") or b"", found.token]
        return [b"waiting", found.state, found.token]
    stored, _ = try_read(lambda: script.space.hash(script.names.subkey(job_id, b"result")))
    if stored is None or found is NoJob.CORRUPT:
        return [b"broken"]
    fields = [stored.get(field) for field in (b"result", b"attempts", b"completed_at")]
    if fields[0] is None:
        return find_receipt(script.space, script.names, job_id)
    return [b"completed", *(text or b"" for text in fields)]


BODIES: Final[Bodies] = {"get_result": get_result, "watch_many": watch_many}
