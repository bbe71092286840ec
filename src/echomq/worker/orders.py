"""The worker's end of a run in another process: what is ordered there, and what it reports to the server."""

import sys
from typing import assert_never

from echomq.errors import EchoMQError
from echomq.records import Gone, Logged, Stale, Updated
from echomq.tasks import Backoff, Kind, Registry, Request
from echomq.tasks.signals import Signal
from echomq.worker.attempt import Attempt
from echomq.worker.child import task_in
from echomq.worker.context import Desk
from echomq.worker.hold import Hold
from echomq.worker.process_talk import Order, Say, Told
from echomq.worker.verdict import Answered, Buried, Failed, Outcome

__all__ = ["DecidedElsewhere", "EndedElsewhere", "check_processes", "order_of", "report", "value_elsewhere"]


def check_processes(registry: Registry) -> None:
    """Raise `InvalidTask` for a task with `cpu=True` that another process would not find in its module."""
    for task in registry:
        definition = task.definition
        if definition.kind is Kind.PROCESS and (module := sys.modules.get(definition.function.__module__)) is not None:
            task_in(module, definition.function.__qualname__, definition.name)


class EndedElsewhere(EchoMQError):
    """A task failed in its process, where its error has stayed. `outcome` says how, the message is its text."""

    def __init__(self, outcome: Failed | Buried) -> None:
        super().__init__(outcome.error)
        self.outcome = outcome


class DecidedElsewhere(Signal):
    """What becomes of a task in a process was decided, as `outcome` says. Like each decision it is no `Exception`."""

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(outcome.error if isinstance(outcome, Failed | Buried) else "the job is to run later")
        self.outcome = outcome

    def _facts(self) -> tuple[object, ...]:
        return (self.outcome,)


def value_elsewhere(request: Request, outcome: Outcome) -> object:
    """Return the value that a task has returned in its process. Raises `EndedElsewhere` and `DecidedElsewhere`."""
    if isinstance(outcome, Answered):
        return None if outcome.result is None else request.definition.shape.results.decode(outcome.result)
    if isinstance(outcome, Failed | Buried) and not outcome.is_decided:
        raise EndedElsewhere(outcome)
    raise DecidedElsewhere(outcome)


def order_of(attempt: Attempt, desk: Desk, *, backoff: Backoff) -> Order:
    """Return what a process has to know to run an attempt."""
    hold, definition = attempt.hold, attempt.definition
    function = definition.function
    return Order(
        module=function.__module__,
        qualname=function.__qualname__,
        task=definition.name,
        queue=desk.jobs.queue,
        job=str(hold.job),
        lane=hold.lane,
        token=hold.token,
        spent=attempt.spent,
        payload=hold.payload or b"",
        checkpoint=attempt.checkpoint,
        backoff=backoff,
    )


async def report(desk: Desk, hold: Hold, say: Say) -> Told:
    """Tell the server what a process says about its job. Raises nothing of the server's or the link's."""
    try:
        answer = await _reported(desk, hold, say)
    except EchoMQError as error:
        return Told(error=str(error))
    hold.noted(answer)
    return Told(lost=hold.lost or hold.told)


async def _reported(desk: Desk, hold: Hold, say: Say) -> Updated | Logged | Gone | Stale:
    match say.what:
        case "progress":
            return await desk.jobs.update_progress(hold.job, say.value, token=hold.token)
        case "log":
            return await desk.jobs.add_log(hold.job, say.value, token=hold.token)
        case "checkpoint":
            return await desk.jobs.save_checkpoint(hold.job, hold.token, say.value)
        case _:
            assert_never(say.what)
