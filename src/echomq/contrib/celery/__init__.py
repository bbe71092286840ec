"""Run an unchanged Celery deployment on echomq. Requires the `celery` extra.

Set `broker_transport = "echomq.contrib.celery:Transport"`, and start workers with `celery worker` as before.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from echomq.contrib.celery.transport import Transport

__all__ = ["Transport"]


def __getattr__(name: str) -> object:
    """Import Celery only for the transport, because the sidecar runs without it."""
    if name != "Transport":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from echomq.contrib.celery.transport import Transport  # noqa: PLC0415

    return Transport
