"""A stored workflow, its changes of state, and the work that moves its steps. See docs/protocol/workflows.md."""

import re
from dataclasses import dataclass
from typing import Final

from echomq.testing.model.lib.jobs import Job, delete_job
from echomq.testing.model.lib.messages import Dispatcher
from echomq.testing.model.lib.script import ScriptRun, try_read
from echomq.testing.model.lib.watchers import Watchers
from echomq.testing.model.store.types import Hash

__all__ = ["Workflow", "WorkflowRunner", "WorkflowStore"]

CHECK_INTERVAL_MS: Final = 30_000
MAX_STEPS_FREED_AT_ONCE: Final = 100
MAX_INLINE_BYTES: Final = 4096
UNREACHABLE_COUNT: Final = 10**14
"""The `:dependencies` counter of a workflow's row, which other clients must never bring down to zero."""

_WORK: Final = re.compile(rb"([a-z]+) (-?\d+) (\d+)")
_STATUS: Final = re.compile(rb"([a-z]+) (\d+) (-?\d+)")


class WorkflowStore:
    """The workflows that one call has loaded. Creating it validates the shared keys. Call `save` at the end."""

    def __init__(self, script: ScriptRun) -> None:
        self.script = script
        self.index, self.due, self.busy = map(script.zset, (b"workflows", b"workflows:due", b"workflows:busy"))
        self.loaded: dict[bytes, Workflow] = {}

    def load(self, workflow_id: bytes) -> "Workflow | None":
        """Return a workflow, or None if there is none. Raises `KeyTypeError`."""
        if workflow_id not in self.loaded:
            fields = self.script.space.hash(self.script.names.key(b"workflow:" + workflow_id))
            if b"state" not in fields:
                return None
            self.loaded[workflow_id] = Workflow(self, workflow_id, fields)
        return self.loaded[workflow_id]

    def save(self) -> None:
        """Store the work that is left."""
        for workflow in self.loaded.values():
            workflow.save()

    def close_row(self, workflow_id: bytes, state: bytes) -> None:
        """Delete the row of a workflow that has ended, and report its state to its watchers and its flow parent."""
        space, names = self.script.space, self.script.names
        row, _ = try_read(lambda: space.hash(names.row(workflow_id)))
        if row is not None:
            if (parent := row.get(b"parent")) is not None:
                entry = (row.get(b"parent_queue") or names.queue, parent, workflow_id, state)
                space.list(names.key(b"flow:outbox")).push(b"\0".join(entry))
            Watchers(Job(workflow_id, row, self.script)).notify_completed(state)
        delete_job(space, names, workflow_id)


