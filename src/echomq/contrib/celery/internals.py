"""Every use of a non-public interface of Celery or kombu. The `celery` extra declares the tested versions."""

import importlib
import logging
import os
import pkgutil
import re
import traceback
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from functools import cache, partial
from time import monotonic
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import VERSION, Celery, Task, _state, platforms, signals
from celery.app import trace
from celery.app.defaults import DEFAULTS as SETTING_DEFAULTS
from celery.beat import ScheduleEntry, Scheduler, Service
from celery.exceptions import Reject, TimeLimitExceeded, WorkerLostError
from celery.fixups.django import DjangoFixup
from celery.utils.imports import load_extension_class_names, symbol_by_name
from celery.utils.nodenames import default_nodename, host_format
from celery.utils.time import rate as parse_rate
from celery.worker.control import Panel
from celery.worker.request import Request
from kombu import Connection, Message, Queue

from echomq.contrib.celery.jobs import RawMessage

__all__ = [
    "SETTING_DEFAULTS",
    "RedisBroker",
    "Request",
    "active_apps",
    "apply_entry",
    "build_request",
    "claim_beat_service",
    "close_django_connections",
    "configured_queues",
    "counts_chord_members_once",
    "counts_chord_successes_once",
    "current_request",
    "custom_commands",
    "default_concurrency",
    "embedded",
    "execute",
    "find_task",
    "has_own_loop",
    "has_strategy",
    "install_fixups",
    "install_tracers",
    "is_chord_claimed",
    "load_scheduler_class",
    "node_name",
    "parse_rate",
    "prepare_app",
    "receivers",
    "replace_beat_loop",
    "report_failure",
    "report_lost",
    "report_revoked",
    "report_timeout",
    "set_last_run",
    "signal_number",
    "stored_state",
    "task_context",
    "watch_requeue",
]

_resolve = cache(symbol_by_name)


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
    if setting == "auto":  # Since Celery 5.7.
        return int(_resolve("celery.utils.sysinfo:cpu_budget")().count)
    return int(setting or 0) or os.cpu_count() or 1


def node_name(name: str | None) -> str:
    """Interpret the value of `celery worker --hostname`."""
    return str(host_format(default_nodename(name)))


