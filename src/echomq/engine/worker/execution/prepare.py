"""Prepares a claimed job: loads earlier attempts, decodes the payload, and checks expiry and limits.

The executor calls `try_prepare` first, which handles most first attempts without waiting. Any other job goes through
`prepare`. Both return the *invoker* that calls the task's function, or raise `EndAttempt` with what to tell the server
instead, such as to *release* the job (requeue it without using an attempt), defer it or dead-letter it.

A job's token counts its claims, so 1 means the first. A claim is *provisional* until the worker reports the job's
start: if the lease expires before that, the job loses no attempt. Most first attempts skip that report to save a round
trip.

An *attachment* is the state that a feature, such as a workflow or a limit, adds to a job. It can complete the payload
or refuse the start. *Callbacks* are application code that runs during decoding, such as a validator. A job with
callbacks is decoded in a thread, so that it cannot block the event loop.

On a job's first claim, large arguments are decoded *late*: by the task process, thread or asyncio task that calls the
function. Only the running jobs then keep such objects in memory, where the garbage collector has to scan them. If the
arguments turn out to be invalid, the job is released as unstarted, and its next claim decodes and rejects it here.

A *suspect* is a job that may have crashed a worker, and has to run alone (`isolation.py`).
"""

import asyncio
import contextlib
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from functools import partial
from threading import get_ident
from typing import Final

from msgspec import Raw

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import CorruptKeyError, MissingKeyError, SignatureMismatchError
from echomq._utils.log_throttle import LogThrottle
from echomq.engine.tasks.defer_reasons import DeferCause, DeferReason
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.registry import TaskRequest
from echomq.engine.tasks.retry import Backoff
from echomq.engine.worker.attempt.expiry import StartDeadline
from echomq.engine.worker.attempt.outcome import (
    BuryAction,
    DeferAction,
    EndAttempt,
    ReleaseAction,
    action_for_cancellation,
    action_for_unknown_task,
    describe_timeout,
)
from echomq.engine.worker.coalescing import CoalescedRequest
from echomq.engine.worker.execution.actions import ActionChooser
from echomq.engine.worker.execution.allocator import Allocator
from echomq.engine.worker.execution.features import AttemptFeatures, WorkerResources
from echomq.engine.worker.execution.hooks import CallbackRunner
from echomq.engine.worker.execution.invoke import Invoker
from echomq.engine.worker.job import ActiveJob, EarlierAttempts, Tick
from echomq.engine.worker.job_table import RecordState
from echomq.engine.worker.queue_resources import QueueResources
from echomq.engine.worker.telemetry.log import LOG, log_job_event
from echomq.engine.worker.tracebacks import format_thread_stack
from echomq.errors import DecodeError, EchoMQError, JobTimeoutError, UnknownTaskError
from echomq.protocol.attempt.calls import mark_started
from echomq.protocol.attempt.records import AttemptInfo
from echomq.protocol.ids import JobId
from echomq.protocol.limits.calls import reserve_start
from echomq.protocol.queries.calls import get_job
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.schedules.calls import get_schedule
from echomq.protocol.schedules.records import StoredSchedule
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.timing.triggers import Cron
from echomq.serialization.encryption import check_decrypted
from echomq.serialization.envelope import (
    Envelope,
    OpenedPayload,
    decrypt_payload,
    find_undecrypted,
    is_unauthenticated,
    peek_envelope,
    peek_node_link,
    peek_task_name,
)
from echomq.serialization.history import add_lost_attempts