class Workflow:
    """One workflow. Its work is a stack of (kind, index, offset), of which the top is in memory."""

    def __init__(self, store: WorkflowStore, workflow_id: bytes, fields: Hash) -> None:
        self.store, self.id, self.fields = store, workflow_id, fields
        self.space, self.names = store.script.space, store.script.names
        self.is_freed = False
        self._stack: list[tuple[bytes, int, int]] = []

    @property
    def state(self) -> bytes:
        """The stored state, which can also be `staged` or `deleted`."""
        return self.fields.get(b"state") or b""

    @property
    def size(self) -> int:
        """The number of steps."""
        return self.fields.get_int(b"size")

    @property
    def has_work(self) -> bool:
        """Whether the pump has anything to do."""
        return bool(self._stack) or self.fields.get_int(b"depth") > 0

    def push_work(self, kind: bytes, index: int, offset: int = 0) -> None:
        """Add work to the top of the stack."""
        self._stack.append((kind, index, offset))

    def pop_work(self) -> tuple[bytes, int, int] | None:
        """Remove the top of the stack. Returns None if it is malformed."""
        if self._stack:
            return self._stack.pop()
        depth = self.fields.get_int(b"depth")
        match = _WORK.fullmatch(self.fields.get(b"w%d" % depth) or b"")
        self.fields.remove(b"w%d" % depth)
        self.fields.set(b"depth", depth - 1)
        return None if match is None else (match[1], int(match[2]), int(match[3]))

    def start_pass(self, kind: bytes) -> None:
        """Replace all work by a pass over the steps, from the last to the first."""
        self.fields.set(b"depth", 0)
        self._stack = [(kind, self.size - 1, 0)]

    def save(self) -> None:
        """Store the work that is left."""
        depth = self.fields.get_int(b"depth")
        for item in self._stack:
            depth += 1
            self.fields.set(b"w%d" % depth, b"%b %d %d" % item)
            self.fields.set(b"depth", depth)
        if self.is_freed:
            self.fields.delete()
        if depth > 0 and not self.is_freed:
            self.store.busy.add(self.id, 0)
        else:
            self.store.busy.remove(self.id)

    def set_state(self, state: bytes) -> None:
        """Change the state and the index."""
        self.store.index.remove(b"%b:%b" % (self.state, self.id))
        if state != b"deleted":
            self.store.index.add(b"%b:%b" % (state, self.id), 0)
        self.fields.set(b"state", state)

    def schedule_check(self) -> None:
        """Set the time of the next check, which is later for larger workflows."""
        self.store.due.add(self.id, self.space.now_ms + CHECK_INTERVAL_MS + 2 * self.size)

    def is_row_taken(self) -> bool:
        """Return whether a job has the id of this workflow, which is not running. Raises `KeyTypeError`."""
        self.space.string(self.names.subkey(self.id, b"dependencies"))  # Validate before writing.
        return b"attempts" in self.space.hash(self.names.row(self.id))

    def open(self) -> Hash:
        """Mark the workflow as running, and create and return its row."""
        self.set_state(b"running")
        self.fields.remove(b"finished_at")
        delete_job(self.space, self.names, self.id)
        self.space.delete(self.names.subkey(self.id, b"result"))
        row = self.space.hash(self.names.row(self.id))
        row.set(b"state", b"awaiting_children")
        row.set(b"attempts", 0)
        row.set(b"payload", b"")
        row.set(b"workflow", self.fields.get(b"name") or b"")
        self.space.string(self.names.subkey(self.id, b"dependencies")).set(UNREACHABLE_COUNT)
        self.schedule_check()
        return row

    def is_fully_staged(self, token: bytes) -> bool:
        """Return whether the workflow can be committed with this token."""
        is_own = self.state == b"staged" and self.fields.get(b"token") == token
        return is_own and self.fields.get_int(b"staged") == self.size

    def start(self) -> Hash:
        """Commit a fully staged workflow and return its row. The next pump releases its roots."""
        row = self.open()
        self.fields.set(b"created_at", self.space.now_ms)
        self.push_work(b"notify", -1)
        return row

    def stop(self, reason: bytes) -> None:
        """Request the cancellation of a running workflow."""
        if self.fields.set_if_absent(b"reason", reason):
            self.start_pass(b"cancel")

    def discard(self) -> None:
        """Delete a workflow that is not running. The pump empties a large one first."""
        if self.state != b"staged":
            self.space.delete(self.names.subkey(self.id, b"result"))
        self.set_state(b"deleted")
        self.store.due.remove(self.id)
        self.is_freed = self.size <= MAX_STEPS_FREED_AT_ONCE
        self.start_pass(b"free")


@dataclass(slots=True)
class _Step:
    """A step with `left` of its `needs` dependencies unfinished. `cause` is the step it owes a failure to, or -1."""

    index: int
    trigger: bytes
    needs: int
    job: bytes
    target: bytes
    state: bytes
    left: int
    cause: int


