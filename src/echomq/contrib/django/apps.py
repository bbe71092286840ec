"""The Django application configuration and its system checks."""

from collections.abc import Iterator

from django.apps import AppConfig, apps
from django.core import checks
from django.utils.module_loading import import_string, module_has_submodule

from echomq.app import state_of
from echomq.contrib._caches import SHARED_CACHE_ADVICE, find_shared_caches
from echomq.contrib.django.conf import APP_NAME, get_app, get_settings
from echomq.contrib.django.outbox.celery import patch_celery
from echomq.errors import ValidationError


class EchoMQConfig(AppConfig):
    """Registers the project's task modules, middleware and checks."""

    name = APP_NAME
    label = "echomq"
    verbose_name = "echomq"

    def ready(self) -> None:
        """Configure the application. Task modules are imported later, once every other app is ready too."""
        app, config = get_app(), get_settings()
        if config["AUTODISCOVER"]:
            installed = [other for other in apps.get_app_configs() if other.module is not None]
            found = [other.name for other in installed if module_has_submodule(other.module, "tasks")]
            app.discover(*(f"{name}.tasks" for name in found), module=None)
        app.discover(*config["IMPORTS"], module=None)
        # Django calls `ready` again when a test overrides INSTALLED_APPS.
        for middleware_class in map(import_string, config["MIDDLEWARE"]):
            if middleware_class not in map(type, state_of(app).middleware):
                app.add_middleware(middleware_class())
        state_of(app).middleware.find_outbox_databases()
        if state_of(app).middleware.outbox_databases:
            patch_celery()
        checks.register(_check_tasks, "echomq")
        checks.register(_check_caches, "echomq", checks.Tags.caches)
        checks.register(_check_server, "echomq", deploy=True)


def _check_tasks(**_: object) -> Iterator[checks.CheckMessage]:
    app = get_app()
    errors = list(state_of(app).registry.find_errors())
    for periodic in state_of(app).periodic_registry:
        try:
            state_of(app).periodic_registry.validate(periodic)
        except ValidationError as error:
            errors.append(error)
    for message in dict.fromkeys(map(str, errors)):  # A schedule repeats the error of its task.
        yield checks.Error(message, hint="Workers cannot start until this is fixed.", id="echomq.E001")


def _check_caches(**_: object) -> Iterator[checks.CheckMessage]:
    for name in find_shared_caches(get_app()):
        yield checks.Error(f"{name} uses the same database as echomq.", hint=SHARED_CACHE_ADVICE, id="echomq.E003")


def _check_server(**_: object) -> Iterator[checks.CheckMessage]:
    if state_of(get_app()).session.address.url is None:
        yield checks.Warning(
            "echomq uses its embedded server, which other machines and containers cannot reach.",
            hint='Set the ECHOMQ_URL environment variable or ECHOMQ["URL"].',
            id="echomq.W001",
        )
