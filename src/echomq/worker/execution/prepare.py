"""Prepares a claimed job: loads earlier attempts, decodes the payload, checks expiry and isolates poison jobs."""

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import Awaitable, Callable
from threading import get_ident
from typing import Final, TypeVar

from echomq._utils.clock import RandomSource
from echomq.client._async.queue.jobs import AsyncJobs
from echomq.client._async.tasks.graphs import load_inputs
from echomq.client.server_clock import ServerClock
from echomq.errors import EXPIRED, DecodeError, EchoMQError, SignatureMismatchError, UnknownTaskError, ValidationError
from echomq.protocol import AttemptInfo, StoredJob, Updated
from echomq.protocol.ids import JobId
from echomq.tasks.definition import TaskKind
from echomq.tasks.retry import Backoff
from echomq.tasks.serialization.envelope import StepLink, peek_step, peek_task_name
from echomq.tasks.workflows.children import ChildWorkflows
from echomq.worker.attempt.outcome import (
    BuryAction,
    DeferAction,
    EndAttempt,
    ReleaseAction,
    action_for_cancellation,
    action_for_unknown_task,
)
from echomq.worker.execution.invoke import Invoker, Resolver
from echomq.worker.job import ActiveJob, EarlierAttempts, QueueResources
from echomq.worker.log import LOG, log_job_event

__all__ = ["JobPreparer", "PoisonJobGate"]

T = TypeVar("T")

_RETRY_DELAY_S: Final = 0.2
_GATE_TIMEOUT_S: Final = 1.0
"""How long a suspect waits for the gate in its slot before it is deferred."""
_GATE_BACKOFF: Final = Backoff(initial=0.5, maximum=120)
_MAX_GATE_DEFERRALS: Final = 12
"""After this many deferrals (about eight minutes) a suspect bypasses the gate, whose holder might run for days.

The `reap` transition protects suspects that have not started for the same number of attempts.
"""


class PoisonJobGate:
    """Runs suspected poison jobs one at a time, across all queues of a worker.

    A worker crash counts against every running job, and those jobs tend to be claimed together again. Jobs that one
    more crash would dead-letter therefore run one at a time, so the job that causes it cannot take the others along.

    Jobs in subprocesses cannot crash the worker, so they share the gate with each other. They still die with the
    worker, so they do not share it with an in-process job.
    """

    def __init__(self) -> None:
        self._holders: dict[ActiveJob, bool] = {}  # Maps each job to whether it runs in a subprocess.
        self._acquired_at = 0.0
        self._released = asyncio.Event()

    async def acquire(self, job: ActiveJob, *, in_subprocess: bool) -> bool:
        """Wait briefly for the gate and return whether it was acquired."""
        loop = asyncio.get_running_loop()
        if not self._is_available(in_subprocess=in_subprocess):
            if loop.time() - self._acquired_at >= _GATE_TIMEOUT_S:
                return False  # The holder is a long job, so waiting would only waste a slot.
            try:
                async with asyncio.timeout(_GATE_TIMEOUT_S):
                    while not self._is_available(in_subprocess=in_subprocess):
                        await self._released.wait()
            except TimeoutError:
                return False
        self._holders[job] = in_subprocess
        self._acquired_at = loop.time()
        return True

    def release(self, job: ActiveJob) -> None:
        """Release the gate if the job holds it."""
        if self._holders.pop(job, None) is not None:
            self._released.set()
            self._released = asyncio.Event()

    def _is_available(self, *, in_subprocess: bool) -> bool:
        return not self._holders or (in_subprocess and all(self._holders.values()))


