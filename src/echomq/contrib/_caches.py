"""Find the Django caches that use the same Valkey or Redis database as echomq.

On such a cache, `cache.clear()` sends `FLUSHDB`, which also deletes every job. Django's system checks and `echomq
celery check` both report that, so this module must be importable without Django.
"""

import ipaddress
import os
import pkgutil
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from echomq.app import EchoMQ, state_of
from echomq.connector.address import Endpoint, parse_endpoint

SHARED_CACHE_ADVICE: Final = (
    "`cache.clear()` deletes every job, whatever the `KEY_PREFIX`. "
    "Give the cache its own server, or another database number in its `LOCATION`."
)
_DJANGO_BACKENDS: Final = "django.core.cache.backends"
_DEFAULT_PORT: Final = 6379


def find_shared_caches(app: EchoMQ) -> list[str]:
    """Return the names of the caches in the application's database, such as `CACHES['default']`. Does not connect.

    The result leaves out each cache's `LOCATION`, which can contain a password.
    """
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    url = state_of(app).session.address.url
    if url is None or settings is None or not settings.configured:
        return []
    return [f"CACHES[{alias!r}]" for alias, cache in settings.CACHES.items() if shares_database(cache, url)]


def shares_database(cache: Mapping[str, Any], url: str) -> bool:
    """Return whether an entry of `CACHES` uses the database at an echomq URL."""
    backend, locations = cache.get("BACKEND", ""), cache.get("LOCATION")
    if backend.startswith(_DJANGO_BACKENDS) and not _is_builtin_redis(backend):
        # Development settings often switch to a backend such as `LocMemCache`, but leave the Redis `LOCATION`.
        return False
    if not isinstance(locations, list | tuple):
        # Split several URLs at each `;` or `,` that is followed by a scheme.
        locations = re.split(r"[;,](?=\s*\w+://)", str(locations))
    endpoint = parse_endpoint(url)
    for location in locations:
        with suppress(ValueError, TypeError):  # The cache reports its own invalid settings.
            if _is_same_database(str(location).strip(), backend, cache.get("OPTIONS") or {}, endpoint):
                return True
    return False


def _is_same_database(location: str, backend: str, options: Mapping[str, Any], endpoint: Endpoint) -> bool:
    """Return whether a cache's location names the same server and database number as echomq's `endpoint`.

    The location is read as redis-py reads it. `parse_endpoint` would reject parameters that only the cache knows.
    """
    url = urlsplit(location)
    if url.scheme not in ("redis", "rediss", "valkey", "valkeys", "unix"):
        return False
    # django-redis and django-valkey ignore a `db` directly in OPTIONS.
    pool_options = options if _is_builtin_redis(backend) else options.get("CONNECTION_POOL_KWARGS", {})
    number = url.path.strip("/")
    values = {**pool_options, **({"db": number} if number.isdecimal() else {}), **dict(parse_qsl(url.query))}
    # `endpoint.template` has the settings that all of echomq's connections share, whichever host they go to.
    if int(values.get("db") or 0) != endpoint.template.database:
        return False
    if url.scheme == "unix":
        path = endpoint.template.unix_path
        return path is not None and os.path.realpath(path) == os.path.realpath(unquote(url.path))
    servers = [(url.hostname or values.get("host", "localhost"), url.port or values.get("port", _DEFAULT_PORT))]
    if endpoint.service is not None:  # With Sentinel, the host of a location is the name of the service.
        servers = options.get("SENTINELS", []) if url.hostname == endpoint.service.lower() else []
    seeds = {(_normalize_host(seed.host), seed.port) for seed in endpoint.seeds}
    return any((_normalize_host(host), int(port)) in seeds for host, port in servers)


def _is_builtin_redis(backend: str) -> bool:
    """Return whether an import path names Django's own `RedisCache` or a subclass."""
    try:
        classes = pkgutil.resolve_name(backend).__mro__
    except Exception:  # A cache that cannot be imported must not keep a worker from starting.
        return False
    return any(cls.__module__ == f"{_DJANGO_BACKENDS}.redis" for cls in classes)


def _normalize_host(host: str) -> str:
    host = host.lower().removesuffix(".")
    with suppress(ValueError):
        host = str(ipaddress.ip_address(host))
    return "localhost" if host in ("127.0.0.1", "::1", "0.0.0.0", "::") else host  # noqa: S104 - nothing is bound
