"""Find the queue and the task of a job of which only the id is known.

Each step of the search asks many queues in one round trip, so the number of round trips does not depend on the number
of queues. The steps go from the most likely place to the least likely place.

The name of a completed job's task comes from the history. If the history lacks the job, only the result's task mark is
left, which `UnregisteredHandle` reads.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Final, NamedTuple, Protocol

from echomq.engine.session.runner_aio import AsyncSessionRunner
from echomq.engine.session.session import SessionManager
from echomq.engine.session.waits import AsyncWaits
from echomq.engine.tasks.status import JobStatus
from echomq.features.history.lookup_aio import AsyncJobSearch
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.features.sharding.directory_aio import AsyncShardDirectory
from echomq.features.transactions.aio import follow_duplicate
from echomq.features.transactions.deferred import DeferredSends, Outbox
from echomq.features.workflows.handle import WorkflowStatus
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, parse_registered
from echomq.protocol.monitoring.calls import list_queues
from echomq.protocol.moves.calls import get_move
from echomq.protocol.workflows.calls import get_workflow

_MAX_REDIRECTS: Final = 10


class FoundJob(NamedTuple):
    """Where a job is. `task` is None if nothing stored names the task, and `shard` is None for an unsent job."""

    job_id: JobId
    queue: str
    task: str | None
    shard: QueueKeys | None = None


class FoundWorkflow(NamedTuple):
    """Where a workflow is."""

    queue: str


class UnsentWork(Protocol):
    """The parts of `ClientBackend` that know the jobs and workflows which have not reached the server."""

    sessions: SessionManager
    deferred_jobs: DeferredSends[JobStatus]
    deferred_workflows: DeferredSends[WorkflowStatus]

    def get_outbox(self) -> Outbox | None:
        """Return the transactional outbox, if one is in use."""
        ...


class AsyncFinder:
    """Searches the queues of the application's namespace.

    Args:
        runner: Runs the calls.
        directory: Has the declared shard counts.
        unsent: Has the jobs and workflows that wait for a commit or in the outbox.
        get_jobs: Returns the jobs client of a queue.
        known_queues: Returns the queues that this process uses, which are searched first.
    """

    def __init__(
        self,
        runner: AsyncSessionRunner,
        directory: AsyncShardDirectory,
        unsent: UnsentWork,
        get_jobs: Callable[[str], AsyncJobs],
        known_queues: Callable[[], frozenset[str]],
    ) -> None:
        self._runner = runner
        self._unsent = unsent
        self._get_jobs = get_jobs
        self._known_queues = known_queues
        self._directory = directory
        self._layout_of = cache(directory.layout_of)

    async def find(self, job_id: JobId) -> FoundJob | FoundWorkflow | None:
        """Return where a job or workflow is. A moved job leads to its copy, and a duplicate to the existing job."""
        if job := self._unsent.deferred_jobs.find(job_id):
            assert job.status.queue is not None
            return FoundJob(job_id, job.status.queue, job.name)
        if workflow := self._unsent.deferred_workflows.find(job_id):
            return FoundWorkflow(workflow.status.queue)
        for _ in range(_MAX_REDIRECTS):
            if not isinstance(found := await self._search(job_id), JobId):
                return found
            job_id = found
        return None

    async def _search(self, job_id: JobId) -> FoundJob | FoundWorkflow | JobId | None:
        """Return where the job is, or the id under which it continues."""
        search, known = AsyncJobSearch(self._runner, self._get_jobs, job_id), self._known_queues()
        own = await self._list_shards(known)
        if found := await self._find_recent(search, own):
            return found
        namespace = self._unsent.sessions.namespace
        registered = parse_registered(await self._runner.run(list_queues()))
        others = await self._list_shards({keys.queue for keys in registered if keys.namespace == namespace} - known)
        shards = [*own, *others]
        result = (
            await self._find_recent(search, others)
            or await self._find_workflow(search, shards)
            or await self._find_copy(search, shards)
            or await self._find_in_histories(search, shards)
            or await self._find_in_outbox(search, shards)
        )
        # Lasting errors are ignored, because the user may have no access to a queue.
        if result is None and (outages := [error for error in search.errors if error.is_transient]):
            raise outages[0]
        return result

    async def _list_shards(self, queues: Iterable[str]) -> list[QueueKeys]:
        """Return the shards of these queues. Checking a declared count would cost a round trip for each queue."""
        shards: list[QueueKeys] = []
        for queue in sorted(queues):
            count = self._directory.declared_count(queue)
            shards += (self._layout_of(queue, count) if count else await self._directory.get(queue)).shards
        return shards

    async def _find_recent(
        self, search: AsyncJobSearch, shards: Sequence[QueueKeys]
    ) -> FoundJob | FoundWorkflow | None:
        if (match := await search.find_recent(shards)) is None:
            return None
        job, keys = match
        # The server stores a running workflow like a job without a task.
        if job.task is None and await self._runner.run(get_workflow(keys, job.job_id)) is not None:
            return FoundWorkflow(keys.queue)
        return FoundJob(job.job_id, keys.queue, job.task or None, keys)

    async def _find_workflow(self, search: AsyncJobSearch, shards: Sequence[QueueKeys]) -> FoundWorkflow | None:
        verdicts = await search.ask(shards, partial(get_workflow, workflow_id=search.job_id))
        return next((FoundWorkflow(info.queue) for _, info in verdicts if info), None)

    async def _find_copy(self, search: AsyncJobSearch, shards: Sequence[QueueKeys]) -> JobId | None:
        verdicts = await search.ask(shards, partial(get_move, job_id=search.job_id))
        return next((copy.job_id for _, copy in verdicts if copy), None)

    async def _find_in_histories(self, search: AsyncJobSearch, shards: Sequence[QueueKeys]) -> FoundJob | None:
        if (match := await search.find_in_histories(shards)) is None:
            return None
        return FoundJob(search.job_id, match.record.queue, match.record.task, match.shard)

    async def _find_in_outbox(
        self, search: AsyncJobSearch, shards: Sequence[QueueKeys]
    ) -> FoundJob | FoundWorkflow | JobId | None:
        job_id = search.job_id
        if (outbox := self._unsent.get_outbox()) is None:
            return None
        if stored := await AsyncWaits.for_database(partial(outbox.find_stored, job_id)):
            row, data = stored
            return FoundWorkflow(row.queue) if data.is_workflow else FoundJob(job_id, row.queue, row.name)
        # A relay may have sent and deleted the row since the search began, or have dropped the row as a duplicate.
        if found := await self._find_recent(search, shards):
            return found
        existing_id = await follow_duplicate(self._runner, shards, job_id)
        return None if existing_id == job_id else existing_id
