# Generated from client/_async/tasks/producer.py by tools/generate_sync.py. Do not edit.
"""Turn task messages into enqueue calls, and their verdicts into job handles."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

from echomq.client._sync.queue.enqueue import SyncEnqueuer
from echomq.client._sync.queue.limits import SyncLimitDeclarer
from echomq.client._sync.runner import SyncSessionRunner
from echomq.client._sync.tasks.backpressure import enqueue_many_with_wait, enqueue_with_wait
from echomq.client._sync.tasks.references import SyncReferenceChecker
from echomq.errors import EchoMQError, PartialEnqueueError, PayloadTooLargeError, QueueFullError
from echomq.protocol import Duplicate, Enqueued, NewJob, Scheduled
from echomq.protocol.ids import JobId
from echomq.protocol.shards import job_shard, placement
from echomq.protocol.sizes import check_sizes
from echomq.tasks import JobHandle, Message
from echomq.tasks.definition import TaskDefinition
from echomq.tasks.handle import HandleBackend

R = TypeVar("R")
_Verdict = Enqueued | Scheduled | Duplicate


class SyncProducer:
    """Enqueues task messages. `get_jobs` returns the cached enqueuer for a queue."""

    def __init__(
        self,
        get_jobs: Callable[[str], SyncEnqueuer],
        runner: SyncSessionRunner,
        backend: HandleBackend,
        *,
        max_payload_bytes: int,
        limits: SyncLimitDeclarer,
        references: SyncReferenceChecker,
    ) -> None:
        self._get_jobs = get_jobs
        self._runner = runner
        self._backend = backend
        self._limits = limits
        self.references = references
        self._max_payload_bytes = max_payload_bytes

    def enqueue(self, message: Message[R]) -> JobHandle[R]:
        """Enqueue one job."""
        if message.definition.is_reference:
            self.references.check([message.definition])
        if self._limits.declared:
            self._limits.before_enqueue([message.definition.queue])
        options = message.options
        if options.wait_for_capacity_ms:
            return enqueue_with_wait(self.enqueue, message, self._runner.sleep)
        expires_at = None
        if options.expires_in_ms is not None:
            expires_at = message.expires_at(self._runner.enqueue_time_ms())
        payload = message.payload(expires_at=expires_at)
        if len(payload) > self._max_payload_bytes:
            raise PayloadTooLargeError("payload", len(payload), self._max_payload_bytes)
        jobs = self._get_jobs(message.definition.queue)
        job = message.to_job(options.job_id or jobs.try_mint() or jobs.mint(), payload, expires_at)
        verdict = jobs.send(job, is_minted=options.job_id is None)
        shard = None if jobs.declared_shards == 1 else shard_of(jobs, job, verdict.job_id)
        return JobHandle(verdict.job_id, message.definition, type(verdict) is not Duplicate, self._backend, shard)

    def enqueue_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Enqueue jobs after validating all of them, one queue after another.

        Raises:
            PartialEnqueueError: Some jobs were or may have been enqueued. Its `results` are handles and its `remaining`
                are messages.
        """
        if not messages:
            return []
        self.references.check(message.definition for message in messages)
        self._limits.before_enqueue(message.definition.queue for message in messages)
        if any(message.options.wait_for_capacity_ms for message in messages):
            return enqueue_many_with_wait(self.enqueue_many, messages, self._runner.sleep)
        new_jobs = self._build_jobs(messages)
        by_queue: defaultdict[str, list[int]] = defaultdict(list)
        for index, message in enumerate(messages):
            by_queue[message.definition.queue].append(index)
        handles: list[JobHandle[R] | None] = [None] * len(messages)
        failure: EchoMQError | None = None
        for queue, positions in by_queue.items():
            jobs = self._get_jobs(queue)
            options = [messages[index].options for index in positions]
            minted = {offset for offset, each in enumerate(options) if each.job_id is None}
            verdicts, final_jobs, error = _try_send(jobs, [new_jobs[index] for index in positions], minted)
            for index, verdict, job in zip(positions, verdicts, final_jobs, strict=True):
                new_jobs[index] = job
                handles[index] = self._handle(jobs, messages[index].definition, job, verdict) if verdict else None
            failure = error or failure
            if failure is not None and not isinstance(failure, QueueFullError):  # Other queues may have room.
                break
        if failure is None:
            return cast("list[JobHandle[R]]", handles)
        if not any(handles) and not failure.is_outcome_unknown:
            raise failure
        remaining = [_for_retry(messages[index], job) for index, job in enumerate(new_jobs) if handles[index] is None]
        raise PartialEnqueueError(handles, remaining, failure) from failure

    def _build_jobs(self, messages: Sequence[Message[R]]) -> list[NewJob]:
        has_expiry = any(message.options.expires_in_ms is not None for message in messages)
        now_ms = self._runner.enqueue_time_ms() if has_expiry else 0
        payloads = [message.payload(expires_at=message.expires_at(now_ms)) for message in messages]
        check_sizes("payload", payloads, self._max_payload_bytes)
        missing_ids = sum(message.options.job_id is None for message in messages)
        minted = iter(self._get_jobs(messages[0].definition.queue).mint_many(missing_ids))
        return [
            message.to_job(message.options.job_id or next(minted), payload, message.expires_at(now_ms))
            for message, payload in zip(messages, payloads, strict=True)
        ]

    def _handle(self, jobs: SyncEnqueuer, definition: TaskDefinition, job: NewJob, verdict: _Verdict) -> JobHandle[Any]:
        shard = shard_of(jobs, job, verdict.job_id)
        return JobHandle(verdict.job_id, definition, type(verdict) is not Duplicate, self._backend, shard)


def shard_of(jobs: SyncEnqueuer, job: NewJob, job_id: JobId) -> int | None:
    """Return the shard for the handle of `job` under this id, or None unless the application shards the queue."""
    count = jobs.declared_shards or 1
    return None if count == 1 else job_shard(job_id, placement(job), count, job.unique)


def _try_send(
    jobs: SyncEnqueuer, new_jobs: list[NewJob], minted: set[int]
) -> tuple[Sequence[_Verdict | None], list[NewJob], EchoMQError | None]:
    """Return a verdict or None per job, the jobs with the ids that they were last sent under, and any error."""
    try:
        return jobs.send_many(new_jobs, minted=minted), new_jobs, None
    except PartialEnqueueError as error:
        remaining = iter(error.remaining)
        pairs = zip(new_jobs, error.results, strict=True)
        return error.results, [job if verdict else next(remaining) for job, verdict in pairs], error.cause
    except EchoMQError as error:
        return [None] * len(new_jobs), new_jobs, error


def _for_retry(message: Message[R], job: NewJob) -> Message[R]:
    """Pin the id of a job that may have been sent, so that sending it again is idempotent."""
    return message.with_options(job_id=job.job_id)
