"""Explains crashes and breakpoints in worker and task processes, which have no terminal.

At a fatal signal such as SIGSEGV, a process writes its stack to a file, which its parent turns into an error message. A
`breakpoint()` cannot read any input in these processes, so it raises an error that says how to debug instead.
"""

import faulthandler
import os
import signal
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any, Final

from echomq._utils.platforms import register_at_fork
from echomq.engine.tasks.retry import Fail
from echomq.engine.worker.job import current_job
from echomq.engine.worker.tracebacks import format_crash_stack
from echomq.errors import UsageError
from echomq.features.task_processes.subprocesses import describe_exit

MAX_DUMP_BYTES: Final = 32 * 1024
"""How much of a crash dump is read. It starts with the innermost frame."""

_NO_TERMINAL: Final = "Cannot stop at a breakpoint, because this process has no terminal"


def dump_stack_on_crash(fd: int) -> None:
    """Have a fatal signal write the stack of its thread to a file that the parent process can read."""
    os.set_inheritable(fd, False)  # noqa: FBT003 - positional-only
    faulthandler.enable(fd, all_threads=False)  # The other threads run other jobs.
    # A fork must not write to the file, because its crash is not a crash of this process.
    register_at_fork(after_in_child=faulthandler.disable)


def describe_crash(returncode: int, dump: str, *, circumstance: str = "") -> str:
    """Like `describe_exit`, followed by the stack from `dump_stack_on_crash` if there is one."""
    hint = " (possibly out of memory)" if returncode == -signal.SIGKILL else ""
    summary = f"{describe_exit(returncode)}{hint} {circumstance}".rstrip()
    stack = format_crash_stack(dump)
    return f"{summary}\nStack of the thread that crashed (most recent call last):\n{stack}" if stack else summary


def explain_breakpoints() -> None:
    """Make `pdb.set_trace`, which `breakpoint()` calls by default, say how to debug. Other debuggers are unaffected."""
    if (pdb := sys.modules.get("pdb")) is not None:
        _replace_set_trace(pdb)
    elif _PdbLoader not in sys.meta_path:
        # Importing pdb now would slow down every start, and hide an application's modules named `cmd` or `code`.
        sys.meta_path.insert(0, _PdbLoader)


class _PdbLoader(SourceFileLoader):
    """Imports pdb as usual, and then replaces its `set_trace`."""

    @classmethod
    def find_spec(cls, name: str, _path: object, _target: object = None, /) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "pdb" else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = cls(name, spec.loader.path)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _replace_set_trace(module)


def _replace_set_trace(pdb: Any) -> None:
    def set_trace(**_options: object) -> None:
        if sys.stdin is not sys.__stdin__:  # The application has given the debugger its own input.
            pdb.Pdb().set_trace(sys._getframe(1))  # noqa: SLF001 - as in pdb
        elif (job_id := current_job()) is None:
            raise UsageError(f"{_NO_TERMINAL}. Start the worker with --single-process.")
        else:
            raise Fail(
                f"{_NO_TERMINAL}. Debug with `echomq job debug {job_id} --app MODULE:APP`"
                " (with Django's `manage.py echomq`, omit --app), or start the worker with --single-process."
            )

    pdb.set_trace = set_trace
