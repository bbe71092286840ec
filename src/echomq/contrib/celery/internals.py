"""Every use of a non-public interface of Celery. The `celery` extra declares the versions that this is tested with."""

import logging
import os
import weakref
from contextlib import suppress
from time import monotonic
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import Celery, Task, _state, signals
from celery.app import trace
from celery.app.defaults import DEFAULTS as SETTING_DEFAULTS
from celery.exceptions import Reject, WorkerLostError
from celery.utils.imports import symbol_by_name
from celery.utils.sysinfo import cpu_budget
from celery.worker.control import Panel
from celery.worker.request import Request
from kombu import Connection, Message, Queue

from echomq.contrib.celery.jobs import RawMessage

__all__ = [
    "SETTING_DEFAULTS",
    "Request",
    "active_apps",
    "build_request",
    "configured_queues",
    "counts_chord_members_once",
    "current_request",
    "custom_commands",
    "default_concurrency",
    "embedded",
    "execute",
    "find_task",
    "has_strategy",
    "install_fixups",
    "install_tracers",
    "is_chord_claimed",
    "prepare_app",
    "receivers",
    "report_failure",
    "report_lost",
    "report_revoked",
    "report_timeout",
    "stored_state",
    "task_context",
    "watch_requeue",
]


def prepare_app(celery: Celery, hostname: str) -> None:
    """Import the task modules, and make the application the current one in all threads."""
    celery.loader.init_worker()
    trace.setup_worker_optimizations(celery, hostname)


def configured_queues(connection: Connection) -> list[Queue]:
    """Return the queues of the applications that use a broker. `current_app` may be another one in a thread."""
    apps = [app for app in list(_state._get_active_apps()) if app.conf.broker_transport]  # noqa: SLF001
    own = [app for app in apps if app.connection_for_write().hostname == connection.hostname]
    return [queue for app in own for queue in list(app.amqp.queues.values())]


def default_concurrency(setting: int | str | None) -> int:
    """Interpret `worker_concurrency`."""
    return cpu_budget().count if setting == "auto" else int(setting or 0) or os.cpu_count() or 1


def has_strategy(task: Task) -> bool:
    """Return whether a task replaces the way in which Celery's consumer handles its messages."""
    return bool(task.Strategy != Task.Strategy)


def install_tracers(celery: Celery, hostname: str, *, may_block: bool) -> None:
    """Prepare this process to run tasks. Unless `may_block`, waiting for a result in a task is an error."""
    _state._set_task_join_will_block(not may_block)  # noqa: SLF001
    for name, task in celery.tasks.items():
        task.__trace__ = trace.build_tracer(name, task, celery.loader, hostname, app=celery)


def build_request(celery: Celery, raw: RawMessage, hostname: str, accept: set[str]) -> Request:
    """Deserialize a message into an instance of its task's `Request` class, if its content type is in `accept`."""
    task, properties = celery.tasks[raw["headers"]["task"]], raw["properties"]
    message = Message(
        raw["body"],
        content_type=raw["content-type"],
        content_encoding=raw["content-encoding"],
        headers=raw["headers"],
        properties=properties,
        delivery_info=properties.get("delivery_info"),
        postencode="utf-8",
        accept=accept,
    )
    return symbol_by_name(task.Request)(
        message,
        app=celery,
        task=task,
        hostname=hostname,
        utc=celery.uses_utc_timezone(),
    )


def watch_requeue(request: Request) -> list[bool]:
    """Return a list that becomes truthy if the request asks for its message to be delivered again."""
    requeues: list[bool] = []
    request.on_reject = lambda _logger, _errors, requeue: requeues.extend([True] if requeue else [])
    return requeues


def embedded(request: Request) -> dict[str, Any]:
    """Return the mutable part of a request that holds its `callbacks`, `errbacks`, `chain` and `chord`."""
    return request.message.payload[2] or {}


def task_context(request: Request) -> Any:
    """Return what the task sees as `self.request`."""
    return request._context  # noqa: SLF001


