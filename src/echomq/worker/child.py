"""A process that runs `cpu=True` tasks, one at a time, for the worker that started it (`processes`).

It is a fresh interpreter, never a fork. It imports the module of a task when the first job of it comes. What the task
returns or raises is made into an outcome here, so nothing that cannot be encoded has to cross over.

It ends when the worker does, in whatever way that ended: a thread waits for the end of the link and takes the whole
session down, so that no program which a task has started runs on. No thread runs while C code holds the interpreter, so
on Linux the kernel does it, at the end of a pipe whose other end is the worker's. Signals to end are the worker's
business: they may reach the process as well, and would take a job down that the worker gives time to finish.
"""

import importlib
import importlib.util
import os
import select
import signal
import socket
import sys
import threading
from contextlib import ExitStack
from types import ModuleType
from typing import Final

from echomq.blocks import keep_sessions_open
from echomq.clock import SYSTEM_RANDOM
from echomq.errors import InvalidResultError, InvalidTaskError
from echomq.records import Claimed, Token
from echomq.tasks import Context, RetryPolicy, Task, TaskRegistry
from echomq.worker.child_rest import AsBefore
from echomq.worker.child_seat import IpcContextBackend
from echomq.worker.child_talk import Talk
from echomq.worker.context import CURRENT_JOB
from echomq.worker.hold import ActiveJob
from echomq.worker.injection import Injector
from echomq.worker.judge import action_for_error, action_for_result, reject_awaitable
from echomq.worker.process_talk import RunRequest
from echomq.worker.verdict import Buried, Outcome

__all__ = [
    "MAIN_MODULE_NAME",
    "PROCESS_MARKER",
    "SETUP_HOOK_VARIABLE",
    "ModuleLoader",
    "find_task",
    "is_task_process",
    "main",
]

PROCESS_MARKER: Final = "echomq-process"
"""What stands in the arguments of such a process, so that a person sees what it is."""

SETUP_HOOK_VARIABLE: Final = "ECHOMQ_TASK_PROCESS_SETUP"
"""Names in the environment a function, ``module:name``, that such a process calls as it begins: to set up its log."""

MAIN_MODULE_NAME: Final = "__mp_main__"
"""The name under which the worker's own program is imported, as `multiprocessing` has it: its `if __name__ ==
"__main__"` does not hold."""


def main(fd: int, life: int, program: str | None, package: str | None) -> None:
    """Run what is ordered over the socket until its other end is closed. `program` is the file of the worker's own.

    `life` is a pipe into which nothing is written, and which the worker's end closes.
    """
    _end_at_hang_up(life)
    os.set_inheritable(fd, False)  # noqa: FBT003 - no other way; else a program that a task starts would hold the link
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _pass)  # not SIG_IGN, which a started program would inherit
    _set_up()
    keep_sessions_open()  # a task may enter the application for itself, and so may the next one
    with socket.socket(fileno=fd) as link:
        threading.Thread(target=_end_with_worker, args=(fd,), name="echomq-watch", daemon=True).start()
        talk = Talk(link, _end_session)
        modules = ModuleLoader(program, package)
        while (order := talk.next_order()) is not None:
            outcome = _run(order, talk, modules)
            if talk.is_fork:  # a fork that the task made, and that came back from it: the run is its parent's
                os._exit(0)
            try:
                talk.end(outcome)
            except ValueError as error:
                talk.end(Buried(str(InvalidResultError(order.task, f"returned too much: {error}"))))


def _set_up() -> None:
    module, _, function = os.environ.get(SETUP_HOOK_VARIABLE, "").partition(":")
    if function:
        getattr(importlib.import_module(module), function)()


def is_task_process() -> bool:
    """Say whether this process is one that runs the tasks of a worker."""
    return PROCESS_MARKER in sys.orig_argv


