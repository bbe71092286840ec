"""Turn task messages into enqueue calls, and the server's replies into job handles.

`Task.enqueue` and `Task.enqueue_many` pass the producer a `Message` for each job: its serialized arguments and options.
A job then passes three stages: the middleware's `on_enqueue` hooks, which can *defer* it (hold it back, for example
until a database commit), the `around_send` hooks, and the write to the server. Without hooks, only the write happens. A
job's verdict is `Enqueued`, `Scheduled` or `Duplicate`.

The producer creates ("mints") job ids itself, so that sending a job again after a lost reply does not create a second
job. Rarely, two processes mint the same id. The server reports that *collision* as a `Duplicate` with the job's own id,
and the producer sends the job again under a new id. The duplicate of a unique job has the existing job's id instead.
A job whose id the caller has passed may be a *repeat*, so the server also checks whether that job has completed.

The `Protocol` classes below are implemented by features that the engine cannot import: transactions, queue settings,
and sharding, which splits one queue into several shards.
"""

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol, cast

from msgspec.structs import replace

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import DuplicateFollowUpError
from echomq.engine.producer.backpressure_aio import enqueue_many_with_wait, enqueue_with_wait
from echomq.engine.producer.bulk_aio import Destination, keys_of, plan_round_trips, run_round_trips
from echomq.engine.producer.minter_aio import MAX_COLLISION_RETRIES, AsyncMinter
from echomq.engine.session.retries import UnconfirmedLanes
from echomq.engine.session.runner_aio import AsyncCallRunner, AsyncSessionRunner, run_or_raise
from echomq.engine.session.session import SessionManager
from echomq.engine.tasks.context import CURRENT_JOB, LANE_SCOPE, current_lane
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.handle import HandleBackend, JobHandle
from echomq.engine.tasks.message import Message, build_job, can_inherit_lane, may_be_on_other_shard, with_options
from echomq.engine.tasks.middleware import MiddlewareStack, id_of
from echomq.engine.tasks.options.on_commit import Deferral
from echomq.errors import (
    EchoMQError,
    OutcomeUnknownError,
    PartialEnqueueError,
    PayloadTooLargeError,
    QueueFullError,
)
from echomq.protocol import Duplicate, Enqueued, NewJob, Scheduled, StoredState, UniqueRule
from echomq.protocol.enqueue.calls import enqueue_job
from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName, QueueKeys, split_pair
from echomq.protocol.notices.calls import take_notices
from echomq.protocol.notices.records import Subscription
from echomq.protocol.sizes import check_sizes

_Verdict = Enqueued | Scheduled | Duplicate

_Sent = tuple[QueueKeys, _Verdict, bytes, LaneName | None]  # A job's queue, verdict, payload and lane.
AsyncPublisher = Callable[[Iterable[_Sent]], Awaitable[None]]

# How often a producer asks the server again to record the discarded jobs of a queue, for `on_discard`.
_RESUBSCRIBE_S: Final = 60

_log: Final = logging.getLogger("echomq.middleware")


class AsyncDeferrer(Protocol):
    """Holds back the jobs that have to wait, for example for a commit."""

    async def mint_ids(self, count: int) -> list[JobId]:
        """Return new ids for jobs that may be deferred."""
        ...

    async def defer[R](
        self, messages: Sequence[Message[R]], originals: Sequence[Message[R] | None], deferral: Deferral | None
    ) -> list[JobHandle[R]] | None:
        """Take over the jobs and return their handles, or return None if the producer should send them now.

        The producer's `send` documents `messages` and `originals`.
        """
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


class AsyncRouter(Protocol):
    """Finds the keys for a queue name that is not cached in `Session.queue_keys`, such as that of a sharded queue."""

    async def find_destination(self, queue: str, first: NewJob) -> Destination:
        """Return where the jobs for this name go, or raise if none may be sent."""
        ...

    def declared_count(self, queue: str) -> int | None:
        """Return how many shards the queue has, or None if only the server knows."""
        ...

    def expected_keys(self, queue: str, job: NewJob) -> QueueKeys | None:
        """Return `JobHandle.routed_to` for a job that is sent later, without contacting the server."""
        ...

    async def list_keys(self, queue: str) -> Sequence[QueueKeys]:
        """Return the keys of every shard of the queue."""
        ...

    async def find_elsewhere(self, queue: str, targets: Mapping[JobId, QueueKeys]) -> Mapping[JobId, QueueKeys]:
        """Return the shards of those jobs that exist or have completed on another shard than their target."""
        ...


