"""Build the project's `EchoMQ` application from Django's `ECHOMQ` setting, and add the middleware for Django."""

import inspect
import os
from collections.abc import Mapping
from datetime import timedelta
from functools import cache
from typing import Any, Final, Literal, get_args

import django
from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from echomq._utils.parsing import parse_count, parse_duration_ms, parse_size
from echomq._utils.text import did_you_mean
from echomq._utils.validation import FLAGS, Duration
from echomq.app import EchoMQ, state_of
from echomq.connector.options import DURABILITY_VARIABLE, ConnectionOptions, Durability, select_durability
from echomq.contrib.django.db import DatabaseMiddleware
from echomq.contrib.django.i18n import LocaleMiddleware
from echomq.contrib.django.isolation import IsolationMiddleware
from echomq.engine.tasks.definition import TaskDefaults
from echomq.errors import ValidationError
from echomq.features.history.policy import RetentionOptions

APP_NAME: Final = "echomq.contrib.django"
CHECKS_VARIABLE: Final = "ECHOMQ_DJANGO_CHECKS"
"""Set by `manage.py echomq worker` to have each worker process run the system checks after its import."""

_DEFAULTS: Final[Mapping[str, Any]] = {
    "AUTODISCOVER": True,
    "ENQUEUE_ON_COMMIT": True,
    "IMPORTS": (),
    "MIDDLEWARE": (),
    "OUTBOX_DATABASES": (),  # See `_outbox_aliases`.
}
_OPTION_CLASSES: Final = {"connection": ConnectionOptions, "durability": Durability}
# Besides the keys in `_DEFAULTS`, the setting accepts the parameters of `EchoMQ` in upper case, such as `URL`.
_APP_KEYS: Final = tuple(name.upper() for name in inspect.signature(EchoMQ).parameters if name != "environ")
# These keys default to the variable `ECHOMQ_<key>`. The other variables have no key.
_KEYS_WITH_VARIABLE: Final = (
    "CREDENTIALS",
    "DURABILITY",
    "EMBEDDED",
    "ENCRYPTION_KEYS",
    "EVENTS",
    "HOME",
    "NAMESPACE",
    "URL",
)
_OTHER_VARIABLES: Final = ("ENCRYPTION_KEY", "PROTOCOL_VERSION", "REDACT")


def get_settings() -> dict[str, Any]:
    """Return the `ECHOMQ` setting with defaults applied.

    Mistakes are not left to the system checks, which web servers do not run: a misspelled `URL` would send jobs to the
    wrong server.

    Raises:
        ImproperlyConfigured: A key is unknown or a value has the wrong type.
    """
    configured = getattr(settings, "ECHOMQ", {})
    if not isinstance(configured, Mapping):
        raise ImproperlyConfigured(f"ECHOMQ must be a dictionary, got {type(configured).__name__}.")
    valid = (*_APP_KEYS, *_DEFAULTS)
    for key, value in configured.items():
        if key not in valid:
            hint = did_you_mean(str(key).upper(), valid) or f"Valid keys: {', '.join(valid)}."
            raise ImproperlyConfigured(f"Unknown key {key!r} in ECHOMQ. {hint}")
        if isinstance(_DEFAULTS.get(key), bool) and not isinstance(value, bool):
            raise ImproperlyConfigured(f"ECHOMQ[{key!r}] must be True or False.")
        if isinstance(_DEFAULTS.get(key), tuple) and not (
            isinstance(value, list | tuple) and all(isinstance(item, str) for item in value)
        ):
            raise ImproperlyConfigured(f"ECHOMQ[{key!r}] must be a list of strings.")
    _check_prefixed(configured)
    return {**_DEFAULTS, **configured}


def _check_prefixed(configured: Mapping[str, Any]) -> None:
    """Refuse a setting such as `ECHOMQ_URL`, which a Celery user may expect to work, unless its value is in effect."""
    parameters = inspect.signature(EchoMQ).parameters
    for key in (*_APP_KEYS, *_DEFAULTS, *_OTHER_VARIABLES):
        if not hasattr(settings, name := f"ECHOMQ_{key}"):
            continue
        default = parameters[key.lower()].default if key in _APP_KEYS else _DEFAULTS.get(key)
        in_effect = configured.get(key, default)
        if in_effect is None and key in (*_KEYS_WITH_VARIABLE, *_OTHER_VARIABLES):
            in_effect = os.environ.get(name)
        if is_misplaced(name, in_effect):
            cure = f"the environment variable {name}" if key in _OTHER_VARIABLES else f"ECHOMQ[{key!r}]"
            raise ImproperlyConfigured(f"The setting {name} has no effect. Use {cure}.")


