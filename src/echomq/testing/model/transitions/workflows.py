"""Transitions that store, advance and read workflows."""

from math import ceil
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.flows import AWAITING, IGNORED, deliver_to_parent
from echomq.testing.model.lib.jobs import (
    MAX_REPLY_BYTES,
    STALE,
    Job,
    inspect_job,
    is_job_id,
    leave_active,
    load_job,
    make_ready,
)
from echomq.testing.model.lib.messages import REPORT, Dispatcher, Receiver, read_sequence
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun, try_read
from echomq.testing.model.lib.workflows import Workflow, WorkflowRunner, WorkflowStore
from echomq.testing.model.store.base import CorruptDataError, parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash, List

__all__ = ["BODIES"]

STAGING_TTL_MS: Final = 3_600_000
PARENT_CHECK_INTERVAL_MS: Final = 3_600_000
MAX_AWAITED_BYTES: Final = 15_000
MAX_REASON_BYTES: Final = 4096

_FINISHED: Final = (b"completed", b"failed", b"cancelled")
_SUMMARY: Final = (
    *(b"state", b"name", b"size", b"output", b"created_at", b"finished_at", b"failed_step", b"reason"),
    *(b"waiting", b"released", b"completed", b"failed", b"skipped", b"cancelled"),
)


def _load(space: Keyspace, call: CallArgs) -> tuple[WorkflowStore, Workflow | None]:
    store = WorkflowStore(ScriptRun(space, call.names))
    return store, store.load(call.args["id"])


def stage_workflow(space: Keyspace, call: CallArgs) -> Reply:
    """Store steps of an uncommitted workflow. Replies 1, 0 for a duplicate, or -1 to start again."""
    workflow_id, first = call.args["id"], call.integer("first")
    if not is_job_id(workflow_id):
        return ErrorReply(f"EMQKIND {workflow_id.decode('utf-8', 'replace')} does not begin with JOB")
    store, workflow = _load(space, call)
    fields = space.hash(call.names.key(b"workflow:" + workflow_id))
    is_own = fields.get(b"token") == call.args["token"]
    if workflow is not None and workflow.state != b"staged":
        return -1 if workflow.state == b"deleted" else int(is_own)
    if first != (staged := fields.get_int(b"staged") if is_own else 0):
        return 1 if first < staged else -1
    store.due.add(workflow_id, space.now_ms + STAGING_TTL_MS)
    if first == 0:
        fields.set(b"state", b"staged")
        fields.set(b"waiting", call.args["jobs"])
        fields.set(b"e-1", call.args["roots"])
        for name in ("token", "size", "retention_ms", "success_ms", "name", "output"):
            fields.set(name.encode(), call.args[name])
    for index, parts in enumerate(call.more_args, start=first):
        for prefix, value in zip(b"dpae", parts, strict=True):
            fields.set(b"%c%d" % (prefix, index), value)
        if job_id := parts[0].split(b"\0")[2]:
            fields.set(b"j" + job_id, index)
    fields.set(b"staged", first + len(call.more_args))
    return 1


def commit_workflow(space: Keyspace, call: CallArgs) -> Reply:
    """Start a fully staged workflow. Replies like `stage_workflow`."""
    store, workflow = _load(space, call)
    if workflow is None or workflow.state == b"deleted":
        return -1
    if workflow.state != b"staged":
        return int(workflow.fields.get(b"token") == call.args["token"])
    if not workflow.is_fully_staged(call.args["token"]):
        return -1
    if workflow.is_row_taken():
        return 0
    workflow.start()
    store.save()
    return 1


def await_workflow(space: Keyspace, call: CallArgs) -> Reply:
    """End an attempt and hold the job until a workflow has ended. Replies 1 or EMQSTALE."""
    script, names, token = ScriptRun(space, call.names), call.names, call.args["token"]
    if (job := load_job(script, call.args["id"])) is None:
        return ErrorReply("EMQSTALE job gone")
    last_begun, *awaited = (job.row.get(b"awaited") or b"").split(b" ")
    attempts = parse_int(token)
    begun = token if attempts is None else b"%d" % (attempts - job.row.get_int(b"unbegun"))
    if not job.has_token(token) or last_begun == begun:
        return ErrorReply(STALE)
    job.row.require_int(b"unspent")  # Validate before writing.
    job.validate_requeue()
    active, store, child_id = space.zset(call.keys["active"]), WorkflowStore(script), call.args["workflow"]
    script.track_freed_slots(active)
    child = store.load(child_id)
    reports = [space.hash(names.subkey(job.id, name)) for name in (b"processed", b"unsuccessful")]
    counter, _ = (space.string(names.subkey(owner, b"dependencies")) for owner in (job.id, child_id))
    child_row = space.hash(names.row(child_id))
    if job.id not in active and not job.is_ready:
        return ErrorReply(STALE)
    leave_active(active, job)
    may_wait = b"cancel" not in job.row and (child_id in awaited) == (b"attempts" in child_row)
    has_room = sum(len(item) + 1 for item in awaited) < MAX_AWAITED_BYTES
    if (
        child is not None
        and may_wait
        and has_room
        and child_id not in awaited
        and child.is_fully_staged(call.args["submission"])
    ):
        child.start()
        child.fields.set(b"parent", job.id)
        store.save()
        awaited.append(child_id)
    if child is not None and may_wait and child_id in awaited and child.state == b"running":
        child_row.set(b"parent", job.id)
        child_row.set(b"parent_policy", IGNORED)
        for outcomes in reports:
            outcomes.remove(child_id)
        counter.set(1)
        job.row.set(b"state", AWAITING)
    else:
        make_ready(job)
    job.row.increment(b"unspent", 1)
    job.row.set(b"awaited", b" ".join([begun, *awaited]))
    script.flush()
    return 1


