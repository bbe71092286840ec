"""Runs the outcome hooks of a job in the task process that has run the job.

Only that process has the job's real exception and result, its `ctx.state` and its Sentry scope. If the application has
hooks that the outcome may lead to, the process *keeps* the attempt, and says so in `RunResult.kept`. The worker then
reserves the process (`reservation.py`), and sends a `HookRequest` once the server has answered the acknowledgement.

The hooks run as they do in the worker process: async hooks on the event loop of the lifespans, and then sync hooks in
a thread of their own. `after_hooks` therefore never closes the database connection that the jobs use.
"""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Any

from echomq._failures.remote import rebuild_exception
from echomq.engine.session.results.diagnostics import DEADLOCK_CHECK
from echomq.engine.tasks.context import Context, ContextBackend, LaneScope
from echomq.engine.tasks.middleware import DiscardedJob, MiddlewareStack, needs_original
from echomq.engine.worker.attempt.outcome import BuryAction, RetryAction
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.hooks import HookCall, await_hooks, call_hooks, hook_name, split_hooks
from echomq.engine.worker.job import CURRENT_JOB, ActiveJob
from echomq.engine.worker.telemetry import sentry
from echomq.engine.worker.tracebacks import clear_locals
from echomq.features.task_processes.child.lifespans import ProcessLifespans
from echomq.features.task_processes.ipc import HookRequest, RunResult

_Hook = Callable[..., Any]


class KeptAttempts:
    """The attempts of the latest job or batch, until their hooks have run.

    Attributes:
        keeps_successes: Whether there is an `on_success` hook.
    """

    def __init__(self, middleware: MiddlewareStack, lifespans: ProcessLifespans) -> None:
        self._hooks = {
            name: list(filter(needs_original, reversed(middleware.hooks(name))))
            for name in ("on_success", "on_retry", "on_failure", "on_discard")
        }
        self.keeps_successes = bool(self._hooks["on_success"])
        self._after_hooks = middleware.cleanups()
        self._lifespans = lifespans
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="echomq-hook")  # It starts on first use.
        self._jobs: dict[str, ActiveJob] = {}
        self._errors: list[BaseException] = []
        self._create_backend: Callable[[int, int], ContextBackend] | None = None

    def keep(
        self,
        outcomes: Iterable[tuple[ActiveJob, RunResult]],
        errors: list[BaseException],
        create_backend: Callable[[int, int], ContextBackend],
    ) -> tuple[str, ...] | None:
        """Keep the attempts if a hook may need one of them, and return the value for `RunResult.kept`.

        Args:
            outcomes: A job or the jobs of a batch, each with what the worker will be told.
            errors: The exceptions whose local variables have to be cleared. Emptied if they are kept.
            create_backend: Returns the backend for the `run_id` of a `HookRequest` and the position of a call.
        """
        outcomes = list(outcomes)
        if not any(self._may_have_hooks(job, result) for job, result in outcomes):
            return None
        self._jobs = {str(job.job_id): job for job, _ in outcomes}
        self._errors, self._create_backend = errors.copy(), create_backend
        errors.clear()
        return tuple(hook_name(hook) for name in self._hooks for hook in self._find_hooks(name))

    def run(self, request: HookRequest) -> bool:
        """Run the hooks that are due, and forget the attempts. Return whether that has freed local variables."""
        create_backend, jobs, errors = self._create_backend, self._jobs, self._errors
        self._create_backend, self._jobs, self._errors = None, {}, []
        assert create_backend is not None
        for position, call in enumerate(request.calls):
            backend = create_backend(request.run_id, position)
            self._thread.submit(copy_context().run, self._call, jobs[call.job_id], call, backend).result()
        if any(call.hook == "on_failure" for call in request.calls):
            sentry.flush()  # The next job may kill this process.
        for job in jobs.values():
            job.error = None  # Break the reference cycle: the exception's traceback refers to the job.
        has_errors = bool(errors)
        clear_locals(errors)
        return has_errors

    def _find_hooks(self, name: str) -> Sequence[_Hook]:
        reports = name == "on_failure" and sentry.is_initialized()
        return [*self._hooks[name], sentry.report_dead_job] if reports else self._hooks[name]

    def _may_have_hooks(self, job: ActiveJob, result: RunResult) -> bool:
        if self._hooks["on_discard"] and result.failure is not None:  # The job may have been cancelled meanwhile.
            return True
        match result.failure:
            case None:
                return bool(self._hooks["on_success" if result.recorded_retry is None else "on_retry"])
            case RetryAction(wait=None, max_attempts=limit) if job.counted_attempts >= (job.max_attempts or limit):
                is_final = True
            case RetryAction() | BuryAction():
                is_final = type(result.failure) is BuryAction
            case _:
                return False
        # A job with steps to undo is retried even after its last attempt.
        return bool(self._hooks["on_retry"] or (is_final and self._find_hooks("on_failure")))

    def _call(self, job: ActiveJob, call: HookCall, backend: ContextBackend) -> None:
        job.apply(Event.EXIT)  # As in the worker process, the hooks get an attempt that has ended.
        CURRENT_JOB.set(job)
        DEADLOCK_CHECK.set(None)  # That check is for a job that has a slot.
        sentry.enter_scope(job)
        context = Context(job, backend)
        args: tuple[object, ...]
        if call.reason is not None:
            args = (DiscardedJob(job.job_id, call.reason, call.detail, context),)
        elif call.hook == "on_success":
            args = (context, job.result)
        else:
            args = (context, rebuild_exception(call.error) if job.error is None and call.error else job.error)
        async_hooks, sync_hooks = split_hooks(self._find_hooks(call.hook))

        async def run_async_hooks() -> list[tuple[_Hook, BaseException]]:
            sentry.enter_scope(job)  # Sentry's asyncio integration has given this asyncio task a copy.
            return await await_hooks(async_hooks, args, raises=())

        with LaneScope(job.lane):
            failures = self._lifespans.run(run_async_hooks()) if async_hooks else []
            call_hooks(sync_hooks, args, failures)
        call_hooks(self._after_hooks, (), [])