class JobPreparer:
    """Performs the steps between claiming a job and calling its handler, for one queue."""

    def __init__(
        self,
        resolver: Resolver,
        queue: QueueResources,
        server_clock: ServerClock,
        gate: PoisonJobGate,
        rng: RandomSource,
    ) -> None:
        self._resolver = resolver
        self._jobs = queue.jobs
        self._workflows = queue.workflows
        self._server_clock = server_clock
        self._gate = gate
        self._rng = rng
        self._info_loader = _AttemptInfoLoader(queue.jobs)

    def try_prepare(self, job: ActiveJob) -> Invoker | None:
        """Like `prepare`, but return None if the job needs a request to the server. Most first attempts need none."""
        job.step = step = job.step or peek_step(job.payload)
        if job.token != 1 or (step is not None and step.inputs):
            return None
        job.thread_id = get_ident()
        try:
            invoker = self._resolver.resolve(job)
        except (UnknownTaskError, DecodeError) as error:
            raise self._reject(job, error, None) from None
        finally:
            job.thread_id = 0
        if job.is_prefetched and job.max_attempts == 1:
            return None
        if job.request is not None and job.request.envelope.expires_in_ms is not None:
            return None
        if job.request is not None and (expires_at_ms := job.request.envelope.expires_at) is not None:
            if (now_ms := self._server_clock.cached_ms()) is None:
                return None
            _check_expiry(job, expires_at_ms - now_ms)
        return invoker

    async def prepare(self, job: ActiveJob) -> Invoker:
        """Fill in the job's fields and return its invoker.

        The caller must release the poison job gate when the job finishes.

        Raises:
            EndAttempt: The handler must not run.
        """
        if (invoker := self.try_prepare(job)) is not None:
            return invoker
        info = None if job.token == 1 else await self._load_attempt_info(job)
        if job.is_prefetched and info is not None and not info.expired_attempt:
            await self._mark_started(job)  # Only a first attempt may crash a worker without being counted.
        try:
            if job.step is not None:
                await self._bind_inputs(job, job.step)
            invoker = self._resolver.resolve(job)
        except (UnknownTaskError, DecodeError) as error:
            raise self._reject(job, error, info) from None
        if not _may_have_run(job, info) and (expires_at_ms := await self._load_expiry(job)) is not None:
            if (now_ms := self._server_clock.cached_ms()) is None:
                now_ms = await _retry(job, "read the server clock", self._server_clock.anow_ms)
            _check_expiry(job, expires_at_ms - now_ms)
        if info is not None and info.expired_attempt:
            await self._isolate_suspect(job, invoker, attempts_since_crash=job.token - info.expired_attempt)
        elif job.is_prefetched and job.max_attempts == job.token == 1:
            await self._mark_started(job)  # It must not run again after a crash.
        return invoker

    async def load_inherited(self, job: ActiveJob) -> None:
        """Fill in the fields of a job that another process claimed, as far as they are available.

        Raises:
            EndAttempt: The job was cancelled.
        """
        row = await _retry(job, "load the job", lambda: self._jobs.get_job(job.job_id))
        if isinstance(row, StoredJob):
            job.payload, job.lane = row.payload, row.lane
        await self._load_attempt_info(job)
        with contextlib.suppress(DecodeError, UnknownTaskError):  # The code has changed since it was claimed.
            if (step := peek_step(job.payload)) is not None:
                job.step = step
                await self._bind_inputs(job, step)
            self._resolver.resolve(job)

    def close(self) -> None:
        """Cancel requests that are still in flight."""
        self._info_loader.close()

    async def _load_attempt_info(self, job: ActiveJob) -> AttemptInfo | None:
        info = await _retry(job, "load earlier attempts", lambda: self._info_loader.load(job.job_id))
        if info is not None:
            if info.cancel_reason is not None:
                raise EndAttempt(action_for_cancellation(info.cancel_reason))
            job.earlier = EarlierAttempts(info.unstarted_claims, info.uncounted, info.crashes, info.failures or b"")
            job.max_attempts = info.max_attempts
            job.checkpoint_data = info.checkpoint
            if info.workflows:
                job.children = ChildWorkflows([*map(str, info.workflows)], is_revived=info.is_revived)
        return info

    async def _load_expiry(self, job: ActiveJob) -> int | None:
        """Return the job's start deadline. The jobs of a schedule share a payload, so theirs depends on the row."""
        if job.request is None:
            return None
        envelope = job.request.envelope
        if envelope.expires_in_ms is not None:
            row = await _retry(job, "load the tick", lambda: self._jobs.get_job(job.job_id))
            if isinstance(row, StoredJob) and row.tick_ms is not None:
                return row.tick_ms + envelope.expires_in_ms
        return envelope.expires_at

    async def _bind_inputs(self, job: ActiveJob, step: StepLink) -> None:
        """Put the results of earlier steps into the payload, so that it decodes like any other."""
        if not step.inputs or (payload := job.payload) is None:
            return
        try:
            workflows = self._workflows(step.queue, step.shard)
        except ValidationError as error:
            raise DecodeError(None, f"its workflow has an invalid queue: {error}") from None
        job.payload = await _retry(job, "load the inputs", lambda: load_inputs(workflows, payload, step))

    def _reject(self, job: ActiveJob, error: UnknownTaskError | DecodeError, info: AttemptInfo | None) -> EndAttempt:
        """Defer a job that another worker may be able to decode, and dead-letter any other."""
        job.task_name = peek_task_name(job.payload) or ""
        if not isinstance(error, UnknownTaskError | SignatureMismatchError):
            return EndAttempt(BuryAction(str(error)), error)
        log_job_event(logging.WARNING, "unknown_task", job, "Job cannot run on this worker: %s", error)
        count = 1 if info is None else info.unknown_deferrals + 1
        return EndAttempt(action_for_unknown_task(error, count, self._rng), error)

    async def _isolate_suspect(self, job: ActiveJob, invoker: Invoker, *, attempts_since_crash: int) -> None:
        """Gate a job that one more expired lease would dead-letter."""
        job.is_suspect = True
        is_gated = attempts_since_crash <= _MAX_GATE_DEFERRALS
        if is_gated and not await self._gate.acquire(job, in_subprocess=invoker.kind is TaskKind.PROCESS):
            message = "Job may have crashed a worker and must wait for another suspect to finish"
            log_job_event(logging.INFO, "isolated", job, message)
            raise EndAttempt(DeferAction(_GATE_BACKOFF.delay_ms(attempts_since_crash, self._rng)))
        # The server counts a suspect's last attempt only once it is marked as started.
        await self._mark_started(job)

    async def _mark_started(self, job: ActiveJob) -> None:
        verdict = await _retry(job, "record the start", lambda: self._jobs.consumer.mark_started(job.job_id, job.token))
        if not isinstance(verdict, Updated):
            raise EndAttempt(ReleaseAction())  # The server rejects this too, and the acker logs why.