_RUNNING, _WAITING = RecordState.RUNNING, RecordState.WAITING  # A global is faster to look up than a member.
_RETRY_DELAY_S: Final = 0.2
_CORRUPTION_LOGS: Final = defaultdict[str, LogThrottle](partial(LogThrottle, initial=10, maximum=600))
"""Limits each queue's messages about jobs that wait for a corrupt key's repair. The intervals are in seconds."""
_MIN_LATE_BYTES: Final = 4096
"""Smaller arguments are cheap to decode, which rejects an invalid job without a second claim."""
_SLOW_DECODE_S: Final = 0.1
_MAX_ORDER_WAIT_S: Final = 1.0
"""How long a decoded job waits for an earlier job of its task to be decoded. That job's validator may hang."""
_MAX_START_DELAY_S: Final = 0.05
"""A claim counts against the rate limits. A job that starts more than this long after its claim is counted again.

Prefetched jobs normally start well within this time.
"""
_UNLIMITED_TTL_S: Final = 10
"""How long to rely on a reply that the queue has no rate limit. Asking for each late job would delay the next jobs."""
_SUSPECT_BACKOFF: Final = Backoff(initial=0.5, maximum=120)
_MAX_UNSTARTED_CLAIMS: Final = 10
"""After this many unexplained claims without a start, decoding the job may be what crashes its workers."""


class _NeedsThreadError(Exception):
    """The arguments cannot be decoded on the event loop. Its `args` are the job's task name and timeout."""


