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

LISTENERS: Final = 8
"""How many listeners of a job are remembered, and told."""

LISTENER_BYTES: Final = 64
TOLD_BYTES: Final = 64 * 1024
"""How much of a result or an error is told."""

_LISTENER: Final = re.compile(rb"[!-~]{1,64}")
_PLAIN: Final = re.compile(rb"[0-9A-Za-z]*")


class Watchers:
    """The listeners of one job, as its row names them. Take them in hand before the row is deleted."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._names = job.row.get(b"watchers")
        self._attempts = job.token

    def told_of_result(self, result: bytes) -> None:
        """Publish that the job was completed."""
        self._publish("completed", {"attempts": self._count(), "completed_at": self._job.space.now_ms}, result)

    def told_of_death(self, error: bytes) -> None:
        """Publish that the job is dead, and forget who was told."""
        if self._names is not None:
            self._job.row.remove(b"watchers")
        self._publish("dead", {"attempts": self._count()}, error)

    def told_of_removal(self) -> None:
        """Publish that the job was deleted."""
        self._publish("removed", {}, None)

    def _count(self) -> int:
        return parse_int(self._attempts) or 0

    def _publish(self, event: str, more: dict[str, int], body: bytes | None) -> None:
        if self._names is None or _PLAIN.fullmatch(self._job.id) is None:
            return
        head = {"event": event, "job": self._job.id.decode(), **more}
        message = json.dumps(head, separators=(",", ":")).encode()
        if body is not None and len(body) <= TOLD_BYTES:
            message += b"\n" + body
        for name in _names(self._names)[:LISTENERS]:
            if len(name) <= LISTENER_BYTES:
                self._job.space.publish(self._job.names.key(b"done:" + name), message)


def watch_many(space: Keyspace, given: CallArgs) -> Reply:
    """Return of each of the first ids how it ended, and remember who waits for the others."""
    listener = given.args["listener"]
    if _LISTENER.fullmatch(listener) is None:
        return ErrorReply("ERR the listener must be 1 to 64 printable characters without a blank")
    script, answers, weight = Script(space, given.names), list[Reply](), 0
    for (job_id,) in given.more_args:
        answer = _ending(script, job_id)
        if answer[0] == b"waiting":
            _remember(space.hash(script.names.row(job_id)), listener)
        elif len(answer) > 2:
            weight += len(answer[1])
        answers.append([*answer])
        if weight > MAX_REPLY_BYTES:
            break
    return answers


def _ending(script: Script, job_id: bytes) -> list[bytes]:
    """Return [completed, …], [dead, …], [waiting, …], [gone] or [broken]."""
    found = inspect_job(script, job_id)
    if isinstance(found, Job):
        if found.state == b"dead":
            return [b"dead", found.row.get(b"last_error") or b"", found.token]
        return [b"waiting", found.state, found.token]
    kept, _ = try_read(lambda: script.space.hash(script.names.subkey(job_id, b"result")))
    if kept is None or found is NoJob.CORRUPT:
        return [b"broken"]
    told = [kept.get(field) for field in (b"result", b"attempts", b"completed_at")]
    if told[0] is None:
        return [b"gone"]
    return [b"completed", *(text or b"" for text in told)]


def _remember(row: Hash, listener: bytes) -> None:
    names = _names(row.get(b"watchers") or b"")
    if listener not in names:
        row.set(b"watchers", b" ".join([*names, listener][-LISTENERS:]))


def _names(field: bytes) -> list[bytes]:
    return [name for name in field.split(b" ") if name]


BODIES: Final[Bodies] = {"watch_many": watch_many}
