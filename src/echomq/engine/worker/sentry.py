"""Gives each attempt its own Sentry scope, and reports dead jobs, if the application has called `sentry_sdk.init`.

Sentry keeps the user, tags and breadcrumbs in *scopes*, which it finds through context variables. Each job has a copy
of the worker's context variables, but all those copies point to the same scope objects. Without this module, one job's
`set_user` would therefore show up in the events of every other job.

An attempt's code runs in several places, such as a job thread and later a hook thread. Each of them calls
`enter_scope`, and gets the same scope.

This module never imports the SDK unless the application has. It works with the SDK's major versions 1 to 3, and only
logs an exception from the SDK. `contrib/sentry.py` adds tracing.
"""

import copy
import importlib
import sys
import threading
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from echomq._utils.error_guard import REPORTED_ATTRIBUTE, ErrorGuard
from echomq._utils.redaction import NO_SECRETS, SecretValues
from echomq.engine.worker.job import CURRENT_JOB, ActiveJob
from echomq.engine.worker.tracebacks import user_traceback

SDK_MODULE: Final = "sentry_sdk"
"""Code that runs for every job first looks this up in `sys.modules`, so that a worker without Sentry makes no call."""

_DATA_FIELDS: Final = frozenset(
    {"data", "description", "extra", "fingerprint", "formatted", "message", "params", "tags", "user", "value", "vars"}
)
"""The keys, at any depth of an event, under which the application's data can appear."""

_OWNER_ATTRIBUTE: Final = "__echomq_job_id__"
"""On an exception, the id of the job that has failed with it. None if several jobs have."""

_guard: Final = ErrorGuard("Sentry")
_report_lock: Final = threading.Lock()


class Scopes(NamedTuple):
    """The objects in which the SDK keeps the data of the calling code.

    Attributes:
        isolation: The scope that `sentry_sdk.set_tag` and similar functions change.
        current: The scope that holds the active span. In version 1 of the SDK, it is the same as `isolation`.
        hub: In version 1 of the SDK, the owner of the scope and the client. None in later versions.
    """

    isolation: Any
    current: Any
    hub: Any = None


class _EventProcessor:
    """Sees each event that is captured in a job's scope.

    It has no reference to the job, because that cycle would keep the job's result in memory until a garbage collection.
    """

    def __init__(self) -> None:
        self.secrets = NO_SECRETS

    def __call__(self, event: dict[str, Any], hint: dict[str, Any] | None) -> dict[str, Any] | None:
        with _guard:
            if hint and hint.get("exc_info"):
                vars(hint["exc_info"][1])[REPORTED_ATTRIBUTE] = True
            return _hide_secrets(event, self.secrets) if self.secrets else event
        return None  # Drop an event that may still contain a secret.


@dataclass
class _JobScopes:
    """The scopes of one attempt. `task_name` is the name that was last written to their tags."""

    scopes: Scopes
    processor: _EventProcessor
    task_name: str | None = ""


_WORKER_SCOPES: Final[ContextVar[Scopes | None]] = ContextVar("echomq_sentry_worker_scopes", default=None)
"""The scopes from which the current job's scopes were copied.

Code that runs in one job's scope may create the scope of another job, for example by logging a line about it. The
other job then copies these scopes, and not those of the first job.
"""


def is_initialized() -> bool:
    """Return whether the application has called `sentry_sdk.init`."""
    if SDK_MODULE not in sys.modules:
        return False
    sdk = sys.modules[SDK_MODULE]
    with _guard:
        if hasattr(sdk, "is_initialized"):
            return bool(sdk.is_initialized())
        # Either this is version 1, or another thread is still importing the SDK.
        return hasattr(sdk, "Hub") and sdk.Hub.current.client is not None
    return False


