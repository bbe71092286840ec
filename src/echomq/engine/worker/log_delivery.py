"""Keeps the application's logging code away from the worker's event loop and its own threads.

The application's log handlers, filters and record factory can be slow, or raise. If the worker called them directly, a
handler that waits for a network would stall every job. A record that the worker logs therefore goes to `deliver`, and
passes through two stages, each with a queue and a thread that starts on first use:

1. `_console` runs the record factory, the logger's filters, and the handlers that write to the console or a file. If
   none of these belongs to the application, the stage runs at once in the thread that logs.
2. `_others` runs all other handlers. They may wait for a network, which must not delay the console.

A `QueueHandler` would miss factories, the filters of loggers, and Sentry's replacement for `Logger.callHandlers`. So
the worker replaces `handle` and `makeRecord` on its own loggers. While no worker runs, they behave like the originals.

At the end of that path are stdout and stderr, to which tasks print too. `guard_streams` keeps their failures from jobs.
"""

import asyncio
import atexit
import contextlib
import io
import logging
import os
import select
import sys
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextvars import copy_context
from functools import partial
from operator import attrgetter
from queue import SimpleQueue
from typing import Any, Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.locks import ForkSafeLock
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.platforms import register_at_fork
from echomq.engine.tasks.context import CURRENT_JOB

WORKER_LOGGERS: Final = (
    "asyncio",
    "py.warnings",
    "echomq",
    "echomq.celery",
    "echomq.connector",
    "echomq.embedded",
    "echomq.events",
    "echomq.middleware",
    "echomq.outbox",
    "echomq.results",
    "echomq.retention",
    "echomq.runtime",
    "echomq.sqlalchemy",
    "echomq.tasks",
    "echomq.worker",
    "echomq.worker.completed",
    "echomq.worker.dead",
    "echomq.workflows",
)

MAX_RECORDS: Final = 10_000
MAX_RECORDS_BELOW_ERROR: Final = 9_000  # A flood of completed jobs must leave room for failed jobs.
MAX_EXCEPTIONS: Final = 100  # Each keeps the local variables of a task alive.

_NO_RECORD: Final = 0  # In place of a record's id, for a function of `call_when_logged`.
_YIELD_ABOVE_RECORDS: Final = 1_000
_YIELD_S: Final = 0.0001
_FINAL_FLUSH_S: Final = 1.0
_FLUSH_POLL_S: Final = 0.005

_STALL_MS: Final = 2_000  # How long a write waits for a reader that has stopped reading.
# What a pipe takes without blocking once it is writable, and what it takes while at most `_SMALL_BACKLOG` is unread.
_PIPE_PAGE: Final = 4 * 1024
_PIPE_ROOM: Final = 24 * 1024
_SMALL_BACKLOG: Final = 16 * 1024

_LOGURU_CLASS: Final = "InterceptHandler"  # Applications copy this class from loguru's documentation.
_CONSOLE_CLASSES: Final = frozenset({"StreamHandler", "QueueHandler", "RichHandler", _LOGURU_CLASS})
_CAPTURE_MODULES: Final = ("_pytest.logging", "unittest._log")  # Those of `caplog` and `assertLogs`.
_FACTORY_ARGUMENTS: Final = ("name", "levelno", "pathname", "lineno", "msg", "args", "exc_info", "funcName")
_NULL_HANDLER: Final = logging.NullHandler()
_get_name: Final = attrgetter("__name__")

_Receiver = Callable[[logging.LogRecord], object]
_Cleanups = Sequence[Callable[[], object]]


def find_handlers(logger: logging.Logger | None) -> list[logging.Handler]:
    """Return the handlers to which a logger's records propagate, whatever their levels."""
    handlers: list[logging.Handler] = []
    while logger is not None:
        handlers += logger.handlers
        logger = logger.parent if logger.propagate else None
    return handlers


def is_console_handler(handler: logging.Handler) -> bool:
    """Return whether a handler is known to write to the console or a file, and so replaces the worker's own."""
    return handler.name == "console" or not _CONSOLE_CLASSES.isdisjoint(map(_get_name, type(handler).__mro__))


def is_logging_patched() -> bool:
    """Return whether a library sees records without a handler. Sentry replaces this method, and New Relic wraps it."""
    method = logging.Logger.callHandlers
    return method.__module__ != "logging" or hasattr(method, "__wrapped__")


