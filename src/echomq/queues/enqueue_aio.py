"""Minting job ids and enqueueing jobs."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from itertools import compress
from operator import methodcaller
from typing import Any, Final, NamedTuple, TypeVar, Unpack, cast

from msgspec.structs import replace

from echomq._utils.errors import NodeLeaseExpiredError, OutOfMemoryError
from echomq._utils.validation import check_number
from echomq.engine.session.node_lease import LeaseRequest, LeaseUnreachableError, NodeIdLease
from echomq.engine.session.runner_aio import AsyncCallRunner
from echomq.errors import DisconnectedError, EchoMQError, OutcomeUnknownError, PartialEnqueueError, QueueFullError
from echomq.protocol import Duplicate, Enqueued, NewJob, Scheduled, UniqueKey
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import enqueue_job, enqueue_many, select_jobs
from echomq.protocol.enqueue.records import JobOptions
from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName, QueueKeys
from echomq.protocol.notices.calls import take_notices
from echomq.protocol.notices.records import Subscription
from echomq.protocol.shards import ShardLayout, job_shard, placement
from echomq.protocol.sizes import (
    MAX_BATCH_SIZE,
    PIPELINE_SIZE,
    check_size,
    check_sizes,
    select_batch_error,
    split_batches,
)
from echomq.protocol.validation import check_due
from echomq.sharding.directory_aio import AsyncShardDirectory
from echomq.sharding.router_aio import AsyncQueueBase

T = TypeVar("T")
_Verdict = Enqueued | Scheduled | Duplicate
_Sent = tuple[QueueKeys, _Verdict, bytes, LaneName | None]  # A job's shard, verdict, payload and lane.

MAX_COLLISION_RETRIES: Final = 8
"""Retries for a newly minted id that already exists. Each uses another node id, so one is nearly always enough."""

_MAX_LEASE_ATTEMPTS: Final = 8


class _Part(NamedTuple):
    """One call of a bulk enqueue, and the positions of its jobs in the caller's list."""

    positions: Sequence[int]
    call: Call[Any]


