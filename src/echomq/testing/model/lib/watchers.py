"""Registers listeners on jobs and notifies them when a job finishes."""

import json
import re
from typing import Final

from echomq.testing.model.lib.jobs import Job
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.types import Hash

__all__ = ["Watchers", "add_listener"]

MAX_LISTENERS: Final = 8
"""Maximum number of listeners per job."""

MAX_LISTENER_BYTES: Final = 64
MAX_NOTIFICATION_BYTES: Final = 64 * 1024
"""Larger results and errors are left out of the notification."""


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


def add_listener(row: Hash, listener: bytes) -> None:
    """Register a listener on a job, evicting the oldest one if there are too many."""
    names = _split_listeners(row.get(b"watchers") or b"")
    if listener not in names:
        row.set(b"watchers", b" ".join([*names, listener][-MAX_LISTENERS:]))


def _split_listeners(field: bytes) -> list[bytes]:
    return [name for name in field.split(b" ") if name]
