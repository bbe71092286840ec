"""Turn task messages into enqueue calls, and their verdicts into job handles.

A job passes three stages: the `on_enqueue` hooks, which can defer it, the `around_send` hooks, and the write to the
server. Without hooks, only the last one is left.
"""

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol, TypeVar, cast

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.producer.backpressure_aio import enqueue_many_with_wait, enqueue_with_wait
from echomq.engine.session.runner_aio import AsyncSessionRunner
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.handle import HandleBackend, JobHandle
from echomq.engine.tasks.message import Message, build_job, with_options
from echomq.engine.tasks.middleware import MiddlewareStack, id_of
from echomq.engine.tasks.options.on_commit import Deferral
from echomq.errors import EchoMQError, PartialEnqueueError, PayloadTooLargeError, QueueFullError
from echomq.protocol import Duplicate, Enqueued, NewJob, Scheduled
from echomq.protocol.ids import JobId
from echomq.protocol.notices.records import Subscription
from echomq.protocol.sizes import check_sizes
from echomq.queues.enqueue_aio import MAX_COLLISION_RETRIES, AsyncEnqueuer, shard_of

R = TypeVar("R")
_Verdict = Enqueued | Scheduled | Duplicate

_RESUBSCRIBE_S: Final = 60

_log: Final = logging.getLogger("echomq.middleware")


class AsyncDeferrer(Protocol):
    """Holds back the jobs that have to wait, for example for a commit."""

    async def mint_ids(self, queue: str, count: int) -> list[JobId]:
        """Return new ids for jobs that may be deferred."""
        ...

    async def defer(
        self, messages: Sequence[Message[R]], originals: Sequence[Message[R] | None], deferral: Deferral | None
    ) -> list[JobHandle[R]] | None:
        """Take over the arguments of the producer's `send` and return handles, or return None to have them sent now."""
        ...


class AsyncQueueDeclarer(Protocol):
    """Stores the settings that a queue needs before it receives jobs."""

    @property
    def declared(self) -> Mapping[str, object]:
        """The settings by queue."""
        ...

    async def before_enqueue(self, queues: Iterable[str]) -> None:
        """Store the settings of these queues, unless that has been done."""
        ...