class WorkflowRunner:
    """Records the outcomes of a workflow's jobs, and does the work that follows from them."""

    def __init__(self, workflow: Workflow, dispatcher: Dispatcher) -> None:
        self._workflow, self._fields, self._dispatcher = workflow, workflow.fields, dispatcher

    def record_outcome(self, job_id: bytes, value: bytes, *, is_success: bool) -> None:
        """Store the result or the error of a step's job."""
        workflow, fields = self._workflow, self._fields
        index = fields.get(b"j" + job_id) or b""
        if not index.isdigit() or (step := self._load(int(index))).job != job_id:
            return
        if not is_success and (result := self._take_foreign_outcome(b"processed", job_id)) is not None:
            is_success, value = True, result
        if step.state == b"released":
            fields.set(b"r" + index, value)
            self._finish_step(step, b"completed" if is_success else b"failed")
        elif is_success and step.state in (b"failed", b"cancelled"):
            # The dead job was retried, or it ignored the cancellation. Its dependents have already counted a failure.
            fields.set(b"r" + index, value)
            step.cause = -1
            self._set(step, b"completed")
            if fields.get_int(b"failed_step") == step.index:
                fields.remove(b"failed_step")
            if workflow.state == b"failed":
                workflow.open()
            if workflow.state == b"running":
                self._request_replay()

    def _request_replay(self) -> None:
        """A replay visits every step. While more dead jobs may follow, a large workflow leaves it to an early sweep."""
        workflow, fields = self._workflow, self._fields
        if workflow.size <= 100 or fields.get_int(b"failed") == 0:
            fields.set(b"stale", 1)
        elif b"stale" not in fields:
            fields.set(b"stale", 0)
            workflow.store.due.add(workflow.id, workflow.space.now_ms + workflow.size)

    def advance(self, budget: int) -> int:
        """Do up to `budget` units of work, and finish the workflow if nothing is left. Returns the units used."""
        workflow, fields, used = self._workflow, self._fields, 0
        while used < budget and workflow.has_work:
            size_bytes = 0
            match workflow.pop_work():
                case (b"notify", index, offset):
                    size_bytes = self._notify_dependent(index, offset)
                case (kind, index, _):
                    if index > 0:
                        workflow.push_work(kind, index - 1)
                    size_bytes = self._visit(kind, self._load(index))
            used += 1 + size_bytes // 4096
        if workflow.state == b"running" and not workflow.has_work and fields.get_int(b"released") <= 0:
            if b"stale" not in fields or b"reason" in fields:
                self._finish()
            elif fields.get(b"stale") != b"0":
                fields.remove(b"stale", b"failed_step")
                workflow.start_pass(b"resume")
        return used

    def _load(self, index: int) -> _Step:
        spec = (self._fields.get(b"d%d" % index) or b"").split(b"\0", 4)
        trigger, count, job, target = spec[:4] if len(spec) == 5 else (b"success", b"0", b"", b"")
        needs = int(count) if count.isdigit() else 0
        status = _STATUS.fullmatch(self._fields.get(b"s%d" % index) or b"")
        state, left, cause = (b"waiting", needs, -1) if status is None else (status[1], int(status[2]), int(status[3]))
        return _Step(index, trigger, needs, job, target, state, left, cause)

    def _set(self, step: _Step, state: bytes) -> None:
        if step.job and state != step.state:
            self._fields.set(step.state, self._fields.get_int(step.state) - 1)
            self._fields.set(state, self._fields.get_int(state) + 1)
        step.state = state
        self._fields.set(b"s%d" % step.index, b"%b %d %d" % (state, step.left, step.cause))

    def _send(self, step: _Step, kind: bytes, rest: bytes) -> None:
        self._dispatcher.send(step.target, b"\0".join((kind, self._workflow.id, step.job, rest)))

    def _finish_step(self, step: _Step, state: bytes) -> None:
        if state == b"completed":
            step.cause = -1
        elif state == b"failed" or step.cause < 0:
            step.cause = step.index
        if state == b"failed":
            self._fields.set_if_absent(b"failed_step", b"%d" % step.index)
        self._set(step, state)
        if b"reason" not in self._fields:
            self._workflow.push_work(b"notify", step.index)

    def _take_foreign_outcome(self, suffix: bytes, job_id: bytes) -> bytes | None:
        """Remove and return what another client's pump has stored for a job under the workflow's row."""
        workflow = self._workflow
        outcomes, _ = try_read(lambda: workflow.space.hash(workflow.names.subkey(workflow.id, suffix)))
        if outcomes is None or (value := outcomes.get(job_id)) is None:
            return None
        outcomes.remove(job_id)
        return value

    def _inline_result(self, spec: bytes, index: int) -> bytes:
        """Put the result of a step's only dependency into its payload, if that has room for it."""
        if not spec.endswith(b'"previous":[]}}'):
            return spec
        source = self._load(index)
        result = self._fields.get(b"r%d" % index) if source.state == b"completed" else None
        if result is None or result == source.job or len(result) > MAX_INLINE_BYTES or result.startswith(b"\xc1"):
            return spec
        return b"%b%b]}}" % (spec[:-3], result)

    def _trigger(self, step: _Step, last: int = -1) -> int:
        """Release, complete or skip a step whose dependencies have finished. Returns the size of a released job."""
        if step.trigger != b"done" and (step.trigger == b"failure") != (step.cause >= 0):
            self._finish_step(step, b"skipped")
        elif not step.job:
            self._finish_step(step, b"completed")
        else:
            spec = self._fields.get(b"p%d" % step.index) or b""
            if step.needs == 1:
                spec = self._inline_result(spec, last)
            self._set(step, b"released")
            self._send(step, b"release", spec)
            return len(spec)
        return 0

    def _notify_dependent(self, index: int, offset: int) -> int:
        dependents = self._fields.get(b"e%d" % index) or b""
        if 6 * (offset + 1) < len(dependents):
            self._workflow.push_work(b"notify", index, offset + 1)
        dependent = dependents[6 * offset : 6 * offset + 6]
        if not dependent.isdigit() or (step := self._load(int(dependent))).state != b"waiting":
            return 0
        if index >= 0 > step.cause:
            step.cause = self._load(index).cause
        step.left = max(step.left - 1, 0)
        if step.left == 0:
            return self._trigger(step, index)
        self._set(step, b"waiting")
        return 0

    def _visit(self, kind: bytes, step: _Step) -> int:
        if kind in (b"retry", b"resume"):
            return self._replay(step, is_retry=kind == b"retry")
        if kind == b"check" and step.state in (b"released", b"failed"):
            self._check(step)
        elif kind == b"cancel" and step.state in (b"waiting", b"released"):
            if step.state == b"released":
                self._send(step, b"cancel", self._fields.get(b"reason") or b"")
            self._set(step, b"cancelled")
        elif kind == b"free":
            self._fields.remove(*[b"%c%d" % (prefix, step.index) for prefix in b"dpaesr"], b"j" + step.job)
            self._workflow.is_freed = step.index == 0
        return 0

    def _replay(self, step: _Step, *, is_retry: bool) -> int:
        if step.job and (step.state == b"completed" or (step.state == b"failed" and not is_retry)):
            self._finish_step(step, step.state)
            return 0
        step.left, step.cause = step.needs, -1
        self._fields.remove(b"r%d" % step.index)
        self._set(step, b"waiting")
        return 0 if step.needs else self._trigger(step)

    def _check(self, step: _Step) -> None:
        reason = self._take_foreign_outcome(b"unsuccessful", step.job)
        if (result := self._take_foreign_outcome(b"processed", step.job)) is not None:
            self.record_outcome(step.job, result, is_success=True)
        elif reason is not None:
            self.record_outcome(step.job, reason, is_success=False)
        elif step.state == b"released":
            self._send(step, b"check", b"")

    def _finish(self) -> None:
        workflow, fields, now_ms = self._workflow, self._fields, self._workflow.space.now_ms
        last = self._load(workflow.size - 1)
        state = b"cancelled" if b"reason" in fields else b"completed" if last.state == b"completed" else b"failed"
        if last.cause >= 0 and self._load(last.cause).state == b"failed":
            fields.set(b"failed_step", last.cause)
        workflow.set_state(state)
        fields.set(b"finished_at", now_ms)
        is_success = state == b"completed" and not fields.get_int(b"failed")
        workflow.store.due.add(workflow.id, now_ms + fields.get_int(b"success_ms" if is_success else b"retention_ms"))
        workflow.store.close_row(workflow.id, state)
        result_key = workflow.names.subkey(workflow.id, b"result")
        workflow.space.delete(result_key)
        result = workflow.space.hash(result_key)
        result.set(b"result", state)
        result.set(b"attempts", 0)
        result.set(b"completed_at", now_ms)
