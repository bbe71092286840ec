"""Records for flows: trees in which a parent job waits for its children. See docs/protocol/interoperability.md."""

from collections.abc import Sequence

from msgspec import Struct

from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName

__all__ = ["Children", "FlowJob", "FlowNode"]


class FlowJob(Struct, frozen=True):
    """A job for `enqueue_flow`. It runs once its children have finished.

    Attributes:
        payload: The job's data.
        children: The jobs to wait for, which may have children of their own.
        queue: Defaults to the parent's queue.
        lane: The lane to put the job in.
        job_id: An id from `mint`. Defaults to a new id.
        max_attempts: Overrides the worker's maximum number of attempts.
        ignore_failure: Whether the parent still runs if this job is dead-lettered or deleted. By default the parent is
            dead-lettered too.
    """

    payload: bytes
    children: Sequence["FlowJob"] = ()
    queue: str | None = None
    lane: LaneName | None = None
    job_id: JobId | str | None = None
    max_attempts: int | None = None
    ignore_failure: bool = False


class FlowNode(Struct, frozen=True, gc=False):
    """An item of the `enqueue_flow` transition. `parent_queue` is a wire name, or None for the job's own queue."""

    job_id: JobId
    payload: bytes
    max_attempts: int | None = None
    lane: LaneName | None = None
    children: int = 0
    parent: JobId | None = None
    parent_queue: str | None = None
    ignore_failure: bool = False


class Children(Struct, frozen=True, kw_only=True):
    """What the children of a flow parent have reported.

    Attributes:
        is_waiting: Whether the parent is still awaiting its children.
        remaining: The number of children that have neither completed nor failed with `ignore_failure`.
        results: The results by child id. The id of a child stands in for an empty result.
        errors: The errors of the children that failed, by id.
    """

    is_waiting: bool
    remaining: int
    results: dict[JobId, bytes]
    errors: dict[JobId, str]