def get_scopes() -> Scopes | None:
    """Return the scopes of the calling code, or None if Sentry is not initialized."""
    if not is_initialized():
        return None
    sdk = sys.modules[SDK_MODULE]
    with _guard:
        if sdk.VERSION.startswith("1."):
            return Scopes(sdk.Hub.current.scope, sdk.Hub.current.scope, sdk.Hub.current)
        return Scopes(sdk.Scope.get_isolation_scope(), sdk.Scope.get_current_scope())
    return None


def set_scopes(scopes: Scopes | None) -> None:
    """Make the SDK use these scopes wherever the current context variables apply. None changes nothing."""
    if scopes is None:
        return
    sdk = sys.modules[SDK_MODULE]
    with _guard:
        if scopes.hub is not None:
            sdk.hub._local.set(scopes.hub)  # noqa: SLF001 - the only public way is a `with` block
        else:
            sdk.Scope.set_isolation_scope(scopes.isolation)
            sdk.Scope.set_current_scope(scopes.current)


def enter_scope(job: ActiveJob | None) -> None:
    """Switch to the scope of an attempt, which is created on first use. Does nothing if Sentry is not initialized.

    Nothing switches back, so the caller needs context variables of its own.

    A batch has a scope of its own, because the data that a batch task sets may belong to any of its jobs. A batch of
    only one job uses that job's scope.

    Args:
        job: The attempt. None creates a scope for one use, such as a hook for a job that this worker has not claimed.
    """
    if SDK_MODULE not in sys.modules:
        return
    worker_scopes = _WORKER_SCOPES.get() or get_scopes()
    if worker_scopes is None:
        return
    _WORKER_SCOPES.set(worker_scopes)
    with _guard:
        if job is None:
            set_scopes(_copy_scopes(worker_scopes))
            return
        members = list(job.members)
        owner = members[0] if len(members) == 1 else job
        if owner.sentry_scopes is None:
            created = _JobScopes(_copy_scopes(worker_scopes), _EventProcessor())
            created.scopes.isolation.add_event_processor(created.processor)
            owner.sentry_scopes = owner.sentry_scopes or created  # Another thread may have been faster.
        own: _JobScopes = owner.sentry_scopes
        set_scopes(own.scopes)
        # A job's task and secrets are only known after it has been decoded, which may be since the last call.
        own.processor.secrets = job.secrets
        if own.task_name != job.task_name:  # Otherwise, keep a transaction name that the task has chosen.
            own.task_name = job.task_name
            _describe_job(job, own.scopes.isolation)


def enter_silent_scope() -> None:
    """Switch to a scope that drops all events. Like `enter_scope`, this does not switch back."""
    with _guard:
        if (original := get_scopes()) is not None:
            scopes = _copy_scopes(original)
            # Error processors run before event processors. If an exception got past them, Sentry would drop any later
            # report of that exception as a duplicate.
            scopes.isolation.add_error_processor(lambda _event, _exc_info: None)
            scopes.isolation.add_event_processor(lambda _event, _hint: None)
            set_scopes(scopes)


def record_failure(job: ActiveJob) -> None:
    """Mark `job.error` with the id of the job that has failed with it.

    Jobs that await the same future all get the same exception. Its local variables may then hold another job's data,
    and the mark lets `_may_send_local_variables` detect that.
    """
    job_id = str(job.job_id)
    with _guard:  # Reading the attributes of an exception can run the application's code.
        # A job that suspends itself, as in `ctx.sleep`, has no error.
        if job.error is not None and vars(job.error).setdefault(_OWNER_ATTRIBUTE, job_id) != job_id:
            vars(job.error)[_OWNER_ATTRIBUTE] = None