def _is_own(code: object) -> bool:
    """Return whether a filter, a formatter, or a handler with both of those, runs none of the application's code."""
    if isinstance(code, logging.Handler) and not all(map(_is_own, filter(None, (code.formatter, *code.filters)))):
        return False
    is_standard = code is logging.lastResort or type(code) in (logging.NullHandler, logging.Formatter)
    return is_standard or str(getattr(code, "__module__", "")).startswith("echomq.")


# Rotating files

_rotation: Final = threading.local()


def _share_rotating_files() -> None:
    """Make the standard rotating handlers, which assume that one process writes to a file, safe in several."""
    if (standard := sys.modules.get("logging.handlers")) is None or sys.platform == "win32":
        return
    handlers = [reference() for reference in vars(logging)["_handlerList"]]  # Includes those of a `QueueListener`.
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):  # `dictConfig` empties that list.
        handlers += getattr(logger, "handlers", ())
    for handler in handlers:
        is_timed = isinstance(handler, standard.TimedRotatingFileHandler)
        is_sized = isinstance(handler, standard.RotatingFileHandler) and handler.maxBytes and handler.backupCount
        has_lock = any(base.__module__ == "concurrent_log_handler" for base in type(handler).__mro__)
        if (is_timed or is_sized) and not has_lock:
            vars(handler).setdefault("emit", partial(_emit_shared, handler))


def _emit_shared(handler: Any, record: logging.LogRecord) -> None:
    """Replace a rotating handler's `emit`. Lock the file, follow another process's rotation, and write."""
    with contextlib.ExitStack() as stack:
        # A signal handler or a formatter may log while this thread has the lock. Without the lock, as on a file system
        # that has none, the handler works as it always does.
        if not getattr(_rotation, "is_locked", False):
            stack.callback(setattr, _rotation, "is_locked", False)  # noqa: FBT003 - positional-only
            _rotation.is_locked = True
            with contextlib.suppress(OSError, ValueError):
                _follow_rotation(handler, _lock_file(handler.baseFilename, stack))
        type(handler).emit(handler, record)


def _lock_file(path: str, stack: contextlib.ExitStack) -> os.stat_result:
    """Lock the file that has this path, until the stack is closed."""
    import fcntl  # noqa: PLC0415 - Windows does not have it

    while True:  # Repeats only if another process has rotated the file during the wait.
        file = stack.enter_context(open(path, "ab", buffering=0))  # noqa: PTH123, SIM115
        fcntl.flock(file, fcntl.LOCK_EX)
        stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # Closing is not enough if another thread has forked.
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(status := os.fstat(file.fileno()), os.stat(path)):  # noqa: PTH116
                return status
        fcntl.flock(file, fcntl.LOCK_UN)


def _follow_rotation(handler: Any, current: os.stat_result) -> None:
    if handler.stream is not None and os.path.samestat(os.fstat(handler.stream.fileno()), current):
        handler.stream.seek(0, os.SEEK_END)  # The handler takes its position for the size of the file.
        return
    stream, handler.stream = handler.stream, None  # The handler opens the file again.
    if hasattr(handler, "rolloverAt"):  # Otherwise it would rotate the new file too, and might overwrite the backup.
        handler.rolloverAt = handler.computeRollover(int(current.st_mtime))
    if stream is not None:
        stream.close()


# Errors

_reported: Final[set[tuple[str, str]]] = set()


def guard_handlers() -> None:
    """Keep the existing handlers from raising in a task that logs, and from losing other processes' lines."""
    _share_rotating_files()
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        for handler in logger.handlers if isinstance(logger, logging.Logger) else ():
            # loguru catches its own errors, and would name `_handle_guarded` as the origin of every line.
            is_exempt = type(handler).__name__ == _LOGURU_CLASS or handler.__module__ in _CAPTURE_MODULES
            if not (is_exempt or _is_own(handler) or "handle" in vars(handler)):
                vars(handler)["handle"] = partial(_handle_guarded, handler)


def _handle_guarded(handler: logging.Handler, record: logging.LogRecord) -> object:
    return _call_guarded(f"log handler {type(handler).__name__}", type(handler).handle, handler, record)


def _call_guarded(source: str, function: Callable[..., Any], *args: object, default: object = None) -> Any:
    """Return the function's result, or `default` if it raises. Each class of exception is reported once."""
    try:
        return function(*args)
    except BaseException as error:
        if not isinstance(error, Exception) and threading.current_thread() not in (_console.thread, _others.thread):
            raise  # Outside a log thread, this may be the exception that interrupts a task at its timeout.
        if (key := (source, type(error).__name__)) not in _reported:
            _reported.add(key)
            _warn(f"The {source} fails, so log records may be missing. This is only reported once.", error)
        return default


