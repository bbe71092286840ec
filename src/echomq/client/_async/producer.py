"""The sending of the messages of tasks: the jobs that `Task.enqueue` and its kin make, for asyncio.

A message says what, where and when; this says with which of the calls of `echomq.client._async.jobs`, and makes a handle of the
answer.

`blocking_sends.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

from msgspec.structs import replace

from echomq.client._async.base import AsyncCallExecutor
from echomq.client._async.jobs import AsyncJobs
from echomq.errors import EchoMQError, PartialEnqueueError
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.limits import check_sizes, is_outcome_unknown, select_batch_error, split_batches
from echomq.protocol.records import Duplicate, Enqueued, NewJob, Scheduled
from echomq.protocol.transitions.enqueue import enqueue_at, enqueue_in
from echomq.tasks import HandleBackend, JobHandle, Message, ResolvedOptions, TaskDefinition

__all__ = ["AsyncProducer"]

R = TypeVar("R")
Admitted = Enqueued | Scheduled | Duplicate
Later = tuple[int, Call[Scheduled | Duplicate], int]
"""A job that is to wait for its time: its place among the messages, its call and the bytes of its payload."""


class AsyncProducer:
    """What sends messages.

    `jobs_of` gives the jobs of a queue, `server_ms` the time on the server's clock; `follower` is who asks for handles.
    """

    def __init__(
        self,
        jobs_of: Callable[[str], AsyncJobs],
        runner: AsyncCallExecutor,
        server_ms: Callable[[], Awaitable[int]],
        follower: HandleBackend,
        *,
        max_payload_bytes: int,
    ) -> None:
        self._jobs_of = jobs_of
        self._runner = runner
        self._server_ms = server_ms
        self._follower = follower
        self._max_payload_bytes = max_payload_bytes
        self._by_queue: dict[str, AsyncJobs] = {}

    async def enqueue(self, message: Message[R]) -> JobHandle[R]:
        """Enqueue one job. Raises what `AsyncJobs.enqueue` raises."""
        how = message.options
        expires_at = None
        if how.expires_in_ms is not None:
            expires_at = message.expires_at(await self._server_ms())
        payload = message.payload(expires_at=expires_at)
        queue = message.definition.queue
        jobs = self._by_queue.get(queue) or self._jobs(queue)
        answer: Admitted
        if how.delay_ms is not None:
            answer = await jobs.enqueue_in(
                payload, delay_ms=how.delay_ms, lane=how.lane, job_id=how.job_id, max_attempts=how.max_attempts
            )
        elif how.at_ms is not None:
            answer = await jobs.enqueue_at(
                payload, at_ms=how.at_ms, lane=how.lane, job_id=how.job_id, max_attempts=how.max_attempts
            )
        else:
            answer = await jobs.enqueue(payload, lane=how.lane, job_id=how.job_id, max_attempts=how.max_attempts)
        return JobHandle(answer.job_id, message.definition, type(answer) is not Duplicate, self._follower)

    async def enqueue_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Enqueue jobs of one queue; those for later go out a thousand in a round trip, each a step of its own.

        All are checked before the first is sent. When a step fails and no job was enqueued its exception is raised;
        when some were, or may have been, `PartialEnqueueError`: its `answers` are handles, and its `rest` are messages.
        """
        if not messages:
            return []
        jobs = self._jobs(messages[0].definition.queue)
        is_limited = any(message.options.expires_in_ms is not None for message in messages)
        now_ms = await self._server_ms() if is_limited else 0
        payloads = [message.payload(expires_at=message.expires_at(now_ms)) for message in messages]
        check_sizes("payload", payloads, self._max_payload_bytes)
        minted = iter(await jobs.mint_many(sum(message.options.job_id is None for message in messages)))
        ids = [message.options.job_id or next(minted) for message in messages]
        ready: dict[int, NewJob] = {}
        later: list[Later] = []
        for at, (message, payload) in enumerate(zip(messages, payloads, strict=True)):
            how = message.options
            if how.delay_ms is None and how.at_ms is None:
                ready[at] = NewJob(ids[at], payload, how.max_attempts, how.lane)
            else:
                later.append((at, _later(jobs, message, ids[at], payload), len(payload)))
        answers: dict[int, Admitted] = {}
        try:
            answers.update(zip(ready, await jobs.enqueue_many(ready.values()), strict=True))
            for some in split_batches(later, _payload_bytes):
                await self._schedule(some, answers)
        except EchoMQError as error:
            failure = error
            if isinstance(error, PartialEnqueueError):
                failure = error.cause
                answers = {at: answer for at, answer in zip(ready, error.results, strict=True) if answer is not None}
            elif not answers and not is_outcome_unknown(error):
                raise
            raise self._not_all(messages, ids, answers, failure) from failure
        handles = [self._handle(message, answers[at]) for at, message in enumerate(messages)]
        for at, message in enumerate(messages):
            if not handles[at].is_new and message.options.job_id is None:
                handles[at] = await self.enqueue(message)  # its fresh id was minted twice: it gets another
        return handles

    async def enqueue_uniform(
        self, definition: TaskDefinition, arguments: Sequence[bytes], how: ResolvedOptions
    ) -> list[JobHandle[Any]]:
        """Enqueue jobs of one task that differ in their arguments only, and are sent in a plain way."""
        jobs = self._jobs(definition.queue)
        payloads = definition.writer.write_batch(arguments)
        try:
            answers = await jobs.enqueue_many(payloads, lane=how.lane, max_attempts=how.max_attempts)
        except PartialEnqueueError as error:
            rest = iter(error.remaining)
            ids = [next(rest).job_id if answer is None else answer.job_id for answer in error.results]
            messages = [Message[Any](definition, each, how) for each in arguments]
            known = {at: answer for at, answer in enumerate(error.results) if answer is not None}
            raise self._not_all(messages, ids, known, error.cause) from error.cause
        follower = self._follower
        return [JobHandle(answer.job_id, definition, type(answer) is Enqueued, follower) for answer in answers]

    async def _schedule(self, some: Sequence[Later], answers: dict[int, Admitted]) -> None:
        """Enqueue jobs for later and note the answers. Raises what befell one of them when all are noted."""
        told = await self._runner.run_all([call for _, call, _ in some])
        for (at, _, _), answer in zip(some, told, strict=True):
            if not isinstance(answer, EchoMQError):
                answers[at] = answer
        if (failure := select_batch_error(told)) is not None:
            raise failure

    def _not_all(
        self, messages: Sequence[Message[R]], ids: Sequence[JobId], answers: dict[int, Admitted], failure: EchoMQError
    ) -> PartialEnqueueError:
        handles = [self._handle(one, answers[at]) if at in answers else None for at, one in enumerate(messages)]
        rest: list[Message[R]] = [
            Message(one.definition, one.arguments, replace(one.options, job_id=ids[at]))
            for at, one in enumerate(messages)
            if at not in answers
        ]
        return PartialEnqueueError(handles, rest, failure)

    def _handle(self, message: Message[R], answer: Admitted) -> JobHandle[R]:
        return JobHandle(answer.job_id, message.definition, not isinstance(answer, Duplicate), self._follower)

    def _jobs(self, queue: str) -> AsyncJobs:
        jobs = self._by_queue.get(queue)
        if jobs is None:
            jobs = self._by_queue[queue] = self._jobs_of(queue)
        return jobs


def _later(jobs: AsyncJobs, message: Message[R], job: JobId, payload: bytes) -> Call[Scheduled | Duplicate]:
    how = message.options
    if how.at_ms is not None:
        return enqueue_at(jobs.keys, job, payload, at_ms=how.at_ms, lane=how.lane, max_attempts=how.max_attempts)
    return enqueue_in(jobs.keys, job, payload, delay_ms=how.delay_ms or 0, lane=how.lane, max_attempts=how.max_attempts)


def _payload_bytes(later: Later) -> int:
    return later[2]