def cancel_workflow(space: Keyspace, call: CallArgs) -> Reply:
    """Request the cancellation of a workflow. Replies whether it is running."""
    if len(reason := call.args["reason"]) > MAX_REASON_BYTES:
        return ErrorReply(f"ERR the reason has {len(reason)} bytes and the limit is {MAX_REASON_BYTES}")
    store, workflow = _load(space, call)
    if workflow is None or workflow.state != b"running":
        return 0
    workflow.stop(reason)
    store.save()
    return 1


def retry_workflow(space: Keyspace, call: CallArgs) -> Reply:
    """Reopen a failed or cancelled workflow. Replies whether it was one."""
    store, workflow = _load(space, call)
    if workflow is None or workflow.state not in (b"failed", b"cancelled") or workflow.is_row_taken():
        return 0
    workflow.open()
    workflow.fields.remove(b"reason", b"stale", b"failed_step")
    workflow.start_pass(b"retry")
    store.save()
    return 1


def delete_workflow(space: Keyspace, call: CallArgs) -> Reply:
    """Delete a finished workflow. Replies whether it was one."""
    store, workflow = _load(space, call)
    if workflow is None or workflow.state not in _FINISHED:
        return 0
    workflow.discard()
    store.save()
    return 1


def sweep_workflows(space: Keyspace, call: CallArgs) -> Reply:
    """Delete expired workflows and schedule checks of running ones. Replies how many were due."""
    script = ScriptRun(space, call.names)
    ids = script.zset(b"workflows:due").up_to(space.now_ms, call.limit("limit", default=100))
    if not ids:
        return 0
    store = WorkflowStore(script)
    space.list(call.names.key(b"flow:outbox"))  # Validate before writing.
    for workflow_id in ids:
        store.due.remove(workflow_id)
        if (workflow := _try_load(store, workflow_id)) is None:
            _forget(store, workflow_id)
        elif workflow.state != b"running":
            _expire(workflow)
        else:
            _start_check(workflow)
    store.save()
    return len(ids)


def _try_load(store: WorkflowStore, workflow_id: bytes) -> Workflow | None:
    return try_read(lambda: store.load(workflow_id))[0]


def _forget(store: WorkflowStore, workflow_id: bytes) -> None:
    """Remove what is left of a workflow whose key was evicted or overwritten."""
    for state in _FINISHED:
        store.index.remove(b"%b:%b" % (state, workflow_id))
    store.script.space.delete(store.script.names.subkey(workflow_id, b"result"))
    if store.index.remove(b"running:" + workflow_id):
        store.close_row(workflow_id, b"failed")


def _expire(workflow: Workflow) -> None:
    parent = workflow.fields.get(b"parent")
    if parent is not None and isinstance(inspect_job(workflow.store.script, parent), Job):
        workflow.store.due.add(workflow.id, workflow.space.now_ms + PARENT_CHECK_INTERVAL_MS)
    else:
        workflow.discard()


def _start_check(workflow: Workflow) -> None:
    script = workflow.store.script
    workflow.schedule_check()
    if b"stale" in workflow.fields:
        workflow.fields.set(b"stale", 1)
    if not isinstance(job := inspect_job(script, workflow.id), Job):
        workflow.stop(b"the workflow was removed")
    elif (parent := job.row.get(b"parent")) is not None and not isinstance(inspect_job(script, parent), Job):
        workflow.stop(b"the parent job was removed")
    elif not workflow.has_work:
        workflow.start_pass(b"check")