class AsyncJobWriter:
    """Writes serialized jobs, whose size the caller has checked. Every enqueue ends here."""

    def __init__(self, runner: AsyncCallRunner, minter: AsyncMinter, publish_enqueued: AsyncPublisher | None) -> None:
        self.minter = minter
        self._runner = runner
        self.publish_enqueued = publish_enqueued

    async def write(self, destination: Destination, job: NewJob, *, is_minted: bool) -> tuple[QueueKeys, _Verdict]:
        """Enqueue a job. If its id was just minted but already exists, retry under a new one."""
        retries = MAX_COLLISION_RETRIES if is_minted else 0
        while True:
            keys = destination if isinstance(destination, QueueKeys) else destination(job)
            verdict = await self._runner.run(enqueue_job(keys, job))
            if type(verdict) is not Duplicate or verdict.job_id != job.job_id or not retries:
                break  # A `Duplicate` with another id is no collision. It names the job that holds the unique key.
            job, retries = await self._replace_collided_id(job), retries - 1
        if self.publish_enqueued:
            await self.publish_enqueued([(keys, verdict, job.payload, job.lane)])
        return keys, verdict

    async def write_many(
        self, destination: Destination, jobs: Sequence[NewJob], minted: Container[int]
    ) -> list[_Verdict]:
        """Like `write`, for many jobs. `minted` has the positions of the jobs whose ids were just minted.

        Raises:
            PartialEnqueueError: Some jobs were or may have been enqueued. Its `results` are verdicts, and its
                `remaining` are `NewJob`s. If no job can have been enqueued, the original error is raised instead.
        """
        jobs = list(jobs)
        verdicts: list[_Verdict | None] = [None] * len(jobs)
        failure = await run_round_trips(
            self._runner, plan_round_trips(destination, jobs, range(len(jobs))), verdicts, jobs
        )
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
            failure = await run_round_trips(self._runner, plan_round_trips(destination, jobs, collided), verdicts, jobs)
        if self.publish_enqueued:
            events = [
                (keys_of(destination, job), verdict, job.payload, job.lane)
                for job, verdict in zip(jobs, verdicts, strict=True)
                if verdict is not None
            ]
            await self.publish_enqueued(events)
        if failure is None:
            return cast("list[_Verdict]", verdicts)
        if not any(verdicts) and not failure.is_outcome_unknown:
            raise failure
        remaining = [job for job, verdict in zip(jobs, verdicts, strict=True) if verdict is None]
        raise PartialEnqueueError(verdicts, remaining, failure) from failure

    async def _replace_collided_id(self, job: NewJob) -> NewJob:
        return replace(job, job_id=await self.minter.mint_after_collision(job.job_id))


