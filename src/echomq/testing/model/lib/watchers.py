"""Who waits for the end of a job, and how it is told ("Watchers" in docs/wire.md)."""

import json
import re
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.jobs import MAX_REPLY_BYTES, Job, NoJob, inspect_job
from echomq.testing.model.lib.script import Bodies, CallArgs, Script, try_read
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash

__all__ = ["BODIES", "Watchers"]

MAX_LISTENERS: Final = 8
"""Maximum number of listeners per job."""

MAX_LISTENER_BYTES: Final = 64
MAX_NOTIFICATION_BYTES: Final = 64 * 1024
"""Larger results and errors are left out of the notification."""

_LISTENER: Final = re.compile(rb"[!-~]{1,64}")
_ALPHANUMERIC: Final = re.compile(rb"[0-9A-Za-z]*")


class Watchers:
    """Notifies the listeners named in a job's row. Create it before deleting the row."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._names = job.row.get(b"watchers")
        self._attempts = job.token

    def notify_completed(self, result: bytes) -> None:
        """Publish that the job was completed."""
        self._publish("completed", {"attempts": self._count(), "completed_at": self._job.space.now_ms}, result)

    def notify_dead(self, error: bytes) -> None:
        """Publish that the job is dead, and clear its listeners."""
        if self._names is not None:
            self._job.row.remove(b"watchers")
        self._publish("dead", {"attempts": self._count()}, error)

    def notify_removed(self) -> None:
        """Publish that the job was deleted."""
        self._publish("removed", {}, None)

    def _count(self) -> int:
        return parse_int(self._attempts) or 0

    def _publish(self, event: str, extra: dict[str, int], body: bytes | None) -> None:
        if self._names is None or _ALPHANUMERIC.fullmatch(self._job.id) is None:
            return
        header = {"event": event, "job": self._job.id.decode(), **extra}
        message = json.dumps(header, separators=(",", ":")).encode()
        if body is not None and len(body) <= MAX_NOTIFICATION_BYTES:
            message += b"\n" + body
        for name in _split_listeners(self._names)[:MAX_LISTENERS]:
            if len(name) <= MAX_LISTENER_BYTES:
                self._job.space.publish(self._job.names.key(b"done:" + name), message)


def watch_many(space: Keyspace, call: CallArgs) -> Reply:
    """Return the outcome of each job, and register the listener on those that have not finished."""
    listener = call.args["listener"]
    if _LISTENER.fullmatch(listener) is None:
        return ErrorReply("ERR the listener must be 1 to 64 printable characters without a blank")
    script, replies, total_bytes = Script(space, call.names), list[Reply](), 0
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


def _read_outcome(script: Script, job_id: bytes) -> list[bytes]:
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
        return [b"gone"]
    return [b"completed", *(text or b"" for text in fields)]


def add_listener(row: Hash, listener: bytes) -> None:
    """Register a listener on a job, evicting the oldest one if there are too many."""
    names = _split_listeners(row.get(b"watchers") or b"")
    if listener not in names:
        row.set(b"watchers", b" ".join([*names, listener][-MAX_LISTENERS:]))


def _split_listeners(field: bytes) -> list[bytes]:
    return [name for name in field.split(b" ") if name]


BODIES: Final[Bodies] = {"watch_many": watch_many}