def report_dead_job(_context: object, error: BaseException) -> None:
    """Send the event of a dead job, unless its exception has been reported. Runs as the last `on_failure` hook."""
    sdk = sys.modules[SDK_MODULE]
    # One exception can end several jobs of a batch, and each job needs its own event. Sending an event marks the
    # exception as reported, and this function removes that mark again. The lock hides the mark from the other jobs.
    with _report_lock, _guard:
        if REPORTED_ATTRIBUTE in vars(error):  # For example, the task has called `capture_exception`.
            return
        vars(error).pop("_handled_by_sentry", None)  # Version 3 drops an exception that it has seen with any job.
        options: dict[str, Any] = {"mechanism": {"type": "echomq", "handled": False}}
        if sdk.VERSION.startswith("1."):  # Version 3 finds the options, such as `include_local_variables`, itself.
            options["client_options"] = sdk.Hub.current.client.options
        elif sdk.VERSION.startswith("2."):
            options["client_options"] = sdk.get_client().options
        exc_info = (type(error), error, user_traceback(error.__traceback__))
        event, hint = _sdk_module("utils").event_from_exception(exc_info, **options)
        if not _may_send_local_variables(error):
            for exception in event["exception"]["values"]:
                for frame in exception.get("stacktrace", {}).get("frames", ()):
                    frame.pop("vars", None)
        sdk.capture_event(event, hint)
        vars(error).pop(REPORTED_ATTRIBUTE, None)


def _may_send_local_variables(error: BaseException) -> bool:
    """Return False if the variables may hold another job's data, or a value that the task derived from a secret."""
    job, is_shared = CURRENT_JOB.get(), vars(error).get(_OWNER_ATTRIBUTE, "") is None
    return job is not None and not (job.secrets or job.batch_size > 1 or is_shared)


def _sdk_module(name: str) -> Any:
    return importlib.import_module(f"{SDK_MODULE}.{name}")


def _copy_scopes(original: Scopes) -> Scopes:
    """Keep what the application has set at start-up, but not the worker's breadcrumbs, span or trace."""
    sdk = sys.modules[SDK_MODULE]
    if original.hub is not None:
        hub = sdk.Hub(original.hub)
        copied = Scopes(hub.scope, hub.scope, hub)
    else:
        copied = Scopes(copy.copy(original.isolation), copy.copy(original.current))
    for scope in (copied.isolation, copied.current):
        scope.clear_breadcrumbs()
        scope.span = None  # A `Worker` inside another program may have been started in a span.
    if hasattr(copied.isolation, "set_new_propagation_context"):  # Added in version 1.26.
        copied.isolation.set_new_propagation_context()
    if getattr(copied.current, "_propagation_context", None) is not None:  # It would override the new context.
        copied.current.set_new_propagation_context()
    return copied


def _describe_job(job: ActiveJob, scope: Any) -> None:
    fields = {"task": job.task_name, "job_id": str(job.job_id), "queue": job.queue, "lane": job.lane}
    for name, value in fields.items():
        if value:
            scope.set_tag(f"echomq.{name}", value)
    scope.set_context("echomq", {**fields, "attempt": job.attempt})
    if hasattr(scope, "set_transaction_name"):  # Added in version 1.7.
        scope.set_transaction_name(job.task_name or "unknown task", source="task")


def _hide_secrets(event: dict[str, Any], secrets: SecretValues) -> dict[str, Any]:
    """Hide declared secrets in the parts of an event that hold application data, including local variables."""

    def hide_data(data: object) -> Any:
        if not isinstance(data, str):  # The SDK will send the `repr` of an object, so that text has to be searched.
            data = _sdk_module("serializer").serialize({"data": data})["data"]
        return secrets.hide(data)

    def hide(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: hide_data(item) if key in _DATA_FIELDS else hide(item) for key, item in value.items()}
        return [*map(hide, value)] if isinstance(value, list) else value

    hidden: dict[str, Any] = hide(event)
    contexts = hidden.get("contexts", {})
    for name in contexts.keys() - {"trace"}:  # A short secret could match a part of the trace id.
        contexts[name] = hide_data(contexts[name])
    if "exception" not in hidden and "type" not in hidden:
        # The SDK adds the stack, with its local variables, to a message after this function, unless `threads` exists.
        hidden.setdefault("threads", {"values": []})
    return hidden
