"""Notifies a flow's parent when a child completes or dies.

A parent in the same queue is updated in the same transition. The outcome is recorded under the child's id in the
parent's `:processed`, `:failed` or `:unsuccessful` hash, and only a new record counts, so no child counts twice. If
the child has a `parent_queue`, its parent is notified through the outbox. A deleted parent is never recreated.
"""

from dataclasses import dataclass
from typing import Final, TypeAlias

from echomq.testing.model.lib.jobs import Job, NoJob, inspect_job, make_ready
from echomq.testing.model.lib.script import ScriptRun
from echomq.testing.model.lib.watchers import Watchers
from echomq.testing.model.store.types import Hash, List, String, ZSet

__all__ = ["LocalParent", "Parent", "RemoteParent", "deliver_to_parent", "failure_entry", "load_parent"]

IGNORED: Final = b"id"
"""The "ignore dependency" policy. Under any other policy a dead child fails its parent."""

AWAITING: Final = b"awaiting_children"


@dataclass(frozen=True, slots=True)
class RemoteParent:
    """The parent of a child that has a `parent_queue`, notified through this queue's outbox."""

    outbox: List
    queue: bytes
    parent: bytes

    def completed(self, child: Job, result: bytes) -> None:
        """Add a completion entry to the outbox."""
        self.outbox.push(b"\0".join((self.queue, self.parent, child.id, result)))

    def died(self, child: Job, error: bytes, *, now_ms: int) -> None:
        """Add a failure entry to the outbox."""
        self.outbox.push(_failure_entry(self.queue, self.parent, child, error))


@dataclass(frozen=True, slots=True)
class LocalParent:
    """A parent in the child's queue, with validated views of every key that notifying it may write."""

    parent: Job
    dependencies: String
    processed: Hash
    failed: Hash
    unsuccessful: Hash
    dead: ZSet
    pending: ZSet
    outbox: List

    def completed(self, child: Job, result: bytes) -> None:
        """Record the child's result."""
        self.record_result(child.id, result)

    def died(self, child: Job, error: bytes, *, now_ms: int) -> None:
        """Record the child's failure."""
        self.record_failure(child.id, child.row.get(b"parent_policy"), error, now_ms)

    def record_result(self, child: bytes, result: bytes) -> None:
        """Record a child's result, and make the parent ready if this was its last child.

        A child whose failure was ignored has already been counted, so rerunning it does not count again.
        """
        if self._exists() and self.processed.set_if_absent(child, result) and child not in self.unsuccessful:
            self._child_finished()

    def record_failure(self, child: bytes, policy: bytes | None, error: bytes, now_ms: int) -> None:
        """Record a child's failure. Depending on its policy, count it as finished or fail the parent."""
        if not self._exists():
            return
        if policy == IGNORED:
            if self.unsuccessful.set_if_absent(child, error):
                self._child_finished()
        elif self.failed.set_if_absent(child, error):
            self._fail(error, now_ms)

    def _exists(self) -> bool:
        """Return whether the parent still exists; an earlier item of the same batch may have completed it."""
        return b"attempts" in self.parent.row

    def _child_finished(self) -> None:
        if self.dependencies.increment(-1) <= 0 and self.parent.state == AWAITING:
            make_ready(self.parent)

    def _fail(self, error: bytes, now_ms: int) -> None:
        """Dead-letter the parent and propagate the failure to the grandparent through the outbox."""
        if self.parent.state not in (AWAITING, b"pending"):
            return
        self.parent.ready_set.discard(self.parent.id)
        self.pending.remove(self.parent.id)  # Other clients put even grouped parents in the flat set.
        self.dead.add(self.parent.id, 0)
        self.parent.row.set(b"state", b"dead")
        self.parent.row.set(b"died_at", now_ms)
        Watchers(self.parent).notify_dead(self.parent.row.get(b"last_error") or b"")
        grandparent = self.parent.row.get(b"parent")
        if grandparent:
            queue = self.parent.row.get(b"parent_queue")
            queue = self.parent.names.queue if queue is None else queue
            self.outbox.push(_failure_entry(queue, grandparent, self.parent, error))


Parent: TypeAlias = RemoteParent | LocalParent


def load_parent(child: Job) -> Parent | None:
    """Load and validate a job's parent, or return None if there is none. Raises `CorruptDataError`."""
    parent, names = child.row.get(b"parent"), child.names
    if not parent:
        return None
    queue = child.row.get(b"parent_queue")
    if queue is not None:
        return RemoteParent(child.space.list(names.key(b"flow:outbox")), queue, parent)
    found = inspect_job(child.script, parent)
    return None if isinstance(found, NoJob) else _load_local_parent(found)


def deliver_to_parent(script: ScriptRun, parent: bytes, child: bytes, value: bytes, policy: bytes | None) -> None:
    """Apply an outbox entry: a result, or a failure if it has a `policy`. Raises `CorruptDataError` before writing."""
    if isinstance(found := inspect_job(script, parent), NoJob):
        return
    if policy is None:
        _load_local_parent(found).record_result(child, value)
    else:
        _load_local_parent(found).record_failure(child, policy, value, script.space.now_ms)


def _load_local_parent(parent: Job) -> LocalParent:
    space, names = parent.space, parent.names
    local = LocalParent(
        processed=space.hash(names.subkey(parent.id, b"processed")),
        failed=space.hash(names.subkey(parent.id, b"failed")),
        unsuccessful=space.hash(names.subkey(parent.id, b"unsuccessful")),
        dependencies=space.string(names.subkey(parent.id, b"dependencies")),
        pending=space.zset(names.key(b"pending")),
        dead=space.zset(names.key(b"dead")),
        outbox=space.list(names.key(b"flow:outbox")),
        parent=parent.validate_ready_set(),
    )
    local.dependencies.require_int()  # Validate before writing.
    return local


def _failure_entry(queue: bytes, parent: bytes, child: Job, error: bytes) -> bytes:
    policy = IGNORED if child.row.get(b"parent_policy") == IGNORED else b"fp"
    return failure_entry(queue, parent, child.id, policy, error)


def failure_entry(queue: bytes, parent: bytes, child: bytes, policy: bytes, error: bytes) -> bytes:
    """Return the outbox entry that reports a child's failure."""
    return b"\0".join((b"", b"fail", queue, parent, child, policy, error))
