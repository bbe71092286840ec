"""Runs one attempt in a task process."""

import asyncio
import contextlib
import mmap
import signal
import sys
import threading
from contextvars import copy_context
from functools import lru_cache, partial
from typing import Any, Final

from echomq._failures.remote import ExceptionInfo, capture_exception
from echomq._stopping.interrupts import is_any_thread_committing
from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq._utils.signals import CONTROL_SIGNALS
from echomq.engine.tasks.context import Context
from echomq.engine.tasks.retry import Backoff, unwrap_step_error
from echomq.engine.worker.attempt.outcome import ReleaseAction, RetryDefaults, action_for_error
from echomq.engine.worker.attempt.state import Event, StopReason
from echomq.engine.worker.execution.ambient import copy_decimal_context
from echomq.engine.worker.execution.invoke import TaskResolver
from echomq.engine.worker.execution.programs import has_zombie, reaped_usage
from echomq.engine.worker.job import CURRENT_JOB, ActiveJob
from echomq.engine.worker.telemetry.sentry import SDK_MODULE, enter_scope, record_failure
from echomq.engine.worker.tracebacks import clear_locals, user_traceback
from echomq.errors import InvalidResultError, JobTimeoutError
from echomq.features.task_api.task import backend_of
from echomq.features.task_processes.child.batches import choose_outcomes, start_batch
from echomq.features.task_processes.child.channel import WorkerChannel
from echomq.features.task_processes.child.context import IpcContextBackend
from echomq.features.task_processes.child.loading import LoadedTask, TaskCache
from echomq.features.task_processes.ipc import (
    SHARED_STOP_REASON,
    RunRequest,
    RunResult,
    SharedFlag,
    read_shared,
)
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token

if sys.platform != "win32":
    from echomq.features.task_processes.ipc import INTERRUPT_SIGNAL

    _CPU_TIMERS: Final = {signal.SIGVTALRM: signal.ITIMER_VIRTUAL, signal.SIGPROF: signal.ITIMER_PROF}
    _NUMBERED_CPU_TIMERS: Final = tuple(enumerate(_CPU_TIMERS.values()))
    _RESTORED_SIGNALS: Final = (*_CPU_TIMERS, INTERRUPT_SIGNAL, *CONTROL_SIGNALS, signal.SIGALRM, signal.SIGCHLD)

_COMMIT_POLL_S: Final = 0.005
_DEFAULT_HANDLER: Final = int(signal.SIG_DFL)

# `signal.getsignal` tries to convert each handler to an enum, which is too slow to do for every job.
_get_signal_handler: Final[Any] = getattr(sys.modules.get("_signal"), "getsignal", signal.getsignal)
_ACTIVE_GUARD: Final[list["_SignalGuard"]] = []  # Empty between attempts.
_keys_of: Final = lru_cache(QueueKeys.from_key)


def run_attempt(request: RunRequest, channel: WorkerChannel, tasks: TaskCache, usage: object) -> RunResult:
    """Run one attempt. If the task raises, choose what the worker should do with the job, such as a retry.

    `usage` is the result of `reaped_usage` before the attempt.
    """
    # Later jobs see the context variables that the imports have set, but not those of this job.
    variables, loaded = copy_context(), tasks.loaded[request.task_name]
    errors: list[BaseException] = []
    try:
        if request.items is not None:
            return variables.run(_run_batch, loaded, request, channel, tasks.retry_defaults, usage)
        result = variables.run(_call_task, loaded, request, channel, tasks.retry_defaults.backoff)
    except BaseException as error:
        errors.append(error)
        result = variables.run(_describe_failure, error, request, loaded, tasks.retry_defaults)
        # Tell the worker if a subprocess of the task has ended. A shutdown signal may have killed that subprocess, and
        # so caused the failure.
        if type(result.failure) is not ReleaseAction:
            result.has_ended_program = reaped_usage() != usage or has_zombie()
    if (job := variables.get(CURRENT_JOB)) is not None:
        job.finished_at = SYSTEM_CLOCK.monotonic()
        if job.raised is not None or job.attachments:
            errors += job.take_errors()
        if errors or loaded.kept.keeps_successes:
            create_backend = partial(_create_backend, loaded, request, channel, tasks.retry_defaults.backoff)
            result.kept = loaded.kept.keep([(job, result)], errors, create_backend)
        if result.kept is None:
            job.error = None  # Break the reference cycle: the exception's traceback refers to the job.
    if errors:
        clear_locals(errors)
    return result


