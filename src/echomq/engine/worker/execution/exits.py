"""Decide whether a task's `SystemExit` means that its work is done.

Programs end with `sys.exit(0)`, and so does every Click command that a task calls. Such a job has succeeded. But signal
handlers exit with 0 too, in the middle of the work. Only the traceback tells the two apart.

If a task forks, the fork exits when it leaves the task's function, like a program that leaves its main script.
"""

import asyncio
import contextlib
import inspect
import os
import signal
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from types import FrameType
from typing import Any, Final, cast

from echomq._utils.platforms import register_at_fork
from echomq.engine.tasks.retry import Fail
from echomq.engine.worker.job import CURRENT_JOB
from echomq.engine.worker.telemetry.log import LOG

_MAX_CHAIN_LENGTH: Final = 100
_FORKED_BY: Final[list[object]] = []  # The job that has forked this process, if any.


def call_until_exit(function: Callable[..., Any], args: Sequence[object], kwargs: Mapping[str, object]) -> Any:
    """Call a task, and treat `sys.exit(0)` as a return, so that dependencies and middleware see a success."""
    try:
        result = function(*args, **kwargs)
    except BaseException as error:
        if not _is_done(error):
            raise
        return None
    if _FORKED_BY:
        _exit_if_fork(SystemExit())
    return result


async def await_until_exit(function: Callable[..., Any], args: Sequence[object], kwargs: Mapping[str, object]) -> Any:
    """Asynchronous version of `call_until_exit`."""
    try:
        result = await function(*args, **kwargs)
    except BaseException as error:
        if type(error) is GeneratorExit or not _is_done(error):  # A fork may collect the coroutine of another job.
            raise
        return None
    if _FORKED_BY:
        _exit_if_fork(SystemExit())
    return result


def _record_fork() -> None:
    _FORKED_BY[:] = filter(None, [CURRENT_JOB.get()])


register_at_fork(after_in_child=_record_fork)


def _exit_if_fork(error: BaseException) -> None:
    """Exit with the status that Python gives this exception. The job's middleware and its outcome are the parent's."""
    if CURRENT_JOB.get() is not _FORKED_BY[0]:
        return
    code = error.code if isinstance(error, SystemExit) else "".join(traceback.format_exception(error)).rstrip()
    with contextlib.suppress(Exception):  # A stream is closed.
        if not isinstance(code, int | None):
            print(code, file=sys.stderr)
        sys.stderr.flush()
        sys.stdout.flush()
    os._exit((code or 0) & 0xFF if isinstance(code, int | None) else 1)


def _is_done(error: BaseException) -> bool:
    """Return whether an exception from a task counts as a return."""
    if _FORKED_BY:
        _exit_if_fork(error)
    if not (issubclass(type(error), SystemExit) and is_success(cast("SystemExit", error))):
        return False
    if (job := CURRENT_JOB.get()) is not None and any(each.is_resumable() for each in job.attachments):
        raise Fail(
            "The task has exited with status 0 outside a step, which would skip its remaining steps and items. Call the"
            " code that exits with `ctx.step`, or pass `standalone_mode=False` to a Click command."
        ) from error
    LOG.info("The task has exited with status 0, so the rest of its code does not run")
    return True


def is_success(error: SystemExit) -> bool:
    """Return whether a program would exit with status 0, and no signal has led to the exit."""
    if not (error.code is None or (isinstance(error.code, int) and error.code == 0)):
        return False
    # A program may catch what a signal handler has raised, clean up, and then exit.
    cause: BaseException | None = error
    for _ in range(_MAX_CHAIN_LENGTH):
        if cause is None:
            return True
        if isinstance(cause, KeyboardInterrupt) or _is_from_signal_handler(cause):
            return False
        cause = cause.__context__
    return False


def _is_from_signal_handler(error: BaseException) -> bool:
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    installed = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    return any(
        _is_loop_callback(caller, callee) or (callee and (callee.f_code in installed or _has_received(callee, caller)))
        for caller, callee in pairwise([*frames, None])
        if caller is not None
    )


def _has_received(callee: FrameType, caller: FrameType) -> bool:
    """Python passes the interrupted frame to a handler, which reveals the handler even if it has been replaced."""
    values = [item for value in callee.f_locals.values() for item in (value if type(value) is tuple else [value])]
    return any(value is caller for value in values)


def _is_loop_callback(caller: FrameType, callee: FrameType | None) -> bool:
    """An event loop calls the handlers of `add_signal_handler` as plain callbacks."""
    is_coroutine = callee is not None and callee.f_code.co_flags & inspect.CO_COROUTINE
    return caller.f_code is asyncio.Handle._run.__code__ and not is_coroutine  # noqa: SLF001
