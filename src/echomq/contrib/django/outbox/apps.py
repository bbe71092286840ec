"""The Django application that owns the outbox table, which stores jobs as part of a database transaction.

`echomq.contrib.django` uses the table if this application is installed.
"""

from django.apps import AppConfig, apps
from django.core.exceptions import ImproperlyConfigured

from echomq.contrib.django.conf import APP_NAME
from echomq.contrib.django.outbox.celery import patch_celery


class OutboxConfig(AppConfig):
    """Adds the outbox table to the project."""

    name = f"{APP_NAME}.outbox"
    label = "echomq_outbox"
    verbose_name = "echomq outbox"

    def ready(self) -> None:
        """Check that the integration is installed too, and extend the outbox to Celery."""
        if not apps.is_installed(APP_NAME):
            raise ImproperlyConfigured(f"{self.name} requires {APP_NAME!r} in INSTALLED_APPS.")
        patch_celery()
