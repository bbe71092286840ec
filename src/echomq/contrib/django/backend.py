"""A backend for `django.tasks`, and for its `django-tasks` backport.

Each Django task is registered as an echomq task when it is declared. A job can therefore only name a task that the
worker has already imported, and a payload never causes an import. The echomq task is a wrapper (`_wrap`) that calls the
Django task and sends Django's signals. Its arguments, the *call*, are the Django task's `args` and `kwargs`, the alias
of the backend, the priority and any `run_after`.

A project can list several echomq backends in `TASKS`, each with its own `OPTIONS`, and choose one with `using()`.
Options such as `executor` belong to an echomq task and not to a job, so a Django task is registered once for each
backend. The *main* registration has the task's module path as its name, such as `shop.tasks.resize`. The registration
for a further backend "heavy" is named `shop.tasks.resize-heavy`.
"""

import inspect
import os
import re
import socket
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

import django
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.utils import timezone

from echomq._utils.errors import InvalidIdError
from echomq._utils.introspection import get_signature, name_arguments
from echomq.app import state_of
from echomq.contrib.django.conf import APP_NAME, get_app, parse_texts
from echomq.contrib.django.db import call_when_sent
from echomq.contrib.django.task_options import MergedOptions
from echomq.engine.tasks.definition import TaskOptions
from echomq.engine.tasks.handle import unguarded
from echomq.engine.tasks.middleware import EnqueueRequest
from echomq.engine.tasks.options.limit import Limit
from echomq.engine.tasks.options.naming import check_aliases
from echomq.engine.tasks.options.unique import Unique
from echomq.engine.tasks.states import JobState
from echomq.errors import InvalidTaskError, ValidationError
from echomq.protocol.ids import JobId
from echomq.serialization.secrets import find_secret_parameters, stored_paths
from echomq.tasks import Context, JobRecord, Middleware, Task

if TYPE_CHECKING or django.VERSION < (6,) or "django_tasks" in settings.INSTALLED_APPS:
    from django_tasks import base, exceptions, signals, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.utils import normalize_json
else:
    from django.tasks import base, exceptions, signals, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.utils.json import normalize_json

__all__ = ["EchoMQBackend"]

_Status = base.TaskResultStatus
_STATUS_BY_STATE: Final = {
    JobState.ACTIVE: _Status.RUNNING,
    JobState.COMPLETED: _Status.SUCCESSFUL,
    JobState.DEAD: _Status.FAILED,
    JobState.CANCELLED: _Status.FAILED,  # Django has no such status. The last error is a `JobCancelledError`.
}
_UNKNOWN_WORKER: Final = "unknown"


class _TaskWithOptions(base.Task):  # type: ignore[type-arg]  # Django's own class is not generic.
    """A Django task that keeps the extra arguments of `@task`, such as `max_attempts`, as `own_options`.

    A copy from `using()` lacks these options, so they are always read from the declared task in the registration.
    """

    own_options: Mapping[str, Any]

    def __init__(self, **arguments: Any) -> None:
        standard = {name: arguments.pop(name) for name in self.__dataclass_fields__ if name in arguments}
        object.__setattr__(self, "own_options", arguments)
        super().__init__(**standard)


@dataclass(frozen=True, slots=True)
class _Registration:
    """The echomq `task` that runs a Django task (`declared`) with the options of one backend."""

    declared: "base.Task[..., Any]"
    backend: str
    options: MergedOptions
    task: Task[..., Any]


_REGISTRATIONS: Final[dict[str, _Registration]] = {}  # By each name and alias of the echomq task.


