"""Sentry integration for sentry-sdk 2 and 3. Requires the `sentry` extra."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import sentry_sdk
from sentry_sdk.integrations import logging as sentry_logging
from sentry_sdk.scope import use_isolation_scope, use_scope
from sentry_sdk.utils import event_from_exception

from echomq._utils.error_guard import ErrorGuard
from echomq._utils.redaction import SecretValues
from echomq.engine.tasks.message import check_headers
from echomq.tasks import Context, EnqueueRequest, Middleware, Snooze

__all__ = ["SentryMiddleware"]

_TRACE_HEADERS: Final = ("sentry-trace", "baggage")
_SCOPES_KEY: Final = "sentry.scopes"
_DATA_FIELDS: Final = frozenset(
    {"data", "description", "extra", "formatted", "message", "params", "tags", "value", "vars"}
)
_OPERATION: Final = "queue.process"
_ORIGIN: Final = "auto.queue.echomq"

_sdk: Final[Any] = sentry_sdk  # Its tracing API differs between the major versions.
_IS_VERSION_2: Final = sentry_sdk.VERSION.startswith("2.")

_guard: Final = ErrorGuard("Sentry")


class SentryMiddleware(Middleware):
    """Gives each attempt its own Sentry scope, continues the caller's trace and reports dead jobs.

    Call `sentry_sdk.init` at import time, and add this before other middleware so that its scope covers their hooks.
    An exception from the SDK is logged, and affects no job.

    Example:
        ```py
        sentry_sdk.init(dsn=...)
        app.add_middleware(SentryMiddleware())
        ```

    Args:
        propagate_traces: Whether jobs continue the trace of the code that enqueued them.
    """

    skips_schedules = True  # Their jobs would all continue the worker's trace.
    is_async_safe = True

    def __init__(self, *, propagate_traces: bool = True) -> None:
        self._propagate_traces = propagate_traces

    def on_enqueue(self, request: EnqueueRequest) -> None:
        """Add the trace headers, unless the caller has set them."""
        with _guard:
            if self._propagate_traces and sentry_sdk.is_initialized() and "sentry-trace" not in request.headers:
                values = (sentry_sdk.get_traceparent(), sentry_sdk.get_baggage())
                headers = {name: value for name, value in zip(_TRACE_HEADERS, values, strict=True) if value}
                request.headers.update(check_headers(headers))  # An invalid header would fail the enqueue later.

    @_guard.isolate
    @contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        """Run the attempt in its own scope and span."""
        with _job_scope(ctx) as scope, _start_span(ctx):
            # Kept for `on_failure`, with whatever the task adds. The fork remembers the span after it has ended.
            ctx.state[_SCOPES_KEY] = (scope, sentry_sdk.get_current_scope().fork())
            try:
                yield
            except BaseException as error:
                if not (isinstance(error, Snooze) or _is_cancellation(error)):
                    raise
                ending = error  # Not an error of the span.
            else:
                return
        raise ending

    def on_failure(self, ctx: Context, error: BaseException) -> None:
        """Report the exception."""
        with _guard:
            event, hint = event_from_exception(error, mechanism={"type": "echomq", "handled": False})
            if scopes := ctx.state.get(_SCOPES_KEY):
                with use_isolation_scope(scopes[0]), use_scope(scopes[1]):
                    sentry_sdk.capture_event(event, hint)
            else:  # The task ran in another process, or not at all.
                with _job_scope(ctx):
                    with _guard:
                        sentry_sdk.continue_trace(_trace_headers(ctx))
                    sentry_sdk.capture_event(event, hint)

    def on_process_start(self) -> None:
        """Prevent a second event from the log record of a dead job."""
        module: Any = sentry_logging
        (module.ignore_logger if _IS_VERSION_2 else module.ignore_logger_for_events)("echomq.worker.dead")

    def on_process_stop(self) -> None:
        """Send the remaining events."""
        with _guard:
            sentry_sdk.flush()


@contextmanager
def _job_scope(ctx: Context) -> Iterator[sentry_sdk.Scope]:
    from echomq.engine.worker.log import current_secrets  # noqa: PLC0415 - producers must not import the worker

    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        sentry_sdk.get_current_scope().span = None  # An in-process worker may have been started inside a span.
        scope.set_transaction_name(ctx.task or "unknown task", source="task")
        tags = {"task": ctx.task, "job_id": str(ctx.job_id), "queue": ctx.queue, "lane": ctx.lane}
        scope.set_tags({f"echomq.{name}": value for name, value in tags.items() if value})
        scope.set_context("echomq", {**tags, "attempt": ctx.attempt})
        if secrets := current_secrets():
            scope.add_event_processor(partial(_hide_secrets, secrets))
        yield scope


def _hide_secrets(secrets: SecretValues, event: Any, _hint: object) -> Any:
    """Hide declared secrets in the parts of an event that hold application data, including local variables."""

    def hide(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: secrets.hide(item) if key in _DATA_FIELDS else hide(item) for key, item in value.items()}
        return [*map(hide, value)] if isinstance(value, list) else value

    return hide(event)


def _trace_headers(ctx: Context) -> dict[str, str]:
    return {name: ctx.headers[name] for name in _TRACE_HEADERS if name in ctx.headers}


@_guard.isolate  # Without a span, the attempt still needs its own scope.
def _start_span(ctx: Context) -> Any:
    attributes = {
        "messaging.system": "echomq",
        "messaging.destination.name": ctx.queue,
        "messaging.message.id": str(ctx.job_id),
        "messaging.message.retry.count": ctx.retries,
    }
    if _IS_VERSION_2:
        transaction = _sdk.continue_trace(_trace_headers(ctx), _OPERATION, ctx.task, "task", origin=_ORIGIN)
        for name, value in attributes.items():
            transaction.set_data(name, value)
        return _sdk.start_transaction(transaction)
    _sdk.continue_trace(_trace_headers(ctx))
    attributes |= {"sentry.op": _OPERATION, "sentry.origin": _ORIGIN, "sentry.segment.name.source": "task"}
    return _sdk.start_span(name=ctx.task, attributes=attributes, parent_span=None)


def _is_cancellation(error: BaseException) -> bool:
    from echomq.engine.worker.attempt.state import Event  # noqa: PLC0415 - producers must not import the worker
    from echomq.engine.worker.job import CURRENT_JOB  # noqa: PLC0415 - likewise

    return (job := CURRENT_JOB.get()) is not None and job.ended_by(error) is Event.CANCEL
