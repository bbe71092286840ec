"""Watches the import of the application for what a later check of the process could not see (`fork_check.py`).

A call for entropy or for the pid leaves an ordinary value behind, such as a consumer's name or the path of a temporary
directory. The author expects that value to differ between processes, and all forks would have the same. A random number
generator does not show whether its seed was chosen. A socket or a thread does not show which line has created it.

`sys.monitoring` reports each call site once. Only the sites that call one of the functions below stay switched on.
"""

import _socket
import _thread
import os
import random  # noqa: TID251 - the application's generators
import socket
import sys
import threading
import uuid
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FrameType
from typing import Any, Final, NamedTuple

from echomq._stopping.safe_points import is_application
from echomq.features.task_processes.generators import GLOBAL_GENERATOR, Generators

_TOOL_IDS: Final = (5, 4, 3)  # The others belong to debuggers, coverage tools and profilers.
_SEED: Final = random.Random.seed.__code__
_ENTROPY_SOURCES: Final = (
    *map(vars(os).get, ("getpid", "urandom", "getrandom")),
    vars(uuid).get("_generate_time_safe"),
)
_SAFE_CALLERS: Final = (
    *("bson.", "echomq.", "logging.", "loguru.", "tempfile._get_default_tempdir"),
    *("opentelemetry.", "prometheus_client.", "redis.", "sentry_sdk.", "valkey."),
)
"""These do not keep the value, or they notice a fork."""


class _Frame(NamedTuple):
    function: str  # With its module.
    location: str
    is_application: bool  # Judging by its path.


type _Stack = tuple[_Frame, ...]


class ImportWatch:
    """What the import has done.

    Attributes:
        is_complete: False if other tools have taken every id of `sys.monitoring`.
        generators: What the import has done to random number generators.
        packages: The packages that are the application's own code even if they are installed like a library.
    """

    def __init__(self) -> None:
        self.is_complete = False
        self.generators = Generators()
        self.packages: Collection[str] = ()
        self._entropy_calls: dict[_Stack, None] = {}
        self._directories: dict[str, _Stack] = {}
        self._creators: weakref.WeakKeyDictionary[Any, _Stack] = weakref.WeakKeyDictionary()  # Of sockets and threads.
        self._handlers: dict[int, Callable[[FrameType, Any], None]] = {
            **dict.fromkeys(map(id, filter(None, _ENTROPY_SOURCES)), self._record_entropy),
            id(os.mkdir): self._record_directory,
            id(_socket.socket.__init__): self._record_creator,
            id(_thread.start_joinable_thread): lambda frame, _: self._record_creator(frame, frame.f_locals.get("self")),
        }

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Record the calls in the block."""
        monitoring = sys.monitoring
        if (tool := next((each for each in _TOOL_IDS if monitoring.get_tool(each) is None), None)) is None:
            yield
            return
        monitoring.use_tool_id(tool, "echomq")
        monitoring.register_callback(tool, monitoring.events.CALL, self._on_call)
        monitoring.set_events(tool, monitoring.events.CALL)
        drawn_seeds = self.generators.drawn_seeds
        monitoring.register_callback(tool, monitoring.events.PY_RETURN, lambda *args: drawn_seeds.add(args[-1]))
        monitoring.set_local_events(tool, random.SystemRandom.getrandbits.__code__, monitoring.events.PY_RETURN)
        try:
            yield
        finally:
            self.is_complete = bool(monitoring.get_tool(tool) == "echomq" and monitoring.get_events(tool))
            if self.is_complete:
                monitoring.free_tool_id(tool)

    def find_unique_value(self) -> str | None:
        """Describe a value that the import has created for this one process, if there is any."""
        for stack in self._entropy_calls:
            own = next((index for index, frame in enumerate(stack) if self._is_own(frame)), None)
            if own is not None and not any(frame.function.startswith(_SAFE_CALLERS) for frame in stack[:own]):
                callee = f", through {stack[own - 1].function}" if own else ""
                return f"the import has asked for a random value or the process id{self._locate(stack)}{callee}"
        for path, stack in self._directories.items():
            if Path(path).exists():  # An exit hook would delete it when the first fork exits.
                return f"the import has created the temporary directory {path}{self._locate(stack)}"
        return None

    def locate_socket(self, fd: int) -> str:
        """Return " at <file>:<line>" for the application's code that has created a socket, or nothing."""
        sockets = (each for each in self._creators if isinstance(each, socket.socket))
        return self._locate_first(each for each in sockets if each.fileno() == fd)

    def locate_thread(self, native_id: int) -> str:
        """Like `locate_socket`, for a thread."""
        threads = (each for each in self._creators if isinstance(each, threading.Thread))
        return self._locate_first(each for each in threads if each.native_id == native_id)

    def _on_call(self, code: CodeType, _offset: int, function: Any, first: object) -> object:
        if (handler := self._handlers.get(id(function))) is None:
            owner = function.__self__ if type(function) is BuiltinFunctionType else first
            if code is _SEED:
                handler = self._record_seed
            elif not self.generators.record_call(owner, function):
                return sys.monitoring.DISABLE
            elif owner is GLOBAL_GENERATOR:
                handler, first = self._record_draw, function
            else:
                return None
        handler(sys._getframe(1), first)  # noqa: SLF001 - the caller
        return None

    def _record_entropy(self, frame: FrameType, _first: object) -> None:
        """Leave out the importers of the running module. What a library does in its own import does not count."""
        self._entropy_calls[_read_stack(frame, within_module=True)] = None

    def _record_draw(self, frame: FrameType, function: object) -> None:
        """Only a direct call counts, because libraries use `random` for jitter and the like."""
        is_draw = getattr(function, "__name__", "") not in ("seed", "getstate", "setstate")
        if is_draw and GLOBAL_GENERATOR in self.generators.unseeded:
            self._entropy_calls[(_describe_frame(frame),)] = None

    def _record_directory(self, frame: FrameType, path: str) -> None:
        if frame.f_code.co_name == "mkdtemp" and frame.f_back and frame.f_back.f_globals is not frame.f_globals:
            self._directories[path] = _read_stack(frame)  # Only the worker process deletes a `TemporaryDirectory`.

    def _record_creator(self, frame: FrameType, created: object) -> None:
        with suppress(TypeError):  # It has no weak references, or no hash.
            self._creators[created] = _read_stack(frame)

    def _record_seed(self, frame: FrameType, _first: object) -> None:
        self.generators.record_seed(frame.f_locals["self"], frame.f_locals["a"])

    def _is_own(self, frame: _Frame) -> bool:
        package = frame.function.partition(".")[0]
        return frame.is_application or (package in self.packages and package != "echomq")

    def _locate(self, stack: _Stack) -> str:
        return next((f" at {frame.location}" for frame in stack if self._is_own(frame)), "")

    def _locate_first(self, created: Iterable[object]) -> str:
        return next((self._locate(self._creators[each]) for each in created), "")


def _read_stack(frame: FrameType | None, *, within_module: bool = False) -> _Stack:
    stack = []
    while frame is not None:
        stack.append(_describe_frame(frame))
        frame = None if within_module and frame.f_code.co_name == "<module>" else frame.f_back
    return tuple(stack)


def _describe_frame(frame: FrameType) -> _Frame:
    code = frame.f_code
    name, location = f"{frame.f_globals.get('__name__')}.{code.co_name}", f"{code.co_filename}:{frame.f_lineno}"
    return _Frame(name, location, is_application(frame, ""))