class JobPreparer:
    """Performs the steps between claiming a job and calling its handler, for one queue."""

    def __init__(
        self,
        resources: WorkerResources,
        queue: QueueResources,
        features: AttemptFeatures,
        actions: ActionChooser,
        callbacks: CallbackRunner,
        allocator: Allocator,
    ) -> None:
        self._actions = actions
        self._callbacks = callbacks
        self._resources = resources
        self._resolver = resources.resolver
        self._queue = queue
        self._features = features
        self._allocator = allocator
        self._fetch = queue.fetch
        self._keyring = queue.keyring
        self._server_clock = resources.server_clock
        self._options = resources.options
        self._isolation = resources.isolation
        self._rng = resources.rng
        self._info_loader = _AttemptInfoLoader(queue)
        self._start_reporter = _StartReporter(queue, self._options.max_attempts)
        self._unlimited_until = 0.0
        self._last_decodes: dict[str, asyncio.Future[None]] = {}

    def try_prepare(self, job: ActiveJob) -> Invoker | None:
        """Like `prepare`, but return None if the job has to wait for something, such as a request or a thread."""
        if self._keyring.key_ids and job.ciphertext is None and (stored := job.payload):
            job.payload = decrypt_payload(self._keyring, stored, job.job_id.encode())
            job.ciphertext = job.payload, stored
        opened = peek_envelope(job.payload)
        if not job.attachments and opened is not None and (link := opened[0].workflow) is not None:
            self._features.attach_workflow_node(job, link)
        if job.token != 1 or job.job_id in self._queue.lost_handlers or (job.attachments and _delays_start(job)):
            return None
        may_decode_late = opened is not None and len(opened[0].args) >= _MIN_LATE_BYTES and not job.attachments
        invoker = self._decode_on_loop(job, None, opened, may_decode_late=may_decode_late)
        if job.request is None:
            return invoker
        envelope = job.request.envelope
        # The first two cases need a request (see `_load_tick`). Decoding may also have added an attachment for a limit.
        if envelope.scheduled or envelope.expires_in_ms is not None or (job.attachments and _delays_start(job)):
            return None
        if envelope.expires_at is not None:
            if (now_ms := self._server_clock.cached_ms()) is None:
                return None
            self._set_deadline(job, envelope.expires_at - now_ms, None)
        return invoker

    async def prepare(self, job: ActiveJob, on_slow_decode: Callable[[ActiveJob], None] = lambda _: None) -> Invoker:
        """Fill in the job's fields and return its invoker.

        The caller must call `report_start` if `must_report_start`, and release the isolation when the job finishes.
        `on_slow_decode` is called if the job's callbacks keep it from starting soon.

        Raises:
            EndAttempt: The handler must not run.
        """
        if (invoker := self.try_prepare(job)) is not None:
            return invoker
        await self._wait_for_lost_handler(job)
        info = None if job.token == 1 else await self._load_attempt_info(job)
        # If decoding may be what crashes the workers, run alone from here on, and report the start so that a crash
        # counts.
        if info is not None and self._may_crash_while_decoding(job, info):
            await self._isolate(job, info)
            await self._mark_started(job)
        for attachment in job.attachments:
            try:
                self._check_authentic(job)
                await attachment.before_decode(job)
            except DecodeError as error:
                raise self._reject(job, error, info) from None
        invoker = self._decode_on_loop(job, info) or await self._decode_in_thread(job, info, on_slow_decode)
        for attachment in job.attachments:
            await attachment.after_decode(job)
        expires_at_ms = await self._load_tick(job)
        if expires_at_ms is not None and (info is None or info.can_expire):
            now_ms = self._server_clock.cached_ms() or await retry_request(
                job, "read the server clock", self._server_clock.anow_ms
            )
            self._set_deadline(job, expires_at_ms - now_ms, info)
        is_suspect = info is not None and self._is_suspect(job, info)
        admit = partial(self._admit, may_have_run=_may_have_run(job, info))
        # A `def` job may still have to wait for a process. Jobs that got their permits one by one would then start
        # together, and a job that is released would have wasted its permit.
        may_wait = not (invoker.is_async or is_suspect or job.request is None or job.request.definition.batch)
        if may_wait and any(attachment.takes_permit for attachment in job.attachments):
            job.admit = admit
        else:
            await admit(job)
        if info is not None and is_suspect:
            await self._isolate(job, info)
        return invoker

    @staticmethod
    async def _admit(job: ActiveJob, *, may_have_run: bool) -> None:
        job.admit = None
        for attachment in job.attachments:
            await attachment.before_start(job, may_have_run=may_have_run)
        # The worker's `max_jobs` has not counted this job yet, because an attachment could have refused it.
        if job.take_from_limit is not None and not job.take_from_limit(1):
            raise EndAttempt(ReleaseAction())

    def _set_deadline(self, job: ActiveJob, remaining_ms: int, info: AttemptInfo | None) -> None:
        """Set the time by which the job must start, and raise `EndAttempt` if that time has passed.

        The job may still have to wait after this, so `ActiveJob.start` checks the deadline again.
        """
        clock, last_error = self._server_clock.local, None if info is None else _last_error(info)
        at_ms = clock.monotonic_ms() + remaining_ms
        job.start_deadline = StartDeadline(clock, at_ms, last_error, has_run=job.attempt > 1)
        job.start_deadline.check()

    async def _wait_for_lost_handler(self, job: ActiveJob) -> None:
        """Wait if this worker is still running an attempt of the job that has lost its lease."""
        if (exited := self._queue.lost_handlers.get(job.job_id)) is not None:
            LOG.info("Queue %s: %r waits for the job's earlier run in this worker to stop", job.queue, job)
            await exited.wait()

    def must_report_start(self, job: ActiveJob) -> bool:
        """Return whether the server has to know of the start before the handler of a prepared job is called."""
        return job.admit is not None or self._is_late(job) or self._must_mark_started(job)

    def _is_late(self, job: ActiveJob) -> bool:
        """Return whether the job has waited so long since its claim that the rate limits must be checked again."""
        received_at = job.lease.received_at
        if received_at is None or received_at < self._unlimited_until:
            return False
        return SYSTEM_CLOCK.monotonic() - received_at > _MAX_START_DELAY_S and job.batch is None

    async def report_start(self, job: ActiveJob) -> None:
        """Report the start of a job, or of all jobs of a batch, and wait for the rate limits. Call this last.

        Raises:
            EndAttempt: The worker no longer holds one of the jobs, or the job has expired.
        """
        if job.admit is not None:
            if job.start_deadline is not None:
                job.start_deadline.check()
            await job.admit(job)
        if self._is_late(job):
            wait_ms = await retry_request(
                job,
                "check the rate limits",
                lambda: self._queue.run(reserve_start, job.job_id, job.token, held_ms=job.lease.held_ms() or 0),
            )
            if wait_ms is None:
                self._unlimited_until = SYSTEM_CLOCK.monotonic() + _UNLIMITED_TTL_S
            else:
                await asyncio.sleep(wait_ms / 1000)
        if job.start_deadline is not None:
            job.start_deadline.check()
        if any(map(self._must_mark_started, job.members)):
            await self._mark_started(job)

    def _must_mark_started(self, job: ActiveJob) -> bool:
        """Return whether the start has to be reported, because a crash must not leave this run uncounted.

        That applies in these cases:

        - The job has been claimed before.
        - The job or the worker allows only one attempt or one crash, or the job's limit is unknown (`Worker.raw`).
        - The lease has run out, so another worker may have the job.
        - The job can expire. Past its expiry, a unique job only blocks duplicates if the server knows that it is
          running. The payload does not show whether a job is unique, so this applies to every job that can expire.
        """
        if not job.lease.is_provisional:
            return False
        if job.token > 1 or job.request is None or job.start_deadline is not None:
            return True
        return _has_stalled(job) or 1 in (job.max_attempts, self._options.max_attempts, self._options.max_crashes)

    async def _mark_started(self, job: ActiveJob) -> None:
        jobs = [member for member in job.members if member.lease.is_provisional]
        await self._confirm_start(job, jobs)
        # A lease has run out, possibly after the server replied. Ask again whether this worker still holds the jobs.
        if any(map(_has_stalled, jobs)):
            await self._confirm_start(job, jobs)

    async def _confirm_start(self, job: ActiveJob, jobs: Sequence[ActiveJob]) -> None:
        if not all(
            await retry_request(job, "record the start", lambda: asyncio.gather(*map(self._start_reporter.add, jobs)))
        ):
            # The worker no longer holds one of the jobs. The server rejects that job's release too, and the acker logs
            # why.
            raise EndAttempt(ReleaseAction())

    def report_late_starts(self, jobs: Collection[ActiveJob]) -> None:
        """Report in the background that jobs have started. They stay provisional if that fails."""
        for job in jobs:
            self._start_reporter.add(job).add_done_callback(asyncio.Future.exception)

    async def load_inherited(self, job: ActiveJob) -> None:
        """Fill in the fields of a job that another process claimed, as far as they are available.

        This worker does not run the job. It only fails the other process's attempt, by the task's retry policy.

        Raises:
            EndAttempt: The job was cancelled, or has failed for good and has no durable steps left to undo.
        """
        row = await retry_request(job, "load the job", lambda: self._queue.run(get_job, job.job_id))
        if isinstance(row, StoredJob):
            job.payload, job.lane = row.payload, row.lane
        await self._load_attempt_info(job)
        with contextlib.suppress(DecodeError, UnknownTaskError):  # The code has changed since it was claimed.
            self._check_authentic(job)
            if (link := peek_node_link(job.payload)) is not None:
                self._features.attach_workflow_node(job, link)
            for attachment in job.attachments:
                await attachment.before_decode(job)
            try:
                job.set_request(self._resolver.decode(job.payload, self._require_thread_for_callbacks))
            except _NeedsThreadError as needs_thread:
                job.task_name, job.timeout_ms = needs_thread.args
                with contextlib.suppress(JobTimeoutError):
                    await self._run_callbacks(job, partial(self._decode_inherited, job))

    def _decode_inherited(self, job: ActiveJob) -> None:
        with contextlib.suppress(BaseException):  # The attempt has to be failed, if need be by the default policy.
            job.set_request(self._resolver.decode(job.payload))
            job.cache_secret_strings()

    def close(self) -> None:
        """Cancel requests that are still in flight."""
        self._info_loader.close()
        self._start_reporter.close()

    def _require_thread_for_callbacks(self, task: str, version: int, data: bytes | Raw, timeout_ms: int | None) -> None:
        if self._resolver.callbacks[task].in_arguments(version, data):
            raise _NeedsThreadError(task, timeout_ms)

    def decode_late(self, job: ActiveJob, request: TaskRequest) -> None:
        """Replace a job's request, whose arguments are `UNDECODED`, with a complete one. May be called in a thread."""
        job.lease.record_state(_RUNNING)
        try:
            job.request = self._resolver.decode(job.payload, None, (request.envelope, request.encoding))
        except DecodeError:
            raise EndAttempt(ReleaseAction(unread=True)) from None
        finally:
            job.lease.record_state(_WAITING)

    def _can_decode_late(self, task: TaskDefinition, envelope: Envelope) -> bool:
        """Return whether nothing but the task's function needs the arguments."""
        has_secrets = task.secret_paths or envelope.secrets
        if has_secrets or task.limit or task.unique or task.batch or self._fetch.ruled_tasks:
            return False
        # These jobs need a request first, usually to report their start. An invalid job must not count as started.
        may_expire = envelope.expires_at is not None or envelope.expires_in_ms is not None
        limits = envelope.max_attempts, task.policy.max_attempts, self._options.max_attempts, self._options.max_crashes
        if may_expire or envelope.scheduled or 1 in limits:
            return False
        if self._allocator.uses_task_process(task):
            return envelope.v <= task.version
        # In this process, callbacks need a thread of their own. Compression would hide the tags that reveal them.
        is_readable = envelope.v == task.version and envelope.compression is None
        return is_readable and not self._resolver.callbacks[task.name].in_arguments(envelope.v, envelope.args)

    def _decode_on_loop(
        self,
        job: ActiveJob,
        info: AttemptInfo | None,
        opened: OpenedPayload | None = None,
        *,
        may_decode_late: bool = False,
    ) -> Invoker | None:
        """Decode the payload, or return None if that would run the application's code."""
        if job.has_callbacks:
            return None
        job.lease.record_state(_RUNNING)
        job.thread_id = get_ident()
        try:
            if job.ciphertext is not None:
                self._check_authentic(job)
            check = self._require_thread_for_callbacks
            skips_arguments = self._can_decode_late if may_decode_late else None
            job.set_request(job.request or self._resolver.decode(job.payload, check, opened, skips_arguments))
            return self._finish_decoding(job, info)
        except _NeedsThreadError as needs_thread:
            job.task_name, job.timeout_ms = needs_thread.args
            job.has_callbacks = True
            return None
        except (UnknownTaskError, DecodeError) as error:
            raise self._reject(job, error, info) from None
        finally:
            job.thread_id = 0
            job.lease.record_state(_WAITING)

    async def _decode_in_thread(
        self, job: ActiveJob, info: AttemptInfo | None, on_slow: Callable[[ActiveJob], None]
    ) -> Invoker:
        """Decode a payload whose arguments have callbacks. `_decode_on_loop` has already authenticated it."""

        def decode() -> Invoker:
            job.lease.record_state(_RUNNING)
            try:
                job.set_request(self._resolver.decode(job.payload))
                job.cache_secret_strings()
                return self._finish_decoding(job, info)
            except (UnknownTaskError, DecodeError) as error:
                raise self._reject(job, error, info) from None
            except BaseException as error:  # Choose the action here: formatting the error can run callbacks too.
                raise EndAttempt(self._actions.for_exception(job, error), job.error) from None
            finally:
                job.lease.record_state(_WAITING)

        timer = asyncio.get_running_loop().call_later(_SLOW_DECODE_S, on_slow, job)
        try:
            async with self._in_claim_order(job.task_name):
                return await self._run_callbacks(job, decode)
        finally:
            timer.cancel()

    @contextlib.asynccontextmanager
    async def _in_claim_order(self, task: str) -> AsyncIterator[None]:
        """Make the jobs of a task leave the block in the order in which they entered it.

        Threads can finish decoding in any order, but limits and batches rely on the order of the claims.
        """
        previous = self._last_decodes.get(task)
        done = self._last_decodes[task] = asyncio.get_running_loop().create_future()
        try:
            yield
            if previous is not None and not previous.done():
                await asyncio.wait([previous], timeout=_MAX_ORDER_WAIT_S)
            previous = None
        finally:
            if previous is None:
                done.set_result(None)
            else:  # This job has failed, but the next one still has to follow the previous one.
                previous.add_done_callback(lambda _: done.set_result(None))

    async def _run_callbacks[T](self, job: ActiveJob, decode: Callable[[], T]) -> T:
        """Call `decode` in a thread, or raise `JobTimeoutError` after the job's timeout.

        The wait for a free thread does not count toward the timeout.
        """
        loop, timeout, thread_id = asyncio.get_running_loop(), asyncio.timeout(None), 0

        def start_timeout(seconds: float) -> None:
            with contextlib.suppress(RuntimeError):  # The job has just been stopped.
                timeout.reschedule(loop.time() + seconds)

        def call() -> T:
            nonlocal thread_id
            thread_id = get_ident()
            try:
                if job.timeout is not None:
                    loop.call_soon_threadsafe(start_timeout, job.timeout)
                return decode()
            finally:
                thread_id = 0

        def check_returned() -> None:
            if thread_id and not self._queue.is_stopping:
                self._report_stuck(job, format_thread_stack(thread_id))

        try:
            async with timeout:
                return await self._callbacks.run(job, call)
        except TimeoutError:
            raise JobTimeoutError(f"{describe_timeout(job.timeout_ms)} while decoding its arguments") from None
        finally:
            # The job has timed out or was stopped, but its thread cannot be interrupted. Check later that it has
            # returned.
            if thread_id:
                loop.call_later(self._options.cancel_timeout_ms / 1000, check_returned)

    def _report_stuck(self, job: ActiveJob, stack: str) -> None:
        self._resources.stats.stuck += 1
        replace = self._resources.on_stuck
        effect = "its worker process will be replaced" if replace else "it keeps a thread until it returns"
        log_job_event(logging.WARNING, "stuck", job, "Job is stuck (decoding its arguments); %s", effect, details=stack)
        if replace is not None:
            replace()

    def _finish_decoding(self, job: ActiveJob, info: AttemptInfo | None) -> Invoker:
        """Check a decoded job, and derive from its arguments all that the worker needs of them."""
        if job.request is None and (undecrypted := find_undecrypted(job.payload)):
            raise undecrypted
        if info is not None:
            check_decrypted(job.task_name or None, job.checkpoint_data or b"", "checkpoint")
            check_decrypted(job.task_name or None, job.earlier.output_parts or b"", "output")
        task = None if job.request is None else job.request.definition
        if task is not None and (task.limit is not None or task.unique is not None or self._fetch.ruled_tasks):
            self._features.attach_limits(job)
        default = self._options.max_attempts
        if task is not None and task.policy.backoff is not None:
            default = task.policy.attempt_limit(default)
        job.max_attempts = job.max_attempts or default
        return self._resolver.invokers[job.task_name]

    def _check_authentic(self, job: ActiveJob) -> None:
        """Raise `DecodeError` if the worker requires encryption and the payload was not encrypted.

        Otherwise anyone who can write to the server could forge a payload, and pass the job's decrypted data to any
        task.
        """
        # Decryption marks an unencrypted payload as unauthenticated, but only if the payload is an envelope. Any other
        # unencrypted payload comes out of decryption as the same object.
        is_unchanged = job.ciphertext is not None and job.payload is job.ciphertext[1]
        if self._keyring.expects_encryption and (is_unchanged or is_unauthenticated(job.payload)):
            job.checkpoint_data = None  # Hooks still see the job.
            self._keyring.report_plain("payload", job.job_id)
            reason = (
                "it is not encrypted, so it may be forged. Give its producer ECHOMQ_ENCRYPTION_KEYS."
                " To run it anyway, add `none` after the workers' keys and retry it."
            )
            raise DecodeError(peek_task_name(job.payload), reason)

    async def _load_attempt_info(self, job: ActiveJob) -> AttemptInfo | None:
        """Load what earlier attempts have recorded. Raise `EndAttempt` if the job has to end without running."""
        info = await retry_request(job, "load earlier attempts", lambda: self._info_loader.add(job))
        if info is not None:
            ending, is_cancelled = info.ending, info.is_ending_cancelled
            if ending is None and info.cancel_reason is not None:
                ending, is_cancelled = action_for_cancellation(info.cancel_reason).error, True
            job.earlier = EarlierAttempts(
                info.unstarted_claims,
                info.uncounted,
                info.crashes,
                add_lost_attempts(info.failures or b"", info.lost),
                info.is_unbatched,
                info.has_steps,
                ending,
                info.output_parts,
                info.rate_limits,
                is_cancelled,
            )
            job.max_attempts = info.max_attempts
            job.checkpoint_data = info.checkpoint
            job.last_report = info.progress or b""
            # The job was cancelled or has failed for good, and `ending` is its final error. It only runs again to undo
            # its durable steps.
            if ending is not None:
                end_steps = partial(self._features.end_steps, job)
                has_undos = info.has_steps and await retry_request(job, "end its steps", end_steps)
                # A new cancellation is always acknowledged first. If the job has undos, the server stores the
                # cancellation as the job's ending.
                if not has_undos or info.ending is None:
                    raise EndAttempt(BuryAction(ending, is_cancelled))
        return info

    async def _load_tick(self, job: ActiveJob) -> int | None:
        """Set the job's `tick`, and return the server time by which the job must start, if any.

        All jobs of a schedule have the same payload, so the tick has to be read from the job's stored row. Their
        `expires_in_ms` counts from the tick.
        """
        if job.request is None:
            return None
        envelope = job.request.envelope
        if envelope.scheduled or envelope.expires_in_ms is not None:
            call = get_job(self._queue.keys, job.job_id).from_primary()
            row = await retry_request(job, "load the tick", lambda: self._queue.runner.run(call))
            if isinstance(row, StoredJob) and row.tick_ms is not None:
                if envelope.scheduled:
                    job.tick = Tick.of(self._queue.keys, row, row.tick_zone or await self._load_zone(job, row))
                if envelope.expires_in_ms is not None:
                    return row.tick_ms + envelope.expires_in_ms
        return envelope.expires_at

    async def _load_zone(self, job: ActiveJob, row: StoredJob) -> str | None:
        """Return the current time zone of a job's schedule, for a row that does not record the zone."""
        if row.schedule is None:
            return None
        call = get_schedule(self._queue.keys, row.schedule).from_primary()
        found = await retry_request(job, "load the time zone", lambda: self._queue.runner.run(call))
        return found.trigger.timezone if isinstance(found, StoredSchedule) and isinstance(found.trigger, Cron) else None

    def _reject(self, job: ActiveJob, error: UnknownTaskError | DecodeError, info: AttemptInfo | None) -> EndAttempt:
        """Defer a job that another worker may be able to decode, and dead-letter any other."""
        job.task_name = peek_task_name(job.payload) or ""
        if not isinstance(error, UnknownTaskError | SignatureMismatchError | MissingKeyError):
            return EndAttempt(BuryAction(str(error)), error)
        count = 1 if info is None else info.unknown_deferrals + 1
        return EndAttempt(action_for_unknown_task(error, count, self._rng), error)

    def _is_suspect(self, job: ActiveJob, info: AttemptInfo) -> bool:
        """Return whether the job has been through an unexplained crash, and another would dead-letter it."""
        is_last_attempt = job.counted_attempts >= (info.max_attempts or self._options.max_attempts)
        return info.crashes > info.known_crashes and (is_last_attempt or info.crashes + 1 >= self._options.max_crashes)

    def _may_crash_while_decoding(self, job: ActiveJob, info: AttemptInfo) -> bool:
        """Return whether crashes continue although the job's handler runs alone, or is never reached."""
        # The claims since the last reported start, apart from those that a worker has released in an orderly way.
        unexplained = job.token - info.started_token - info.unstarted_claims
        is_unreported = job.lease.is_provisional and unexplained > _MAX_UNSTARTED_CLAIMS
        return is_unreported or info.crashes >= self._options.max_crashes

    async def _isolate(self, job: ActiveJob, info: AttemptInfo) -> None:
        """Wait until the job is the only one in all processes of the worker, or else defer or release it."""
        if self._isolation.suspect is job:
            return
        log_job_event(logging.INFO, "isolated", job, "Job may have crashed a worker and has to run alone")
        claims = max(1, job.token - info.started_token)
        if not await self._isolation.acquire(job, claims=claims):
            if self._isolation.is_closed:
                raise EndAttempt(ReleaseAction())
            job.task_name = job.task_name or peek_task_name(job.payload) or ""
            delay_ms = max(_SUSPECT_BACKOFF.delay_ms(claims, self._rng), self._isolation.rest_ms)
            raise EndAttempt(DeferAction(delay_ms, cause=DeferCause(DeferReason.CRASH_SUSPECT)))
        job.is_suspect = True
        if self._features.processes is not None:  # The job must not be killed for the memory of idle task processes.
            await self._features.processes.pool.shrink()