def _describe_failure(
    error: BaseException, request: RunRequest, loaded: LoadedTask, defaults: RetryDefaults
) -> RunResult:
    job = CURRENT_JOB.get()
    if request.is_forwarded and job is not None and job.request is None:  # The next claim rejects the arguments.
        return RunResult(request.run_id, failure=ReleaseAction(unread=True))
    # The task ended because the worker stopped it, and not for a timeout, so this is not a failure of the task.
    if job is not None and job.stop_event not in (None, Event.TIME_OUT) and job.has_obeyed_stop(error):
        return RunResult(request.run_id, failure=ReleaseAction())
    # The counts of the earlier attempts. Prefer the job's copy, because the task's steps can reset the counts.
    earlier = (job or request).earlier
    action = action_for_error(
        error,
        loaded.task.definition.policy,
        defaults,
        attempt=request.token - earlier.uncounted,
        rng=SYSTEM_RANDOM,
        rate_limits=earlier.rate_limits,
    )
    cause = unwrap_step_error(error)
    if job is not None:
        job.error = cause
        if SDK_MODULE in sys.modules:
            record_failure(job)
    return RunResult(request.run_id, failure=action, error=None if cause is None else capture_error(cause))


def _create_backend(
    loaded: LoadedTask,
    request: RunRequest,
    channel: WorkerChannel,
    backoff: Backoff,
    run_id: int,
    item: int | None = None,
) -> IpcContextBackend:
    """Return the backend for the attempt, or with `item` for one call of a `HookRequest`."""
    return IpcContextBackend(
        run_id,
        channel,
        backend_of(loaded.task).workflow_backend,
        _keys_of(request.key_prefix),
        backoff,
        loaded.resources,
        loaded.app,
        item,
    )


def capture_error(error: BaseException) -> ExceptionInfo:
    """Describe an exception for the worker, without the frames of echomq."""
    return capture_exception(error, lambda raised: user_traceback(raised.__traceback__))


def _call_task(loaded: LoadedTask, request: RunRequest, channel: WorkerChannel, backoff: Backoff) -> RunResult:
    task, resolver, middleware, _, kept, _ = loaded
    copy_decimal_context()
    job = _decode_job(request, channel, resolver)
    invoker = resolver.invokers[job.task_name]
    flags, result = channel.flags, RunResult(request.run_id)
    backend = _create_backend(loaded, request, channel, backoff, request.run_id)

    def encode_result(value: object) -> bytes | BaseException | None:
        if not job.return_completes():
            # Do not raise yet. As in a thread, the `around` hooks see a return, and so commit the work that is done.
            return (JobTimeoutError if job.has_timed_out else asyncio.CancelledError)(job.stop_message)
        job.result = value
        encoded = invoker.encode_result(job, value)
        if encoded is None and value is not None and request.needs_result and not kept.keeps_successes:
            # The result is not stored, and only an `on_success` hook wants it. If it cannot be encoded, the job still
            # succeeds, because adding a hook must not fail a job.
            with contextlib.suppress(InvalidResultError):
                return task.definition.schema.results.encode(value)
        return encoded

    with job.allow_interrupt(), _SignalGuard(job, flags):
        try:
            outcome = middleware.call_sync(invoker, job, Context(job, backend), encode_result)
        except BaseException as error:
            raise backend.conclude(job, error)  # noqa: B904 - it is usually `error` itself, whose cause must stay
    if isinstance(outcome, BaseException):
        raise outcome
    result.value = outcome
    if job.recorded_retry is not None:
        cause, delay_ms = job.recorded_retry
        result.recorded_retry = (capture_error(cause), delay_ms)
        job.raised, job.error, job.recorded_retry = cause, cause, None
    return result


def _run_batch(
    loaded: LoadedTask, request: RunRequest, channel: WorkerChannel, defaults: RetryDefaults, usage: object
) -> RunResult:
    """Call a batch task. If that fails, the result has the error of the call, and each job has its own outcome."""
    assert request.items is not None
    flags, invoker = channel.flags, loaded.resolver.batch_invokers[request.task_name]
    create_backend = partial(_create_backend, loaded, request, channel, defaults.backoff)
    backend, result = create_backend(request.run_id), RunResult(request.run_id)
    copy_decimal_context()
    jobs = [copy_context().run(_decode_job, item, channel, loaded.resolver) for item in request.items]
    CURRENT_JOB.set(batch := start_batch(jobs, backend))
    enter_scope(batch)
    try:
        with batch.allow_interrupt(), _SignalGuard(batch, flags):
            loaded.middleware.call_sync(invoker, batch, Context(batch, backend), lambda _: None)
    except BaseException as error:
        result.items = choose_outcomes(batch, backend.conclude(batch, error), invoker, defaults, capture_error)
    else:
        result.items = choose_outcomes(batch, None, invoker, defaults, capture_error)
    if batch.error is not None:
        result.failure, result.error = ReleaseAction(), capture_error(batch.error)
        result.has_ended_program = reaped_usage() != usage or has_zombie()
    errors, batch.finished_at = batch.take_errors(), SYSTEM_CLOCK.monotonic()
    for job in jobs:
        job.batch = None
    result.kept = loaded.kept.keep(zip(jobs, result.items, strict=True), errors, create_backend)
    for job in jobs if result.kept is None else ():
        job.error = None
    batch.jobs.clear()  # Break the reference cycles, so that the arguments and results are freed at once.
    clear_locals(errors)
    return result


