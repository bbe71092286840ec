# Generated from aio.py by tools/generate_sync.py. Do not edit.
"""Read pages of the chunks that a job has emitted. `reader.py` calls this in a loop for `JobHandle.output`.

A *chunk* is a value from `ctx.emit` or `ctx.log`, and a *cursor* is a position in the job's stream of chunks.

The job may not be in its queue yet. It can wait for a database commit, for earlier nodes of its workflow, or in the
*outbox*, a database table whose rows are sent to the server later. A read returns no chunks in the meantime.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from echomq.engine.session.runner_sync import SyncCallRunner, SyncSessionRunner
from echomq.engine.tasks.chunk import Chunk
from echomq.engine.tasks.handle import JobHandle
from echomq.engine.tasks.status import JobStatus
from echomq.errors import EchoMQError
from echomq.features.output.position import OutputPosition
from echomq.features.output.snapshot import StoredOutput
from echomq.features.queue_clients.base_sync import router_of
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.features.transactions.deferred import MAX_SENDS, RowOutcome
from echomq.protocol import Gone, Waiting
from echomq.protocol.call import Call, Reply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.output.calls import read_output
from echomq.protocol.output.records import GAP, START, OutputPage, StoredChunk
from echomq.protocol.results.calls import watch_many
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.workflows.records import NodeInfo, NodeState

_NO_OUTPUT: Final = OutputPage("ended", is_watched=False, is_restarted=False, is_missing=False, chunks=())


class _Clients(Protocol):
    """The parts of the application's clients that find a job."""

    runner: SyncSessionRunner

    def jobs_for(self, handle: JobHandle[Any]) -> Jobs: ...
    def unsent_status(self, handle: JobHandle[Any]) -> JobStatus | None: ...
    def check_not_moved(self, handle: JobHandle[Any]) -> None: ...
    def check_task(self, handle: JobHandle[Any]) -> None: ...


class SyncOutputReader:
    """Makes the requests of one reader. The caller waits between them.

    Args:
        clients: The application's clients.
        find_missing: Looks for a job in the outbox and in other queues.
        handle: The job.
        cursor: Where to start.

    Attributes:
        position: How far the reader has come.
        keys: The keys of the job's queue, once it has been found.
        is_watching: Whether the last read has succeeded, and the server will announce the job's end.
        has_ended: Whether the last chunk has been read.
    """

    def __init__(
        self,
        clients: _Clients,
        find_missing: Callable[[JobHandle[Any]], JobHandle[Any] | RowOutcome | None],
        handle: JobHandle[Any],
        cursor: str,
    ) -> None:
        self.position = OutputPosition(cursor, handle.definition.schema.types)
        self.keys: QueueKeys | None = None
        self.is_watching = self.has_ended = False
        self._clients = clients
        self._find_missing = find_missing
        self._handle = handle
        self._sends_left = MAX_SENDS

    @property
    def job_id(self) -> JobId:
        """The id of the job."""
        return self._handle.job_id

    def read(self) -> list[Chunk]:
        """Return the next chunks. There are none during an outage, or while the job has yet to reach the server."""
        self.is_watching = self.position.has_more = False
        try:
            page = self._read_page()
        except EchoMQError as error:
            if not error.is_transient:
                raise
            return []
        if page is None:
            return []
        chunks = self.position.advance(page)
        self.has_ended = page.state != "waiting" and not self.position.has_more
        self.is_watching = page.is_watched
        # The server only publishes the end of a job that someone watches, so ask it to.
        if page.state == "waiting" and not page.is_watched and self.keys is not None:
            with suppress(EchoMQError):  # Polling finds the end too.
                (verdict,) = self._clients.runner.run(watch_many(self.keys, str(self.job_id), [self.job_id]))
                self.is_watching = isinstance(verdict, Waiting)
        return chunks

    def _read_page(self) -> OutputPage | None:
        """Return the next page, or None if the job has yet to reach the server."""
        clients = self._clients
        if clients.unsent_status(self._handle) is not None:
            return None
        while True:
            if self.keys is None:
                clients.check_task(self._handle)
                self.keys = _locate_output(clients.jobs_for(self._handle), self.job_id)
            page = clients.runner.run(read_output(self.keys, self.job_id, after=self.position.cursor))
            if page.state != "gone":
                return page
            self.keys = None
            # Neither the job nor its output is in this queue. `find_missing` sends the job if it is in the outbox, or
            # finds it in another queue. A failover can undo such a send, so try a few times.
            if not self._sends_left:
                clients.check_not_moved(self._handle)
                return page
            found = self._find_missing(self._handle)
            if not isinstance(found, JobHandle):
                return page if found is None else None
            self._handle, self._sends_left = found, self._sends_left - 1