class _AttemptInfoLoader:
    """Loads `AttemptInfo` with one request for all jobs that start in the same event loop iteration."""

    def __init__(self, jobs: AsyncJobs) -> None:
        self._jobs = jobs
        self._batch: dict[asyncio.Future[AttemptInfo | None], JobId] = {}
        self._requests: set[asyncio.Task[None]] = set()

    def load(self, job_id: JobId) -> asyncio.Future[AttemptInfo | None]:
        """Request a job's `AttemptInfo`. It is None for a missing or corrupt row, which the acknowledgement reports."""
        loop = asyncio.get_running_loop()
        if not self._batch:
            request = loop.create_task(self._send_batch(), context=contextvars.Context())
            self._requests.add(request)
            request.add_done_callback(self._requests.discard)
        future = loop.create_future()
        self._batch[future] = job_id
        return future

    def close(self) -> None:
        for request in self._requests:
            request.cancel()

    async def _send_batch(self) -> None:
        await asyncio.sleep(0)
        batch, self._batch = self._batch, {}
        try:
            verdicts = await self._jobs.get_attempt_info(list(batch.values()))
            for future, verdict in zip(batch, verdicts, strict=True):
                if not future.done():
                    future.set_result(verdict if isinstance(verdict, AttemptInfo) else None)
        except Exception as error:
            for future in batch:
                if not future.done():
                    future.set_exception(error)


async def _retry(job: ActiveJob, description: str, request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request until it succeeds or the job is interrupted, so that an outage does not fail the job."""
    while True:
        try:
            return await request()
        except DecodeError:
            raise
        except EchoMQError as error:
            LOG.debug("Queue %s: failed to %s for %r, retrying: %s", job.queue, description, job, error)
        await asyncio.sleep(_RETRY_DELAY_S)


def _check_expiry(job: ActiveJob, remaining_ms: int) -> None:
    remaining = remaining_ms / 1000
    if remaining <= 0:
        raise EndAttempt(BuryAction(f"{EXPIRED}: missed its start deadline by {abs(remaining):.3f}s"))
    job.start_deadline = asyncio.get_running_loop().time() + remaining


def _may_have_run(job: ActiveJob, info: AttemptInfo | None) -> bool:
    """Return whether an earlier attempt may have called the handler. Such a job no longer expires."""
    return job.attempt - 1 > (0 if info is None else info.unknown_deferrals)
