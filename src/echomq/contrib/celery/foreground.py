"""Calls the Celery task of a stored job in the calling thread, for `echomq job debug`.

That command lets a developer run a job again in a terminal, for example under a debugger. The job's payload holds the
original Celery message. The call should look to the task as it does in a worker, with `self.request` and the
`task_prerun` and `task_postrun` signals, but must leave the task's stored result alone.
"""

import socket
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

from celery import Celery, signals, states
from celery.app.trace import setup_worker_optimizations
from kombu import Message
from kombu.exceptions import KombuError
from kombu.serialization import prepare_accept_content

from echomq.contrib.celery.internals import enter_task
from echomq.contrib.celery.jobs import decode_message, read_arguments
from echomq.errors import DecodeError, UsageError


def prepare_call(celery: Celery, payload: bytes | None) -> Callable[[], object]:
    """Set up this process like a pool process, and return a function that calls the job's task.

    The call stores no state or result, and sends no retry, callback or next task of a chain.
    """
    arguments = read_arguments(payload)
    assert arguments is not None
    raw = decode_message(arguments)
    headers, properties = raw["headers"], raw["properties"]
    celery.loader.init_worker()
    setup_worker_optimizations(celery)  # Without this, calling a task hides its request.
    celery.loader.init_worker_process()
    signals.worker_process_init.send(sender=None)
    if (task := celery.tasks.get(headers["task"])) is None:
        raise UsageError(f"The Celery application has no task {headers['task']}")
    message = Message(
        raw["body"],
        content_type=raw["content-type"],
        content_encoding=raw["content-encoding"],
        headers=headers,
        accept=prepare_accept_content(celery.conf.accept_content),
    )
    try:
        args, kwargs, _canvas = message.decode()
    except KombuError as error:
        raise DecodeError(task.name, str(error)) from error
    task.replace = task.add_to_chord = _reject
    _protect_result(task, headers["id"])
    request = headers | {name: properties.get(name) for name in ("delivery_info", "correlation_id", "reply_to")}
    # With `called_directly`, `self.retry()` raises its exception instead of sending a message.
    request |= {"args": args, "kwargs": kwargs, "hostname": socket.gethostname(), "called_directly": True}
    return partial(_call, task, request | {"properties": properties})


def _protect_result(task: Any, own_id: str) -> None:
    """Make the result backend ignore writes for this task id, such as those of `self.update_state()`.

    The backend cannot simply be disabled, because the task may need the results of other calls, even of the same task.
    """
    backend = task.backend
    store = backend.store_result

    def store_result(task_id: str, result: object, *args: object, **kwargs: object) -> object:
        return result if task_id == own_id else store(task_id, result, *args, **kwargs)

    backend.store_result = store_result
    task.backend = backend  # Otherwise, each thread of the task would get a new backend.


def _call(task: Any, request: dict[str, Any]) -> object:
    task_id, args, kwargs = request["id"], request["args"], request["kwargs"]
    details = {"sender": task, "task_id": task_id, "task": task, "args": args, "kwargs": kwargs}
    enter_task(task, request)
    signals.task_prerun.send(**details)
    try:
        task.before_start(task_id, args, kwargs)
        value = task(*args, **kwargs)
    except Exception as error:
        signals.task_postrun.send(**details, retval=error, state=states.FAILURE)
        raise
    signals.task_postrun.send(**details, retval=value, state=states.SUCCESS)
    return value


def _reject(*_args: object, **_kwargs: object) -> NoReturn:
    raise UsageError("Only a worker can replace a task or add to its chord, because that changes the task's result")