class EchoMQBackend(BaseTaskBackend):
    """Runs Django tasks on echomq workers.

    `OPTIONS` holds task options, such as `max_attempts`, for all of them. With Django 6.1 or the backport, a task can
    override them: `@task(max_attempts=1)`. Some options differ from those of echomq's own decorator:

    - Write `queue_name` instead of `queue`. `name`, `version`, `supplied` and `on_type_mismatch` are not available.
    - The parameter that a `Limit` names as its `key` or `cost` must be keyword-only and have no default. Such a task
      cannot have a `Secret` parameter.
    - In a transaction, a `unique` task gets a new id. If the job turns out to be a duplicate, that id has no result.
    - With `using(backend=...)`, the `OPTIONS` of that backend apply. The task's own `limit` counts the jobs of all
      backends together, but `unique` only compares the jobs of one backend.

    `task_enqueued` is sent with the job, which in a transaction is at the commit. `task_started` is sent for every
    attempt. `task_finished` is sent after the last attempt, unless the job is cancelled or expires.
    """

    task_class = _TaskWithOptions
    """The class that Django's `@task` creates. Internal."""
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def validate_task(self, task: "base.Task[..., Any]") -> None:
        """Validate a task and register it. Django calls this when a task is declared."""
        super().validate_task(task)
        _register(task, self)

    def enqueue(self, task: "base.Task[..., Any]", args: Any, kwargs: Any) -> "base.TaskResult[Any]":
        """Enqueue a task, on commit if the caller is in a transaction.

        Raises:
            TypeError: An argument is not JSON-serializable.
            ConnectionFailedError: The server is unreachable.
        """
        self.validate_task(task)
        call = {"args": normalize_json(args), "kwargs": normalize_json(kwargs), "backend": self.alias}
        priority = call["priority"] = int(task.priority)
        at = None
        if task.run_after is not None:
            call["run_after"] = task.run_after.isoformat()
            at = task.run_after if timezone.is_aware(task.run_after) else timezone.make_aware(task.run_after)
        registration = _register(task, self)
        options = registration.options.for_job(call["args"], call["kwargs"])
        configured = registration.task.options(queue=task.queue_name, priority=priority, at=at, **options)
        handle = configured.enqueue(**call)
        # Django requires an id at once. `unguarded` gives it even while the id is provisional before a commit.
        return _enqueued_result(task, call, unguarded(handle).job_id)

    def get_result(self, result_id: str) -> "base.TaskResult[Any]":
        """Return the current state of a task. One that waits for a commit in this process is `READY`.

        A task that waits for a retry is also `READY`. If you read a task's result, do not turn off its `history` or
        `result_ttl`. A return value over 64 KiB is not in the history, and is only available for the `result_ttl`.

        Raises:
            TaskResultDoesNotExist: The id is unknown, or the job or its return value has left the history.
        """
        try:
            job_id = JobId.parse(result_id)
            record = _find_unsent(job_id) or get_app().history().get(job_id, queues=sorted(self.queues) or None)
        except InvalidIdError:
            record = None
        if record is not None and record.task not in _REGISTRATIONS:
            get_app().registry.load()  # A web process imports task modules only when it needs them.
        if record is None or record.task not in _REGISTRATIONS:
            raise exceptions.TaskResultDoesNotExist(result_id)
        if record.state is JobState.COMPLETED and record.result is None:
            # The return value is no longer stored. Reporting None as the return value would be wrong.
            raise exceptions.TaskResultDoesNotExist(result_id)
        return _result_from_record(_REGISTRATIONS[record.task], record, self.alias)

    def check(self, **kwargs: Any) -> Iterator[checks.CheckMessage]:
        """Report a missing `INSTALLED_APPS` entry."""
        if not apps.is_installed(APP_NAME):
            yield checks.Error(
                f"The task backend {self.alias!r} has no worker command.",
                hint=f"Add {APP_NAME!r} to INSTALLED_APPS.",
                id="echomq.E002",
            )


def prepare_worker() -> None:
    """Register the backends' queues, and the tasks that are declared for another kind of backend, as a worker starts.

    A caller can send such a task to echomq with `using()`, but Django does not tell this backend when the task is
    declared. The imported modules are therefore searched for Django tasks.
    """
    own = _own_backends()
    for queue in {queue for backend in own for queue in backend.queues}:
        state_of(get_app()).registry.add_queue(queue)
    if not own or len(own) == len(task_backends.all()):
        return
    for module in list(sys.modules.values()):
        for value in list(vars(module).values()) if inspect.ismodule(module) else ():
            if issubclass(type(value), base.Task):  # `isinstance` would evaluate lazy objects.
                _declare(value)


def _own_backends() -> list[EchoMQBackend]:
    return [backend for backend in task_backends.all() if isinstance(backend, EchoMQBackend)]


