"""Finds the Celery settings, flags and features of a deployment that behave differently on echomq.

A test compares the table in docs/reference/celery.md with `DIFFERENCES`.
"""

import re
import shlex
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import urlsplit

import click
from celery import Celery, signals

from echomq.contrib._caches import SHARED_CACHE_ADVICE, find_shared_caches
from echomq.contrib.celery import internals
from echomq.contrib.celery.beat import worker_scheduler
from echomq.contrib.celery.broker import get_app, safe_name
from echomq.contrib.celery.transport import Transport
from echomq.errors import ValidationError

_Level = Literal["error", "warning", "note"]
_Flags = Mapping[str, Any]
_PREFETCH_FLAGS: Final = {"worker_prefetch_multiplier": "prefetch_multiplier", "worker_eta_task_limit": ""}
_SUBCLASS: Final = re.compile(r"^class (\w+)\([^)]*DatabaseScheduler", re.MULTILINE)
_MIN_SEND_TIMEOUT_S: Final = 5
_MAX_LISTED_NAMES: Final = 10


class Difference(NamedTuple):
    """A row of the documentation's table.

    Attributes:
        subject: The settings or the feature.
        level: An error keeps the worker from starting. A warning needs a decision, and a note does not.
        advice: What happens instead, or what to do.
        find: Returns the names of whatever a deployment uses of it.
    """

    subject: str
    level: _Level
    advice: str
    find: Callable[[Celery, _Flags], Iterable[str]]


class Problem(NamedTuple):
    """A difference that applies to a deployment."""

    level: _Level
    names: list[str]
    advice: str

    def __str__(self) -> str:
        more = len(self.names) - _MAX_LISTED_NAMES
        return f"{', '.join(self.names[:_MAX_LISTED_NAMES])}{f' and {more} more' * (more > 0)}: {self.advice}"


def find_problems(celery: Celery, flags: _Flags) -> list[Problem]:
    """Return the differences, errors first, without connecting.

    Args:
        celery: An application whose tasks have been imported.
        flags: The parsed flags of `celery worker`.
    """
    found = [Problem(row.level, sorted(set(row.find(celery, flags))), row.advice) for row in DIFFERENCES]
    return [problem for problem in found if problem.names]


def check_command(command_line: str) -> list[Problem]:
    """Load the application that a `celery worker` command names, and return its differences.

    Raises:
        ValidationError: Celery rejects the command, or cannot load the application.
    """
    try:
        celery, flags = internals.parse_worker_command(shlex.split(command_line))
    except (click.ClickException, ValueError) as error:
        raise ValidationError(f'Expected a command such as "celery -A proj worker": {error}') from error
    celery.loader.import_default_modules()
    for module in flags["include"] or ():
        celery.loader.import_task_module(module)
    return find_problems(celery, flags)


def _urls(celery: Celery) -> list[str]:
    urls = (celery.conf.broker_read_url, celery.conf.broker_write_url)
    return [url if isinstance(url, str) else url[0] if url else "" for url in urls]


def _unusable_urls(celery: Celery, _flags: _Flags) -> Iterable[str]:
    for url in _urls(celery):
        scheme = urlsplit(url).scheme
        if scheme not in ("redis", "rediss", "valkey", "valkeys", "unix", "sentinel", "cluster", "rediscluster"):
            yield f"broker_url {scheme}://" if scheme else "no broker_url"
            continue
        try:
            get_app(celery.connection_for_write(url, transport=Transport))
        except ValidationError as error:
            yield str(error)


def _unverified_tls(celery: Celery, _flags: _Flags) -> list[str]:
    is_unverified = any(url.startswith("rediss:") and "ssl_" not in url for url in _urls(celery))
    return ["broker_url rediss://"] if is_unverified and not celery.conf.broker_use_ssl else []


def _has_keys(celery: Celery) -> bool:
    if any(_unusable_urls(celery, {})):
        return False
    return bool(get_app(celery.connection_for_write(transport=Transport)).registry.keyring.key_ids)


