"""Transitions that create and read flows."""

from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.flows import AWAITING, IGNORED
from echomq.testing.model.lib.jobs import Job, corrupt_row_error, has_corrupt_row, is_job_id, load_job, make_ready
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

MAX_CHILDREN_READ: Final = 10_000

_OUTCOME_SUBKEYS: Final = (b"processed", b"unsuccessful", b"failed")


def enqueue_flow(space: Keyspace, call: CallArgs) -> Reply:
    """Add the jobs of a flow. Replies 1 or 0 for each, or EMQKIND."""
    script, names = ScriptRun(space, call.names), call.names
    added: dict[bytes, tuple[bytes, ...]] = {}
    entries: list[bytes] = []
    replies: list[int] = []
    for node in call.more_args:
        job_id, _, _, group, children, parent, parent_queue, policy = node
        if not is_job_id(job_id):
            return ErrorReply(f"EMQKIND {job_id.decode('utf-8', 'replace')} does not begin with JOB")
        if has_corrupt_row(script, job_id):
            return corrupt_row_error(job_id)
        replies.append(0)
        if job_id in added or not (not parent or parent_queue or parent in added or _expects(script, parent, job_id)):
            continue
        queue = parent_queue or names.queue
        if (existing := load_job(script, job_id)) is not None:
            error = _final_error(existing, parent) if parent else None
            entries += (
                [] if error is None else [b"\0".join((b"", b"fail", queue, parent, job_id, _policy(policy), error))]
            )
        elif (result := space.hash(names.subkey(job_id, b"result")).get(b"result")) is not None:
            entries += [b"\0".join((queue, parent, job_id, result or job_id))] if parent else []
        else:
            _validate_node(script, job_id, group, is_parent=int(children) > 0)
            added[job_id], replies[-1] = node, 1
    space.zset(call.keys["pending"])  # Validate before writing.
    for entry in entries:
        space.list(names.key(b"flow:outbox")).push(entry)
    for node in added.values():
        _write_node(script, node)
    script.flush()
    return replies


def _validate_node(script: ScriptRun, job_id: bytes, group: bytes, *, is_parent: bool) -> None:
    if is_parent:
        script.space.string(script.names.subkey(job_id, b"dependencies"))
    else:
        script.ready_set_for_insert(group or None)


def _policy(policy: bytes) -> bytes:
    return IGNORED if policy == IGNORED else b"fp"


def _expects(script: ScriptRun, parent: bytes, child: bytes) -> bool:
    space, names = script.space, script.names
    if space.hash(names.row(parent)).get(b"state") != AWAITING:
        return False
    return not any(child in space.hash(names.subkey(parent, name)) for name in (b"processed", b"unsuccessful"))


def _final_error(job: Job, parent: bytes) -> bytes | None:
    """Return why an existing job will not report to this parent, or None if it will."""
    if job.row.get(b"parent") != parent:
        return b"the id belongs to another job"
    return job.row.get(b"last_error") or b"" if job.state == b"dead" else None


def _write_node(script: ScriptRun, node: tuple[bytes, ...]) -> None:
    job_id, payload, max_attempts, group, children, parent, parent_queue, policy = node
    space, names = script.space, script.names
    row = space.hash(names.row(job_id))
    row.delete()  # Discard any partial row left by another client.
    row.set(b"state", AWAITING)
    row.set(b"attempts", 0)
    row.set(b"payload", payload)
    optional = {b"group": group, b"max_attempts": max_attempts}
    if parent:
        optional |= {b"parent": parent, b"parent_policy": _policy(policy), b"parent_queue": parent_queue}
    for name, value in optional.items():
        if value:
            row.set(name, value)
    if int(children):
        for name in _OUTCOME_SUBKEYS:
            space.delete(names.subkey(job_id, name))
        space.string(names.subkey(job_id, b"dependencies")).set(children)
    else:
        make_ready(Job(job_id, row, script))


def get_children(space: Keyspace, call: CallArgs) -> Reply:
    """Reply [state, remaining, results, ignored errors, other errors] or [gone]."""
    key = call.keys["job"]
    row = space.hash(key)
    if b"attempts" not in row:
        return [b"gone"]
    remaining = parse_int(space.string(key + b":dependencies").get() or b"0") or 0
    reply: list[Reply] = [row.get(b"state") or b"", max(remaining, 0)]
    for name in _OUTCOME_SUBKEYS:
        outcomes = space.hash(b"%b:%b" % (key, name))
        if len(outcomes) > MAX_CHILDREN_READ:
            return ErrorReply(f"ERR get_children reads at most {MAX_CHILDREN_READ} children")
        reply.append([part for pair in sorted(outcomes.pairs()) for part in pair])
    return reply


BODIES: Final[Bodies] = {"enqueue_flow": enqueue_flow, "get_children": get_children}
