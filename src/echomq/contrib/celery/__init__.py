"""Run an unchanged Celery application on echomq. Requires the `celery` extra.

Set `broker_transport = "echomq.contrib.celery:Transport"`, and start workers with `echomq worker proj.celery:app`.
"""

from echomq.contrib.celery.transport import Transport

__all__ = ["Transport"]
