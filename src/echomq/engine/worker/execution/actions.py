"""Chooses the `AckAction` for what a handler returned or raised, taking into account why it was told to stop.

The action is what the worker tells the server: complete the job, retry it, defer it, *bury* (dead-letter) it, or
*release* it (requeue it without using an attempt). The executor asks `ActionChooser` at the end of every attempt.

Normally, a result completes the job and an exception goes to the job's retry policy. The worker may also have told the
handler to *stop*, because of a timeout, a shutdown or a cancellation. `_OUTCOMES` says whether that reason overrules
the handler. For example, a handler that raises `CancelledError` at a shutdown has its job released instead of failed.

A job with `max_attempts=1` must not start twice. Once it has started, it fails instead of being released.
"""

import asyncio
import sys
from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, Final, cast

from msgspec.structs import replace

from echomq._failures.remote import ExceptionInfo, rebuild_exception
from echomq._failures.text import split_cause
from echomq._utils.clock import RandomSource
from echomq.engine.tasks.batch import BatchItem
from echomq.engine.tasks.retry import Backoff, Retry, RetryPolicy, unwrap_step_error
from echomq.engine.worker.attempt.outcome import (
    AckAction,
    BuryAction,
    DeferAction,
    EndAttempt,
    ReleaseAction,
    RetryAction,
    RetryDefaults,
    action_for_crash,
    action_for_error,
    dictates_action,
)
from echomq.engine.worker.attempt.state import Event, Phase
from echomq.engine.worker.execution.callbacks import error_has_callbacks
from echomq.engine.worker.execution.hooks import EncodedResult
from echomq.engine.worker.execution.invoke import BatchInvoker, Invoker
from echomq.engine.worker.job import ActiveBatch, ActiveJob
from echomq.engine.worker.options import WorkerOptions
from echomq.engine.worker.telemetry import sentry
from echomq.engine.worker.telemetry.log import hide_for_storage
from echomq.engine.worker.tracebacks import format_error
from echomq.errors import JobTimeoutError, TaskProcessExitedError
from echomq.protocol import Completion

_DEFAULT_POLICY: Final = RetryPolicy()
_NO_BACKOFF: Final = Backoff.fixed(0)
_REPLACED: Final = (
    " and did not stop, so its worker process was replaced. Give blocking calls their own timeouts, or run them in a"
    ' task with `executor="process"`, which can be killed. If it was still cleaning up, raise its `hard_timeout`'
)
_INTERRUPTED: Final = RetryAction(  # `reap_expired.lua` has the same message.
    0, 1, "interrupted: its worker was shut down after the job had started, and max_attempts=1 allows no second start"
)


class _Ending(Enum):
    """How a handler has ended."""

    RETURNED = auto()
    DECIDED = auto()  # It raised `Fail`, `Snooze` or the like, or an exception that the stop does not explain.
    FAILED = auto()  # It obeyed the stop, raised an exception that the stop may have caused, was stuck or never ran.


class _Outcome(Enum):
    OWN = auto()  # Complete the job or apply its retry policy, as without a stop.
    RELEASE = auto()  # Requeue it without using an attempt.
    # End the job as cancelled. A job that may have durable steps to undo is released, and its next claim ends it.
    CANCEL = auto()


_OUTCOMES: Final[Mapping[_Ending, Mapping[Event, _Outcome]]] = {
    _Ending.RETURNED: {Event.TIME_OUT: _Outcome.OWN, Event.RELEASE: _Outcome.OWN, Event.CANCEL: _Outcome.OWN},
    _Ending.DECIDED: {Event.TIME_OUT: _Outcome.OWN, Event.RELEASE: _Outcome.OWN, Event.CANCEL: _Outcome.CANCEL},
    _Ending.FAILED: {Event.TIME_OUT: _Outcome.OWN, Event.RELEASE: _Outcome.RELEASE, Event.CANCEL: _Outcome.CANCEL},
}


def _overrule(job: ActiveJob, ending: _Ending) -> AckAction | None:
    """Return the action that the job's stop reason calls for, or None if the handler's own outcome stands."""
    if (reason := job.effective_stop) is None:
        return None
    outcomes = _OUTCOMES[ending]
    outcome = outcomes.get(reason.event, outcomes[Event.RELEASE])  # A lost lease counts as releasing the job.
    if outcome is _Outcome.CANCEL and not job.may_need_cleanup:
        return BuryAction(reason.message, is_cancelled=True)
    return None if outcome is _Outcome.OWN else ReleaseAction()


def _ending_of(action: AckAction) -> _Ending:
    """Infer how a handler has ended from the action that was chosen for it."""
    if type(action) is Completion:
        return _Ending.RETURNED
    return _Ending.FAILED if type(action) is RetryAction and action.wait is None else _Ending.DECIDED


def _hide_secrets(job: ActiveJob, action: AckAction) -> AckAction:
    """Hide the secrets in an error that a reader could not find, and keep declared secrets off the server."""
    if not (isinstance(action, RetryAction | BuryAction) and (job.secrets or job.batch_size > 1)):
        return action
    cause, rest = split_cause(action.error)  # The job's report and retry depend on a cause such as `expired: `.
    return replace(action, error=cause + hide_for_storage(job, rest))


