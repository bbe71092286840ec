"""The Django integration. Add `"echomq.contrib.django"` to `INSTALLED_APPS`.

Attributes:
    app: The project's `EchoMQ` application, configured by the `ECHOMQ` setting.
    task: Its task decorator. Batch tasks use `app.batch_task`.
"""

from typing import TYPE_CHECKING

from echomq.app import EchoMQ
from echomq.contrib.django.conf import get_app
from echomq.features.task_api.decorator import TaskDecorator

__all__ = ["app", "task"]

app: EchoMQ
task: TaskDecorator

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Create the application on first use, so that importing this package does not read the settings."""
        if name == "app":
            return get_app()
        if name == "task":
            return get_app().task
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