class AsyncEnqueuer(AsyncQueueBase):
    """The base class of the jobs client. `node_lease` returns the node id lease of the current session."""

    def __init__(
        self,
        queue: str,
        runner: AsyncCallRunner,
        node_lease: Callable[[], NodeIdLease],
        *,
        max_payload_bytes: int,
        namespace: str | None = None,
        directory: AsyncShardDirectory | None = None,
        publish_enqueued: Callable[[Iterable[_Sent]], Awaitable[None]] | None = None,
    ) -> None:
        super().__init__(queue, runner, namespace=namespace, directory=directory)
        self._node_lease = node_lease
        self._max_payload_bytes = max_payload_bytes
        self.declared_shards = 1 if directory is None else directory.declared_count(queue)
        """The application's shard count for this queue, or None if it adopts the stored one."""
        self._publish_enqueued = publish_enqueued
        self.publishes_events = publish_enqueued is not None
        """Whether this client publishes an event for each job that it enqueues or cancels."""

    async def keys_for(
        self, job_id: JobId | str, lane: LaneName | None = None, unique: UniqueKey | None = None
    ) -> QueueKeys:
        """Return the keys of the shard that a job is enqueued on."""
        parsed = JobId.parse(job_id)
        layout = await self._layout_for(parsed, lane)
        return layout.only or layout.for_job(parsed, lane, unique)

    async def mint(self) -> JobId:
        """Return a new job id, leasing a node id from the server first if necessary.

        Ids are ascending within a process. Pass one to `enqueue` to make that call idempotent.
        """
        return self._node_lease().try_mint() or await self._mint_with_lease(lambda lease: lease.mint())

    def try_mint(self) -> JobId | None:
        """Like `mint`, but return None if that would need the server. Internal."""
        return self._node_lease().try_mint()

    async def mint_many(self, count: int) -> list[JobId]:
        """Return `count` ascending job ids. Faster than calling `mint` repeatedly. Internal."""
        check_number("count", count)
        ids: list[JobId] = []
        for start in range(0, count, MAX_BATCH_SIZE):
            ids += await self._mint_with_lease(methodcaller("mint_many", min(count - start, MAX_BATCH_SIZE)))
        return ids

    async def enqueue(
        self, payload: bytes, *, job_id: JobId | str | None = None, **options: Unpack[JobOptions]
    ) -> Enqueued | Duplicate:
        """Enqueue a job that is ready to run.

        Args:
            payload: The job's data.
            job_id: An id from `mint`, which makes the call idempotent until the job completes. Defaults to a new id.
            **options: `lane`, `max_attempts` and `priority`. See `echomq.protocol.NewJob`.

        Returns:
            `Enqueued`, or `Duplicate` if `job_id` already exists. The existing job is left unchanged.

        Raises:
            InvalidNameError: The lane name is invalid.
            PayloadTooLargeError: The payload exceeds `max_payload_bytes`.
            QueueFullError: The queue or lane is at its backlog limit.
        """
        job = NewJob(self._check_job(payload, job_id) or await self.mint(), payload, **options)
        return cast("Enqueued | Duplicate", await self.send(job, is_minted=job_id is None))

    async def enqueue_at(
        self, payload: bytes, *, at_ms: int, job_id: JobId | str | None = None, **options: Unpack[JobOptions]
    ) -> Scheduled | Duplicate:
        """Like `enqueue`, but schedule the job for `at_ms` in Unix milliseconds. A past time is due immediately."""
        check_due(delay_ms=None, at_ms=at_ms)
        job = NewJob(self._check_job(payload, job_id) or await self.mint(), payload, at_ms=at_ms, **options)
        return cast("Scheduled | Duplicate", await self.send(job, is_minted=job_id is None))

    async def enqueue_in(
        self, payload: bytes, *, delay_ms: int, job_id: JobId | str | None = None, **options: Unpack[JobOptions]
    ) -> Scheduled | Duplicate:
        """Like `enqueue`, but schedule the job `delay_ms` from now on the server clock."""
        check_due(delay_ms=delay_ms, at_ms=None)
        job = NewJob(self._check_job(payload, job_id) or await self.mint(), payload, delay_ms=delay_ms, **options)
        return cast("Scheduled | Duplicate", await self.send(job, is_minted=job_id is None))

    async def enqueue_unique(
        self,
        payload: bytes,
        key: UniqueKey,
        *,
        delay_ms: int | None = None,
        at_ms: int | None = None,
        job_id: JobId | str | None = None,
        **options: Unpack[JobOptions],
    ) -> Enqueued | Scheduled | Duplicate:
        """Like `enqueue`, `enqueue_in` or `enqueue_at`, unless another job holds `key`. `Duplicate` then names it."""
        new_id = self._check_job(payload, job_id) or await self.mint()
        job = NewJob(new_id, payload, delay_ms=delay_ms, at_ms=at_ms, unique=key, **options)
        return await self.send(job, is_minted=job_id is None)

    async def enqueue_many(
        self, jobs: Iterable[bytes | NewJob], **options: Unpack[JobOptions]
    ) -> list[Enqueued | Scheduled | Duplicate]:
        """Enqueue jobs in pipelined, atomic batches of up to 1,000 jobs or 4 MiB.

        All jobs are validated before any is sent. For a sharded queue, each shard gets its own batches. Scheduled and
        unique jobs follow the batches, pipelined as individual calls.

        Args:
            jobs: Payloads, which get new ids, or `NewJob` objects, which carry their own id and options.
            **options: The options of the jobs given as payloads, as for `enqueue`.

        Returns:
            One verdict per job, in order.

        Raises:
            PartialEnqueueError: A batch failed, but some jobs were or may have been enqueued. Pass its `remaining` jobs
                to this method to finish. If its `cause` is a `QueueFullError`, they exceed a backlog limit.
            QueueFullError: No job fits under the backlog limits.
        """
        items = list(jobs)
        payloads = [item.payload if isinstance(item, NewJob) else item for item in items]
        check_sizes("payload", payloads, self._max_payload_bytes)
        minted = {index for index, item in enumerate(items) if not isinstance(item, NewJob)}
        new_ids = iter(await self.mint_many(len(minted)))
        new_jobs = [item if isinstance(item, NewJob) else NewJob(next(new_ids), item, **options) for item in items]
        return await self.send_many(new_jobs, minted=minted)

    # Every enqueue, including those of tasks, ends in one of these two. Their callers check the payload sizes.

    async def send(self, job: NewJob, *, is_minted: bool) -> _Verdict:
        """Enqueue a job. If its id was just minted but already exists, retry under a new one. Internal."""
        retries = MAX_COLLISION_RETRIES if is_minted else 0
        while True:
            layout = self._known_layout() or await self._layout_for(job.job_id, job.lane)
            keys = layout.only or layout.route(job)
            verdict = await self._runner.run(enqueue_job(keys, job))
            if type(verdict) is not Duplicate or verdict.job_id != job.job_id or not retries:
                break  # A duplicate with another id is the holder of a unique key.
            job, retries = await self._replace_collided_id(job), retries - 1
        if self._publish_enqueued:
            await self._publish_enqueued([(keys, verdict, job.payload, job.lane)])
        return verdict

    async def send_many(self, jobs: Sequence[NewJob], *, minted: Container[int]) -> list[_Verdict]:
        """Like `send`, with the errors of `enqueue_many`. `minted` has the positions of the new ids. Internal."""
        if not jobs:
            return []
        layout = await self._layout_for(jobs[0].job_id, jobs[0].lane)
        jobs = list(jobs)
        verdicts: list[_Verdict | None] = [None] * len(jobs)
        failure = await self._run_round_trips(self._plan(layout, jobs, range(len(jobs))), verdicts, jobs)
        for _ in range(MAX_COLLISION_RETRIES):
            collided = [
                index
                for index, verdict in enumerate(verdicts)
                if type(verdict) is Duplicate and index in minted and verdict.job_id == jobs[index].job_id
            ]
            if failure is not None or not collided:
                break
            for index in collided:
                jobs[index], verdicts[index] = await self._replace_collided_id(jobs[index]), None
            failure = await self._run_round_trips(self._plan(layout, jobs, collided), verdicts, jobs)
        if self._publish_enqueued:
            events = [
                (layout.route(job), verdict, job.payload, job.lane)
                for job, verdict in zip(jobs, verdicts, strict=True)
                if verdict is not None
            ]
            await self._publish_enqueued(events)
        if failure is None:
            return cast("list[_Verdict]", verdicts)
        if not any(verdicts) and not failure.is_outcome_unknown:
            raise failure
        remaining = [job for job, verdict in zip(jobs, verdicts, strict=True) if verdict is None]
        raise PartialEnqueueError(verdicts, remaining, failure) from failure

    async def mint_after_collision(self, job_id: JobId) -> JobId:
        """Return an id from another node id, because this new one belongs to another process's job. Internal."""
        parsed = JobId.parse(job_id)
        self._node_lease().report_collision(parsed)
        return await self.mint()

    async def subscribe_to_notices(self, subscription: Subscription) -> None:
        """Have every shard keep the notices that workers pass to middleware, for a limited time. Internal."""
        await self._run_on_shards(lambda keys: take_notices(keys, subscription, limit=0))

    def _check_job(self, payload: bytes, job_id: JobId | str | None) -> JobId | None:
        """Validate the input before any I/O, and return the job's id unless minting it needs the server."""
        check_size("payload", payload, self._max_payload_bytes)
        return self.try_mint() if job_id is None else JobId.parse(job_id)

    async def _layout_for(self, job_id: JobId, lane: LaneName | None) -> ShardLayout:
        if (known := self._known_layout()) is not None:
            return known
        assert self._directory is not None
        return await self._directory.load_for_enqueue(self.queue, lambda layout: layout.for_job(job_id, lane))

    def _plan(self, layout: ShardLayout, jobs: Sequence[NewJob], positions: Sequence[int]) -> list[Sequence[_Part]]:
        """Validate the jobs at these positions, and return their calls grouped into round trips."""
        return [parts for stage in _split_stages(jobs, positions) for parts in self._plan_stage(layout, jobs, stage)]

    def _plan_stage(
        self, layout: ShardLayout, jobs: Sequence[NewJob], positions: Sequence[int]
    ) -> list[Sequence[_Part]]:
        batchable = [index for index in positions if jobs[index].is_batchable]
        members = [jobs[index] for index in batchable]
        lanes = None if layout.only else [placement(job) for job in members]
        groups = layout.group_jobs([job.job_id for job in members], lanes)
        batches = [
            _Part(batch, enqueue_many(keys, _pick(jobs, batch)))
            for keys, offsets in groups.items()
            for batch in split_batches(_pick(batchable, offsets), lambda index: len(jobs[index].payload))
        ]
        singles = [
            _Part([index], enqueue_job(layout.route(job), job))
            for index in sorted({*positions}.difference(batchable))
            for job in [replace(jobs[index], job_id=JobId.parse(jobs[index].job_id))]
        ]
        return [*self._pipeline(batches), *split_batches(singles, lambda part: len(jobs[part.positions[0]].payload))]

    def _pipeline(self, batches: Sequence[_Part]) -> list[Sequence[_Part]]:
        size = max(PIPELINE_SIZE, self.declared_shards or 1)
        return [batches[start : start + size] for start in range(0, len(batches), size)]

    async def _run_round_trips(
        self, round_trips: list[Sequence[_Part]], verdicts: list[_Verdict | None], jobs: Sequence[NewJob]
    ) -> EchoMQError | None:
        """Fill in the verdicts and return any error. Only a backlog limit lets the later round trips be sent."""
        failure = None
        rejected_keys: set[str] = set()
        for planned in round_trips:
            parts = _without_keys(planned, jobs, rejected_keys) if rejected_keys else planned
            if not parts:
                continue
            results = await self._run_until_failure([part.call for part in parts], pipeline_size=len(parts))
            for (positions, call), result in zip(parts, results, strict=True):
                if not isinstance(result, EchoMQError):
                    _fill(verdicts, positions, result if call.transition.more_args else [result])
                elif isinstance(result, QueueFullError) and result.verdicts:
                    _fill(verdicts, positions, result.verdicts)
            failure = select_batch_error([failure, *results])
            if isinstance(failure, QueueFullError):
                rejected = [jobs[index] for part in parts for index in part.positions if verdicts[index] is None]
                rejected_keys.update(job.order_key for job in rejected if job.order_key)
            elif failure is not None:
                break
        return failure

    async def _replace_collided_id(self, job: NewJob) -> NewJob:
        return replace(job, job_id=await self.mint_after_collision(job.job_id))

    async def _mint_with_lease(self, mint: Callable[[NodeIdLease], T]) -> T:
        lease = self._node_lease()
        for _ in range(_MAX_LEASE_ATTEMPTS):
            request = lease.prepare()
            if isinstance(request, LeaseRequest):
                await self._request_lease(lease, request)
            elif request is not None:
                await self._runner.wait(request)
            try:
                return mint(lease)
            except NodeLeaseExpiredError:  # The clock jumped, or another thread released the node id.
                continue
        raise NodeLeaseExpiredError

    async def _request_lease(self, lease: NodeIdLease, request: LeaseRequest) -> None:
        try:
            lease.accept(request, await self._runner.run(request.call))
        except (LeaseUnreachableError, OutOfMemoryError):  # The enqueue itself tries to make room.
            lease.proceed_unleased(request)
        except OutcomeUnknownError as error:
            # An orphaned lease just expires. The caller's job was certainly not sent.
            not_sent = DisconnectedError(f"Could not lease a node id, so the job was not sent: {error.reason}")
            lease.fail(request, not_sent)
            raise not_sent from error
        except BaseException as error:
            lease.fail(request, error)
            raise


