"""Minting job ids and enqueueing jobs."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from operator import methodcaller
from typing import Final, NamedTuple, Protocol, TypeVar, cast

from msgspec.structs import replace

from echomq._utils.validation import check_number
from echomq.client._async.base import PIPELINE_SIZE, AsyncCallExecutor, AsyncQueueBase
from echomq.client._async.events import publish_enqueued
from echomq.client._async.shards import AsyncShardDirectory
from echomq.client.node_lease import LeaseRequest, LeaseUnreachableError, NodeIdLease
from echomq.errors import (
    DisconnectedError,
    EchoMQError,
    NodeLeaseExpiredError,
    OutcomeUnknownError,
    PartialEnqueueError,
    QueueFullError,
)
from echomq.protocol import Duplicate, Enqueued, NewJob, Scheduled, UniqueKey
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import (
    enqueue,
    enqueue_at,
    enqueue_in,
    enqueue_many,
    enqueue_uniform,
    enqueue_unique,
    genqueue,
)
from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName, QueueKeys
from echomq.protocol.shards import ShardLayout
from echomq.protocol.sizes import (
    MAX_BATCH_SIZE,
    check_size,
    check_sizes,
    select_batch_error,
    split_batches,
)

__all__ = ["MAX_COLLISION_RETRIES", "AsyncEnqueuer"]

T = TypeVar("T")
V = TypeVar("V", bound=Enqueued | Scheduled | Duplicate)

MAX_COLLISION_RETRIES: Final = 8
"""Retries for a newly minted id that already exists. Each uses another node id, so one is nearly always enough."""

_MAX_LEASE_ATTEMPTS: Final = 8


class _RetryingExecutor(Protocol):
    async def retry(self, operation: Callable[[], Awaitable[T]]) -> T: ...


class _Batch(NamedTuple):
    positions: Sequence[int]  # Of its jobs in the caller's list.
    call: Call[tuple[Enqueued | Duplicate, ...]]


class AsyncEnqueuer(AsyncQueueBase):
    """The base class of the jobs client. `node_lease` returns the node id lease of the current session."""

    def __init__(
        self,
        queue: str,
        executor: AsyncCallExecutor,
        node_lease: Callable[[], NodeIdLease],
        *,
        max_payload_bytes: int,
        namespace: str | None = None,
        directory: AsyncShardDirectory | None = None,
        publishes_events: bool = False,
    ) -> None:
        super().__init__(queue, executor, namespace=namespace, directory=directory)
        self._node_lease = node_lease
        self._max_payload_bytes = max_payload_bytes
        self.declared_shards = 1 if directory is None else directory.declared_count(queue)
        """The application's shard count for this queue, or None if it adopts the stored one."""
        self.publishes_events = publishes_events
        """Whether this client publishes an event for each job that it enqueues or cancels."""

    async def keys_for(
        self, job_id: JobId | str, lane: LaneName | None = None, dedup_id: str | None = None
    ) -> QueueKeys:
        """Return the keys of the shard that a job is enqueued on. `dedup_id` is the key of a unique job."""
        parsed = JobId.parse(job_id)
        layout = await self._layout_for(parsed, lane)
        return layout.only or layout.for_job(parsed, lane, dedup_id)

    async def mint(self) -> JobId:
        """Return a new job id, leasing a node id from the server first if necessary.

        Ids are ascending within a process. Pass one to `enqueue` to make that call idempotent.

        Raises:
            NodeIdsExhaustedError: All 1024 node ids are leased by other processes.
        """
        return self._node_lease().try_mint() or await self._mint_with_lease(lambda lease: lease.mint())

    async def mint_many(self, count: int) -> list[JobId]:
        """Return `count` ascending job ids. Faster than calling `mint` repeatedly."""
        check_number("count", count)
        ids: list[JobId] = []
        for start in range(0, count, MAX_BATCH_SIZE):
            ids += await self._mint_with_lease(methodcaller("mint_many", min(count - start, MAX_BATCH_SIZE)))
        return ids

    async def enqueue(
        self,
        payload: bytes,
        *,
        lane: LaneName | None = None,
        job_id: JobId | str | None = None,
        max_attempts: int | None = None,
        priority: int = 0,
    ) -> Enqueued | Duplicate:
        """Enqueue a job that is ready to run.

        Args:
            payload: The job's data.
            lane: The lane to put the job in. Jobs without a lane share one turn in the rotation.
            job_id: An id from `mint`, which makes the call idempotent until the job completes. Defaults to a new id.
            max_attempts: Overrides the worker's maximum number of attempts.
            priority: From -100 to 100. Higher runs first among the jobs of the same lane, or those without a lane.

        Returns:
            `Enqueued`, or `Duplicate` if `job_id` already exists. The existing job is left unchanged.

        Raises:
            InvalidNameError: The lane name is invalid.
            PayloadTooLargeError: The payload exceeds `max_payload_bytes`.
            QueueFullError: The queue or lane is at its backlog limit.
        """
        check_size("payload", payload, self._max_payload_bytes)
        new_id = self._node_lease().try_mint() or await self.mint() if job_id is None else JobId.parse(job_id)
        layout = self._known_layout()
        keys = await self.keys_for(new_id, lane) if layout is None else layout.only or layout.for_job(new_id, lane)
        verdict = await self._executor.run(_enqueue_call(keys, new_id, payload, lane, max_attempts, priority))
        if job_id is None and type(verdict) is not Enqueued:
            verdict = await self._retry_collision(
                new_id,
                lane,
                lambda keys, other_id: _enqueue_call(keys, other_id, payload, lane, max_attempts, priority),
                verdict,
            )
        if self.publishes_events:
            await self._publish_enqueued([(verdict, payload, lane)])
        return verdict

    async def enqueue_at(
        self,
        payload: bytes,
        *,
        at_ms: int,
        lane: LaneName | None = None,
        job_id: JobId | str | None = None,
        max_attempts: int | None = None,
        priority: int = 0,
    ) -> Scheduled | Duplicate:
        """Like `enqueue`, but schedule the job for `at_ms` in Unix milliseconds. A past time is due immediately."""
        check_size("payload", payload, self._max_payload_bytes)
        return await self._enqueue_one(
            job_id,
            payload,
            lane,
            lambda keys, new_id: enqueue_at(
                keys, new_id, payload, at_ms=at_ms, lane=lane, max_attempts=max_attempts, priority=priority
            ),
        )

    async def enqueue_in(
        self,
        payload: bytes,
        *,
        delay_ms: int,
        lane: LaneName | None = None,
        job_id: JobId | str | None = None,
        max_attempts: int | None = None,
        priority: int = 0,
    ) -> Scheduled | Duplicate:
        """Like `enqueue`, but schedule the job `delay_ms` from now on the server clock."""
        check_size("payload", payload, self._max_payload_bytes)
        return await self._enqueue_one(
            job_id,
            payload,
            lane,
            lambda keys, new_id: enqueue_in(
                keys, new_id, payload, delay_ms=delay_ms, lane=lane, max_attempts=max_attempts, priority=priority
            ),
        )

    async def enqueue_unique(
        self,
        payload: bytes,
        key: UniqueKey,
        *,
        delay_ms: int | None = None,
        at_ms: int | None = None,
        lane: LaneName | None = None,
        job_id: JobId | str | None = None,
        max_attempts: int | None = None,
        priority: int = 0,
    ) -> Enqueued | Scheduled | Duplicate:
        """Like `enqueue`, `enqueue_in` or `enqueue_at`, unless another job holds `key`. `Duplicate` then names it."""
        check_size("payload", payload, self._max_payload_bytes)
        return await self._enqueue_one(
            job_id,
            payload,
            lane,
            lambda keys, new_id: enqueue_unique(
                keys,
                new_id,
                payload,
                key,
                lane=lane,
                delay_ms=delay_ms,
                at_ms=at_ms,
                max_attempts=max_attempts,
                priority=priority,
            ),
            key.dedup_id,
        )

    async def enqueue_many(
        self,
        jobs: Iterable[bytes | NewJob],
        *,
        lane: LaneName | None = None,
        max_attempts: int | None = None,
        priority: int = 0,
    ) -> list[Enqueued | Duplicate]:
        """Enqueue jobs in pipelined, atomic batches of up to 1,000 jobs or 4 MiB.

        All jobs are validated before any is sent. For a sharded queue, each shard gets its own batches.

        Args:
            jobs: Payloads, which get new ids, or `NewJob` objects, which carry their own id and options.
            lane: The lane for jobs given as payloads.
            max_attempts: The maximum number of attempts for jobs given as payloads.
            priority: The priority of jobs given as payloads.

        Returns:
            One verdict per job, in order.

        Raises:
            PartialEnqueueError: A batch failed, but some jobs were or may have been enqueued. Pass its `remaining` jobs
                to this method to finish. If its `cause` is a `QueueFullError`, they exceed a backlog limit.
            QueueFullError: No job fits under the backlog limits.
        """
        items = list(jobs)
        if {*map(type, items)} == {bytes}:
            return await self._enqueue_payloads(cast("list[bytes]", items), lane, max_attempts, priority)
        minted = {index for index, item in enumerate(items) if not isinstance(item, NewJob)}
        ids = iter(await self.mint_many(len(minted)))
        new_jobs = [
            item if isinstance(item, NewJob) else NewJob(next(ids), item, max_attempts, lane, priority)
            for item in items
        ]
        check_sizes("payload", [job.payload for job in new_jobs], self._max_payload_bytes)
        verdicts = await self._enqueue_batches(await self._plan_batches(new_jobs), len(new_jobs), lambda: new_jobs)
        duplicates = [
            index for index, verdict in enumerate(verdicts) if index in minted and isinstance(verdict, Duplicate)
        ]
        return (
            await self._retry_collisions(verdicts, {index: new_jobs[index] for index in duplicates})
            if duplicates
            else verdicts
        )

    async def _enqueue_payloads(
        self, payloads: list[bytes], lane: LaneName | None, max_attempts: int | None, priority: int
    ) -> list[Enqueued | Duplicate]:
        """Fast path for jobs that differ only in their payload."""
        check_sizes("payload", payloads, self._max_payload_bytes)
        ids = await self.mint_many(len(payloads))
        keys = await self.keys_for(ids[0], lane)
        groups: dict[QueueKeys, Sequence[int]] = {keys: range(len(ids))}
        if lane is None:
            groups = (await self._layout()).group_jobs(ids, None)
        batches = [
            _Batch(
                positions,
                enqueue_uniform(
                    keys, _pick(ids, positions), batch, max_attempts=max_attempts, priority=priority, lane=lane
                ),
            )
            for keys, positions, batch in _split_groups(groups, payloads, len)
        ]
        verdicts = await self._enqueue_batches(
            batches,
            len(ids),
            lambda: [NewJob(*pair, max_attempts, lane, priority) for pair in zip(ids, payloads, strict=True)],
        )
        duplicates = [index for index, verdict in enumerate(verdicts) if type(verdict) is Duplicate]
        if not duplicates:
            return verdicts
        return await self._retry_collisions(
            verdicts, {index: NewJob(ids[index], payloads[index], max_attempts, lane, priority) for index in duplicates}
        )

    async def _layout_for(self, job_id: JobId, lane: LaneName | None) -> ShardLayout:
        """Return the layout. Reading it is part of an enqueue, so it is retried like one."""
        if (known := self._known_layout()) is not None:
            return known
        executor = cast("_RetryingExecutor", self._executor)  # A client with a directory belongs to a session.
        return await executor.retry(lambda: self._layout(lambda layout: layout.for_job(job_id, lane)))

    async def _plan_batches(self, jobs: Sequence[NewJob]) -> list[_Batch]:
        if not jobs:
            return []
        layout = await self._layout_for(jobs[0].job_id, jobs[0].lane)
        groups = layout.group_jobs([job.job_id for job in jobs], [job.lane for job in jobs])
        return [
            _Batch(positions, enqueue_many(keys, batch))
            for keys, positions, batch in _split_groups(groups, jobs, _payload_bytes)
        ]

    async def _enqueue_batches(
        self, batches: Sequence[_Batch], count: int, build_jobs: Callable[[], list[NewJob]]
    ) -> list[Enqueued | Duplicate]:
        """Run the batch calls. `build_jobs` is only called for events, or to describe what remains."""
        pipeline_size = max(PIPELINE_SIZE, self.declared_shards or 1)
        results = await self._run_until_failure([batch.call for batch in batches], pipeline_size=pipeline_size)
        verdicts: list[Enqueued | Duplicate | None] = [None] * count
        for (positions, _), result in zip(batches, results, strict=True):
            if isinstance(result, EchoMQError) and not isinstance(result, QueueFullError):
                continue
            found = result.verdicts if isinstance(result, QueueFullError) else result
            if isinstance(positions, range):
                verdicts[positions.start : positions.stop] = found
            else:
                for position, verdict in zip(positions, found, strict=True):
                    verdicts[position] = verdict
        if self.publishes_events:
            pairs = zip(verdicts, build_jobs(), strict=True)
            await self._publish_enqueued((verdict, job.payload, job.lane) for verdict, job in pairs if verdict)
        if (failure := select_batch_error(results)) is None:
            return cast("list[Enqueued | Duplicate]", verdicts)
        if not any(verdicts) and not failure.is_outcome_unknown:
            raise failure
        remaining = [job for job, verdict in zip(build_jobs(), verdicts, strict=True) if verdict is None]
        raise PartialEnqueueError(verdicts, remaining, failure) from failure

    async def _retry_collisions(
        self, verdicts: list[Enqueued | Duplicate], collisions: dict[int, NewJob]
    ) -> list[Enqueued | Duplicate]:
        """Enqueue the colliding jobs, keyed by index, under new ids and update their verdicts."""
        for _ in range(MAX_COLLISION_RETRIES):
            for index, job in collisions.items():
                collisions[index] = replace(job, job_id=await self._mint_after_collision(job.job_id))
            indexes, batches = list(collisions), await self._plan_batches(list(collisions.values()))
            for batch, retried in zip(batches, await self._run_all([batch.call for batch in batches]), strict=True):
                for position, verdict in zip(batch.positions, retried, strict=True):
                    verdicts[indexes[position]] = verdict
            if self.publishes_events:
                await self._publish_enqueued((verdicts[at], job.payload, job.lane) for at, job in collisions.items())
            collisions = {index: job for index, job in collisions.items() if isinstance(verdicts[index], Duplicate)}
            if not collisions:
                break
        return verdicts

    async def _enqueue_one(
        self,
        job_id: JobId | str | None,
        payload: bytes,
        lane: LaneName | None,
        build_call: Callable[[QueueKeys, JobId], Call[V]],
        dedup_id: str | None = None,
    ) -> V:
        new_id = await self.mint() if job_id is None else JobId.parse(job_id)
        verdict = await self._executor.run(build_call(await self.keys_for(new_id, lane, dedup_id), new_id))
        if job_id is None:
            verdict = await self._retry_collision(new_id, lane, build_call, verdict, dedup_id)
        if self.publishes_events:
            await self._publish_enqueued([(verdict, payload, lane)], dedup_id)
        return verdict

    async def _publish_enqueued(
        self,
        jobs: Iterable[tuple[Enqueued | Scheduled | Duplicate, bytes, LaneName | None]],
        dedup_id: str | None = None,
    ) -> None:
        try:
            layout = await self._layout()  # The enqueue has loaded it, so this rarely needs the server.
        except EchoMQError:
            return
        await publish_enqueued(
            self._executor,
            (
                (layout.only or layout.for_job(verdict.job_id, lane, dedup_id), verdict, payload, lane)
                for verdict, payload, lane in jobs
            ),
        )

    async def _retry_collision(
        self,
        job_id: JobId,
        lane: LaneName | None,
        build_call: Callable[[QueueKeys, JobId], Call[V]],
        verdict: V,
        dedup_id: str | None = None,
    ) -> V:
        """Retry under new ids for as long as the newly minted id already exists."""
        for _ in range(MAX_COLLISION_RETRIES):
            if not isinstance(verdict, Duplicate) or verdict.job_id != job_id:  # Another id is a unique key's holder.
                break
            job_id = await self._mint_after_collision(job_id)
            verdict = await self._executor.run(build_call(await self.keys_for(job_id, lane, dedup_id), job_id))
        return verdict

    async def _mint_after_collision(self, job_id: JobId) -> JobId:
        self._node_lease().report_collision(job_id)
        return await self.mint()

    async def _mint_with_lease(self, mint: Callable[[NodeIdLease], T]) -> T:
        lease = self._node_lease()
        for _ in range(_MAX_LEASE_ATTEMPTS):
            request = lease.prepare()
            if isinstance(request, LeaseRequest):
                await self._request_lease(lease, request)
            elif request is not None:
                await self._executor.wait(request)
            try:
                return mint(lease)
            except NodeLeaseExpiredError:  # The clock jumped, or another thread released the node id.
                continue
        raise NodeLeaseExpiredError

    async def _request_lease(self, lease: NodeIdLease, request: LeaseRequest) -> None:
        try:
            lease.accept(request, await self._executor.run(request.call))
        except LeaseUnreachableError:
            lease.proceed_unleased(request)
        except OutcomeUnknownError as error:
            # An orphaned lease just expires. The caller's job was certainly not sent.
            not_sent = DisconnectedError(f"Could not lease a node id, so the job was not sent: {error.reason}")
            lease.fail(request, not_sent)
            raise not_sent from error
        except BaseException as error:
            lease.fail(request, error)
            raise


def _enqueue_call(
    keys: QueueKeys, job_id: JobId, payload: bytes, lane: LaneName | None, max_attempts: int | None, priority: int
) -> Call[Enqueued | Duplicate]:
    if lane is None:
        return enqueue(keys, job_id, payload, max_attempts=max_attempts, priority=priority)
    return genqueue(keys, job_id, payload, lane=lane, max_attempts=max_attempts, priority=priority)


def _split_groups(
    groups: Mapping[QueueKeys, Sequence[int]], items: Sequence[T], size_of: Callable[[T], int]
) -> Iterator[tuple[QueueKeys, Sequence[int], Sequence[T]]]:
    """Split the items of each shard into batches. Yields the shard, the positions and the items of each batch."""
    for keys, positions in groups.items():
        start = 0
        for batch in split_batches(_pick(items, positions), size_of):
            yield keys, positions[start : start + len(batch)], batch
            start += len(batch)


def _pick(items: Sequence[T], positions: Sequence[int]) -> Sequence[T]:
    if isinstance(positions, range):
        return items[positions.start : positions.stop]
    return [items[position] for position in positions]


def _payload_bytes(job: NewJob) -> int:
    return len(job.payload)
