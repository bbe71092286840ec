"""Keeps the default jobs of an application in the worker process, although its other tasks need task processes."""

import os
from collections.abc import Iterator

from echomq import EchoMQ
from echomq.app import state_of


def pin_default_jobs(app: EchoMQ) -> None:
    """Name every queue in a lifespan, if `start_worker` has asked for that. Call this after the last task."""
    if os.environ.get("PINS_DEFAULT_JOBS"):

        @app.lifespan(queues=sorted(state_of(app).registry.queues))
        def pinned() -> Iterator[None]:
            yield