def shard_of(jobs: AsyncEnqueuer, job: NewJob, job_id: JobId) -> int | None:
    """Return the shard for the handle of `job` under this id, or None unless the application shards the queue."""
    count = jobs.declared_shards or 1
    return None if count == 1 else job_shard(job_id, placement(job), count, job.unique)


def _split_stages(jobs: Sequence[NewJob], positions: Sequence[int]) -> Iterator[Sequence[int]]:
    """Split jobs into stages, to be sent one after another, in which all jobs of an order key are in a single call.

    Any call of a pipeline can be rejected or resent while the next one succeeds. A batch is atomic, and once it has
    rejected a job, it rejects the rest of that lane.
    """
    if not any(jobs[index].order_key for index in positions):
        yield positions
        return
    for batch in split_batches(positions, lambda index: len(jobs[index].payload)):
        stages = defaultdict[int, list[int]](list)
        latest: dict[str, tuple[int, NewJob]] = {}
        for index in batch:
            job, stage = jobs[index], 0
            if (key := job.order_key) is not None:
                if key in latest:
                    stage, previous = latest[key]
                    if not (previous.is_batchable and job.is_batchable and previous.lane == job.lane):
                        stage += 1
                latest[key] = stage, job
            stages[stage].append(index)
        yield from stages.values()


def _without_keys(parts: Sequence[_Part], jobs: Sequence[NewJob], order_keys: Container[str]) -> list[_Part]:
    """Leave out the jobs that would overtake a rejected one."""
    remaining = []
    for positions, call in parts:
        selected = [jobs[index].order_key not in order_keys for index in positions]
        if any(selected):
            remaining.append(_Part([*compress(positions, selected)], select_jobs(call, selected)))
    return remaining


def _pick(items: Sequence[T], positions: Sequence[int]) -> Sequence[T]:
    return [items[position] for position in positions]


def _fill(items: list[T], positions: Sequence[int], values: Sequence[T]) -> None:
    for position, value in zip(positions, values, strict=True):
        items[position] = value
