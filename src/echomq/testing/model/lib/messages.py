"""Messages between shards: they release, cancel and check the jobs of steps, and forward outbox entries."""

import re
from typing import Final

from echomq.testing.model.lib.flows import failure_entry
from echomq.testing.model.lib.jobs import (
    Job,
    abandon_workflow,
    delete_job,
    lane_error,
    make_ready,
    request_cancellation,
    requeue_dead,
)
from echomq.testing.model.lib.script import ScriptRun, try_read
from echomq.testing.model.lib.watchers import Watchers
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.types import Hash, List

__all__ = ["REPORT", "Dispatcher", "Receiver", "read_sequence"]

REPORT: Final = b"report\0"
"""The prefix of a message that carries an outbox entry."""

MAX_REJECTED: Final = 100
MAX_BACKLOG_FOR_CHECKS: Final = 10_000

_QUEUE_NAME: Final = re.compile(rb"[A-Za-z0-9._-]{1,128}")


def read_sequence(numbers: Hash, queue: bytes) -> int:
    """Return a stored sequence number, or 0 if it is missing or invalid."""
    text = numbers.get(queue) or b""
    return int(text) if len(text) <= 16 and text.isdigit() else 0


class Receiver:
    """Applies messages to one shard. Creating it validates the shard's keys. Call `flush` at the end."""

    def __init__(self, script: ScriptRun) -> None:
        self.script = script
        self._pending, self._active, self._schedule, self._dead = map(
            script.zset, (b"pending", b"active", b"schedule", b"dead")
        )
        self.outbox = script.space.list(script.names.key(b"flow:outbox"))
        self._wake = script.space.list(script.names.key(b"wake"))
        self._has_scheduled = False

    def receive(self, source: bytes, message: bytes) -> None:
        """Apply a message. A problem with a job is reported as the failure of that job."""
        problem, workflow_id, job_id = None, b"", b""
        match message.split(b"\0", 3):
            case _ if message.startswith(REPORT):
                self.outbox.push(message.removeprefix(REPORT))
            case [b"release", workflow_id, job_id, spec] if spec.count(b"\0") >= 4:
                problem = self._release(source, workflow_id, job_id, spec)
            case [b"cancel", workflow_id, job_id, reason]:
                self._cancel(workflow_id, job_id, reason)
            case [b"check", workflow_id, job_id, _]:
                problem = self._check(workflow_id, job_id)
        if problem is not None:
            self.outbox.push(failure_entry(source, workflow_id, job_id, b"id", problem))

    def flush(self) -> None:
        """Flush the lanes, and wake a worker that may have to shorten its wait."""
        self.script.flush()
        if self._has_scheduled and not self._wake:
            self._wake.push_head(b"1")

    def _load(self, workflow_id: bytes, job_id: bytes) -> Job | bytes | None:
        """Return a step's job, None if there is none, or an error message if the id cannot be used."""
        row, error = try_read(lambda: self.script.space.hash(self.script.names.row(job_id)))
        if row is None or b"attempts" not in row:
            return None if error is None else error.text
        return (
            Job(job_id, row, self.script)
            if row.get(b"parent") == workflow_id
            else b"another job has the id of this step"
        )

    def _release(self, source: bytes, workflow_id: bytes, job_id: bytes, spec: bytes) -> bytes | None:
        found, now_ms = self._load(workflow_id, job_id), self.script.space.now_ms
        if isinstance(found, bytes):
            return found
        if found is not None:
            if found.state != b"dead":
                return None
            if (error := lane_error(found)) is not None:
                return error.text
            requeue_dead(self._dead, found, now_ms, reset_attempts=True)
            return None
        group, max_attempts, priority, delay, payload = spec.split(b"\0", 4)
        if group and (error := self.script.lane(group).error) is not None:
            return error.text
        row = self.script.space.hash(self.script.names.row(job_id))
        row.delete()
        fields = {b"state": b"scheduled", b"attempts": b"0", b"payload": payload}
        fields |= {b"parent": workflow_id, b"parent_queue": source, b"parent_policy": b"id"}
        optional = {
            b"group": group,
            b"max_attempts": max_attempts,
            b"priority": priority if parse_int(priority) else b"",
        }
        for name, value in (fields | {name: value for name, value in optional.items() if value}).items():
            row.set(name, value)
        if (delay_ms := parse_int(delay) or 0) > 0:
            self._schedule.add(job_id, now_ms + delay_ms)
            self._has_scheduled = True
        else:
            row.set(b"ready_at", now_ms)
            make_ready(Job(job_id, row, self.script))
        return None

    def _cancel(self, workflow_id: bytes, job_id: bytes, reason: bytes) -> None:
        job = self._load(workflow_id, job_id)
        if not isinstance(job, Job) or job.state == b"dead":
            return
        if job_id in self._active:
            request_cancellation(job, reason)
            return
        self._schedule.remove(job_id)
        self._pending.remove(job_id)
        if job.group is not None:
            self.script.lane(job.group).discard(job_id)
        watchers = Watchers(job)
        abandon_workflow(job.space, job.names, job_id)
        delete_job(job.space, job.names, job_id)
        watchers.notify_removed()

    def _check(self, workflow_id: bytes, job_id: bytes) -> bytes | None:
        job = self._load(workflow_id, job_id)
        if not isinstance(job, Job):
            return job or b"the job was removed"
        return (job.row.get(b"last_error") or b"") if job.state == b"dead" else None


class Dispatcher(Receiver):
    """Also sends messages: at once to this shard, and through a dispatch list to any other."""

    def __init__(self, script: ScriptRun) -> None:
        super().__init__(script)
        self.targets = script.zset(b"workflows:targets")
        self.sent = script.space.hash(script.names.key(b"workflows:sent"))
        self._rejected = script.space.list(script.names.key(b"flow:rejected"))

    def messages(self, target: bytes) -> List | None:
        """Return the dispatch list of a target, or None if it has the wrong type."""
        return try_read(lambda: self.script.space.list(self.script.names.key(b"workflows:dispatch:" + target)))[0]

    def send(self, target: bytes, message: bytes) -> None:
        """Apply a message or append it to its target's list."""
        if target == self.script.names.queue:
            self.receive(target, message)
        elif _QUEUE_NAME.fullmatch(target) is None or (messages := self.messages(target)) is None:
            self.reject(message)
        elif len(messages) < MAX_BACKLOG_FOR_CHECKS or not message.startswith(b"check\0"):
            if not messages:
                self.sent.set(target, max(read_sequence(self.sent, target), self.script.space.now_ms * 1000))
                self.targets.add(target, 0)
            messages.push(message)

    def acknowledge(self, target: bytes, sequence: int) -> None:
        """Remove the messages before `sequence`."""
        first, messages = read_sequence(self.sent, target), self.messages(target)
        if messages is not None and (count := min(sequence - first, len(messages))) > 0:
            messages.drop_first(count)
            self.sent.set(target, first + count)

    def reject(self, entry: bytes) -> None:
        """Keep an entry that cannot be delivered."""
        self._rejected.push_head(entry)
        self._rejected.keep_first(MAX_REJECTED)
