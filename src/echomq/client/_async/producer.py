"""Turn task messages into enqueue calls, and their verdicts into job handles."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from echomq.client._async.backpressure import enqueue_many_with_wait, enqueue_with_wait
from echomq.client._async.base import AsyncCallExecutor
from echomq.client._async.events import publish_enqueued
from echomq.client._async.jobs import AsyncJobs
from echomq.client._async.limits import AsyncLimitDeclarer
from echomq.errors import EchoMQError, PartialEnqueueError, QueueFullError
from echomq.protocol import Duplicate, Enqueued, NewJob, Scheduled, UniqueKey
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import enqueue_at, enqueue_in, enqueue_unique
from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName, QueueKeys
from echomq.protocol.shards import job_shard
from echomq.protocol.sizes import check_sizes, select_batch_error, split_batches
from echomq.tasks import HandleBackend, JobHandle, Message, ResolvedOptions, TaskDefinition

__all__ = ["AsyncProducer"]

R = TypeVar("R")
_Verdict = Enqueued | Scheduled | Duplicate


class _SingleJob(NamedTuple):
    """A delayed or unique job, which a bulk enqueue sends with a call of its own."""

    position: int
    call: Call[_Verdict]
    keys: QueueKeys
    payload: bytes
    lane: LaneName | None


class AsyncProducer:
    """Enqueues task messages. `get_jobs` returns the cached jobs client for a queue."""

    def __init__(
        self,
        get_jobs: Callable[[str], AsyncJobs],
        executor: AsyncCallExecutor,
        server_ms: Callable[[], Awaitable[int]],
        backend: HandleBackend,
        *,
        max_payload_bytes: int,
        limits: AsyncLimitDeclarer,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._get_jobs = get_jobs
        self._executor = executor
        self._server_ms = server_ms
        self._backend = backend
        self._limits = limits
        self._sleep = sleep
        self._max_payload_bytes = max_payload_bytes

    async def enqueue(self, message: Message[R]) -> JobHandle[R]:
        """Enqueue one job."""
        if self._limits.declared:
            await self._limits.before_enqueue([message.definition.queue])
        options = message.options
        if options.wait_for_capacity_ms:
            return await enqueue_with_wait(self.enqueue, message, self._sleep)
        expires_at = None
        if options.expires_in_ms is not None:
            expires_at = message.expires_at(await self._server_ms())
        payload = message.payload(expires_at=expires_at)
        jobs = self._get_jobs(message.definition.queue)
        verdict: _Verdict
        key = None if options.unique is None else message.unique_key()
        if key is not None:
            verdict = await jobs.enqueue_unique(
                payload,
                key,
                delay_ms=options.effective_delay_ms,
                at_ms=options.at_ms,
                lane=options.lane,
                job_id=options.job_id,
                max_attempts=options.max_attempts,
                priority=options.priority,
            )
        elif options.delay_ms is not None:
            verdict = await jobs.enqueue_in(
                payload,
                delay_ms=options.delay_ms,
                lane=options.lane,
                job_id=options.job_id,
                max_attempts=options.max_attempts,
                priority=options.priority,
            )
        elif options.at_ms is not None:
            verdict = await jobs.enqueue_at(
                payload,
                at_ms=options.at_ms,
                lane=options.lane,
                job_id=options.job_id,
                max_attempts=options.max_attempts,
                priority=options.priority,
            )
        else:
            verdict = await jobs.enqueue(
                payload,
                lane=options.lane,
                job_id=options.job_id,
                max_attempts=options.max_attempts,
                priority=options.priority,
            )
        shard = None if jobs.declared_shards == 1 else _shard_of(jobs, verdict.job_id, options.lane, key)
        return JobHandle(verdict.job_id, message.definition, type(verdict) is not Duplicate, self._backend, shard)

    async def enqueue_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Enqueue jobs after validating all of them. Delayed and unique jobs are pipelined as individual calls.

        Raises:
            PartialEnqueueError: Some jobs were or may have been enqueued. Its `results` are handles and its `remaining`
                are messages.
        """
        if not messages:
            return []
        await self._limits.before_enqueue(message.definition.queue for message in messages)
        if any(message.options.wait_for_capacity_ms for message in messages):
            return await enqueue_many_with_wait(self.enqueue_many, messages, self._sleep)
        has_expiry = any(message.options.expires_in_ms is not None for message in messages)
        now_ms = await self._server_ms() if has_expiry else 0
        payloads = [message.payload(expires_at=message.expires_at(now_ms)) for message in messages]
        check_sizes("payload", payloads, self._max_payload_bytes)
        missing_ids = sum(message.options.job_id is None for message in messages)
        minted = iter(await self._get_jobs(messages[0].definition.queue).mint_many(missing_ids))
        ids = [message.options.job_id or next(minted) for message in messages]
        unique_keys = [message.unique_key() for message in messages]
        ready_by_queue, singles = await self._partition(messages, ids, payloads, unique_keys)
        verdicts: dict[int, _Verdict] = {}
        failure = await self._send_all(ready_by_queue, singles, verdicts)
        if failure is not None:
            if not verdicts and not failure.is_outcome_unknown:
                raise failure
            raise self._partial_error(messages, ids, verdicts, failure) from failure
        handles = [self._handle(message, verdicts[index], unique_keys[index]) for index, message in enumerate(messages)]
        for index, message in enumerate(messages):
            if not handles[index].is_new and handles[index].job_id == ids[index] and message.options.job_id is None:
                handles[index] = await self.enqueue(message)  # The minted id collided, so retry with a new one.
        return handles

    async def enqueue_uniform(
        self, definition: TaskDefinition, arguments: Sequence[bytes], options: ResolvedOptions
    ) -> list[JobHandle[Any]]:
        """Fast path of `enqueue_many` for immediate jobs that differ only in their arguments."""
        await self._limits.before_enqueue([definition.queue])
        jobs = self._get_jobs(definition.queue)
        payloads = definition.writer.write_batch(arguments)
        try:
            verdicts = await jobs.enqueue_many(
                payloads, lane=options.lane, max_attempts=options.max_attempts, priority=options.priority
            )
        except PartialEnqueueError as error:
            remaining = iter(error.remaining)
            ids = [next(remaining).job_id if verdict is None else verdict.job_id for verdict in error.results]
            messages = [Message[Any](definition, encoded, options) for encoded in arguments]
            confirmed = {index: verdict for index, verdict in enumerate(error.results) if verdict is not None}
            raise self._partial_error(messages, ids, confirmed, error.cause) from error.cause
        backend = self._backend
        if (count := jobs.declared_shards or 1) > 1:
            lane = options.lane
            return [
                JobHandle(
                    verdict.job_id,
                    definition,
                    type(verdict) is Enqueued,
                    backend,
                    job_shard(verdict.job_id, lane, count),
                )
                for verdict in verdicts
            ]
        return [JobHandle(verdict.job_id, definition, type(verdict) is Enqueued, backend) for verdict in verdicts]

    async def _partition(
        self,
        messages: Sequence[Message[R]],
        ids: Sequence[JobId],
        payloads: Sequence[bytes],
        unique_keys: Sequence[UniqueKey | None],
    ) -> tuple[dict[AsyncJobs, dict[int, NewJob]], list[_SingleJob]]:
        """Return the immediate jobs by queue and position, and the jobs that need a call of their own."""
        ready_by_queue: defaultdict[AsyncJobs, dict[int, NewJob]] = defaultdict(dict)
        singles: list[_SingleJob] = []
        for index, (message, payload, key) in enumerate(zip(messages, payloads, unique_keys, strict=True)):
            options, jobs = message.options, self._get_jobs(message.definition.queue)
            if options.delay_ms is None and options.at_ms is None and options.unique is None:
                ready_by_queue[jobs][index] = NewJob(
                    ids[index], payload, options.max_attempts, options.lane, options.priority
                )
            else:
                keys = await jobs.keys_for(ids[index], options.lane, None if key is None else key.dedup_id)
                call = _single_call(keys, message, ids[index], payload, key)
                singles.append(_SingleJob(index, call, keys, payload, options.lane))
        return ready_by_queue, singles

    async def _send_all(
        self,
        ready_by_queue: dict[AsyncJobs, dict[int, NewJob]],
        singles: list[_SingleJob],
        verdicts: dict[int, _Verdict],
    ) -> EchoMQError | None:
        """Record the jobs' verdicts and return any error. Only a backlog limit lets the remaining jobs be sent."""
        sends = [partial(self._send_ready, jobs, ready) for jobs, ready in ready_by_queue.items()]
        sends += [partial(self._send_singles, batch) for batch in split_batches(singles, lambda job: len(job.payload))]
        failure: EchoMQError | None = None
        for send in sends:
            try:
                await send(verdicts)
            except EchoMQError as error:
                failure = error
                if not isinstance(error, QueueFullError):
                    break
        return failure

    async def _send_ready(self, jobs: AsyncJobs, ready: dict[int, NewJob], verdicts: dict[int, _Verdict]) -> None:
        """Enqueue immediate jobs. All successes are recorded in `verdicts` before an error is raised."""
        try:
            verdicts.update(zip(ready, await jobs.enqueue_many(ready.values()), strict=True))
        except PartialEnqueueError as error:
            verdicts.update(pair for pair in zip(ready, error.results, strict=True) if pair[1] is not None)
            raise error.cause from error.cause.__cause__

    async def _send_singles(self, batch: Sequence[_SingleJob], verdicts: dict[int, _Verdict]) -> None:
        """Enqueue delayed or unique jobs. All successes are recorded in `verdicts` before an error is raised."""
        results = await self._executor.run_all([job.call for job in batch])
        for job, verdict in zip(batch, results, strict=True):
            if not isinstance(verdict, EchoMQError):
                verdicts[job.position] = verdict
        if self._get_jobs(batch[0].keys.queue).publishes_events:
            created = [job for job in batch if job.position in verdicts]
            await publish_enqueued(
                self._executor, [(job.keys, verdicts[job.position], job.payload, job.lane) for job in created]
            )
        if (failure := select_batch_error(results)) is not None:
            raise failure

    def _partial_error(
        self, messages: Sequence[Message[R]], ids: Sequence[JobId], verdicts: dict[int, _Verdict], failure: EchoMQError
    ) -> PartialEnqueueError:
        handles = [
            self._handle(message, verdicts[index], message.unique_key()) if index in verdicts else None
            for index, message in enumerate(messages)
        ]
        remaining: list[Message[R]] = [
            Message(message.definition, message.arguments, replace(message.options, job_id=ids[index]))
            for index, message in enumerate(messages)
            if index not in verdicts
        ]
        return PartialEnqueueError(handles, remaining, failure)

    def _handle(self, message: Message[R], verdict: _Verdict, key: UniqueKey | None) -> JobHandle[R]:
        shard = _shard_of(self._get_jobs(message.definition.queue), verdict.job_id, message.options.lane, key)
        return JobHandle(verdict.job_id, message.definition, not isinstance(verdict, Duplicate), self._backend, shard)


def _shard_of(jobs: AsyncJobs, job_id: JobId, lane: str | None, key: UniqueKey | None) -> int | None:
    count = jobs.declared_shards
    if count is None or count == 1:
        return None
    return job_shard(job_id, lane, count, None if key is None else key.dedup_id)


def _single_call(
    keys: QueueKeys, message: Message[R], job_id: JobId, payload: bytes, key: UniqueKey | None
) -> Call[_Verdict]:
    options = message.options
    if key is not None:
        return enqueue_unique(
            keys,
            job_id,
            payload,
            key,
            lane=options.lane,
            delay_ms=options.effective_delay_ms,
            at_ms=options.at_ms,
            max_attempts=options.max_attempts,
            priority=options.priority,
        )
    if options.at_ms is not None:
        return enqueue_at(
            keys,
            job_id,
            payload,
            at_ms=options.at_ms,
            lane=options.lane,
            max_attempts=options.max_attempts,
            priority=options.priority,
        )
    return enqueue_in(
        keys,
        job_id,
        payload,
        delay_ms=options.delay_ms or 0,
        lane=options.lane,
        max_attempts=options.max_attempts,
        priority=options.priority,
    )