class AsyncProducer:
    """Enqueues the messages of tasks.

    Args:
        get_jobs: Returns the cached enqueuer of a queue.
        runner: Provides the server's time.
        middleware: The application's middleware.
        backend: Serves the handles.
        deferrer: Is offered the jobs that have been through `on_enqueue`.
        declarer: Prepares their queues.
        check_references: Raises for a task that cannot be enqueued by its name alone.
        subscribed_until: Returns the session's record of when `subscribe_to_discards` is due for each queue.
        max_payload_bytes: The size limit of each payload.
    """

    def __init__(
        self,
        get_jobs: Callable[[str], AsyncEnqueuer],
        runner: AsyncSessionRunner,
        middleware: MiddlewareStack,
        backend: HandleBackend,
        *,
        deferrer: AsyncDeferrer,
        declarer: AsyncQueueDeclarer,
        check_references: Callable[[Iterable[TaskDefinition]], Awaitable[None]],
        subscribed_until: Callable[[], dict[str, float]],
        max_payload_bytes: int,
    ) -> None:
        self._get_jobs = get_jobs
        self._runner = runner
        self._middleware = middleware
        self._backend = backend
        self._deferrer = deferrer
        self._declarer = declarer
        self._check_references = check_references
        self._subscribed_until = subscribed_until
        self._max_payload_bytes = max_payload_bytes

    def handle(self, definition: TaskDefinition, job_id: JobId) -> JobHandle[Any]:
        """Return a handle for an existing job, without contacting the server."""
        return JobHandle(job_id, definition, is_new=False, backend=self._backend)

    async def enqueue(self, message: Message[R]) -> JobHandle[R]:
        """Enqueue or defer one job."""
        if self._middleware.has_producer_hooks or message.options.on_commit:
            return (await self._enqueue_with_hooks([message], is_bulk=False))[0]
        return await self._write(message)

    async def enqueue_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Enqueue or defer jobs after validating all of them, one queue after another.

        Raises:
            PartialEnqueueError: Some jobs were or may have been enqueued. Its `results` are handles and its `remaining`
                are messages.
        """
        if not messages:
            return []
        if self._middleware.has_producer_hooks or any(message.options.on_commit for message in messages):
            return await self._enqueue_with_hooks(messages, is_bulk=True)
        return await self._write_many(messages)

    async def _enqueue_with_hooks(self, originals: Sequence[Message[R]], *, is_bulk: bool) -> list[JobHandle[R]]:
        """Give each job its id and run `on_enqueue`. This also rejects an `on_commit` that no middleware reads."""
        unnamed = [message if message.options.job_id is None else None for message in originals]
        with self._middleware.minting(originals):
            ids = iter(await self._deferrer.mint_ids(originals[0].definition.queue, len(unnamed) - unnamed.count(None)))
        messages, deferral = self._middleware.run_enqueue_hooks(
            [message if message.options.job_id else with_options(message, job_id=next(ids)) for message in originals]
        )
        deferred = await self._deferrer.defer(messages, unnamed, deferral)
        return deferred or await self.send(messages, unnamed, is_bulk=is_bulk)

    async def send(
        self,
        messages: Sequence[Message[R]],
        originals: Sequence[Message[R] | None],
        *,
        is_bulk: bool = False,
        retries: int = MAX_COLLISION_RETRIES,
    ) -> list[JobHandle[R]]:
        """Send jobs that have been through `on_enqueue`.

        Args:
            messages: The jobs, with their ids.
            originals: For each job whose id was never sent before, its message as the caller passed it.
            is_bulk: Whether even a single job fails with the errors of `enqueue_many`.
            retries: How often a job whose new id turns out to exist starts over with another.
        """
        with self._middleware.run_send_hooks(messages) as (final, job_ids):
            handles = await self._write_many(final) if is_bulk or len(final) > 1 else [await self._write(final[0])]
            job_ids += [handle.job_id for handle in handles]
        for index, (message, original, handle) in enumerate(zip(messages, originals, handles, strict=True)):
            if not handle.is_new and handle.job_id == id_of(message) and original is not None and retries:
                # The old id is not discarded: the job that has it will report its own outcome.
                job_id = await self._get_jobs(message.definition.queue).mint_after_collision(handle.job_id)
                again, _ = self._middleware.run_enqueue_hooks([with_options(original, job_id=job_id)])
                [handles[index]] = await self.send(again, [original], retries=retries - 1)
        if self._middleware.subscription.discards:
            due_at, now = self._subscribed_until(), SYSTEM_CLOCK.monotonic()
            queues = {queue for message in messages if due_at.get(queue := message.definition.queue, 0) <= now}
            due_at.update(dict.fromkeys(queues, now + _RESUBSCRIBE_S))
            await subscribe_to_discards(map(self._get_jobs, queues))
        return handles

    async def _write(self, message: Message[R]) -> JobHandle[R]:
        if message.definition.is_reference:
            await self._check_references([message.definition])
        if self._declarer.declared:
            await self._declarer.before_enqueue([message.definition.queue])
        options = message.options
        if options.wait_for_capacity_ms:
            return await enqueue_with_wait(self._write, message, self._runner.sleep)
        expires_at = None
        if options.expires_in_ms is not None:
            expires_at = message.expires_at(await self._runner.enqueue_time_ms())
        payload = message.payload(expires_at=expires_at)
        if len(payload) > self._max_payload_bytes:
            raise PayloadTooLargeError("payload", len(payload), self._max_payload_bytes)
        jobs = self._get_jobs(message.definition.queue)
        job = build_job(message, options.job_id or jobs.try_mint() or await jobs.mint(), payload, expires_at)
        verdict = await jobs.send(job, is_minted=options.job_id is None)
        shard = None if jobs.declared_shards == 1 else shard_of(jobs, job, verdict.job_id)
        return JobHandle(verdict.job_id, message.definition, type(verdict) is not Duplicate, self._backend, shard)

    async def _write_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        await self._check_references(message.definition for message in messages)
        await self._declarer.before_enqueue(message.definition.queue for message in messages)
        if any(message.options.wait_for_capacity_ms for message in messages):
            return await enqueue_many_with_wait(self._write_many, messages, self._runner.sleep)
        new_jobs = await self._build_jobs(messages)
        by_queue: defaultdict[str, list[int]] = defaultdict(list)
        for index, message in enumerate(messages):
            by_queue[message.definition.queue].append(index)
        handles: list[JobHandle[R] | None] = [None] * len(messages)
        failure: EchoMQError | None = None
        for queue, positions in by_queue.items():
            jobs = self._get_jobs(queue)
            options = [messages[index].options for index in positions]
            minted = {offset for offset, each in enumerate(options) if each.job_id is None}
            verdicts, final_jobs, error = await _try_send(jobs, [new_jobs[index] for index in positions], minted)
            for index, verdict, job in zip(positions, verdicts, final_jobs, strict=True):
                new_jobs[index] = job
                handles[index] = self._to_handle(jobs, messages[index].definition, job, verdict) if verdict else None
            failure = error or failure
            if failure is not None and not isinstance(failure, QueueFullError):  # Other queues may have room.
                break
        if failure is None:
            return cast("list[JobHandle[R]]", handles)
        if not any(handles) and not failure.is_outcome_unknown:
            raise failure
        remaining = [_for_retry(messages[index], job) for index, job in enumerate(new_jobs) if handles[index] is None]
        raise PartialEnqueueError(handles, remaining, failure) from failure

    async def _build_jobs(self, messages: Sequence[Message[R]]) -> list[NewJob]:
        has_expiry = any(message.options.expires_in_ms is not None for message in messages)
        now_ms = await self._runner.enqueue_time_ms() if has_expiry else 0
        payloads = [message.payload(expires_at=message.expires_at(now_ms)) for message in messages]
        check_sizes("payload", payloads, self._max_payload_bytes)
        missing_ids = sum(message.options.job_id is None for message in messages)
        minted = iter(await self._get_jobs(messages[0].definition.queue).mint_many(missing_ids))
        return [
            build_job(message, message.options.job_id or next(minted), payload, message.expires_at(now_ms))
            for message, payload in zip(messages, payloads, strict=True)
        ]

    def _to_handle(
        self, jobs: AsyncEnqueuer, definition: TaskDefinition, job: NewJob, verdict: _Verdict
    ) -> JobHandle[Any]:
        shard = shard_of(jobs, job, verdict.job_id)
        return JobHandle(verdict.job_id, definition, type(verdict) is not Duplicate, self._backend, shard)


async def subscribe_to_discards(queues: Iterable[AsyncEnqueuer]) -> None:
    """Have queues keep notices of discarded jobs even before a worker has started. Errors are only logged."""
    for jobs in queues:
        try:
            await jobs.subscribe_to_notices(Subscription(discards=True))
        except EchoMQError as error:
            _log.debug("Queue %s: failed to subscribe to discarded jobs: %s", jobs.queue, error)


async def _try_send(
    jobs: AsyncEnqueuer, new_jobs: list[NewJob], minted: set[int]
) -> tuple[Sequence[_Verdict | None], list[NewJob], EchoMQError | None]:
    """Return a verdict or None per job, the jobs with the ids that they were last sent under, and any error."""
    try:
        return await jobs.send_many(new_jobs, minted=minted), new_jobs, None
    except PartialEnqueueError as error:
        remaining = iter(error.remaining)
        pairs = zip(new_jobs, error.results, strict=True)
        return error.results, [job if verdict else next(remaining) for job, verdict in pairs], error.cause
    except EchoMQError as error:
        return [None] * len(new_jobs), new_jobs, error


def _for_retry(message: Message[R], job: NewJob) -> Message[R]:
    """Pin the id of a job that may have been sent, so that sending it again is idempotent."""
    return with_options(message, job_id=job.job_id)