def _find_unsent(job_id: JobId) -> JobRecord | None:
    """Describe a job whose send is waiting for a commit."""
    entry = state_of(get_app()).backend.deferred_jobs.find(job_id)
    if entry is None or entry.cancel_reason is not None:
        return None
    return JobRecord(
        job_id=job_id,
        queue=entry.status.queue or "",
        state=entry.status.state,
        task=entry.name,
        payload=entry.payload,
        enqueued_at=_minted_at(job_id),
    )


def _minted_at(job_id: JobId) -> datetime:
    """Return when a job id was created, which is part of the id."""
    return datetime.fromtimestamp(job_id.minted_at_ms / 1000, UTC)


def _register(task: "base.Task[..., Any]", backend: EchoMQBackend) -> _Registration:
    """Return the registration that has the options of this backend."""
    main = _declare(task)
    if main.backend == backend.alias:
        return main
    existing = _REGISTRATIONS.get(_name_on(backend, task.module_path))
    if existing is not None and existing.declared is main.declared and existing.backend == backend.alias:
        return existing
    return _add_task(main.declared, backend, is_main=False)


def _declare(task: "base.Task[..., Any]") -> _Registration:
    """Register a new task for every echomq backend, and return the registration that has its plain name."""
    existing = _REGISTRATIONS.get(task.module_path)
    if existing is not None and existing.declared.func is task.func:  # The registry rejects a second function.
        return existing
    _add_middleware()
    backends = _own_backends()
    # Choose the backend of the main registration. A task that is declared for another kind of backend first arrives
    # here through a `using()`, which can differ between processes. Take the first echomq backend for such a task, so
    # that all processes give it the same names.
    home = task_backends[task.backend] if isinstance(task, _TaskWithOptions) else backends[0]
    main = _add_task(task, home, is_main=True)
    for backend in backends:
        if backend.alias != home.alias:
            with suppress(InvalidTaskError):  # The task may never use this backend. If it does, `_register` raises.
                _add_task(task, backend, is_main=False)
    return main


def _add_task(declared: "base.Task[..., Any]", backend: BaseTaskBackend, *, is_main: bool) -> _Registration:
    path = declared.module_path
    own = dict(declared.own_options) if isinstance(declared, _TaskWithOptions) else {}
    try:
        former = check_aliases(path, own.get("aliases", ()))
        if isinstance(limit := own.get("limit"), Limit) and not former:
            own["limit"] = replace(limit, name=limit.name or path)  # Choosing a backend must not evade the limit.
        defaults = parse_texts(backend.options, TaskOptions.__annotations__)
        options = MergedOptions(declared.func, own, defaults, takes_context=declared.takes_context)
        names = [path, *former]
        if not is_main:
            names = [_name_on(backend, name) for name in names]
        elif len(_own_backends()) > 1:
            # An earlier deployment may have declared the task for another backend. Its jobs for this backend then
            # have the suffixed name, so accept that name as an alias.
            names += [_name_on(backend, name) for name in names]
        keeps_queue = is_main or not backend.queues or declared.queue_name in backend.queues
        # If this backend lacks the task's queue, any of its queues will do, since `using()` must then name a queue.
        queue = declared.queue_name if keeps_queue else min(backend.queues)
        identity: dict[str, Any] = {"name": names[0], "aliases": names[1:], "queue": queue}
        if not former:  # Any aliases are those of the backends, which need no `name` from the user.
            identity |= {
                option: replace(value, name=value.name or names[0])
                for option, value in options.for_task.items()
                if isinstance(value, Limit | Unique)
            }
        if not is_main and (unique := options.for_task.get("unique")) and unique.name:
            identity["unique"] = replace(unique, name=_name_on(backend, unique.name))
        task = get_app().task(**options.for_task | identity)(_wrap(declared))
    except InvalidTaskError:
        raise
    except ValidationError as error:
        raise InvalidTaskError(path, f"{error} (in `@task`, or in TASKS[{backend.alias!r}]['OPTIONS'])") from error
    task.definition = replace(
        task.definition, unwrap_arguments=partial(_unwrap_arguments, declared), wrapped=declared.func
    )
    if not is_main:
        state_of(get_app()).registry.possibly_unused.add(task.name)
    registration = _Registration(declared, backend.alias, options, task)
    _REGISTRATIONS.update(dict.fromkeys(names, registration))
    return registration


def _name_on(backend: BaseTaskBackend, name: str) -> str:
    return f"{name}-{re.sub(r'[^A-Za-z0-9_-]', '_', backend.alias)}"


