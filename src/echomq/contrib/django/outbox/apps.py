"""Listing this package in `INSTALLED_APPS` has no effect."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    """Avoids the default label, `outbox`, which an application of the project may have."""

    name = "echomq.contrib.django.outbox"
    label = "echomq_outbox"
