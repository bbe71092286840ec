"""Lets `echomq worker` run the application object of another framework."""

import pkgutil
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Final, Protocol

from echomq.app import EchoMQ
from echomq.worker.options import WorkerOptions

__all__ = ["AppAdapter", "CommandLine", "find_adapter"]

_ADAPTERS: Final = {"celery.app.base.Celery": "echomq.contrib.celery.worker:CeleryAdapter"}


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandLine:
    """What `echomq worker` was asked to do.

    Attributes:
        options: The worker's settings.
        explicit: The flags that were given, as in `max_prefetch`. The others may be replaced by the application's.
        queues: The weight of each requested queue, or None for the application's queues.
        log_level: The minimum log level, such as "info".
    """

    options: WorkerOptions
    explicit: frozenset[str]
    queues: Mapping[str, int] | None
    log_level: str


class AppAdapter(Protocol):
    """Presents a foreign application as an `EchoMQ`. Its constructor takes that application."""

    def load_worker(self, command: CommandLine) -> tuple[EchoMQ, WorkerOptions]:
        """Set up a worker process, and return the application to run and the settings to run it with."""
        ...

    def load_task_process(self) -> EchoMQ:
        """Set up a task process, and return the application. Idempotent."""
        ...


def find_adapter(target: object) -> AppAdapter | None:
    """Return the adapter for the object that `echomq worker` was pointed at, if it needs one."""
    for cls in target.__class__.__mro__:  # Unlike `type`, this sees through a proxy.
        if (path := _ADAPTERS.get(f"{cls.__module__}.{cls.__qualname__}")) is not None:
            return _create_adapter(path, target)
    return None


@cache
def _create_adapter(path: str, target: object) -> AppAdapter:
    adapter: AppAdapter = pkgutil.resolve_name(path)(target)
    return adapter
