"""Makes Celery's `delay_on_commit` and `apply_async_on_commit` use the transactional outbox.

The outbox is a table into which a job is inserted as part of the transaction, so that the job survives a crash just
after the commit. Celery's own methods only send the task after the commit, which is too late to insert that row. The
replacements call `delay` or `apply_async` at once, and tell echomq's transport to hold the job until the commit.

The methods are patched when Django starts, because Celery does not import the transport until the first send.
"""

import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any

from echomq.app import state_of
from echomq.contrib.django.conf import get_app
from echomq.contrib.django.isolation import is_under_test


def patch_celery() -> None:
    """Replace the two methods, if Celery is installed. They behave as before for other brokers, and in eager mode."""
    try:
        from celery.contrib.django.task import DjangoTask  # noqa: PLC0415 - optional
    except ImportError:
        return
    for name in ("delay", "apply_async"):
        setattr(DjangoTask, f"{name}_on_commit", _wrap(getattr(DjangoTask, f"{name}_on_commit"), name))


def _wrap(original: Callable[..., None], name: str) -> Callable[..., None]:
    @wraps(original)
    def call_on_commit(task: Any, /, *args: Any, **kwargs: Any) -> None:
        if (transport := _find_transport(task.app)) is None:
            original(task, *args, **kwargs)
        else:
            with transport.deferring():
                getattr(task, name)(*args, **kwargs)

    return call_on_commit


def _find_transport(celery: Any) -> Any:
    """Return the transport of a Celery application if it enqueues through the outbox. Does not connect."""
    if celery.conf.task_always_eager or (transport := celery.pool.connection.transport).driver_name != "echomq":
        return None
    if is_under_test() or state_of(get_app()).backend.get_outbox() is None:
        return None
    if transport.app is not get_app():
        warnings.warn(
            'Celery tasks bypass the outbox. Add "app": "echomq.contrib.django:app" to broker_transport_options.',
            stacklevel=3,
        )
        return None
    return transport
