"""Loads the inputs of a job that is a node of a workflow.

In `chain(a.node(), b.node())`, the payload of `b` is written before `a` has a result. The payload therefore has a
`NodeLink`, which says which results of other nodes belong in which arguments. The worker attaches a `NodeAttempt` to
each job that has such a link, and calls `before_decode` before it decodes the arguments.
"""

from collections.abc import Callable

from echomq.engine.worker.execution.prepare import retry_request
from echomq.engine.worker.job import ActiveJob, Attachment
from echomq.errors import DecodeError, ValidationError
from echomq.features.workflows.queue_aio import AsyncWorkflows
from echomq.features.workflows.submission_aio import load_inputs
from echomq.serialization.envelope import NodeLink


class NodeAttempt(Attachment):
    """An attempt of a node. `get_client` returns the client for the queue that stores its workflow."""

    has_dependents = True

    def __init__(self, link: NodeLink, get_client: Callable[[], AsyncWorkflows]) -> None:
        self.delays_start = bool(link.inputs)
        self._link = link
        self._get_client = get_client

    async def before_decode(self, job: ActiveJob) -> None:
        """Put the results of earlier nodes into the payload, so that it decodes like any other."""
        if not self._link.inputs or (payload := job.payload) is None:
            return
        try:
            workflows = self._get_client()
        except ValidationError as error:
            raise DecodeError(None, f"its workflow has an invalid queue: {error}") from None
        job.payload = await retry_request(job, "load the inputs", lambda: load_inputs(workflows, payload, self._link))