def _warn(message: str, error: BaseException | None = None) -> None:
    """Write to stderr, bypassing the application's handlers."""
    logger = logging.getLogger("echomq.worker")
    exc_info = None if error is None else (type(error), error, error.__traceback__)
    record = logging.LogRecord(logger.name, logging.WARNING, __file__, 0, message, (), exc_info)
    with contextlib.suppress(Exception):
        _filter([*filter(_is_own, logger.filters)], record)  # Hides secrets.
        handler = logging.lastResort
        if handler is None or not _is_own(handler.formatter):
            handler = logging.StreamHandler(getattr(handler, "stream", None))
        handler.emit(record)


# Queues


class _Stage:
    """A bounded queue of records, and its thread. `put` waits for no lock, so that a signal handler can log.

    Attributes:
        pending: The deliveries that have not finished, each with the id of its record.
        handler: The handler that is being called.
        exception_ids: By the id of each pending record that has an exception, the id of that exception.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self.reset()

    def reset(self) -> None:
        self.pending: deque[tuple[int, Callable[[], object]]] = deque()
        self.handler: logging.Handler | None = None
        self.thread: threading.Thread | None = None
        self._has_thread = threading.Lock()  # Held for as long as the stage has a thread.
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        self.exception_ids: dict[int, int] = {}
        self._dropped = 0
        self._throttle = LogThrottle(initial=10, maximum=60)

    def put(self, receive: _Receiver, record: logging.LogRecord) -> None:
        if len(self.pending) >= (MAX_RECORDS if record.levelno >= logging.ERROR else MAX_RECORDS_BELOW_ERROR):
            self._dropped += 1
            if self._throttle.should_log(now=int(SYSTEM_CLOCK.monotonic())):
                self.report_dropped()
            return
        # Beyond `MAX_EXCEPTIONS`, a record that has its traceback as text gives up the exception itself.
        if record.exc_info and len(self.exception_ids) < MAX_EXCEPTIONS:
            self.exception_ids[id(record)] = id(record.exc_info[1])
        elif record.exc_text:
            record.exc_info = None
        self.pending.append((id(record), partial(copy_context().run, receive, record)))
        self.wake()
        if len(self.pending) > _YIELD_ABOVE_RECORDS:
            # Let the log thread catch up. It gives up the GIL for every write, and has to wait to get it back from a
            # busy event loop. Without this pause, even a fast handler would fall further and further behind.
            SYSTEM_CLOCK.sleep(_YIELD_S)

    def call_handlers(self, handlers: Sequence[logging.Handler], record: logging.LogRecord) -> None:
        for handler in handlers:
            if record.levelno < handler.level:
                continue
            if handler.__module__ in _CAPTURE_MODULES:
                handler.handle(record)  # It raises on purpose, to fail a test whose message is malformed.
                continue
            self.handler = handler
            # `guard_handlers` does not cover a handler that was added after the worker's start.
            _call_guarded(f"log handler {type(handler).__name__}", handler.handle, record)
            self.handler = None

    def report_dropped(self) -> None:
        dropped, self._dropped = self._dropped, 0
        if dropped:
            _warn(f"Dropped {dropped} of the worker's log records, because a log handler is too slow")

    def wake(self) -> None:
        if self._wakeups.empty():
            self._wakeups.put(None)
        if self.pending and self._has_thread.acquire(blocking=False):
            self.thread = threading.Thread(target=self._run, name=self._name, daemon=True)
            try:
                self.thread.start()
            except RuntimeError:  # The process is out of threads or is exiting, and its last records explain why.
                self._drain()
                self._has_thread.release()

    def _run(self) -> None:
        self._drain()
        while _cleanups_by_worker:
            self._wakeups.get()
            self._drain()
        self._has_thread.release()
        self.wake()  # Another worker may have started and logged in the meantime.

    def _drain(self) -> None:
        while self.pending:
            _call_guarded("logging setup", self.pending[0][1])
            if len(self.pending) == 1:
                self.report_dropped()
                _close_connections()
            self.exception_ids.pop(self.pending[0][0], None)
            self.pending.popleft()


_console: Final = _Stage("echomq-log-console")
_others: Final = _Stage("echomq-log")
# One entry for each running worker, so records are only queued while this list is not empty. An entry holds the
# functions that close database connections. A process of `echomq worker` has an extra entry for itself.
_cleanups_by_worker: Final[list[_Cleanups]] = []


def _close_connections() -> None:
    """Run the workers' cleanups. A handler may have used an ORM, whose connection would go stale in an idle thread."""
    for cleanups in _cleanups_by_worker.copy():
        for cleanup in cleanups:
            _call_guarded("after_hooks hook", cleanup)


