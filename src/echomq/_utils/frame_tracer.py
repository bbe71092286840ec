"""Calls a function in a running thread, before each instruction of chosen frames. That function may raise.

Python 3.12 has `sys.monitoring` for this. Python 3.11 has no public way to trace a thread that is already running, so
its tracer uses the C API, as debuggers do. Neither slows a thread down until `watch` is called.
"""

import functools
import gc
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any, Final

_LOCK: Final = threading.RLock()  # A signal handler may need it.
"""Guards the interpreter's settings. With an audit hook, Python 3.11 fails if two threads set a tracer at once."""


def stack_from(frame: FrameType | None) -> list[FrameType]:
    """Return a frame and its callers, innermost first."""
    stack = []
    while frame is not None:
        stack.append(frame)
        frame = frame.f_back
    return stack


def stack_of(thread_id: int) -> list[FrameType]:
    """Return the frames of any thread, innermost first."""
    with _LOCK:
        was_enabled = gc.isenabled()
        gc.disable()  # Python 3.11 can deadlock or crash if it collects garbage while it reads another thread's frames.
        try:
            return stack_from(sys._current_frames().get(thread_id))  # noqa: SLF001 - documented
        finally:
            if was_enabled:
                gc.enable()


if sys.version_info >= (3, 12):
    _TOOL_IDS: Final = (4, 3, 5, 2, 1, 0)  # The first two are not reserved for a kind of tool.
    _CALLBACKS: Final[dict[FrameType, Callable[[FrameType], None]]] = {}

    class FrameTracer:
        """Traces the thread that creates it. That thread has to call `close`."""

        def __init__(self) -> None:
            self._frames: set[FrameType] = set()

        def watch(self, frames: Iterable[FrameType], callback: Callable[[FrameType], None]) -> None:
            """Replace the frames that are traced. Any thread may call this, one at a time."""
            with _LOCK:
                previous, self._frames = self._frames, set(frames)
                _CALLBACKS.update(dict.fromkeys(self._frames, callback))
                for frame in previous - self._frames:
                    _CALLBACKS.pop(frame, None)
                in_use = {id(frame.f_code) for frame in _CALLBACKS}  # Events are set per function, for all threads.
                for frame in previous ^ self._frames:
                    events = sys.monitoring.events.INSTRUCTION if id(frame.f_code) in in_use else 0
                    sys.monitoring.set_local_events(_claim_tool_id(), frame.f_code, events)

        def close(self) -> None:
            """Stop tracing."""
            if self._frames:
                self.watch((), lambda _: None)

    @functools.cache
    def _claim_tool_id() -> int:
        tool_id = next(each for each in _TOOL_IDS if sys.monitoring.get_tool(each) is None)
        sys.monitoring.use_tool_id(tool_id, "echomq")
        sys.monitoring.register_callback(tool_id, sys.monitoring.events.INSTRUCTION, _on_instruction)
        return tool_id

    def _on_instruction(_code: Any, _offset: int) -> None:
        frame = sys._getframe(1)  # noqa: SLF001 - documented
        if (callback := _CALLBACKS.get(frame)) is not None:
            callback(frame)

else:

    class FrameTracer:
        """Traces the thread that creates it. That thread has to call `close`."""

        def __init__(self) -> None:
            self._frames: set[FrameType] = set()
            self._thread_state = _c_api().get_thread_state()
            self._debugger = sys.gettrace()

        def watch(self, frames: Iterable[FrameType], callback: Callable[[FrameType], None]) -> None:
            """Replace the frames that are traced. Any thread may call this, one at a time."""
            previous, self._frames = self._frames, set(frames)
            for frame in previous - self._frames:
                frame.f_trace_opcodes = False
            for frame in self._frames:  # A debugger that was in the middle of an event has reset `f_trace`.
                if frame not in previous or not isinstance(frame.f_trace, functools.partial):
                    self._attach(frame, callback)

        def close(self) -> None:
            """Stop tracing."""
            self._frames = set()
            if sys.gettrace() is _ignore_new_frame:
                with _LOCK:
                    sys.settrace(self._debugger)

        def _attach(self, frame: FrameType, callback: Callable[[FrameType], None]) -> None:
            with _LOCK:
                frame.f_trace = functools.partial(self._trace, callback)
                frame.f_trace_opcodes = True
                _c_api().start_tracing(self._thread_state)

        def _trace(self, callback: Callable[[FrameType], None], frame: FrameType, event: str, _value: object) -> None:
            if event == "opcode" and frame in self._frames:
                try:
                    callback(frame)
                except BaseException:
                    # Python now turns tracing off, and then drops `f_trace`. That is the moment to turn it on again.
                    weakref.finalize(frame.f_trace, self._resume, frame, callback)
                    _LOCK.acquire()  # Turning it off sets a tracer too. `_resume` releases the lock.
                    raise

        def _resume(self, frame: FrameType, callback: Callable[[FrameType], None]) -> None:
            _LOCK.release()
            self._attach(frame, callback)

    def _ignore_new_frame(*_event: object) -> None: ...

    class _CApi:
        """Does what `sys.settrace` does, but for another thread."""

        def __init__(self) -> None:
            from ctypes import PYFUNCTYPE, Structure, c_int, c_void_p, py_object, pythonapi  # noqa: PLC0415 - slow

            class ThreadState(Structure):
                """The start of `PyThreadState` in `cpython/pystate.h`, which is the same in every 3.11 release."""

                _fields_ = (
                    ("links", c_void_p * 3),
                    ("counters", c_int * 7),
                    ("cframe", c_void_p),
                    ("c_profilefunc", c_void_p),
                    ("c_tracefunc", c_void_p),
                )

            self.get_thread_state: Any = PYFUNCTYPE(c_void_p)(("PyThreadState_Get", pythonapi))
            self._set_trace = PYFUNCTYPE(c_int, c_void_p, c_void_p, py_object)(("_PyEval_SetTrace", pythonapi))
            # The C function that calls a Python tracer is not exported, so see which one `sys.settrace` installs.
            debugger = sys.gettrace()
            with _LOCK:
                sys.settrace(_ignore_new_frame)
                self._trampoline = ThreadState.from_address(self.get_thread_state()).c_tracefunc
                sys.settrace(debugger)

        def start_tracing(self, thread_state: int) -> None:
            self._set_trace(thread_state, self._trampoline, _ignore_new_frame)

    _c_api: Final = functools.cache(_CApi)
