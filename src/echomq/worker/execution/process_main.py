"""A process that runs `cpu=True` tasks, one at a time, for the worker that started it (`processes`).

It is a fresh interpreter, never a fork. It imports the module of a task when the first job of it comes. What the task
returns or raises is made into an outcome here, so nothing that cannot be encoded has to cross over.

It ends when the worker does, in whatever way that ended: a thread waits for the end of the link and takes the whole
session down, so that no program which a task has started runs on. No thread runs while C code holds the interpreter, so
on Linux the kernel does it, at the end of a pipe whose other end is the worker's. Signals to end are the worker's
business: they may reach the process as well, and would take a job down that the worker gives time to finish.

What a `cpu=True` task must not leave behind for the next one in its process: timers, handlers, lost streams.

A job costs some 100 µs in all, so only what ends or misleads another task is looked at, by few system calls. What a
module sets up as it is imported is to stay, such as a profiler with its timer.

The end of the link in a process that runs `cpu=True` tasks: what it hears from its worker, and says to it.
"""

import importlib
import importlib.util
import os
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from types import ModuleType, TracebackType
from typing import Any, Final, TypeVar

from echomq._utils.clock import SYSTEM_RANDOM
from echomq.client.session import keep_sessions_open
from echomq.errors import InvalidResultError, InvalidTaskError
from echomq.protocol.records import Claimed, Token
from echomq.tasks import Context, RetryPolicy, Task, TaskRegistry
from echomq.worker.execution.context import IpcContextBackend
from echomq.worker.execution.dependencies import Injector
from echomq.worker.execution.ipc import (
    LENGTH_BYTES,
    RunRequest,
    RunResult,
    RunStarted,
    UpdateReply,
    UpdateRequest,
    encode_frame,
    length_of,
    read_to_process,
)
from echomq.worker.job import CURRENT_JOB, ActiveJob
from echomq.worker.outcome import Buried, Outcome, action_for_error, action_for_result, reject_awaitable

__all__ = [
    "MAIN_MODULE_NAME",
    "PROCESS_MARKER",
    "SETUP_HOOK_VARIABLE",
    "AsBefore",
    "ModuleLoader",
    "Talk",
    "find_task",
    "has_streams",
    "is_task_process",
    "main",
]


_SIGNALS: Final = (signal.SIGVTALRM, signal.SIGPROF, signal.SIGALRM, signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)
_TIMERS: Final = (signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)  # of the first two signals

# `signal.getsignal` tries to make an enum of each answer, which takes longer than all the rest here.
_handler_of: Final[Any] = getattr(sys.modules.get("_signal"), "getsignal", signal.getsignal)


class AsBefore:
    """Stops the timers that were started in the block, and has signals handled as before. For the main thread."""

    __slots__ = ("_handlers",)

    def __enter__(self) -> None:
        self._handlers = list(map(_handler_of, _SIGNALS))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)  # that of `signal.alarm` too
        now = list(map(_handler_of, _SIGNALS))
        for timer, handler, before in zip(_TIMERS, now, self._handlers, strict=False):
            if handler is not before or handler == signal.SIG_DFL:  # else it may be a profiler's
                signal.setitimer(timer, 0)
        if now != self._handlers:
            for number, before in zip(_SIGNALS, self._handlers, strict=True):
                if before is not None:  # else C code handled it
                    signal.signal(number, before)


_STREAMS: Final = select.poll()
for _number in range(3):
    _STREAMS.register(_number, 0)


def has_streams() -> bool:
    """Say whether the descriptors 0 to 2 are open. Else the next files to be opened get them, and what is printed."""
    return not any(event & select.POLLNVAL for _, event in _STREAMS.poll(0))


M = TypeVar("M", RunRequest, UpdateReply)

_NO_RUN: Final = 0
"""The number of no order: the worker counts them from 1."""

_OVER: Final = "the run of this job is over: a thread that it left behind cannot report"
_FORK: Final = "a fork of a task's process cannot report: only the process that the task began in can"


class Talk:
    """Hears orders and says what becomes of them, each message with the number of its order.

    Threads of a task may report while it runs, one at a time. A fork has the link as well, and must say nothing there.
    `on_gone` is called when there is no worker any more, and does not return.
    """

    def __init__(self, link: socket.socket, on_gone: Callable[[], None]) -> None:
        self._link = link
        self._on_gone = on_gone
        self._pid = os.getpid()
        self._number = _NO_RUN
        self._one_at_a_time = threading.Lock()

    @property
    def is_fork(self) -> bool:
        """Whether this is a fork of the process, however it was made: C code tells Python of none that it makes."""
        return os.getpid() != self._pid

    def next_order(self) -> RunRequest | None:
        """Wait for an order; None when the worker has closed the link."""
        order = self._receive(RunRequest)
        self._number = _NO_RUN if order is None else order.number
        return order

    def begin(self) -> None:
        """Say that the run begins now. Not to be called in a fork."""
        self._link.sendall(encode_frame(RunStarted(self._number)))

    def ask(self, say: UpdateRequest) -> UpdateReply:
        """Say something and return the answer, which is an error when it is not this process, or not now, to say it."""
        if self.is_fork:  # the lock may be held in it, by a thread that it has not
            return UpdateReply(error=_FORK)
        with self._one_at_a_time:
            if say.number != self._number:
                return UpdateReply(error=_OVER)
            self._link.sendall(encode_frame(say))
            told = self._receive(UpdateReply)
        if told is None:
            self._on_gone()
        assert told is not None
        return told

    def end(self, outcome: Outcome) -> None:
        """Say how the run has ended, after a report on its way. Raises `ValueError` for what is too large to be said.

        Not to be called in a fork.
        """
        frame = encode_frame(RunResult.of(self._number, outcome, has_streams=has_streams()))
        self._number = _NO_RUN  # before the lock, which a thread that reports again and again would hardly give away
        with self._one_at_a_time:
            self._link.sendall(frame)

    def _receive(self, wanted: type[M]) -> M | None:
        """Return the next message; None when the worker has closed the link."""
        length = self._read(LENGTH_BYTES)
        if not length:
            return None
        message = read_to_process(self._read(length_of(length)))
        if not isinstance(message, wanted):
            raise TypeError(f"the worker said {type(message).__name__} where a {wanted.__name__} is due")
        return message

    def _read(self, size: int) -> bytes:
        parts = bytearray()
        while len(parts) < size:
            part = self._link.recv(min(size - len(parts), 1 << 20))
            if not part:
                return b""
            parts += part
        return bytes(parts)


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