def _decode_job(request: RunRequest, channel: WorkerChannel, resolver: TaskResolver) -> ActiveJob:
    """Create the job of a request, and make it the current job."""
    job = ActiveJob(
        JobId.from_server(request.job_id.encode()),
        Token(request.token, request.claim_id),
        request.payload,
        request.lane,
        queue=request.queue,
        tick=request.tick,
        earlier=request.earlier,
        max_attempts=request.max_attempts,
        checkpoint_data=request.checkpoint,
        read_stop=channel.read_stop,
        thread_id=threading.get_ident(),
        started_at=SYSTEM_CLOCK.monotonic(),
    )
    CURRENT_JOB.set(job)
    enter_scope(job)  # Decoding can run the application's validators.
    job.set_request(resolver.decode(job.payload))
    enter_scope(job)  # The task's name and all of its secrets are known now.
    return job


def _handle_interrupt_signal(*_: object) -> None:
    """Stays installed between attempts, which saves system calls."""
    if _ACTIVE_GUARD:
        _receive_interrupt(_ACTIVE_GUARD[0].job, _ACTIVE_GUARD[0].flags)


def _receive_interrupt(job: ActiveJob, flags: mmap.mmap) -> None:
    if flags[SharedFlag.IS_INTERRUPTED]:
        event, _, message = read_shared(flags, SHARED_STOP_REASON).partition(" ")
        with contextlib.suppress(RuntimeError):  # No thread is available.
            threading.Thread(target=_report_commits, args=(job, flags), name="echomq-commits", daemon=True).start()
        job.stop_without_executor(StopReason(Event(event), message))


def _report_commits(job: ActiveJob, flags: mmap.mmap) -> None:
    """Keep showing the worker whether a kill would separate a commit from its jobs. The process runs no further job."""
    while True:
        flags[SharedFlag.IS_COMMITTING] = bool(job.open_commits) or is_any_thread_committing()
        SYSTEM_CLOCK.sleep(_COMMIT_POLL_S)


class _SignalGuard:
    """Lets the worker interrupt a task. Afterwards, stops its timers and restores the handlers for the next task.

    Handlers installed at import time are kept, and so are their CPU timers, which profilers rely on.
    """

    __slots__ = ("_saved", "flags", "job")

    def __init__(self, job: ActiveJob, flags: mmap.mmap) -> None:
        self.job = job
        self.flags = flags

    def __enter__(self) -> None:
        if _get_signal_handler(INTERRUPT_SIGNAL) is not _handle_interrupt_signal:
            signal.signal(INTERRUPT_SIGNAL, _handle_interrupt_signal)
        self._saved = list(map(_get_signal_handler, _RESTORED_SIGNALS))
        _ACTIVE_GUARD.append(self)
        _receive_interrupt(self.job, self.flags)  # The signal may have arrived before the attempt.

    def __exit__(self, *_exc_info: object) -> None:
        _ACTIVE_GUARD.clear()
        signal.setitimer(signal.ITIMER_REAL, 0)  # This also cancels `signal.alarm`.
        handlers = list(map(_get_signal_handler, _RESTORED_SIGNALS))
        # The signals of the CPU timers come first in `_RESTORED_SIGNALS`. Stop a timer if the task has changed its
        # handler, or if it has no handler and so would kill the process.
        for index, timer in _NUMBERED_CPU_TIMERS:
            if handlers[index] is not self._saved[index] or handlers[index] == _DEFAULT_HANDLER:
                signal.setitimer(timer, 0)
        if handlers != self._saved:
            for signum, current, saved in zip(_RESTORED_SIGNALS, handlers, self._saved, strict=True):
                if current != saved and saved is not None:  # None is a C handler, which Python cannot restore.
                    signal.signal(signum, saved)