def is_misplaced(name: str, in_effect: object) -> bool:
    """Return whether a setting that echomq does not read has a value, and another one than is in effect."""

    def normalize(value: object) -> str | bool:
        text = ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value or False)
        flag = FLAGS.get(text.strip().lower())
        return text.strip() if flag is None else flag

    value = getattr(settings, name, None)
    return value not in (None, "", in_effect) and normalize(value) != normalize(in_effect)


@cache
def get_app() -> EchoMQ:
    """Return the project's application. Raises `ImproperlyConfigured` if the `ECHOMQ` setting is invalid."""
    config = get_settings()
    arguments = {key.lower(): config[key] for key in _APP_KEYS if key in config}
    try:
        app = EchoMQ(**_parse_arguments(arguments))
        state_of(app).settings.validate()  # The project is configured by now, so a required URL must be there.
    except (ValidationError, TypeError) as error:
        raise ImproperlyConfigured(f"Invalid ECHOMQ setting: {error}") from error
    state_of(app).get_timezone = lambda: settings.TIME_ZONE or "UTC"  # Read each time, because tests override it.
    state_of(app).middleware.set_thread_adapter(sync_to_async)  # The ORM refuses to run on an event loop.
    # Added first, so that the project's own middleware can use the database.
    app.add_middleware(DatabaseMiddleware(app, on_commit=config["ENQUEUE_ON_COMMIT"], outbox=_outbox_aliases(config)))
    app.add_middleware(IsolationMiddleware(app))
    app.add_middleware(LocaleMiddleware())
    return app


def _parse_arguments(values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the dicts and the texts among the settings to the arguments of `EchoMQ`."""
    arguments = parse_texts(values, {"enqueue_retry_timeout": Duration, "max_payload_bytes": int})
    for name, options_class in _OPTION_CLASSES.items():
        if isinstance(options := arguments.get(name), Mapping):
            arguments[name] = options_class(**parse_texts(options, options_class.__annotations__))
    if isinstance(level := arguments.get("durability"), str):
        arguments["durability"] = select_durability({DURABILITY_VARIABLE: level.strip()})
    if isinstance(defaults := arguments.get("task_defaults"), Mapping):
        arguments["task_defaults"] = parse_texts(defaults, TaskDefaults.__annotations__)
    if isinstance(retention := arguments.get("retention"), Mapping):
        hints = RetentionOptions.__annotations__
        arguments["retention"] = {
            queue: parse_texts(each, hints, needs_unit=True) if isinstance(each, Mapping) else each
            for queue, each in retention.items()
        }
    return arguments


def parse_texts(options: Mapping[str, Any], hints: Mapping[str, Any], *, needs_unit: bool = False) -> dict[str, Any]:
    """Parse the durations, sizes and counts that are given as text, as they are when a setting comes from a variable.

    `hints` has the annotation of each option. Other values are left for the options' own validation.
    """

    def parse(name: str, value: object) -> object:
        kinds = get_args(hints.get(name)) or (hints.get(name),)
        if timedelta in kinds and isinstance(value, list | tuple):
            return [parse(name, each) for each in value]
        if not isinstance(value, str) or Literal[value] in kinds:
            return value
        if timedelta in kinds:
            return parse_duration_ms(name, value, needs_unit=needs_unit) / 1000
        if name.endswith("_bytes"):
            return parse_size(name, value)
        return parse_count(name, value) if int in kinds and str not in kinds else value

    return {name: parse(name, value) for name, value in options.items()}


def _outbox_aliases(config: Mapping[str, Any]) -> list[str] | None:
    """Return the databases that should have an outbox table, or None if the project does not list them."""
    if "OUTBOX_DATABASES" not in getattr(settings, "ECHOMQ", {}):
        return None
    aliases = list(dict.fromkeys(config["OUTBOX_DATABASES"]))
    if not set(aliases) <= {"default", *settings.DATABASES}:
        raise ImproperlyConfigured("ECHOMQ['OUTBOX_DATABASES'] must list aliases from DATABASES, such as ['default'].")
    return aliases


def get_project_credentials() -> str | tuple[str, str]:
    """Call the project's credentials callback on behalf of an `echomq` command, which has not set up Django."""
    if not apps.ready:
        django.setup()
    callback = state_of(get_app()).session.sync.credentials
    assert callback is not None
    return callback()
