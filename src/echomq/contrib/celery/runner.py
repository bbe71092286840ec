"""Runs the job of a Celery task, and translates the outcome in both directions.

Celery's tracer and the task's `Request` run in the task process, and record every outcome that the task reaches. If
that process is killed, the worker process does so instead, once the server has dead-lettered the job.

echomq delivers a job again whenever an attempt is cut off, whereas Celery acknowledges a message before it runs unless
the task has `acks_late`. The start of such a task is therefore recorded: by the worker, or with a checkpoint if a rate
limit can still defer it. An attempt that finds a record reports `WorkerLostError` instead of running the task again,
unless the job has been dead since and was retried on purpose.
"""

import logging
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from datetime import datetime
from functools import partial
from typing import Any, Final, Literal

import msgspec
from celery import Celery, signals, states
from celery.exceptions import NotRegistered, SoftTimeLimitExceeded, WorkerLostError
from celery.result import GroupResult
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.serialization import prepare_accept_content

from echomq import (
    Context,
    DiscardedJob,
    EchoMQ,
    EchoMQError,
    Fail,
    JobFailedError,
    JobTimeoutError,
    Middleware,
    Retry,
)
from echomq.contrib.celery import internals
from echomq.contrib.celery.internals import Request
from echomq.contrib.celery.jobs import CHORD_POLLER, RawMessage, decode_message, read_message, safe_name
from echomq.contrib.celery.limits import wait_for_turn
from echomq.contrib.celery.revocation import EXPORTED, Revocations, termination_signal
from echomq.errors import TaskProcessExitedError, UnknownTaskError
from echomq.tasks import ControlFlow
from echomq.worker import RedactLogFilter

__all__ = ["Runner"]

_LOG: Final = logging.getLogger("echomq.celery")
_REDACT_FILTER: Final = RedactLogFilter()
_RUNNERS: Final[dict[str, "Runner"]] = {}
_DIED_AT_HEADER: Final = "celery-died-at"
"""The job header that holds the token of the attempt with which the job last died."""
_REPORTED_ATTRIBUTE: Final = "reported_by_celery"
_FINISHED: Final = "finished"
_SOFT_LIMIT_SIGNAL: Final = signal.SIGUSR2  # Leaves `SIGALRM` to the task, as Celery does.
_POLL_INTERVAL_S: Final = 0.2


def _run(ctx: Context, celery_id: str, args: str, kwargs: str, message: str) -> None:
    """The function of every Celery task. `jobs` describes its arguments."""
    raw = decode_message({"celery_id": celery_id, "args": args, "kwargs": kwargs, "message": message})
    _RUNNERS[ctx.task].run(ctx, raw)