def _readable_backend(celery: Celery, _flags: _Flags) -> list[str]:
    backend = celery.backend_cls or celery.conf.result_backend or "disabled"
    name = str(backend).partition("://")[0]  # The rest may contain a password.
    return [f"result_backend {name}"] if name not in ("disabled", "rpc") and _has_keys(celery) else []


def _unused_django_keys(celery: Celery, _flags: _Flags) -> list[str]:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    is_set = settings is not None and settings.configured and getattr(settings, "ECHOMQ", {}).get("ENCRYPTION_KEYS")
    return ["ENCRYPTION_KEYS"] if is_set and not _has_keys(celery) else []


def _shared_caches(celery: Celery, flags: _Flags) -> Iterable[str]:
    for url in () if any(_unusable_urls(celery, flags)) else _urls(celery):
        yield from find_shared_caches(get_app(celery.connection_for_write(url, transport=Transport)))


def _unread_tables(celery: Celery, flags: _Flags) -> list[str]:
    """Name the application's own subclasses if it has any, because the base class may not load all of its entries."""
    is_default = (flags.get("scheduler") or celery.conf.beat_scheduler) == internals.SETTING_DEFAULTS["beat_scheduler"]
    if not (is_default and celery.conf.broker_transport_options.get("beat", True)):
        return []
    if "django_celery_beat.models" not in sys.modules:
        return []
    return _find_scheduler_classes() or ["django_celery_beat.schedulers:DatabaseScheduler"]


def _find_scheduler_classes() -> list[str]:
    """Search the installed Django apps. A worker does not import a class that only `celery beat` is given."""
    found = []
    for config in sys.modules["django.apps"].apps.get_app_configs():
        for path in () if config.name == "django_celery_beat" else Path(config.path).glob("*.py"):
            if "sched" in path.stem or "beat" in path.stem or "celery" in path.stem:
                found += [
                    f"{config.name}.{path.stem}:{name}"
                    for name in _SUBCLASS.findall(path.read_text("utf-8", "replace"))
                ]
    return found


def _short_send_timeout(_celery: Celery, _flags: _Flags) -> list[str]:
    conf = getattr(sys.modules.get("airflow.configuration"), "conf", None)
    is_short = conf is not None and conf.getfloat("celery", "operation_timeout", fallback=1) < _MIN_SEND_TIMEOUT_S
    return ["operation_timeout"] if is_short else []


def _sent_by_workers(celery: Celery, flags: _Flags) -> list[str]:
    cls = None if flags.get("beat") else worker_scheduler(celery, flags.get("scheduler"))
    return [cls.__name__] if cls and not internals.has_own_loop(cls) else []


def _own_loop(celery: Celery, flags: _Flags) -> list[str]:
    cls = worker_scheduler(celery, flags.get("scheduler"))
    return [cls.__name__] if cls and internals.has_own_loop(cls) else []


def _broadcast_queues(celery: Celery, _flags: _Flags) -> Iterable[str]:
    for name, queue in celery.amqp.queues.items():
        if internals.is_broadcast(queue):
            yield f"queue {queue.alias or name}"


def _prefetch_settings(celery: Celery, flags: _Flags) -> Iterable[str]:
    for name, flag in _PREFETCH_FLAGS.items():
        if (flags.get(flag) or celery.conf.get(name)) != internals.SETTING_DEFAULTS.get(name):
            yield name
    yield from celery.conf.broker_transport_options.keys() & {"visibility_timeout"}


def _renamed(celery: Celery, flags: _Flags) -> list[str]:
    names = [*celery.amqp.queues, *(flags.get("queues") or ()), *celery.tasks]
    return [f"{name} as {safe_name(name)}" for name in names if safe_name(name) != name]


