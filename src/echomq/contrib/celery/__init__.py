"""Run an unchanged Celery deployment on echomq. Requires the `celery` extra.

Set `broker_transport = "echomq.contrib.celery:Transport"`, and start workers with `celery worker` as before.
"""

from typing import TYPE_CHECKING

from echomq._utils.lazy import lazy_exports

if TYPE_CHECKING:
    from echomq.contrib.celery.transport import Transport

__all__ = ["Transport"]

# Import lazily, because the sidecar (the child process that claims a worker's jobs) runs without importing Celery.
__getattr__, __dir__ = lazy_exports(__name__, {"echomq.contrib.celery.transport": ["Transport"]})
