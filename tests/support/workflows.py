"""Builders for workflows at the protocol level."""

from collections.abc import Sequence
from typing import Any, Final, cast

from echomq.features.queue_clients.advance_sync import advance_queues
from echomq.features.workflows.queue_sync import Workflows
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.steps.records import NewRecord, RecordKind
from echomq.protocol.workflows.calls import draft_workflow
from echomq.protocol.workflows.records import NewNode, NodeJob, Submission, Trigger
from tests.support.memory_body import MemoryBody
from tests.support.state import HOUR, Seed, make_job_id

__all__ = ["HOME", "WORKFLOW", "draft", "join", "node", "seed_of"]

WORKFLOW: Final = make_job_id(9_000_000)
HOME: Final = "home"
"""Stands for the queue of the workflow, whatever its name is."""


def node(number: int, *after: int, trigger: Trigger = Trigger.SUCCESS, queue: str = HOME, **options: Any) -> NewNode:
    """Return a node whose job has the id `make_job_id(number)`."""
    return NewNode(f"task{number}", NodeJob(make_job_id(number), queue, b"p%d" % number, **options), after, trigger)


def join(*after: int, trigger: Trigger = Trigger.SUCCESS) -> NewNode:
    return NewNode("", None, after, trigger)


def draft(
    keys: QueueKeys, nodes: Sequence[NewNode], workflow_id: JobId = WORKFLOW, *, submission_id: bytes = b"t"
) -> list[Call[Submission]]:
    """Return the calls that draft a workflow with a retention of two hours."""
    queues = {node.job.queue for node in nodes if node.job is not None}
    targets = {queue: keys if queue == HOME else QueueKeys(queue) for queue in queues}
    return draft_workflow(
        keys,
        workflow_id,
        nodes,
        submission_id=submission_id,
        route=lambda job: targets[job.queue],
        name="flow",
        retention_ms=2 * HOUR,
        output=b"out",
    )


def seed_of(keys: QueueKeys, calls: Sequence[Call[object]]) -> Seed:
    """Return the state that these calls produce in memory."""
    body, seed = MemoryBody(audit=False), Seed(keys)
    for call in calls:
        body.run(call)
    seed.explicit_keys = {keys.ring, keys.lanes}
    for key, entry in body.dump().items():
        value = cast("Any", entry.value)
        match entry.kind:
            case "zset":
                seed.zsets[key] = dict(value)
            case "hash":
                seed.hashes[key] = dict(value)
            case "list":
                seed.lists[key] = list(value)
            case _:
                seed.strings[key] = value
    return seed


def child_step(workflow_id: JobId = WORKFLOW, submission: bytes = b"t") -> NewRecord:
    """Return the step with which a job starts a draft workflow."""
    return NewRecord("a", RecordKind.WORKFLOW, workflow_id.encode(), submission=submission)


def advance_all(workflows: Workflows) -> int:
    """Advance the workflows of every shard that a client addresses."""
    return advance_queues(workflows._runner, workflows._router.list_keys())