DIFFERENCES: Final = (
    Difference(
        "Another broker",
        "error",
        "`broker_url` must name a Valkey or Redis server. For a socket, write `unix://` instead of `redis+socket://`.",
        _unusable_urls,
    ),
    Difference(
        "An object as the transport option `app`",
        "error",
        'Give its import path, as in "proj.jobs:app".',
        lambda celery, _: [] if isinstance(celery.conf.broker_transport_options.get("app"), str | None) else ["app"],
    ),
    Difference(
        "`task_protocol = 1`",
        "error",
        "Remove it, or sending a task raises `InvalidOptionError`. Every worker since Celery 4 reads protocol 2.",
        lambda celery, _: ["task_protocol"] if celery.conf.task_protocol == 1 else [],
    ),
    Difference(
        "A custom `Task.Strategy`, as in celery-batches",
        "error",
        "Its tasks cannot have leases. Use `batch_task`, or move them to a Celery application without the setting.",
        lambda celery, _: (
            f"Strategy of {name}" for name, task in celery.tasks.items() if internals.has_strategy(task)
        ),
    ),
    Difference(
        "django-celery-beat without `beat_scheduler`",
        "warning",
        "Workers ignore its tables. Set `beat_scheduler` to the class that you pass to `celery beat`, and check again.",
        _unread_tables,
    ),
    Difference(
        "A result backend, with encryption",
        "warning",
        "Celery stores results and errors there, unencrypted. Keep personal data out of them, or use `rpc://`.",
        _readable_backend,
    ),
    Difference(
        "Encryption keys only in Django's `ECHOMQ` setting",
        "warning",
        'Celery tasks are not encrypted. Set the transport option `app` to "echomq.contrib.django:app".',
        _unused_django_keys,
    ),
    Difference("A Django cache in the broker's database", "warning", SHARED_CACHE_ADVICE, _shared_caches),
    Difference(
        "`Broadcast` queues",
        "warning",
        "A broadcast is not a job. As on Redis, it reaches the workers that are connected, and is never stored.",
        _broadcast_queues,
    ),
    Difference(
        "Receivers of `beat_init`",
        "warning",
        "Workers send periodic tasks without this signal. Keep `celery beat` running.",
        lambda celery, flags: internals.receivers(signals.beat_init) if _sent_by_workers(celery, flags) else (),
    ),
    Difference(
        "Airflow with a short `operation_timeout`",
        "warning",
        "A process's first send imports echomq, which can take a second. Set `[celery] operation_timeout` to 10.",
        _short_send_timeout,
    ),
    Difference(
        "Periodic tasks",
        "note",
        "Workers send periodic tasks while no `celery beat` runs, unless the transport option `beat` is False.",
        _sent_by_workers,
    ),
    Difference(
        "A scheduler that overrides `tick`, as RedBeat does",
        "note",
        "Workers cannot run it. Keep `celery beat` running.",
        _own_loop,
    ),
    Difference(
        "`rediss://` without TLS options",
        "note",
        "The server's certificate is verified. For a self-signed one, set `ssl_ca_certs` or `ssl_cert_reqs=none`.",
        _unverified_tls,
    ),
    Difference(
        "`worker_prefetch_multiplier`, `worker_eta_task_limit`, `visibility_timeout`",
        "note",
        "Not needed: only very short tasks are prefetched, delayed ones wait on the server, and leases are renewed.",
        _prefetch_settings,
    ),
    Difference(
        "Names of queues and tasks with characters other than letters, digits, `.`, `_` and `-`",
        "note",
        "echomq's own tools show them with `_` and a hash.",
        _renamed,
    ),
    Difference(
        "The transport option `record_arguments`",
        "note",
        "The history also keeps `argsrepr` and `kwargsrepr` of successful tasks, for up to a week by default.",
        lambda celery, _: ["record_arguments"] if celery.conf.broker_transport_options.get("record_arguments") else (),
    ),
    Difference(
        "What is stored",
        "note",
        "A failed task keeps its whole message and its error, whatever `argsrepr` or `ignore_result` say. "
        "A successful one leaves its name, id, lane, tags and times. Results are only in Celery's own backend.",
        lambda _celery, _flags: ["stored data"],
    ),
    Difference(
        "The length of a queue",
        "note",
        "`LLEN` stays 0, also in Flower. Point autoscalers and alerts at `echomq exporter` instead.",
        lambda celery, flags: (f"queue {name}" for name in flags.get("queues") or celery.amqp.queues),
    ),
)