class SyncWorkflowOutputReader(SyncOutputReader):
    """Reads the output of a workflow's node, whose job may not exist yet.

    Args:
        clients: The application's clients.
        find_missing: Looks for a job in the outbox and in other queues.
        find_node: Returns the workflow node, or None if it will not run. Its job id is None until the server has it.
        row: A handle with the workflow's id, which stands in for the node's job until that job exists.
        cursor: Where to start.
    """

    def __init__(
        self,
        clients: _Clients,
        find_missing: Callable[[JobHandle[Any]], JobHandle[Any] | RowOutcome | None],
        find_node: Callable[[], NodeInfo | None],
        row: JobHandle[Any],
        cursor: str,
    ) -> None:
        super().__init__(clients, find_missing, row, cursor)
        self._find_node = find_node
        self._has_found_job = False

    def _read_page(self) -> OutputPage | None:
        if self._has_found_job:
            return super()._read_page()
        if (node := self._find_node()) is None:
            return _NO_OUTPUT
        if node.state is NodeState.WAITING or node.job_id is None or node.queue is None:
            return None
        if node.job_id != self.job_id:
            self._handle = JobHandle(node.job_id, self._handle.definition.on_queue(node.queue), is_new=True)
        page = super()._read_page()
        self._has_found_job = page is not None and page.state != "gone"
        # The workflow has released the node, but its job is still on the way to another queue.
        if not self._has_found_job and node.state is NodeState.ENQUEUED:
            return None
        has_never_run = node.state in (NodeState.SKIPPED, NodeState.CANCELLED) and self.position.cursor == START
        return _NO_OUTPUT if has_never_run and not self._has_found_job else page


def read_stored_output(runner: SyncCallRunner, jobs: Jobs, job_id: JobId) -> StoredOutput:
    """Return all the output that a job has now, without waiting for more. The server limits its size."""
    keys, cursor, chunks = _locate_output(jobs, job_id), START, list[StoredChunk]()
    while True:
        page = runner.run(read_output(keys, job_id, after=cursor))
        if page.is_missing:
            chunks.append(StoredChunk(cursor, GAP, 0, b""))
        # The stream no longer continues from the cursor. Stop here, because starting over might never end if the job
        # writes faster than this loop reads.
        if page.is_restarted:
            return StoredOutput(chunks)
        chunks += page.chunks
        if len(page.chunks) < MAX_BATCH_SIZE:
            return StoredOutput(chunks)
        cursor = page.chunks[-1].cursor


def _locate_output(jobs: Jobs, job_id: JobId) -> QueueKeys:
    """Return the keys of the queue that has a job or its output, which can outlast its result."""
    return router_of(jobs).locate_job(job_id, lambda keys: _probe_output(keys, job_id))


def _probe_output(keys: QueueKeys, job_id: JobId) -> Call[object]:
    """Return a read of the output whose verdict is `Gone` if the queue has neither the job nor its output."""
    call = read_output(keys, job_id, after=START)

    def decode(reply: Reply) -> OutputPage | Gone:
        page = call.decoder(reply)
        return Gone(job_id) if page.state == "gone" else page

    return Call(call.transition, call.keys, call.args, decode, job_id)
