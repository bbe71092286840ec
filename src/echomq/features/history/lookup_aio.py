"""Look up a job by id, in whatever state it is.

A job that has not completed has a *row*, which is its hash. Completing deletes the row, and can leave a stored result
and a record in the *history*, the queue's bounded log of completed jobs. A job that was cancelled while it waited
leaves only a short record, called a *tombstone*. A lookup tries each of these places.
"""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace

from echomq.engine.session.runner_aio import AsyncCallRunner
from echomq.errors import InvalidOptionError
from echomq.features.history.record import JobRecord, record_from_completion, record_from_result, record_from_row
from echomq.features.queue_clients.base_aio import pin, router_of
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.features.transactions.aio import find_or_send
from echomq.features.transactions.deferred import Outbox, RowOutcome
from echomq.protocol import Failed, Finished
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.calls import get_tombstone
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.results.calls import read_history
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.serialization.history import decode_completions


class AsyncHistory:
    """Reads job records. Returned by `EchoMQ.ahistory` (asyncio) or `EchoMQ.history`.

    Methods make as many small requests as they need, so they never block the server for long, and their results are
    not atomic snapshots. They can raise `ConnectionFailedError`, `OutcomeUnknownError` and `ServerError`.
    """

    def __init__(
        self,
        get_jobs: Callable[[str], AsyncJobs],
        get_foreign_jobs: Callable[[str], Awaitable[AsyncJobs]],
        list_queues: Callable[[], Awaitable[list[str]]],
        known_queues: Callable[[], Iterable[str]],
        get_outbox: Callable[[], Outbox | None] = lambda: None,
    ) -> None:
        self._get_jobs = get_jobs
        # This client needs no settings of the queue, so it also works for the queue of another application.
        self._get_foreign_jobs = get_foreign_jobs
        self._list_queues = list_queues
        self._known_queues = known_queues
        self._get_outbox = get_outbox

    async def get(self, job_id: JobId | str, *, queues: Iterable[str] | None = None) -> JobRecord | None:
        """Return a job in any state. One that is still in the transactional outbox is sent first.

        Args:
            job_id: The id of the job.
            queues: The queues to search. By default, the queues of the application's tasks are searched first, and then
                all other registered queues.

        Returns:
            The job, or None if it was removed, has been dropped from the history or never existed.

        Raises:
            ValidationError: The id is malformed.
        """
        job_id = JobId.parse(job_id)
        if isinstance(queues, str):
            raise InvalidOptionError("queues", queues, "a list of queue names")
        names = None if queues is None else list(queues)
        found = await find_or_send(job_id, lambda: self._find(job_id, names), self._get_outbox())
        return None if isinstance(found, RowOutcome) else found

    async def _find(self, job_id: JobId, queues: list[str] | None) -> JobRecord | None:
        first = sorted(self._known_queues()) if queues is None else queues
        record = await find_job(job_id, [self._get_jobs(queue) for queue in first])
        if record is None and queues is None:
            others = [await self._get_foreign_jobs(name) for name in await self._list_queues() if name not in first]
            record = await find_job(job_id, others)
        return record


async def find_job(job_id: JobId, queues: list[AsyncJobs]) -> JobRecord | None:
    """Return a job in any state from the first of these queues that has it."""
    # Reading a row or a result is cheap, so try those in every queue before searching whole histories.
    for queue in queues:
        # Find the shard (the part of the queue) that has the job, and send the following reads only there.
        jobs = pin(queue, [await router_of(queue).locate_job(job_id)])
        if isinstance(row := await jobs.get_job(job_id), StoredJob):
            return record_from_row(jobs.queue, row)
        if isinstance(finished := await jobs.get_result(job_id), Finished):
            record = await find_completed(jobs, job_id) or record_from_result(jobs.queue, finished)
            return replace(record, result=finished.result or record.result)
        if isinstance(finished, Failed):
            row = await router_of(jobs).runner.run(get_tombstone(jobs.keys, job_id))
            # The id of the cancelled job may have been used again since, so prefer a record of a completion.
            if isinstance(row, StoredJob):
                return await find_completed(jobs, job_id) or record_from_row(jobs.queue, row)
    for queue in queues:
        if (completed := await find_completed(queue, job_id)) is not None:
            return completed
    return None


async def find_completed(jobs: AsyncJobs, job_id: JobId) -> JobRecord | None:
    """Return a job's most recent record in the history of one queue."""
    router = router_of(jobs)
    for keys in await router.list_keys():
        if found := await search_history(router.runner, keys, {job_id}):
            return found[job_id]
    return None


async def search_history(
    runner: AsyncCallRunner, keys: QueueKeys, job_ids: set[JobId], *, max_reads: int | None = None
) -> dict[JobId, JobRecord]:
    """Return the most recent records of up to 1,000 jobs.

    With `max_reads`, give up after that many requests. Each of those requests reads as much as the server allows.
    """
    found: dict[JobId, JobRecord] = {}
    before, reads = None, 0
    while reads != max_reads and (missing := sorted(job_ids - found.keys())):
        limit = len(missing) if max_reads is None else MAX_BATCH_SIZE
        page = await runner.run(read_history(keys, limit=limit, before=before, job_ids=missing))
        reads += 1
        for batch in page.batches:
            for job_id, completion in decode_completions(batch):
                if job_id in job_ids and job_id not in found:
                    found[job_id] = record_from_completion(keys.queue, job_id, completion)
        if (before := page.before) is None:
            break
    return found