class ModuleLoader:
    """Imports modules of tasks by name; the worker's own program from its file."""

    def __init__(self, program: str | None, package: str | None) -> None:
        self._program = program
        self._package = package
        self._own: ModuleType | None = None

    def get(self, name: str) -> ModuleType:
        """Return a module. Raises whatever its import raises."""
        return self._main() if name == "__main__" else importlib.import_module(name)

    def _main(self) -> ModuleType:
        if self._own is None:
            self._own = self._imported()
        return self._own

    def _imported(self) -> ModuleType:
        # As it is imported, `multiprocessing` puts the module that runs here in this place. So that comes first, and
        # what the program defines is found there by name, as `pickle` does.
        importlib.import_module("multiprocessing")
        spec = (
            None if self._program is None else importlib.util.spec_from_file_location(MAIN_MODULE_NAME, self._program)
        )
        if spec is None or spec.loader is None:
            raise ImportError("the program of the worker has no file that another process could import")
        module = importlib.util.module_from_spec(spec)
        module.__package__ = self._package
        before = sys.modules.get(MAIN_MODULE_NAME)
        sys.modules[MAIN_MODULE_NAME] = module
        try:
            spec.loader.exec_module(module)
        except BaseException:
            if before is not None:
                sys.modules[MAIN_MODULE_NAME] = before
            raise
        return module


def find_task(module: ModuleType, qualname: str, name: str) -> Task[..., object]:
    """Return the task of a name that stands in a module. Raises `InvalidTaskError` when there is none."""
    found: object = module
    for part in qualname.split("."):
        found = getattr(found, part, None)
    if isinstance(found, Task) and found.name == name:
        return found
    for value in vars(module).values():
        if isinstance(value, Task) and value.name == name:
            return value
    raise InvalidTaskError(
        name, f"`cpu=True` needs the decorated function at the top of its module, and {module.__name__} has none there"
    )


def _run(order: RunRequest, talk: Talk, modules: ModuleLoader) -> Outcome:
    policy = RetryPolicy()
    try:
        task = find_task(modules.get(order.module), order.qualname, order.task)
        if not talk.is_fork:
            talk.begin()
        policy = task.definition.policy
        registry = TaskRegistry()
        registry.add(task)
        request = registry.decode(order.payload)
        seat = IpcContextBackend(order, request, talk.ask)
        claimed = Claimed(seat.job_id, order.payload, Token(order.token), order.lane)
        hold = ActiveJob.from_claim(
            claimed, deadline_ms=0, queue=order.queue
        )  # for log records; the lease is the worker's business
        hold.task_name = order.task
        CURRENT_JOB.set(hold)
        injector = Injector(request.definition, {})
        value: object = None  # where a provider swallows what the function raises
        with AsBefore(), ExitStack() as stack:
            args, kwargs = request.to_call_args(injector.entered(Context(seat), stack))
            value = reject_awaitable(request, request.definition.function(*args, **kwargs))
        return action_for_result(request, value)
    except BaseException as error:
        return action_for_error(policy, error, order.spent, SYSTEM_RANDOM, order.backoff)


def _end_with_worker(fd: int) -> None:
    """Wait until the other end of the link is gone, and end all that runs here."""
    poll = select.poll()
    poll.register(fd, 0)  # the end of the link is told in any case
    while not poll.poll():
        pass
    _end_session()


def _end_at_hang_up(life: int) -> None:
    """Have the kernel kill the session when the pipe's other end is closed, where it can."""
    os.set_inheritable(life, False)  # noqa: FBT003 - no other way
    if sys.platform == "linux":
        import fcntl  # noqa: PLC0415 - not every system has it

        fcntl.fcntl(life, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(life, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(life, fcntl.F_SETFL, fcntl.fcntl(life, fcntl.F_GETFL) | os.O_ASYNC)


def _end_session() -> None:
    os.killpg(0, signal.SIGKILL)


def _pass(_number: int, _frame: object) -> None:
    """Leave it to the worker."""