class Runner(Middleware):
    """Registers the tasks of a Celery application with echomq, and runs them.

    Args:
        celery: The Celery application.
        app: The echomq application.
        worker: The sender of Celery's signals, which has a `hostname`.
        rate_scope: A suffix for the names of rate limits. Processes with the same one share the limits.
    """

    def __init__(self, celery: Celery, app: EchoMQ, worker: Any, rate_scope: str) -> None:
        self._celery = celery
        self._app = app
        self._worker = worker
        self._rate_scope = rate_scope
        self._revocations = Revocations(app)
        self._recorded_by_worker: set[str] = set()
        self._accept = prepare_accept_content(celery.conf.accept_content)

    def register(self, queue: str, executor: Literal["process", "thread"]) -> None:
        """Define an echomq task for each Celery task, overriding the `task_defaults` that Celery has settings for."""
        cancels_late_tasks = self._celery.conf.worker_cancel_long_running_tasks_on_connection_loss
        for name, task in self._celery.tasks.items():
            _RUNNERS[safe_name(name)] = self
            if not task.acks_late and not task.rate_limit:  # A rate limit can still defer it.
                self._recorded_by_worker.add(name)
            self._app.task(
                name=safe_name(name),
                queue=queue,
                executor=executor,
                max_attempts=None,
                timeout=None,
                hard_timeout=task.time_limit or None,
                never_retry=(),
                record_start=name in self._recorded_by_worker,
                outlive_lease=not (task.acks_late and cancels_late_tasks),
                retry_strategy=partial(_redeliver_or_fail, task),
            )(_run)
        self._app.add_middleware(self)
        logging.getLogger("echomq.worker.dead").addFilter(_demote_duplicate)
        for name in (_LOG.name, "celery.app.trace", "celery.worker.request"):  # These log errors and results.
            logging.getLogger(name).addFilter(_REDACT_FILTER)

    def build_request(self, ctx: Context, raw: RawMessage | None = None) -> Request:
        """Return Celery's request for a job, in any process. Raises `ContentDisallowed` instead of unpickling."""
        raw = raw or read_message(ctx.payload)
        assert raw is not None
        raw["properties"].setdefault("delivery_info", {})["redelivered"] = ctx.attempt > 1
        return internals.build_request(self._celery, raw, self._worker.hostname, self._accept)

    def run(self, ctx: Context, raw: RawMessage) -> None:
        """Run one message. A failed task raises its exception, which dead-letters the job."""
        try:
            request = self.build_request(ctx, raw)
        except (ContentDisallowed, DecodeError) as error:
            _LOG.exception("Cannot deserialize task %s[%s]", ctx.task, raw["headers"]["id"])
            signals.task_rejected.send(sender=self._worker, message=None, exc=error)
            self._celery.backend.mark_as_failure(raw["headers"]["id"], error)
            _as_reported(error)
            raise
        if ctx.attempt > 1 and not self._prepare_redelivery(ctx, request):
            return
        if request.revoked():
            raise _as_reported(Fail("expired"))
        _persist(ctx, partial(self._admit, ctx, raw, request))
        signals.task_received.send(sender=self._worker, request=request)
        if not request.task.acks_late and request.task.name not in self._recorded_by_worker:
            _persist(ctx, partial(ctx.checkpoint, ctx.token))
        requeues = internals.watch_requeue(request)
        soft_limit = request.time_limits[1] or request.task.soft_time_limit
        try:
            with _soft_time_limit(soft_limit) if soft_limit else nullcontext():
                state, failure = internals.execute(request)
        except (SystemExit, KeyboardInterrupt, MemoryError) as error:  # These end a process of Celery's pool.
            raise TaskProcessExitedError(f"it raised {error!r}") from error
        if requeues:
            ctx.snooze(0)
        if _must_record_end(request, state):
            with suppress(EchoMQError):
                ctx.checkpoint(_FINISHED)
        _translate_outcome(ctx, state, failure)

    def _admit(self, ctx: Context, raw: RawMessage, request: Request) -> None:
        """Raise unless the task may start now."""
        if self._revocations.is_revoked(ctx, raw):
            self._revocations.report(ctx.job_id, request)
            raise _as_reported(Fail("cancelled: revoked"))  # The prefix keeps bulk retries from reviving it.
        if request.task.rate_limit and not self._celery.conf.worker_disable_rate_limits:
            wait_for_turn(self._app, ctx, f"{ctx.task}{self._rate_scope}", request.task.rate_limit)

    def _prepare_redelivery(self, ctx: Context, request: Request) -> bool:
        """Return whether a task has to run although it may have run before, or raise if it is lost."""
        started_at, died_at = ctx.checkpoint_value, int(ctx.headers.get(_DIED_AT_HEADER, 0))
        if started_at == _FINISHED:
            return False
        if request.task.name in self._recorded_by_worker:
            started_at = ctx.last_started_token or started_at
        _wait_for_chord_claim(request)
        was_cut_off = isinstance(started_at, int) and started_at > died_at and not request.task.acks_late
        state = internals.stored_state(request, request.id) if was_cut_off or request.chord else None
        if state == states.SUCCESS:  # Only the acknowledgement is missing, and possibly the count of the chord.
            _complete_chord_member(request)
            return False
        if was_cut_off:
            raise TaskProcessExitedError("its worker was stopped or killed, and the task does not have acks_late")
        _leave_counted_chords(ctx, request)
        return True

    def on_failure(self, ctx: Context, error: BaseException) -> None:
        """Report the failures that the task process could not."""
        if (raw := read_message(ctx.payload)) is None:
            return
        self._record_death(ctx)
        if isinstance(error, UnknownTaskError):
            name, task_id = raw["headers"]["task"], raw["headers"]["id"]
            self._celery.backend.mark_as_failure(task_id, NotRegistered(name))
            signals.task_unknown.send(sender=self._worker, message=None, exc=error, name=name, id=task_id)
        elif not hasattr(error, _REPORTED_ATTRIBUTE):
            request = self.build_request(ctx, raw)
            _leave_counted_chords(ctx, request)
            _report_failure(request, error)

    def on_discard(self, job: DiscardedJob) -> None:
        """Report a task that was terminated, cancelled or deleted as revoked. An operator can retry the first kind."""
        if (raw := read_message(job.ctx.payload if job.ctx else job.payload)) is None:
            return
        if job.ctx is not None:
            self._record_death(job.ctx)
        if job.detail == EXPORTED:
            return
        try:
            request = internals.build_request(self._celery, raw, self._worker.hostname, self._accept)
        except (NotRegistered, ContentDisallowed, DecodeError):
            self._celery.backend.mark_as_revoked(raw["headers"]["id"], "revoked")
        else:
            number = termination_signal(job.detail) if job.ctx else None
            self._revocations.report(job.job_id, request, signal=number, may_have_run=True)

    def after_hooks(self) -> None:
        """Close the database connections that a result backend or a receiver has opened in the hook's thread."""
        internals.close_django_connections(self._celery)

    def _record_death(self, ctx: Context) -> None:
        """Record that the job has ended, in its payload because a dead job cannot save a checkpoint."""
        payload = ctx.payload or b""
        codec = msgspec.json if payload.startswith(b"{") else msgspec.msgpack
        envelope = codec.decode(payload)
        envelope["headers"] = {**envelope.get("headers", {}), _DIED_AT_HEADER: str(ctx.token)}
        with suppress(EchoMQError):  # The job would then have to be retried twice.
            self._app.jobs(ctx.queue).update_data(ctx.job_id, codec.encode(envelope))