# The path of a record


class _PlainRecord(logging.LogRecord):
    """Stands in for a record until the application's factory can be called."""


def _should_queue(logger: logging.Logger) -> bool:
    """Return whether a record that is logged now has to go through the stages.

    Nothing is queued unless a worker is running. A sync task or hook has its own thread, so what it logs through a
    logger such as `py.warnings` is handled directly. Records of echomq's loggers are queued even there.
    """
    return bool(_cleanups_by_worker) and (
        logger.name.startswith("echomq") or CURRENT_JOB.get() is None or asyncio._get_running_loop() is not None  # noqa: SLF001 - does not raise
    )


def _make_record(logger: logging.Logger, *args: Any, **kwargs: Any) -> logging.LogRecord:
    """Replace `Logger.makeRecord`. If the application has a record factory, leave calling it to the first stage."""
    if logging.getLogRecordFactory() is logging.LogRecord or kwargs or not _should_queue(logger):
        return type(logger).makeRecord(logger, *args, **kwargs)
    count = len(_FACTORY_ARGUMENTS)
    record = _PlainRecord(*args[:count])
    # The last two parameters of `makeRecord` are `extra` and `sinfo`, and both are optional.
    extra, record.stack_info, *_ = *args[count:], None, None
    vars(record).update(extra or {})
    return record


def _call_factory(logger: logging.Logger, plain: logging.LogRecord) -> logging.LogRecord:
    fields = vars(plain).copy()
    record = type(logger).makeRecord(logger, *(fields.pop(name) for name in _FACTORY_ARGUMENTS))
    del fields["levelname"]
    vars(record).update(fields)  # The original time and thread, and the job's fields.
    return record


def _filter(filters: list[Any], record: logging.LogRecord) -> logging.LogRecord | None:
    if not filters:
        return record
    filterer = logging.Filterer()
    filterer.filters = filters
    result: object = filterer.filter(record)
    if isinstance(result, logging.LogRecord):  # A filter can replace the record.
        return result
    return record if result else None


