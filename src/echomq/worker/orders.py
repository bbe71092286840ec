"""The worker's end of a run in another process: what is ordered there, and what it reports to the server."""

import sys
from typing import assert_never

from echomq.errors import EchoMQError
from echomq.records import Gone, Logged, Stale, Updated
from echomq.tasks import Backoff, TaskKind, TaskRegistry, TaskRequest
from echomq.tasks.signals import ControlFlow
from echomq.worker.attempt import Attempt
from echomq.worker.child import find_task
from echomq.worker.context import QueueResources
from echomq.worker.hold import ActiveJob
from echomq.worker.process_talk import RunRequest, UpdateReply, UpdateRequest
from echomq.worker.verdict import Answered, Buried, Failed, Outcome

__all__ = ["RemoteControlFlow", "RemoteTaskError", "check_cpu_tasks", "order_of", "report", "value_elsewhere"]


def check_cpu_tasks(registry: TaskRegistry) -> None:
    """Raise `InvalidTaskError` for a task with `cpu=True` that another process would not find in its module."""
    for task in registry:
        definition = task.definition
        if (
            definition.kind is TaskKind.PROCESS
            and (module := sys.modules.get(definition.function.__module__)) is not None
        ):
            find_task(module, definition.function.__qualname__, definition.name)


class RemoteTaskError(EchoMQError):
    """A task failed in its process, where its error has stayed. `outcome` says how, the message is its text."""

    def __init__(self, outcome: Failed | Buried) -> None:
        super().__init__(outcome.error)
        self.outcome = outcome


class RemoteControlFlow(ControlFlow):
    """What becomes of a task in a process was decided, as `outcome` says. Like each decision it is no `Exception`."""

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(outcome.error if isinstance(outcome, Failed | Buried) else "the job is to run later")
        self.outcome = outcome

    def _facts(self) -> tuple[object, ...]:
        return (self.outcome,)


def value_elsewhere(request: TaskRequest, outcome: Outcome) -> object:
    """Return the value that a task has returned in its process. Raises `RemoteTaskError` and `RemoteControlFlow`."""
    if isinstance(outcome, Answered):
        return None if outcome.result is None else request.definition.schema.results.decode(outcome.result)
    if isinstance(outcome, Failed | Buried) and not outcome.is_decided:
        raise RemoteTaskError(outcome)
    raise RemoteControlFlow(outcome)


def order_of(attempt: Attempt, desk: QueueResources, *, backoff: Backoff) -> RunRequest:
    """Return what a process has to know to run an attempt."""
    hold, definition = attempt.hold, attempt.definition
    function = definition.function
    return RunRequest(
        module=function.__module__,
        qualname=function.__qualname__,
        task=definition.name,
        queue=desk.jobs.queue,
        job=str(hold.job_id),
        lane=hold.lane,
        token=hold.token,
        spent=attempt.spent,
        payload=hold.payload or b"",
        checkpoint=attempt.checkpoint,
        backoff=backoff,
    )


async def report(desk: QueueResources, hold: ActiveJob, say: UpdateRequest) -> UpdateReply:
    """Tell the server what a process says about its job. Raises nothing of the server's or the link's."""
    try:
        answer = await _reported(desk, hold, say)
    except EchoMQError as error:
        return UpdateReply(error=str(error))
    hold.check_verdict(answer)
    return UpdateReply(lost=hold.lost_reason or hold.abort_reason)


async def _reported(desk: QueueResources, hold: ActiveJob, say: UpdateRequest) -> Updated | Logged | Gone | Stale:
    match say.what:
        case "progress":
            return await desk.jobs.update_progress(hold.job_id, say.value, token=hold.token)
        case "log":
            return await desk.jobs.add_log(hold.job_id, say.value, token=hold.token)
        case "checkpoint":
            return await desk.jobs.save_checkpoint(hold.job_id, hold.token, say.value)
        case _:
            assert_never(say.what)