def execute(request: Request) -> tuple[str, Any]:
    """Run a task and the callbacks of its request, and return its state and its exception, if any."""
    context = request.request_dict
    context.update(embedded(request), is_eager=False, loglevel=logging.root.level, logfile=None)
    request.on_accepted(os.getpid(), monotonic())
    try:
        result, info, runtime, text = request.task.__trace__(request.id, request.args, request.kwargs, context)
    except Reject as error:  # Raised by a handler instead of the task.
        request.on_failure(ExceptionInfo())
        return "REJECTED", error
    request.on_success((1, result, runtime) if info else (0, text, runtime))
    return (info.state, info.retval) if info else ("SUCCESS", None)


def report_timeout(request: Request) -> None:
    """Record that a task was killed at its hard time limit."""
    request.on_timeout(False, request.time_limits[0] or request.task.time_limit)  # noqa: FBT003 - a subclass may rename it


def report_lost(request: Request, reason: str) -> None:
    """Record that a task was cut off. If its settings ask for a redelivery, this only rejects the request."""
    request.on_failure(_exception_info(WorkerLostError(f"Worker exited prematurely: {reason}")))


def report_failure(request: Request, error: Exception) -> None:
    """Record a final failure that neither the task nor a time limit has caused."""
    info = _exception_info(error)
    context = task_context(request)
    request.task.backend.mark_as_failure(request.id, error, request=context, store_result=request.store_errors)
    details = {"args": request.args, "kwargs": request.kwargs, "traceback": info.traceback, "einfo": info}
    signals.task_failure.send(sender=request.task, task_id=request.id, exception=error, **details)


def report_revoked(request: Request, signal: int | None) -> None:
    """Record that a task was discarded, or terminated if there is a signal."""
    is_terminated = signal is not None
    request._announce_revoked("terminated" if is_terminated else "revoked", is_terminated, signal, expired=False)  # noqa: SLF001


def stored_state(request: Request, task_id: str | None) -> str | None:
    """Return a task's state, or None if there is no result backend or it is unavailable."""
    with suppress(Exception):
        return str(request.task.backend.get_task_meta(task_id, cache=False)["status"])
    return None


def active_apps() -> list[Celery]:
    """Return the applications of this process, starting with the current one."""
    return [_state.get_current_app(), *_state._get_active_apps()]  # noqa: SLF001


def find_task(name: str) -> Task | None:
    """Return a task that this process has defined, without finalizing any application."""
    return next((app._tasks[name] for app in active_apps() if name in app._tasks), None)  # noqa: SLF001


def custom_commands() -> list[str]:
    """Return the names of the remote control commands that the application has added."""
    return [name for name, function in Panel.data.items() if not function.__module__.startswith("celery.")]


def current_request() -> Any:
    """Return the `request` of the task that a worker is running in this thread, if any."""
    task = _state.get_current_worker_task()
    return task and task.request


def _exception_info(error: Exception) -> ExceptionInfo:
    try:
        raise error  # noqa: TRY301 - `ExceptionInfo` needs a traceback
    except Exception:
        return ExceptionInfo()


def counts_chord_members_once(backend: Any) -> bool:
    """Return whether a result backend recognizes a chord member that finishes a second time."""
    return hasattr(type(backend), "_chord_part_return_script")


def is_chord_claimed(request: Request) -> bool:
    """Return whether a process has claimed to send the body of a request's chord. The claim expires in seconds."""
    backend = request.task.backend
    if not counts_chord_members_once(backend):
        return False
    return backend.get(backend.get_key_for_group(request.group, ".c")) not in (None, b"done", "done")


def install_fixups(celery: Celery, worker: object) -> None:
    """Do what Celery's Django fixup does on `worker_init`, without sending that signal."""
    for fixup in celery._fixups:  # noqa: SLF001
        if hasattr(fixup, "on_worker_init"):
            fixup.on_worker_init(sender=worker)


def receivers(signal: Any) -> list[str]:
    """Return the import paths of a signal's receivers, other than Celery's own."""
    found = [item() if isinstance(item, weakref.ReferenceType) else item for _, item in signal.receivers]
    names = [f"{item.__module__}.{getattr(item, '__qualname__', type(item).__name__)}" for item in found if item]
    return [name for name in names if not name.startswith("celery.")]