class AsyncProducer(AsyncJobWriter):
    """Enqueues the messages of tasks.

    Args:
        sessions: Holds the current session.
        runner: Runs the calls.
        minter: Mints the ids.
        middleware: The application's middleware.
        backend: Serves the job handles.
        router: Finds the keys of queues.
        deferrer: Gets each job after `on_enqueue`, and may hold it back.
        declarer: Stores the settings of a queue before its first job.
        check_references: Raises for a task that cannot be enqueued by its name alone.
        publish_enqueued: Publishes the events of new jobs, if those are enabled.
        max_payload_bytes: The size limit of each payload.
    """

    _runner: AsyncSessionRunner

    def __init__(
        self,
        sessions: SessionManager,
        runner: AsyncSessionRunner,
        minter: AsyncMinter,
        middleware: MiddlewareStack,
        backend: HandleBackend,
        *,
        router: AsyncRouter,
        deferrer: AsyncDeferrer,
        declarer: AsyncQueueDeclarer,
        check_references: Callable[[Iterable[TaskDefinition]], Awaitable[None]],
        publish_enqueued: AsyncPublisher | None,
        max_payload_bytes: int,
    ) -> None:
        super().__init__(runner, minter, publish_enqueued)
        self.check_breaker = runner.check_breaker
        self._sessions = sessions
        self._router = router
        self._middleware = middleware
        self._backend = backend
        self._deferrer = deferrer
        self._declarer = declarer
        self._check_references = check_references
        self._max_payload_bytes = max_payload_bytes
        self._unconfirmed_lanes = UnconfirmedLanes()
        self._self_duplicating: set[str] = set()  # The tasks that `_check_follow_ups` has logged.

    def handle(self, definition: TaskDefinition, job_id: JobId) -> JobHandle[Any]:
        """Return a handle for an existing job, without contacting the server."""
        return JobHandle(job_id, definition, is_new=False, backend=self._backend)

    def inherit_lane[R](self, messages: Sequence[Message[R]]) -> Sequence[Message[R]]:
        """Put new jobs or workflow nodes in the lane of the job that is running the calling code, where allowed.

        This happens before the hooks run, and before any wait for a commit.
        """
        if (lane := current_lane()) is None:
            return messages
        return [
            with_options(message, lane=lane, inherits_lane=False) if self._inherits(message, lane) else message
            for message in messages
        ]

    def _inherits[R](self, message: Message[R], lane: str) -> bool:
        job_id, shards = message.options.job_id, self._router.declared_count(message.definition.queue)
        # An id is only unique within a shard, and the lane chooses the shard. If a given id took the lane of each
        # caller, callers in different lanes could create the job at the same moment.
        if job_id is not None and shards != 1 and self._unconfirmed_lanes.get(job_id) != lane:
            return False
        return can_inherit_lane(message, shards)

    def _remember_lane[R](self, message: Message[R], job_id: JobId) -> None:
        if (lane := message.options.lane) is not None and self._router.declared_count(message.definition.queue) != 1:
            self._unconfirmed_lanes.add(job_id, lane)

    async def enqueue[R](self, message: Message[R]) -> JobHandle[R]:
        """Enqueue or defer one job."""
        if CURRENT_JOB.get() is not None or LANE_SCOPE.get() is not None:
            [message] = self.inherit_lane([message])
        if self._middleware.has_producer_hooks or message.options.on_commit:
            return (await self._enqueue_with_hooks([message], is_bulk=False))[0]
        if message.options.unique is not None:
            await self._check_follow_ups([message])
        handle = await self._write_message(message)
        # Only tests set this hook, to run jobs in place of a worker.
        if hook := self._sessions.current.hook:
            await hook.aon_write(1)
        return handle

    async def enqueue_many[R](self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Enqueue or defer jobs after validating all of them, one queue after another.

        Raises:
            PartialEnqueueError: Some jobs were or may have been enqueued. Its `results` are handles and its `remaining`
                are messages.
        """
        if not messages:
            return []
        messages = self.inherit_lane(messages)
        if self._middleware.has_producer_hooks or any(message.options.on_commit for message in messages):
            return await self._enqueue_with_hooks(messages, is_bulk=True)
        await self._check_follow_ups(messages)
        handles = await self._write_messages(messages)
        if hook := self._sessions.current.hook:
            await hook.aon_write(len(handles))
        return handles

    async def _check_follow_ups[R](self, messages: Sequence[Message[R]]) -> None:
        """Raise `UsageError` for a delayed job that would be dropped as a duplicate of the job that enqueues it.

        A job without a delay may come from a signal of a model that the task has saved, so dropping that job is only
        logged. The server's verdict would come too late for a job that waits for a commit.
        """
        if (job := CURRENT_JOB.get()) is None:
            return
        for message in messages:
            task, options = message.definition, message.options
            if options.unique is None or (task.name, task.queue) != (job.task_name, job.queue):
                continue
            key, is_delayed = message.unique_key(), bool(options.delay_ms or options.at_ms)
            if key is None or (key.rule is not UniqueRule.FINISHED and not (is_delayed and key.period_ms)):
                continue
            if (not is_delayed and task.name in self._self_duplicating) or not await self._holds(job, key.dedup_id):
                continue
            problem = f"Task {task.name} is unique, so the job that it enqueues is a duplicate of the running job"
            cure = "To run again later, raise `Snooze(seconds)`. If a signal enqueues the job, skip that in this task."
            if is_delayed:
                raise DuplicateFollowUpError(f"{problem}. {cure}")
            self._self_duplicating.add(task.name)
            logging.getLogger("echomq.worker").warning("%s, and is dropped. %s", problem, cure)

    async def _holds(self, job: Any, dedup_id: str) -> bool:
        """Return whether an `ActiveJob`, or a job of a batch, has this unique key. False if the lookup fails."""
        from echomq.protocol.queries.calls import get_job  # noqa: PLC0415 - only workers need it
        from echomq.protocol.queries.records import StoredJob  # noqa: PLC0415

        names = split_pair(dedup_id)
        # A known key is read again, because a hook can enqueue after its job has ended.
        if job.unique_keys is None or not job.unique_keys.isdisjoint(names):
            held = []
            with suppress(EchoMQError):
                shards = await self._router.list_keys(job.queue)
                calls = [get_job(keys, each.job_id) for keys in shards for each in getattr(job, "jobs", [job])]
                rows = [row for row in await self._runner.run_all(calls) if isinstance(row, StoredJob)]
                held = [row.dedup_id for row in rows if row.dedup_id and row.state is StoredState.ACTIVE]
            job.unique_keys = frozenset(name for pair in held for name in split_pair(pair))
        return not job.unique_keys.isdisjoint(names)

    async def _enqueue_with_hooks[R](self, originals: Sequence[Message[R]], *, is_bulk: bool) -> list[JobHandle[R]]:
        """Give each job its id, run `on_enqueue`, and defer or send the jobs. An unsupported `on_commit` raises."""
        # Keep the messages for which the caller has chosen no id. Only those may get another id after a collision.
        unnamed = [message if message.options.job_id is None else None for message in originals]
        with self._middleware.minting(originals):
            ids = iter(await self._deferrer.mint_ids(len(unnamed) - unnamed.count(None)))
        messages, deferral = self._middleware.run_enqueue_hooks(
            [message if message.options.job_id else _with_new_id(message, next(ids)) for message in originals]
        )
        await self._check_follow_ups(messages)
        deferred = await self._deferrer.defer(messages, unnamed, deferral)
        if deferred and current_lane() is not None:
            for message in messages:
                self._remember_lane(message, id_of(message))
        return deferred or await self.send(messages, unnamed, is_bulk=is_bulk)

    async def send[R](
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
            originals: For each job, its message from before the hooks, with which it starts over if its id collides.
                None for a job whose id must not change.
            is_bulk: Whether even a single job fails with the errors of `enqueue_many`.
            retries: How often a job may start over with another id.
        """
        pairs = zip(messages, originals, strict=True)
        messages = [_for_retry(message, id_of(message)) if original is None else message for message, original in pairs]
        with self._middleware.run_send_hooks(messages) as (final, job_ids):
            handles = (
                await self._write_messages(final)
                if is_bulk or len(final) > 1
                else [await self._write_message(final[0])]
            )
            job_ids += [handle.job_id for handle in handles]
        for index, (message, original, handle) in enumerate(zip(messages, originals, handles, strict=True)):
            if not handle.is_new and handle.job_id == id_of(message) and original is not None and retries:
                # The minted id collided. The hooks have already seen that id, so run them again with a new id.
                # `on_discard` is not run for the old id, because that id belongs to another, live job.
                job_id = await self.minter.mint_after_collision(handle.job_id)
                again, _ = self._middleware.run_enqueue_hooks([_with_new_id(original, job_id)])
                [handles[index]] = await self.send(again, [original], retries=retries - 1)
        if self._middleware.subscription.discards:
            due_at, now = self._sessions.current.subscribed_until, SYSTEM_CLOCK.monotonic()
            queues = {queue for message in messages if due_at.get(queue := message.definition.queue, 0) <= now}
            due_at.update(dict.fromkeys(queues, now + _RESUBSCRIBE_S))
            await self.subscribe_to_discards(queues)
        if hook := self._sessions.current.hook:
            await hook.aon_write(len(handles))
        return handles

    async def subscribe_to_discards(self, queues: Iterable[str]) -> None:
        """Have the server record discarded jobs for `on_discard`, even before a worker starts. Only logs errors."""
        subscription = Subscription(discards=True)
        for queue in queues:
            try:
                # With `limit=0`, the call only renews the subscription, and leaves the records to the workers.
                calls = [take_notices(keys, subscription, limit=0) for keys in await self._router.list_keys(queue)]
                await run_or_raise(self._runner, calls)
            except EchoMQError as error:
                _log.debug("Queue %s: failed to subscribe to discarded jobs: %s", queue, error)

    async def _write_message[R](self, message: Message[R]) -> JobHandle[R]:
        session, queue = self._sessions.current, message.definition.queue
        # If an earlier enqueue has given up on the server, fail now rather than wait for each lookup's timeout.
        if session.breaker.failure is not None:
            await self.check_breaker()
        if message.definition.is_reference:
            await self._check_references([message.definition])
        if self._declarer.declared:
            await self._declarer.before_enqueue([message.definition.queue])
        options = message.options
        if options.wait_for_capacity_ms:
            # This calls the method again for each try, with `wait_for_capacity_ms` set to 0.
            return await enqueue_with_wait(self._write_message, message, self._runner.sleep)
        expires_at = None
        if options.expires_in_ms is not None:
            expires_at = message.expires_at(await self._runner.enqueue_time_ms())
        payload = message.payload(expires_at=expires_at)
        if len(payload) > self._max_payload_bytes:
            raise PayloadTooLargeError("payload", len(payload), self._max_payload_bytes)
        job_id = options.job_id or session.node_id_lease.try_mint() or await self.minter.mint()
        job = build_job(message, job_id, payload, expires_at)
        destination = session.queue_keys.get(queue) or await self._router.find_destination(queue, job)
        if options.job_id is not None and (found := await self._find_elsewhere(destination, [message], [job])):
            return found[0]
        try:
            keys, verdict = await self.write(destination, job, is_minted=options.job_id is None)
        except OutcomeUnknownError as error:
            self._remember_lane(message, JobId.parse(error.job_id or job_id))
            raise
        # For a sharded queue, `destination` is a function, and the handle remembers the shard that it has chosen.
        routed = None if keys is destination else keys
        return JobHandle(verdict.job_id, message.definition, type(verdict) is not Duplicate, self._backend, routed)

    async def _write_messages[R](self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        if self._sessions.current.breaker.failure is not None:
            await self.check_breaker()
        await self._check_references(message.definition for message in messages)
        await self._declarer.before_enqueue(message.definition.queue for message in messages)
        if any(message.options.wait_for_capacity_ms for message in messages):
            return await enqueue_many_with_wait(self._write_messages, messages, self._runner.sleep)
        new_jobs = await self._build_jobs(messages)
        by_queue: defaultdict[str, list[int]] = defaultdict(list)
        for index, message in enumerate(messages):
            by_queue[message.definition.queue].append(index)
        handles: list[JobHandle[R] | None] = [None] * len(messages)
        failure: EchoMQError | None = None
        for queue, positions in by_queue.items():
            jobs = [new_jobs[index] for index in positions]
            sent, jobs, error = await self._try_queue(queue, [messages[index] for index in positions], jobs)
            for index, handle, job in zip(positions, sent, jobs, strict=True):
                handles[index], new_jobs[index] = handle, job
            failure = error or failure
            if failure is not None and not isinstance(failure, QueueFullError):  # Other queues may have room.
                break
        if failure is None:
            return cast("list[JobHandle[R]]", handles)
        if not any(handles) and not failure.is_outcome_unknown:
            raise failure
        pairs = zip(messages, new_jobs, handles, strict=True)
        remaining = [_for_retry(message, job.job_id) for message, job, handle in pairs if handle is None]
        raise PartialEnqueueError(handles, remaining, failure) from failure

    async def _try_queue[R](
        self, queue: str, messages: Sequence[Message[R]], jobs: list[NewJob]
    ) -> tuple[list[JobHandle[R] | None], list[NewJob], EchoMQError | None]:
        """Send the jobs of one queue, and return any error instead of raising it.

        Returns:
            The handles, the jobs and the error, if any. A job without a verdict has None as its handle, and has the id
            under which it was last sent.
        """
        known, failure = self._sessions.current.queue_keys.get(queue), None
        verdicts: Sequence[_Verdict | None]
        try:
            destination = known or await self._router.find_destination(queue, jobs[0])
            found = await self._find_elsewhere(destination, messages, jobs)
        except EchoMQError as error:
            return [None] * len(jobs), jobs, error
        handles: list[JobHandle[R] | None] = [*map(found.get, range(len(jobs)))]
        unsent = [index for index in range(len(jobs)) if index not in found]
        minted = {place for place, index in enumerate(unsent) if messages[index].options.job_id is None}
        try:
            verdicts = await self.write_many(destination, [jobs[index] for index in unsent], minted)
        except PartialEnqueueError as error:
            verdicts, remaining, failure = error.results, iter(error.remaining), error.cause
            for index, verdict in zip(unsent, verdicts, strict=True):
                if verdict is None:
                    jobs[index] = next(remaining)
        except EchoMQError as error:
            return handles, jobs, error

        def to_handle(message: Message[R], job: NewJob, verdict: _Verdict | None) -> JobHandle[R] | None:
            if verdict is None:
                return None
            routed = None if isinstance(destination, QueueKeys) else destination(replace(job, job_id=verdict.job_id))
            return JobHandle(verdict.job_id, message.definition, type(verdict) is not Duplicate, self._backend, routed)

        for index, verdict in zip(unsent, verdicts, strict=True):
            handles[index] = to_handle(messages[index], jobs[index], verdict)
        return handles, jobs, failure

    async def _find_elsewhere[R](
        self, destination: Destination, messages: Sequence[Message[R]], jobs: Sequence[NewJob]
    ) -> dict[int, JobHandle[R]]:
        """Return handles, by position, for the repeats among the jobs of one queue that another shard knows."""
        if isinstance(destination, QueueKeys):
            return {}
        repeats = {index: jobs[index] for index, message in enumerate(messages) if may_be_on_other_shard(message)}
        if not repeats:
            return {}
        targets = {job.job_id: destination(job) for job in repeats.values()}
        found = await self._router.find_elsewhere(messages[0].definition.queue, targets)
        return {
            index: JobHandle(
                job.job_id, messages[index].definition, is_new=False, backend=self._backend, routed_to=keys
            )
            for index, job in repeats.items()
            if (keys := found.get(job.job_id)) is not None
        }

    async def _build_jobs[R](self, messages: Sequence[Message[R]]) -> list[NewJob]:
        has_expiry = any(message.options.expires_in_ms is not None for message in messages)
        now_ms = await self._runner.enqueue_time_ms() if has_expiry else 0
        payloads = [message.payload(expires_at=message.expires_at(now_ms)) for message in messages]
        check_sizes("payload", payloads, self._max_payload_bytes)
        missing_ids = sum(message.options.job_id is None for message in messages)
        minted = iter(await self.minter.mint_many(missing_ids))
        return [
            build_job(message, message.options.job_id or next(minted), payload, message.expires_at(now_ms))
            for message, payload in zip(messages, payloads, strict=True)
        ]


def _with_new_id[R](message: Message[R], job_id: JobId) -> Message[R]:
    return with_options(message, job_id=job_id, is_id_unused=True)


def _for_retry[R](message: Message[R], job_id: JobId) -> Message[R]:
    """Pin the id and the lane of a job that may have been sent, so that sending it again is idempotent."""
    if message.options.job_id is not None and not message.options.is_id_unused:
        return message
    return with_options(message, job_id=job_id, is_id_unused=False, inherits_lane=False)