def deliver(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Do what `logger.handle` does, without running the application's code on the worker's path."""
    if logger.disabled:
        return
    handlers = find_handlers(logger) or [*filter(None, [logging.lastResort])]
    # A record is ready for the handlers if it needs neither the application's factory nor its filters, and would not
    # overtake a queued record.
    is_ready = type(record) is not _PlainRecord and all(map(_is_own, logger.filters)) and not _console.pending
    has_observers = is_logging_patched()
    if (is_ready and not has_observers and all(map(_is_own, handlers))) or not _should_queue(logger):
        type(logger).handle(logger, record)
        return

    _filter([*filter(_is_own, logger.filters)], record)
    captures = [handler for handler in handlers if handler.__module__ in _CAPTURE_MODULES]
    consoles = [
        handler for handler in handlers if _is_own(handler) or is_console_handler(handler) or handler in captures
    ]
    others = [handler for handler in handlers if handler not in consoles]

    def write(record: logging.LogRecord) -> None:
        if type(record) is _PlainRecord:
            record = _call_guarded("log record factory", _call_factory, logger, record, default=record)
        filters = [each for each in logger.filters if not _is_own(each)]
        if record := _call_guarded(f"filter of the logger {logger.name}", _filter, filters, record, default=record):
            _console.call_handlers(consoles, record)
            if has_observers or any(record.levelno >= handler.level for handler in others):
                _others.put(partial(_send, others), record)

    # A test expects to see its records at once, and a record from `log_in_thread` has already waited for its turn.
    if captures or threading.current_thread() is _console.thread or (is_ready and all(map(_is_own, consoles))):
        write(record)
    else:
        _console.put(write, record)


def log_in_thread(
    logger: logging.Logger, log: Callable[[BaseException | None], None], error: BaseException | None
) -> None:
    """Call `log(error)` in the first stage, in order with other records.

    If that stage already holds `MAX_EXCEPTIONS` exceptions, `log` gets None instead of the error.
    """
    if not _should_queue(logger) or any(each.__module__ in _CAPTURE_MODULES for each in find_handlers(logger)):
        log(error)
        return
    exc_info = None if error is None else (type(error), error, None)
    placeholder = logging.LogRecord(logger.name, logging.ERROR, __file__, 0, "", (), exc_info)
    placeholder.exc_text = "(not formatted yet)"  # Allows the queue to drop the exception.
    _console.put(lambda record: log(record.exc_info[1] if record.exc_info else None), placeholder)


def call_when_logged(errors: Sequence[BaseException], function: Callable[[], object]) -> None:
    """Call a function once no queued record has any of these exceptions: either now, or later in a log thread."""
    for stage in (_console, _others):  # A record enters the second stage before it leaves the first.
        if stage.exception_ids and not set(stage.exception_ids.copy().values()).isdisjoint(map(id, errors)):
            stage.pending.append((_NO_RECORD, partial(call_when_logged, errors, function)))
            stage.wake()
            return
    function()


def is_console_behind() -> bool:
    """Return whether a line that is written to the console now would overtake queued records."""
    return bool(_console.pending)


def _send(handlers: Sequence[logging.Handler], record: logging.LogRecord) -> None:
    _others.call_handlers(handlers, record)
    if is_logging_patched():
        # A library such as Sentry sees records by patching `callHandlers`. Call that method on a logger without real
        # handlers, so that the library gets the record and no handler gets it twice.
        detached = logging.Logger(record.name)
        detached.handlers = [_NULL_HANDLER]
        _call_guarded("library that patches logging", detached.callHandlers, record)


# Stdout and stderr


class _GuardedFile:
    """Replaces the `write` of the file below stdout or stderr, and drops and counts what the file does not take.

    The stream objects stay the same, because handlers and libraries hold references to them. The stream's lock is held
    during a write, so this class must not log.
    """

    def __init__(self, name: str, file: io.FileIO, stderr: "_GuardedFile | None") -> None:
        self._name = name
        self._file = file
        self._write = file.write
        self._stderr = stderr or self
        self._dropped = 0
        self._may_stall = hasattr(select, "poll") and not (file.seekable() or file.isatty())

    def write(self, data: Any) -> int:
        view = memoryview(data).cast("B")
        unwritten, reason = self._try_write(view)
        if unwritten:
            is_first, self._dropped = not self._dropped, self._dropped + unwritten
            if is_first and self._stderr is not self:
                self._notify(f"Dropping the output to {self._name}: {reason}")
        elif self._dropped:
            self.report_dropped()
        return len(view)

    def report_dropped(self) -> None:
        dropped, self._dropped = self._dropped, 0
        if dropped:
            self._notify(f"Dropped {dropped} bytes of the output to {self._name}")

    def _notify(self, message: str) -> None:
        self._stderr._try_write(memoryview(f"echomq: {message}\n".encode()))  # noqa: SLF001 - the same class

    def _try_write(self, view: memoryview) -> tuple[int, str]:
        """Return how many bytes could not be written, and why."""
        try:
            while view:
                if not (room := self._wait_for_room(len(view))) or not (count := self._write(view[:room])):
                    return len(view), "nothing reads it"
                view = view[count:]
        except OSError as error:
            if error.errno is None:  # A signal handler has raised it, for example as a `TimeoutError`.
                raise
            return len(view), error.strerror or ""
        return 0, ""

    def _wait_for_room(self, size: int) -> int:
        """Return how many bytes can be written without blocking, or 0 if the reader has stalled."""
        if not self._may_stall:
            return size
        poll = select.poll()
        poll.register(self._file, select.POLLOUT)
        if not poll.poll(0 if self._dropped else _STALL_MS):
            return 0
        if size <= _PIPE_PAGE:
            return size
        # Keep a long line in one write if possible, so that the lines of other processes do not get inside it.
        import fcntl  # noqa: PLC0415 - few writes need them, and Windows has neither
        import termios  # noqa: PLC0415

        with contextlib.suppress(OSError):
            if int.from_bytes(fcntl.ioctl(self._file, termios.FIONREAD, bytes(4)), sys.byteorder) <= _SMALL_BACKLOG:
                return _PIPE_ROOM
        return _PIPE_PAGE


_stream_guards: Final = contextlib.ExitStack()
_stream_users: Final[list[None]] = []
_stream_lock: Final = ForkSafeLock()


@contextlib.contextmanager
def guard_streams() -> Iterator[None]:
    """Keep a print from raising or hanging during a block, whatever its text and the state of stdout and stderr."""
    with _stream_lock:
        _stream_users.append(None)
        if len(_stream_users) == 1:
            stderr = _guard_stream("stderr", None)
            _guard_stream("stdout", stderr)
    try:
        yield
    finally:
        with _stream_lock:
            _stream_users.pop()
            if not _stream_users:
                _stream_guards.close()


def _guard_stream(name: str, stderr: _GuardedFile | None) -> _GuardedFile | None:
    def replace(owner: object, attribute: str, value: object) -> None:
        vars(owner)[attribute] = value
        _stream_guards.callback(vars(owner).pop, attribute, None)

    if getattr(sys, name) is None:  # The process was started without the stream.
        setattr(sys, name, _stream_guards.enter_context(open(os.devnull, "w", encoding="utf-8")))  # noqa: PTH123, SIM115
        _stream_guards.callback(setattr, sys, name, None)
    guard = None
    for stream in dict.fromkeys([getattr(sys, f"__{name}__"), getattr(sys, name)]):
        with contextlib.suppress(OSError, ValueError):  # The application has closed or detached the stream.
            if type(stream) is not io.TextIOWrapper:
                continue
            file = getattr(stream.buffer, "raw", stream.buffer)
            if isinstance(file, io.FileIO) and "write" not in vars(file):
                guard = _GuardedFile(name, file, stderr)
                replace(file, "write", guard.write)
                _stream_guards.callback(_call_unless_closed, guard.report_dropped)
            for layer in (stream, stream.buffer):  # One job must not close the stream for all later jobs.
                replace(layer, "close", layer.flush)
            # `reconfigure` also flushes, so that nothing is left to fail once the guard is gone.
            _stream_guards.callback(_call_unless_closed, partial(stream.reconfigure, errors=stream.errors))
            if stream.errors in ("strict", "surrogateescape"):
                stream.reconfigure(errors="backslashreplace")
    return guard


def _call_unless_closed(function: Callable[[], object]) -> None:
    with contextlib.suppress(OSError, ValueError):
        function()


# Starting and stopping


def start_queueing(cleanups: _Cleanups = ()) -> None:
    """Queue the worker's records from now on. Call this after the fork of `--preload`, since it leads to threads."""
    _cleanups_by_worker.append(cleanups)
    for logger in map(logging.getLogger, WORKER_LOGGERS):
        vars(logger).update(handle=partial(deliver, logger), makeRecord=partial(_make_record, logger))
    atexit.unregister(flush_before_exit)
    atexit.register(flush_before_exit)  # The latest hook runs first, before those of `logging` and of SDKs.


@contextlib.asynccontextmanager
async def queue_records(cleanups: _Cleanups) -> AsyncIterator[None]:
    """Queue the worker's records during a block. A thread calls `cleanups` whenever it has emptied its queue."""
    start_queueing(cleanups)
    with guard_streams():
        try:
            yield
        finally:
            try:
                deadline = asyncio.get_running_loop().time() + _FINAL_FLUSH_S
                await flush_records(lambda: deadline)
            finally:
                _cleanups_by_worker.remove(cleanups)
                _console.wake()  # The threads end with the last worker.
                _others.wake()


async def flush_records(deadline: Callable[[], float]) -> None:
    """Wait for the queued records until a time on the event loop's clock, which may change meanwhile."""
    while _count_pending() and asyncio.get_running_loop().time() < deadline():  # noqa: ASYNC110 - the deadline moves
        await asyncio.sleep(_FLUSH_POLL_S)


def flush_before_exit() -> None:
    """Wait briefly for the queued records, and report those that are lost."""
    deadline = SYSTEM_CLOCK.monotonic() + _FINAL_FLUSH_S
    while _count_pending() and SYSTEM_CLOCK.monotonic() < deadline:
        SYSTEM_CLOCK.sleep(_FLUSH_POLL_S)
    _console.report_dropped()
    _others.report_dropped()
    if count := _count_pending():
        _warn(f"Dropped {count} of the worker's log records at exit, because a log handler is too slow")
        references = vars(logging)["_handlerList"]  # `logging.shutdown` would wait for the lock of a busy handler.
        references[:] = [each for each in references if each() not in (_console.handler, _others.handler)]


def _count_pending() -> int:
    return sum(record_id != _NO_RECORD for stage in (_console, _others) for record_id, _ in stage.pending.copy())


def _reset_after_fork() -> None:
    """A fork has neither the worker nor the threads, and must not deliver its parent's records again."""
    _cleanups_by_worker.clear()
    _console.reset()
    _others.reset()


register_at_fork(after_in_child=_reset_after_fork)
