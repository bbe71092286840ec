"""Decides where a prepared `def` job runs, and grants its start there.

A job gets a task process if it can. Otherwise it runs in a thread of the worker process, where it may have to wait for
its turn (`thread_turns.py`). The executor hears of both in the same way, through `ProcessEvents.on_ready`.
"""

from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.worker.execution.features import ProcessEvents, ProcessRunner, TaskProcesses, WorkerResources
from echomq.engine.worker.execution.invoke import Invoker
from echomq.engine.worker.job import ActiveJob


def needs_task_process(task: TaskDefinition, pool: TaskProcesses | None = None, *, is_pooled: bool) -> bool:
    """Return whether the jobs of a task run in task processes, and not in the worker process.

    Args:
        task: The task.
        pool: The pool, once it has started. A task that names no executor needs no process if the pool cannot run it.
        is_pooled: Whether the jobs are in one of the `WorkerResources.pooled_queues`.
    """
    if task.requires_process or not task.is_exclusive:
        return task.requires_process
    return is_pooled and (pool is None or (pool.can_run_exclusive and task.name not in pool.missing_tasks))


class Allocator:
    """Gives each `def` job of one queue a process or a thread. Must be used from the event loop."""

    def __init__(
        self, resources: WorkerResources, queue: str, runner: ProcessRunner | None, events: ProcessEvents
    ) -> None:
        self.pool = None if runner is None else runner.pool
        self.turns = resources.turns
        self._runner = runner
        self._events = events
        self._is_pooled = queue in resources.pooled_queues

    def uses_task_process(self, task: TaskDefinition) -> bool:
        """Return whether a job of `task` that starts now runs in a task process."""
        return self.pool is not None and needs_task_process(task, self.pool, is_pooled=self._is_pooled)

    def acquire(self, job: ActiveJob, invoker: Invoker) -> bool:
        """Call `on_ready`, now or later, unless the job ends first. Return whether such a job may have to wait."""
        task, turns = job.request and job.request.definition, self.turns
        # Checking `is_exclusive` first saves two calls for each job with `executor="thread"`.
        if task and task.is_exclusive and self._runner is not None and self.uses_task_process(task):
            job.process = self._runner.create(job, invoker, self._events)
            job.process.acquire()
            return True
        if turns is None or turns.try_enter(job):
            self._events.on_ready(job, invoker)
            return turns is not None and turns.running.get(job) == 0
        on_ready = self._events.on_ready
        turns.wait(job).add_done_callback(lambda _: on_ready(job, invoker) if job in turns.running else None)
        return True