class _AttemptInfoLoader(CoalescedRequest[ActiveJob, AttemptInfo | None]):
    """Loads `AttemptInfo`. It is None for a missing or corrupt row, which the acknowledgement reports."""

    def __init__(self, queue: QueueResources) -> None:
        super().__init__()
        self._queue = queue

    async def _send(self, jobs: Sequence[ActiveJob]) -> list[AttemptInfo | None]:
        verdicts = await self._queue.get_attempt_info([job.job_id for job in jobs])
        return [verdict if isinstance(verdict, AttemptInfo) else None for verdict in verdicts]


class _StartReporter(CoalescedRequest[ActiveJob, bool]):
    """Marks jobs as started, and tells for each whether the worker still holds it."""

    def __init__(self, queue: QueueResources, default_limit: int) -> None:
        super().__init__()
        self._queue = queue
        self._default_limit = default_limit

    def _needs_limit(self, job: ActiveJob) -> bool:
        """Return whether the worker's default limit would give the wrong outcome if this attempt's lease expired."""
        return job.starts_once or job.counted_attempts >= self._default_limit < (job.max_attempts or 0)

    async def _send(self, jobs: Sequence[ActiveJob]) -> list[bool]:
        attempts, rejected = [(job.job_id, job.token) for job in jobs], set[JobId]()
        limits = {job.job_id: job.max_attempts for job in jobs if job.max_attempts and self._needs_limit(job)}
        try:
            for start in range(0, len(attempts), MAX_BATCH_SIZE):
                batch = attempts[start : start + MAX_BATCH_SIZE]
                rejected.update(await self._queue.run(mark_started, batch, limits=limits))
        except EchoMQError as error:
            self._queue.writes.record_failure("job starts", error)
            raise
        if self._queue.writes.failing:
            self._queue.writes.record_success("job starts")
        for job in jobs:
            job.lease.is_provisional = False
        return [job.job_id not in rejected for job in jobs]