def failure_has_callbacks(job: ActiveJob, error: BaseException | None = None) -> bool:
    """Return whether choosing the action for an exception, or else for the job's stop, runs the application's code."""
    if type(error) is EndAttempt:
        return error_has_callbacks(error.error)
    if (error is None or job.has_obeyed_stop(error)) and _overrule(job, _Ending.FAILED) is not None:
        return False
    has_strategy = job.request is not None and job.request.definition.policy.retry_strategy is not None
    return has_strategy or error_has_callbacks(error)


class ActionChooser:
    """Applies a worker's retry settings. Does no I/O, and may be called from a job's thread.

    The methods also store the result or the exception on the job, for the log and the hooks.
    """

    def __init__(self, options: WorkerOptions, rng: RandomSource) -> None:
        self._retry_defaults = RetryDefaults(options.max_attempts, options.retry_backoff)
        self._max_crashes = options.max_crashes
        self._rng = rng

    def for_result(self, job: ActiveJob, invoker: Invoker, value: object, *, is_final: bool = False) -> AckAction:
        """Return the action for a return value, or raise `InvalidResultError`. `is_final` ignores any stop reason."""
        if type(job) is ActiveBatch:  # Only marks the call as successful. Its jobs get their own actions.
            return Completion(job.job_id, job.token, None, None)
        if not (is_final or job.return_completes()):
            return self.for_stop(job)
        job.result = value
        return Completion(job.job_id, job.token, invoker.encode_result(job, value), invoker.result_ttl_ms)

    def for_stop(self, job: ActiveJob) -> AckAction:
        """End a cancelled job that needs no cleanup, fail one that timed out, and release any other."""
        if (reason := job.stop_reason) is None:
            return ReleaseAction()
        overruled = _overrule(job, _Ending.FAILED)
        if overruled is not None:
            return overruled
        return self.for_error(job, JobTimeoutError(f"{reason.message}{_REPLACED if job.forced_replacement else ''}"))

    def for_stuck(self, job: ActiveJob, action: AckAction) -> AckAction:
        """Return the action for a handler that has exited too long after it was told to stop.

        Its own `action` is discarded, with two exceptions. A cancelled job that has returned without noticing the
        cancellation is complete. A job may also have postponed itself, and saved its progress for a later attempt.
        """
        if (
            type(action) is Completion
            and job.stopped_by is Event.CANCEL
            and not (job.has_timed_out or job.has_seen_stop)
        ):
            return action
        is_postponed = type(action) is DeferAction or (type(action) is RetryAction and action.wait is not None)
        is_resumable = job.has_saved_checkpoint or any(each.is_resumable() for each in job.attachments)
        return action if is_postponed and is_resumable else self.for_stop(job)

    def apply_stop(self, job: ActiveJob, action: AckAction) -> AckAction:
        """Revise an action that a thread or task process chose without knowing of the job's stop reason.

        Every action of a stopped handler passes through here, so this also keeps a job from starting twice.
        """
        is_shutdown = job.stopped_by is Event.RELEASE or (job.has_seen_shutdown and job.stopped_by is not Event.CANCEL)
        if is_shutdown and job.has_started and job.starts_once:
            return _INTERRUPTED if type(action) is ReleaseAction else action
        if (revised := _overrule(job, _ending_of(action))) is not None and job.stopped_by is Event.CANCEL:
            job.error = None
        return action if revised is None else revised

    def apply_recorded_retry(self, job: ActiveJob) -> None:
        """Report a success as a failed attempt if the task has enqueued its own retry (`Context.record_retry`).

        Call this after `apply_stop`, which could otherwise release the job and so run it beside that retry.
        """
        if job.recorded_retry is not None and type(job.action) is Completion:
            error, delay_ms = job.recorded_retry
            job.error = job.raised = rebuild_exception(error) if isinstance(error, ExceptionInfo) else error
            job.action = RetryAction(delay_ms, 0, job.secrets.hide(format_error(job.error)), superseded=True)
        job.recorded_retry = None  # Its traceback refers to the job.

    def for_exception(self, job: ActiveJob, error: BaseException) -> AckAction:
        """Return the action for any exception that ended a job's preparation or execution."""
        job.raised = error
        if type(error) is EndAttempt:
            job.error = rebuild_exception(error.error) if isinstance(error.error, ExceptionInfo) else error.error
            # If the job has started, the action comes from a task process, and its error may quote a secret argument.
            return _hide_secrets(job, error.action) if job.has_started else error.action
        if not issubclass(type(error), asyncio.CancelledError):
            return self.for_error(job, error)
        action = self.for_error(job, error) if job.effective_stop is None else self.for_stop(job)
        if job.error is not None and job.error.__traceback__ is None:
            job.error.__traceback__ = error.__traceback__  # Shows where the task was when it timed out.
        return action

    def for_error(self, job: ActiveJob, error: BaseException) -> AckAction:
        """Apply the retry policy, unless a cancellation or shutdown explains the exception."""
        if isinstance(job, ActiveBatch):  # The policy is applied to each of its jobs instead.
            job.error = error
            return ReleaseAction()
        ending = _Ending.FAILED if job.has_obeyed_stop(error) else _Ending.DECIDED
        if (overruled := _overrule(job, ending)) is not None:
            return overruled
        if job.phase is not Phase.ABANDONED:
            job.error = unwrap_step_error(error)
            if sentry.SDK_MODULE in sys.modules:
                sentry.record_failure(job)
        # An error during preparation did not come from the task, so the task's rules do not apply.
        request = None if job.phase in (Phase.WAITING, Phase.STARTING) else job.request
        policy = _DEFAULT_POLICY if request is None else request.definition.policy
        is_crash = issubclass(type(error), TaskProcessExitedError)
        if is_crash and request is not None:
            # As after a crash of the worker process, `retry_on`, `backoff` and the like have no say.
            policy = RetryPolicy(
                max_attempts=policy.attempt_limit(self._retry_defaults.max_attempts), backoff=_NO_BACKOFF
            )
        action: AckAction = action_for_error(
            error,
            policy,
            self._retry_defaults,
            attempt=job.counted_attempts,
            rng=self._rng,
            rate_limits=job.earlier.rate_limits,
        )
        action = _hide_secrets(job, action)
        if is_crash:
            return self._for_crash(job, action, was_killed=cast("TaskProcessExitedError", error).was_killed)
        return action

    def _for_crash(self, job: ActiveJob, action: AckAction, *, was_killed: bool) -> AckAction:
        """Adjust the action of the retry policy for a job whose task process has died."""
        if job.starts_once and isinstance(action, RetryAction | BuryAction):
            action = replace(action, error=f"interrupted: {action.error}")
        action = action_for_crash(action, crashes=job.earlier.crashes + 1, max_crashes=self._max_crashes)
        # SIGKILL usually means that memory ran out, which other jobs may have caused, unless this job ran alone as a
        # suspect. Count the crash, but no attempt.
        if was_killed and not (job.is_suspect or job.starts_once):
            return ReleaseAction(crashed=True)
        return action

    def for_item(
        self, job: ActiveJob, item: BatchItem[Any, Any], batch: ActiveBatch, invoker: BatchInvoker, action: AckAction
    ) -> AckAction:
        """Return the action for one job of a batch, given the action for the call as a whole.

        A failure of the whole call may be the fault of another job. A job that this failure would dead-letter gets an
        extra run in a batch of its own instead. So does each job of a call that has crashed its task process. That does
        not apply to a job that was alone in the call, or to a job that must not start twice.
        """
        if type(item.error) is EndAttempt:  # A task process has chosen the action with this method.
            action = self.for_exception(job, item.error)
            # Only the worker finds out if a shutdown explains the failure, as when it has ended the task's program.
            job.has_seen_stop |= batch.has_seen_stop
            is_explained = job.error is not None and job.has_obeyed_stop(job.error)
            if is_explained and (overruled := _overrule(job, _Ending.FAILED)) is not None:
                job.error = None
                return overruled
            return action
        if type(item.result) is EncodedResult:
            job.result = item.result
            return Completion(job.job_id, job.token, item.result.data, invoker.result_ttl_ms)
        if batch.state:  # For the job's hooks.
            job.state.update({**batch.state, **job.state})
        action = self._for_item(job, item, batch, invoker, action)
        is_shared_failure = item.error is None and job.error is not None and not dictates_action(job.error)
        if not is_shared_failure or len(batch.jobs) == 1 or job.starts_once:
            return action
        splits = type(action) is BuryAction or (type(action) is RetryAction and (job.is_last_attempt or action.crashed))
        return DeferAction(0, unbatched=True) if splits and job.stopped_by in (None, Event.TIME_OUT) else action

    def _for_item(
        self, job: ActiveJob, item: BatchItem[Any, Any], batch: ActiveBatch, invoker: BatchInvoker, action: AckAction
    ) -> AckAction:
        job.has_seen_stop |= batch.has_seen_stop
        if item.error is not None:
            return self.for_error(job, item.error)
        # The function may have marked this item as completed. That does not count if the call failed after the function
        # had returned, because a failed commit in a dependency or middleware undoes the item's work.
        is_completed = item.is_completed and (isinstance(action, Completion) or not batch.has_returned)
        if not is_completed:
            if batch.error is not None:
                return self.for_error(job, batch.error)
            if not isinstance(action, Completion):
                return action if job.stop_reason is None else self.for_stop(job)
            if invoker.needs_results and not (job.has_seen_stop or job.has_timed_out):
                return self.for_error(job, Retry(reason="the batch task reported no outcome for this job"))
        try:
            return self.for_result(job, invoker, item.result, is_final=is_completed)
        except BaseException as error:
            return self.for_error(job, error)