def _unwrap_arguments(declared: "base.Task[..., Any]", call: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of the Django task itself, for `EnqueueRequest.arguments`."""
    parameters = get_signature(declared.func).parameters.values()
    names = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    return name_arguments(names[1:] if declared.takes_context else names, call["args"], call["kwargs"])


def _wrap(declared: "base.Task[..., Any]") -> Callable[..., Any]:
    """Return an echomq task function that calls a Django task and sends its signals."""

    def run(
        ctx: Context,
        args: list[Any],
        kwargs: dict[str, Any],
        backend: str,
        run_after: str | None = None,
        priority: int | None = None,
    ) -> Any:
        result = _result_from_context(declared, ctx, args, kwargs, backend, run_after, priority)
        signals.task_started.send(EchoMQBackend, task_result=result)
        value = _mark_successful(result, _call(result))
        signals.task_finished.send_robust(EchoMQBackend, task_result=result)  # A receiver must not cause a rerun.
        return value

    async def run_async(
        ctx: Context,
        args: list[Any],
        kwargs: dict[str, Any],
        backend: str,
        run_after: str | None = None,
        priority: int | None = None,
    ) -> Any:
        result = _result_from_context(declared, ctx, args, kwargs, backend, run_after, priority)
        await signals.task_started.asend(EchoMQBackend, task_result=result)
        value = _mark_successful(result, await _call(result))
        await signals.task_finished.asend_robust(EchoMQBackend, task_result=result)
        return value

    function = run_async if inspect.iscoroutinefunction(declared.func) else run
    for attribute in ("__module__", "__name__", "__qualname__"):  # `functools.wraps` would replace the signature too.
        setattr(function, attribute, getattr(declared.func, attribute))
    # echomq calls this attribute to locate secret arguments, which the wrapper's signature does not show.
    vars(function)["find_secret_paths"] = partial(_find_secret_paths, declared)
    return function


def _find_secret_paths(declared: "base.Task[..., Any]") -> tuple[str, ...]:
    parameters = [(name, param.kind) for name, param in get_signature(declared.func).parameters.items()]
    secret = find_secret_parameters(declared.func)
    # As an index, `takes_context` skips the first parameter if it is the context, which is not stored.
    return stored_paths(parameters[declared.takes_context :], secret, args="args", kwargs="kwargs")


def _call(result: "base.TaskResult[Any]") -> Any:
    context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
    return result.task.func(*context, *result.args, **result.kwargs)


def _mark_successful(result: "base.TaskResult[Any]", value: object) -> object:
    value = normalize_json(value)
    _update(result, status=_Status.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
    return value


class _Signals(Middleware):
    """Sends Django's `task_enqueued` signal, and `task_finished` for a failed task.

    Only echomq knows when these are due: an enqueue can wait for a commit, and a failed attempt can be retried.
    """

    skips_schedules = True
    is_async_safe = True  # Django's `aenqueue` is already in a thread.

    @contextmanager
    def around_send(self, requests: Sequence[EnqueueRequest]) -> Iterator[None]:
        yield
        for request in requests:
            if request.task in _REGISTRATIONS:
                call = request._decode_arguments()  # noqa: SLF001 - `arguments` lacks the backend and the priority
                task = _as_enqueued(_REGISTRATIONS[request.task].declared, request.queue, call)
                result = _enqueued_result(task, call, request.job_id)
                call_when_sent(partial(signals.task_enqueued.send, EchoMQBackend, task_result=result))

    def on_failure(self, ctx: Context, error: BaseException) -> None:
        if ctx.task not in _REGISTRATIONS:
            return
        call = JobRecord(job_id=ctx.job_id, queue=ctx.queue, state=JobState.DEAD, payload=ctx.payload).arguments or {}
        result = _result_from_context(_REGISTRATIONS[ctx.task].declared, ctx, **call)
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        errors = [base.TaskError(exception_class_path=path, traceback="".join(traceback.format_exception(error)))]
        _update(result, status=_Status.FAILED, finished_at=timezone.now(), errors=errors)
        original_traceback = error.__traceback__
        try:
            raise error  # noqa: TRY301 - receivers, including Django's logger, read `sys.exc_info()`
        except BaseException:
            error.__traceback__ = original_traceback
            signals.task_finished.send_robust(EchoMQBackend, task_result=result)


@cache
def _add_middleware() -> None:
    get_app().add_middleware(_Signals())


def _enqueued_result(task: "base.Task[..., Any]", call: Mapping[str, Any], job_id: JobId) -> "base.TaskResult[Any]":
    return _build_result(task, call, job_id, _Status.READY, enqueued_at=_minted_at(job_id))


def _result_from_context(
    declared: "base.Task[..., Any]",
    ctx: Context,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    backend: str,
    run_after: str | None = None,
    priority: int | None = None,
) -> "base.TaskResult[Any]":
    call = {"args": args, "kwargs": kwargs, "backend": backend, "run_after": run_after, "priority": priority}
    now = timezone.now()
    return _build_result(
        _as_enqueued(declared, ctx.queue, call),
        call,
        str(ctx.job_id),
        _Status.RUNNING,
        # Django counts the attempts by the length of `worker_ids`, so add a placeholder for each earlier attempt.
        worker_ids=[*[_UNKNOWN_WORKER] * ctx.retries, f"{socket.gethostname()}:{os.getpid()}"],
        enqueued_at=ctx.enqueued_at,
        started_at=now,
        last_attempted_at=now,
    )


def _result_from_record(registration: _Registration, record: JobRecord, alias: str) -> "base.TaskResult[Any]":
    call = record.arguments or {"backend": alias}  # The history omits large payloads.
    workers = {attempt.number: attempt.worker for attempt in record.attempts}
    failures = [(attempt.error_type, attempt.error) for attempt in record.attempts if attempt.error is not None]
    if record.state is JobState.DEAD and not (failures and record.attempts[-1].number == record.attempt_count):
        # The last attempt has left no error of its own, for example because its worker was killed.
        failures.append((record.error_type, record.error or ""))
    elif record.state is JobState.CANCELLED:
        failures.append(("echomq.errors.JobCancelledError", record.error or ""))
    result = _build_result(
        _as_enqueued(registration.declared, record.queue, call),
        call,
        str(record.job_id),
        _STATUS_BY_STATE.get(record.state, _Status.READY),
        errors=[base.TaskError(exception_class_path=_class_path(name), traceback=text) for name, text in failures],
        worker_ids=[workers.get(number + 1, _UNKNOWN_WORKER) for number in range(record.attempt_count)],
        enqueued_at=record.enqueued_at,
        started_at=record.started_at,
        last_attempted_at=record.attempts[-1].started_at if record.attempts else None,
        finished_at=record.finished_at,
    )
    if record.result is not None:
        _update(result, _return_value=registration.task.handle(record.job_id).decode(record.result))
    return result


def _as_enqueued(declared: "base.Task[..., Any]", queue: str, call: Mapping[str, Any]) -> "base.Task[..., Any]":
    run_after = datetime.fromisoformat(call["run_after"]) if call.get("run_after") else None
    return declared.using(queue_name=queue, backend=call["backend"], run_after=run_after, priority=call.get("priority"))


def _build_result(
    task: "base.Task[..., Any]",
    call: Mapping[str, Any],
    result_id: str,
    status: base.TaskResultStatus,
    *,
    errors: Sequence[base.TaskError] = (),
    worker_ids: Sequence[str] = (),
    **times: datetime | None,
) -> "base.TaskResult[Any]":
    names = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")
    return base.TaskResult(
        task=task,
        id=result_id,
        status=status,
        args=call.get("args", []),
        kwargs=call.get("kwargs", {}),
        backend=task.backend,
        errors=list(errors),
        worker_ids=list(worker_ids),
        **{name: _apply_use_tz(times.get(name)) for name in names},
    )


def _apply_use_tz(value: datetime | None) -> datetime | None:
    if value is None or settings.USE_TZ or timezone.is_naive(value):
        return value
    return timezone.make_naive(value, timezone.get_default_timezone())


def _class_path(error_type: str | None) -> str:
    if error_type is None:  # `Fail`, a timeout or a crash.
        return "echomq.errors.JobFailedError"
    return error_type if "." in error_type else f"builtins.{error_type}"


def _update(result: "base.TaskResult[Any]", **fields: object) -> None:
    for name, value in fields.items():
        object.__setattr__(result, name, value)  # Results are frozen, and this is how Django's backends fill them in.