def pump(space: Keyspace, call: CallArgs) -> Reply:
    """Deliver a batch of the outbox and advance workflows. Replies [count, more, messages for other shards]."""
    script, limit = ScriptRun(space, call.names), call.limit("limit", default=500)
    if not any(
        space.exists(call.names.key(name)) for name in (b"flow:outbox", b"workflows:busy", b"workflows:targets")
    ):
        return [0, 0, []]
    store, dispatcher = WorkflowStore(script), Dispatcher(script)
    entries = _read_head(dispatcher.outbox, limit, MAX_REPLY_BYTES)
    dispatcher.outbox.drop_first(len(entries))
    for target, sequence in call.more_args:
        dispatcher.acknowledge(target, int(sequence))
    for entry in entries:
        if not _deliver_entry(store, dispatcher, entry):
            dispatcher.reject(entry)
    for workflow_id in store.busy.first_members(ceil(limit / 10)):
        if _try_load(store, workflow_id) is None:
            store.busy.remove(workflow_id)
    share = max(2 * limit // max(len(store.loaded), 1), 4)
    count = len(entries) + sum(WorkflowRunner(loaded, dispatcher).advance(share) for loaded in store.loaded.values())
    store.save()
    dispatcher.flush()
    return [count, int(bool(dispatcher.outbox or store.busy)), _read_batches(dispatcher, limit)]


def _deliver_entry(store: WorkflowStore, dispatcher: Dispatcher, entry: bytes) -> bool:
    """Return False if the entry is malformed or its parent is corrupt."""
    policy: bytes | None = None
    match entry.split(b"\0", 6 if entry.startswith(b"\0") else 3):
        case [b"", b"fail", queue, parent, child, policy, value]:
            pass
        case [queue, parent, child, value] if queue:
            pass
        case _:
            return False
    if queue != store.script.names.queue:
        dispatcher.send(queue, REPORT + entry)
        return True
    try:
        workflow = store.load(parent)
        if workflow is None or workflow.state == b"staged":
            deliver_to_parent(store.script, parent, child, value, policy)
        elif workflow.state != b"deleted":
            WorkflowRunner(workflow, dispatcher).record_outcome(child, value, is_success=policy is None)
    except CorruptDataError:
        return False
    return True


def _read_batches(dispatcher: Dispatcher, limit: int) -> list[Reply]:
    batches: list[Reply] = []
    targets = dispatcher.targets.first_members(1000)
    for target in targets:
        if messages := dispatcher.messages(target):
            head = _read_head(messages, ceil(limit / len(targets)), MAX_REPLY_BYTES // len(targets))
            batches.append([target, b"%d" % read_sequence(dispatcher.sent, target), head])
        else:
            dispatcher.targets.remove(target)
    return batches


def _read_head(items: List, max_items: int, max_bytes: int) -> list[bytes]:
    head: list[bytes] = []
    size_bytes = 0
    while size_bytes < max_bytes and (chunk := items.slice(len(head), min(16, max_items - len(head)))):
        head += chunk
        size_bytes += sum(map(len, chunk))
    return head


def deliver(space: Keyspace, call: CallArgs) -> Reply:
    """Apply the messages of another shard that have not been seen. Replies with the length of the outbox."""
    source, first = call.args["source"], call.integer("sequence")
    received = space.hash(call.names.key(b"workflows:received"))
    receiver = Receiver(ScriptRun(space, call.names))
    if messages := call.more_args[max(read_sequence(received, source) - first, 0) :]:
        received.set(source, first + len(call.more_args))
        for (message,) in messages:
            receiver.receive(source, message)
        receiver.flush()
    return len(receiver.outbox)


def _read_committed(space: Keyspace, call: CallArgs) -> Hash | None:
    fields = space.hash(call.names.key(b"workflow:" + call.args["id"]))
    return None if fields.get(b"state") in (None, b"staged", b"deleted") else fields


def get_workflow(space: Keyspace, call: CallArgs) -> Reply:
    """Reply with the fields of a workflow's summary, or an empty list."""
    fields = _read_committed(space, call)
    return [] if fields is None else [fields.get(name) for name in _SUMMARY]


def get_steps(space: Keyspace, call: CallArgs) -> Reply:
    """Reply with the stored fields of steps, up to a size limit."""
    replies: list[Reply] = []
    size_bytes = 0
    if (fields := _read_committed(space, call)) is not None:
        for (index,) in call.more_args:
            values = [fields.get(prefix + index) for prefix in (b"d", b"a", b"s", b"r")]
            replies.append(values)
            if (size_bytes := size_bytes + len(values[1] or b"") + len(values[3] or b"")) > MAX_REPLY_BYTES:
                break
    return replies


def list_workflows(space: Keyspace, call: CallArgs) -> Reply:
    """Reply with the ids of the workflows in a state, newest first."""
    prefix, cursor = call.args["state"] + b":", call.args["cursor"]
    members = [member for member, _ in reversed(space.zset(call.keys["workflows"]).pairs())]
    ids = [member.removeprefix(prefix) for member in members if member.startswith(prefix)]
    return [found for found in ids if not cursor or found < cursor][: call.limit("limit", default=100)]


BODIES: Final[Bodies] = {
    "stage_workflow": stage_workflow,
    "await_workflow": await_workflow,
    "commit_workflow": commit_workflow,
    "cancel_workflow": cancel_workflow,
    "retry_workflow": retry_workflow,
    "delete_workflow": delete_workflow,
    "sweep_workflows": sweep_workflows,
    "pump": pump,
    "deliver": deliver,
    "get_workflow": get_workflow,
    "get_steps": get_steps,
    "list_workflows": list_workflows,
}
