"""Calls the middleware hooks that cannot affect a job: `on_retry`, `on_failure` and the process hooks.

Failure hooks follow the server's verdict instead of the task's exception. The server decides whether a job has attempts
left, and it accepts one acknowledgement per attempt, so a hook runs once however the attempt ended.
"""

import asyncio
import inspect
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any

from echomq.errors import JobFailedError
from echomq.tasks.context import Context, ContextBackend
from echomq.tasks.middleware import MiddlewareStack
from echomq.worker.execution.thread_pool import ThreadPool
from echomq.worker.job import CURRENT_JOB, ActiveJob
from echomq.worker.log import LOG
from echomq.worker.outcome import AckAction, BuryAction, RetryAction, is_cancellation
from echomq.worker.tracebacks import user_traceback

__all__ = ["FailureHooks", "ProcessHooks"]

_Hook = Callable[..., Any]


class FailureHooks:
    """Runs the `on_retry` and `on_failure` hooks of one queue in the background.

    Attributes:
        pending: The calls that have not finished.
    """

    def __init__(self, middleware: MiddlewareStack, backend: ContextBackend, threads: ThreadPool) -> None:
        self.pending: set[asyncio.Task[None]] = set()
        self._on_retry = middleware.hooks("on_retry")[::-1]
        self._on_failure = middleware.hooks("on_failure")[::-1]
        self._backend = backend
        self._threads = threads
        self._context_vars = copy_context()

    def dispatch(self, job: ActiveJob, action: AckAction, *, is_dead: bool) -> asyncio.Task[None] | None:
        """Start the hooks for an acknowledged attempt, if it failed and there are any."""
        hooks = self._on_failure if is_dead else self._on_retry
        if not hooks or not isinstance(action, RetryAction | BuryAction):
            return None
        if isinstance(action, BuryAction) and job.error is None and is_cancellation(action.error):
            return None
        error = job.error
        if error is None:
            error = JobFailedError(str(job.job_id), job.task_name, action.error, job.attempt)
        task = asyncio.create_task(self._run(hooks, job, error), context=self._context_vars.copy())
        self.pending.add(task)
        task.add_done_callback(self.pending.discard)
        return task

    async def wait_idle(self) -> None:
        """Wait until no hook is running."""
        while self.pending:
            await asyncio.wait(self.pending)

    def close(self) -> None:
        """Give up on the hooks that have not finished."""
        if self.pending:
            LOG.warning("Shutting down without waiting for the hooks of %d failed attempts", len(self.pending))
        for task in self.pending:
            task.cancel()

    async def _run(self, hooks: Sequence[_Hook], job: ActiveJob, error: BaseException) -> None:
        CURRENT_JOB.set(job)
        context = Context(job, self._backend)
        sync_hooks = [hook for hook in hooks if not inspect.iscoroutinefunction(hook)]
        for hook in filter(inspect.iscoroutinefunction, hooks):
            try:
                await hook(context, error)
            except (asyncio.CancelledError, KeyboardInterrupt):
                raise
            except BaseException as hook_error:
                _log_hook_error(hook, hook_error)
        if sync_hooks:  # They share a thread, so that the outermost can clean up thread-local connections.
            await self._threads.run(partial(_call_all, sync_hooks, context, error))


class ProcessHooks:
    """Runs `on_process_start` and `on_process_stop`. Use it as an async context manager to run them in a thread."""

    def __init__(self, middleware: MiddlewareStack) -> None:
        self._on_start = middleware.hooks("on_process_start")
        self._on_stop = middleware.hooks("on_process_stop")[::-1]
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="echomq-process-hooks")

    def start(self) -> None:
        """Run the start hooks in this thread."""
        _call_all(self._on_start)

    def stop(self) -> None:
        """Run the stop hooks in this thread."""
        _call_all(self._on_stop)

    async def __aenter__(self) -> None:
        if self._on_start:
            await asyncio.wrap_future(self._thread.submit(self.start))

    async def __aexit__(self, *_exc_info: object) -> None:
        try:
            if self._on_stop:
                await asyncio.wrap_future(self._thread.submit(self.stop))
        finally:
            self._thread.shutdown(wait=False)


def _call_all(hooks: Sequence[_Hook], *args: object) -> None:
    for hook in hooks:
        try:
            hook(*args)
        except BaseException as error:
            _log_hook_error(hook, error)


def _log_hook_error(hook: _Hook, error: BaseException) -> None:
    trace = error.__traceback__
    exc_info = (type(error), error, user_traceback(trace and trace.tb_next))
    job = CURRENT_JOB.get()
    details = "" if job is None else f" for job {job!r}"
    LOG.error("Ignoring an exception from %s%s", getattr(hook, "__qualname__", hook), details, exc_info=exc_info)
