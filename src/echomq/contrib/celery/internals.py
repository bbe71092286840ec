"""Every use of a non-public interface of Celery. The `celery` extra declares the versions that this is tested with."""

import logging
import os
from collections.abc import Callable
from time import monotonic
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import Celery, _state
from celery.app import trace
from celery.exceptions import Reject
from celery.utils.imports import symbol_by_name
from celery.worker.request import Request
from kombu import Message

from echomq.contrib.celery.jobs import RawMessage

__all__ = ["build_request", "execute", "install_tracers", "prepare_app"]


def prepare_app(celery: Celery, hostname: str) -> None:
    """Import the task modules, and make the application the current one in all threads."""
    celery.loader.init_worker()
    trace.setup_worker_optimizations(celery, hostname)


def install_tracers(celery: Celery, hostname: str, *, may_block: bool) -> None:
    """Prepare this process to run tasks. Unless `may_block`, waiting for a result in a task is an error."""
    _state._set_task_join_will_block(not may_block)  # noqa: SLF001
    for name, task in celery.tasks.items():
        task.__trace__ = trace.build_tracer(name, task, celery.loader, hostname, app=celery)


def build_request(
    celery: Celery, raw: RawMessage, hostname: str, accept: set[str], on_reject: Callable[[bool], None]
) -> Request:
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
        on_reject=lambda _logger, _errors, requeue: on_reject(requeue),
    )


def execute(request: Request) -> tuple[str, Any]:
    """Run a task and the callbacks of its request, and return its state and its exception, if any."""
    context = request.request_dict
    context.update(request.message.payload[2] or {}, is_eager=False, loglevel=logging.root.level, logfile=None)
    request.on_accepted(os.getpid(), monotonic())
    try:
        result, info, runtime, text = request.task.__trace__(request.id, request.args, request.kwargs, context)
    except Reject as error:  # Raised by a handler instead of the task.
        request.on_failure(ExceptionInfo())
        return "REJECTED", error
    request.on_success((1, result, runtime) if info else (0, text, runtime))
    return (info.state, info.retval) if info else ("SUCCESS", None)