def signal_number(signal: str | int) -> int:
    """Interpret the `signal` of a revocation, such as "KILL"."""
    return int(platforms.signals.signum(signal))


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
    return _resolve(task.Request)(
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
    limit = request.time_limits[0] or request.task.time_limit
    request.on_timeout(False, limit)  # noqa: FBT003 - a subclass may rename it
    if VERSION < (5, 7):  # These leave the signal to the pool.
        _send_task_failure(request, TimeLimitExceeded(limit))


def report_lost(request: Request, reason: str) -> None:
    """Record that a task was cut off. If its settings ask for a redelivery, this only rejects the request."""
    request.on_failure(_exception_info(WorkerLostError(f"Worker exited prematurely: {reason}")))


def report_failure(request: Request, error: Exception) -> None:
    """Record a final failure that neither the task nor a time limit has caused."""
    context = task_context(request)
    request.task.backend.mark_as_failure(request.id, error, request=context, store_result=request.store_errors)
    _send_task_failure(request, error)


def _send_task_failure(request: Request, error: Exception) -> None:
    info = _exception_info(error)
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


def counts_chord_successes_once(backend: Any) -> bool:
    """Return whether a result backend recognizes at least a chord member that returns the same result again.

    Before Celery 5.7, the Redis backend keeps a set of the serialized results. Equal values can have different pickles.
    """
    has_set = getattr(backend, "_chord_zset", False) and backend.serializer != "pickle"
    return has_set or counts_chord_members_once(backend)


def is_chord_claimed(request: Request) -> bool:
    """Return whether a process has claimed to send the body of a request's chord. The claim expires in seconds."""
    backend = request.task.backend
    if not counts_chord_members_once(backend):
        return False
    return backend.get(backend.get_key_for_group(request.group, ".c")) not in (None, b"done", "done")


def install_fixups(celery: Celery, worker: object) -> None:
    """Do what Celery's Django fixup does on `worker_init`, without sending that signal."""
    for fixup in _django_fixups(celery):
        fixup.on_worker_init(sender=worker)


def close_django_connections(celery: Celery) -> None:
    """Close this thread's database connections, if the application uses Django."""
    if _django_fixups(celery):
        importlib.import_module("django.db").connections.close_all()


def _django_fixups(celery: Celery) -> list[DjangoFixup]:
    return [fixup for fixup in celery._fixups if isinstance(fixup, DjangoFixup)]  # noqa: SLF001


def receivers(signal: Any) -> list[str]:
    """Return the import paths of a signal's receivers, other than Celery's own."""
    found = [item() if isinstance(item, weakref.ReferenceType) else item for _, item in signal.receivers]
    names = [f"{item.__module__}.{getattr(item, '__qualname__', type(item).__name__)}" for item in found if item]
    return [name for name in names if not name.startswith("celery.")]


def apply_entry(
    scheduler: Scheduler, entry: ScheduleEntry, connection: Connection, properties: Callable[[], dict[str, Any]]
) -> bool:
    """Send the task of an entry with additional message properties, and return whether that succeeded.

    Instrumentation wraps `Scheduler.apply_entry`, which logs errors instead of raising them.
    """
    producer, results = scheduler.Producer(connection, auto_declare=False), []
    publish, apply_async = producer.publish, scheduler.apply_async

    def record(*args: Any, **kwargs: Any) -> Any:
        results.append(apply_async(*args, **kwargs))
        return results[-1]

    producer.publish = lambda *args, **kwargs: publish(*args, **kwargs, **properties())
    scheduler.apply_async = record
    try:
        scheduler.apply_entry(entry, producer=producer)
    finally:
        scheduler.apply_async = apply_async
    return bool(results)


def set_last_run(entry: ScheduleEntry, at: datetime, runs: int) -> None:
    """Make an entry continue from an earlier run.

    django-celery-beat reloads entries from their rows. One without `last_run_at` would count from its last save, which
    every new scheduler repeats.
    """
    entry.last_run_at = at.astimezone(zone) if (zone := entry.last_run_at.tzinfo) else at
    entry.total_run_count = runs
    if model := getattr(entry, "model", None):
        type(model).objects.filter(pk=model.pk).update(last_run_at=entry.last_run_at)


def claim_beat_service() -> Service | None:
    """Return the service of `celery beat` if that is calling, but only once.

    The `beat_init` signal is no alternative: with `--quiet`, it is sent before the transport is imported.
    """
    for frame, _ in traceback.walk_stack(None):
        if frame.f_globals.get("__name__") in ("celery.beat", "celery.apps.beat"):
            for value in frame.f_locals.values():
                if isinstance(value, Service) and "has_echomq_loop" not in vars(value):
                    value.has_echomq_loop = True
                    return value
    return None


def load_scheduler_class(scheduler: object) -> Any:
    """Interpret `beat_scheduler`, which is a class, an import path or the name of an entry point."""
    return symbol_by_name(scheduler, aliases=dict(load_extension_class_names("celery.beat_schedulers")))


def has_own_loop(scheduler_class: Any) -> bool:
    """Return whether a scheduler class does more than ask its entries when they are due."""
    return scheduler_class.tick is not Scheduler.tick


def replace_beat_loop(service: Service, step: Callable[..., float], stop: Callable[[], None]) -> None:
    """Have `celery beat` call `step` instead of its scheduler. `step` receives the scheduler's own loop, if any."""
    scheduler = service.scheduler
    close = scheduler.close

    def stop_and_close() -> None:
        stop()
        close()

    if not has_own_loop(type(scheduler)):
        scheduler.apply_async = scheduler.sync = lambda *_, **__: None  # It may be in the middle of its first tick.
        scheduler.tick = step
    else:
        scheduler.tick = partial(step, scheduler.tick)
    scheduler.close = stop_and_close


class RedisBroker:
    """The keys of kombu's Redis transport.

    Attributes:
        client: A client that does not add the prefix.
        prefix: The `global_keyprefix`.
        unacked_key: The hash of the messages that workers have reserved, which include those with an ETA.
    """

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self.client = pkgutil.resolve_name("redis:Redis")(connection_pool=channel.pool)
        self.prefix: str = channel.global_keyprefix
        self.unacked_key: str = self.prefix + channel.unacked_key

    def list_keys(self, queue: str) -> list[str]:
        """Return the lists of a queue, highest priority first."""
        return [self.prefix + self._channel._q_for_pri(queue, step) for step in self._channel.priority_steps]  # noqa: SLF001

    def list_key(self, queue: str, message: RawMessage) -> str:
        """Return the list that a message belongs in."""
        priority = self._channel._get_message_priority(message)  # noqa: SLF001
        return f"{self.prefix}{self._channel._q_for_pri(queue, priority)}"  # noqa: SLF001

    def bound_queues(self) -> set[str]:
        """Return the queues that were ever declared, except those of remote control and events."""
        start = self.prefix + self._channel.keyprefix_queue % ""
        keys = self.client.scan_iter(re.sub(r"[][*?\\]", r"\\\g<0>", start) + "*", count=1000)
        exchanges = [name for key in keys if not (name := key.decode().removeprefix(start)).endswith("pidbox")]
        return {queue for name in exchanges if name != "celeryev" for *_, queue in self._channel.get_table(name)}

    def route(self, exchange: str, routing_key: str, queues: Iterable[Queue]) -> set[str]:
        """Return the queues that kombu would restore a reserved message to. `queues` supply the exchange's type."""
        if not exchange:
            return {routing_key}
        types = {queue.exchange.name: queue.exchange.type for queue in queues if queue.exchange}
        router = self._channel.exchange_types[types.get(exchange, "direct")]
        return set(router.lookup(self._channel.get_table(exchange), exchange, routing_key, None))

    def forget_unacked(self, tag: bytes) -> None:
        """Delete a reserved message."""
        index = self.prefix + self._channel.unacked_index_key
        self.client.pipeline().hdel(self.unacked_key, tag).zrem(index, tag).execute()