def _must_record_end(request: Request, state: str) -> bool:
    """Return whether a redelivery would do harm if the worker died before it has acknowledged the job."""
    if state == states.SUCCESS:  # A plain counter does not show whether it includes this member.
        return bool(request.chord) and not internals.counts_chord_members_once(request.task.backend)
    # Another job may carry on under the same id, which must not look lost.
    return state in (states.RETRY, states.IGNORED) and not request.task.acks_late


def _translate_outcome(ctx: Context, state: str, error: Any) -> None:
    """Raise the exception of a task that has failed, and have one that retries itself count as a failed attempt."""
    if state in (states.FAILURE, states.REJECTED):
        if isinstance(error, EchoMQError | ControlFlow):  # It would be mistaken for the worker's own.
            raise _as_reported(Fail(repr(error))) from error
        raise _as_reported(error)
    if state == states.RETRY and ctx.task != CHORD_POLLER:
        delay_s = error.when.timestamp() - time.time() if isinstance(error.when, datetime) else error.when
        cause = error.exc if isinstance(error.exc, BaseException) else Retry(reason="the task called self.retry()")
        ctx.record_retry(cause, max(delay_s, 0) if isinstance(delay_s, int | float) else 0)


def _as_reported(error: BaseException) -> BaseException:
    """Mark an exception that Celery has already handled. The attribute survives the copy to the worker process."""
    vars(error)[_REPORTED_ATTRIBUTE] = True
    return error


def _demote_duplicate(record: logging.LogRecord) -> bool:
    """Celery logs a failure itself. A second error would repeat the traceback and any alert."""
    error = record.exc_info and record.exc_info[1]
    is_kill = isinstance(error, JobTimeoutError | TaskProcessExitedError) and getattr(record, "task", "") in _RUNNERS
    if is_kill or hasattr(error, _REPORTED_ATTRIBUTE):
        record.levelno, record.levelname, record.exc_info, record.exc_text = logging.WARNING, "WARNING", None, None
    return True