async def retry_request[T](
    job: ActiveJob, description: str, request: Callable[[], Awaitable[T]], *, if_corrupt: DeferAction | None = None
) -> T:
    """Repeat a request until it succeeds or the job is interrupted, so that an outage does not fail the job.

    A corrupt key lasts until an operator repairs it. With `if_corrupt`, the attempt ends with that action at a corrupt
    key, so that the job gives up its slot instead of waiting.
    """
    while True:
        try:
            return await request()
        except DecodeError:
            raise
        except EchoMQError as error:
            is_corrupt = isinstance(error, CorruptKeyError)
            if is_corrupt and if_corrupt is not None:
                raise EndAttempt(if_corrupt, error) from error
            # The worker reports an outage elsewhere, but this may be the only call that meets a corrupt key.
            is_reported = is_corrupt and _CORRUPTION_LOGS[job.queue].should_log(now=int(SYSTEM_CLOCK.monotonic()))
            level = logging.ERROR if is_reported else logging.DEBUG
            LOG.log(level, "Queue %s: failed to %s for %r, retrying: %s", job.queue, description, job, error)
        await asyncio.sleep(_RETRY_DELAY_S)


def _delays_start(job: ActiveJob) -> bool:
    return any(attachment.delays_start for attachment in job.attachments)


def _last_error(info: AttemptInfo) -> str | None:
    """Return why the job last failed. A crash that nobody saw stores no error."""
    return info.last_error or ("its worker crashed or lost the lease" if info.crashes else None)


def _has_stalled(job: ActiveJob) -> bool:
    """Return whether the job's lease has run out by this worker's clock, for example because the process froze."""
    return job.lease.deadline_ms <= SYSTEM_CLOCK.monotonic_ms()


def _may_have_run(job: ActiveJob, info: AttemptInfo | None) -> bool:
    """Return whether an earlier attempt may have called the handler."""
    return info is not None and (info.started_token > 0 or info.has_steps or job.retries > 0)