def _redeliver_or_fail(task: Any, error: BaseException, _attempt: int) -> Retry | Fail:
    """The retry strategy of a Celery task. Celery's own retries are new messages, and so new jobs."""
    if isinstance(error, JobTimeoutError):
        redelivers = not getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout)  # Since Celery 5.7.
    else:
        is_lost = isinstance(error, TaskProcessExitedError)
        redelivers = is_lost and task.reject_on_worker_lost and not getattr(task, "retry_on_worker_lost", False)
    return Retry(0) if redelivers and task.acks_late else Fail("not retried")


def _persist(ctx: Context, request: Callable[[], None]) -> None:
    """Make a request without which the task must not start, however long the server is unavailable."""
    level = logging.WARNING
    while not ctx.cancelled:
        try:
            request()
        except EchoMQError as error:
            _LOG.log(level, "Job %s cannot start yet: %s", ctx.job_id, error)
            level = logging.DEBUG
            time.sleep(_POLL_INTERVAL_S)
        else:
            if not ctx.cancelled:
                return
    ctx.snooze(0)


@contextmanager
def _soft_time_limit(seconds: float) -> Iterator[None]:
    """Raise `SoftTimeLimitExceeded` in the block. That is impossible in a thread, as it is in Celery."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    deadline = time.monotonic() + seconds

    def interrupt(*_: object) -> None:
        if time.monotonic() >= deadline:  # Otherwise someone else has sent the signal.
            raise SoftTimeLimitExceeded

    previous = signal.signal(_SOFT_LIMIT_SIGNAL, interrupt)
    timer = threading.Timer(seconds, signal.pthread_kill, (threading.get_ident(), _SOFT_LIMIT_SIGNAL))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        deadline = float("inf")
        timer.cancel()
        signal.signal(_SOFT_LIMIT_SIGNAL, previous)


def _report_failure(request: Request, error: BaseException) -> None:
    """Fail a task that was cut off or could not be called, unless it had recorded an outcome by then."""
    _wait_for_chord_claim(request)
    state = internals.stored_state(request, request.id)
    if state == states.SUCCESS:
        _complete_chord_member(request)
    if state in states.READY_STATES:
        return
    if isinstance(error, JobTimeoutError):
        internals.report_timeout(request)
        return
    if not isinstance(error, TaskProcessExitedError | JobFailedError):  # For example, middleware has raised.
        internals.report_failure(request, error if isinstance(error, Exception) else WorkerLostError(repr(error)))
        return
    requeues = internals.watch_requeue(request)
    internals.report_lost(request, str(error))
    if requeues:  # Celery would redeliver it forever, but it has reached the worker's `max_crashes`.
        internals.report_failure(request, WorkerLostError(str(error)))


def _wait_for_chord_claim(request: Request) -> None:
    """Outlast the claim of a process that died while sending a chord's body. Until then, nobody else would send it."""
    while request.chord and internals.is_chord_claimed(request):
        time.sleep(_POLL_INTERVAL_S)


def _complete_chord_member(request: Request) -> None:
    """Make sure that the chord of a successful task ends, although its process may have died before counting it."""
    backend = request.task.backend
    if not request.chord:
        return
    context = internals.task_context(request)
    if internals.counts_chord_successes_once(backend):
        backend.on_chord_part_return(context, states.SUCCESS, backend.get_result(request.id))
    elif (header := GroupResult.restore(context.group, backend=backend, app=request.app)) is not None:
        backend.fallback_chord_unlock(header, request.app.signature(request.chord))


def _leave_counted_chords(ctx: Context, request: Request) -> None:
    """Keep a task that has failed before, and the rest of its chain, from being counted by their chords again."""
    if internals.counts_chord_members_once(request.task.backend):
        return
    embedded = internals.embedded(request)
    if _DIED_AT_HEADER in ctx.headers:  # Its stored state may be `STARTED` again.
        embedded.pop("chord", None)
    options = [step.get("options", {}) for step in embedded.get("chain") or ()]
    for task_id, holder in [(request.id, embedded), *((step.get("task_id"), step) for step in options)]:
        if holder.get("chord") and internals.stored_state(request, task_id) in states.READY_STATES:
            del holder["chord"]
