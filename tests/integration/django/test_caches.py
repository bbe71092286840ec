"""Which entries of `CACHES` count as sharing echomq's database."""

import pytest

from echomq.contrib._caches import shares_database

BUILTIN = "django.core.cache.backends.redis.RedisCache"
REDIS = "django_redis.cache.RedisCache"
VALKEY = "django_valkey.cache.ValkeyCache"


@pytest.mark.parametrize(
    ("url", "backend", "location", "options", "is_shared"),
    [
        ("valkey://host", BUILTIN, "redis://user:secret@HOST.:6379/0", {}, True),
        ("valkey://host", BUILTIN, "redis://host/1", {}, False),
        ("valkey://host", BUILTIN, "redis://host:6380", {}, False),
        ("valkey://host", BUILTIN, "redis://other", {}, False),
        ("redis://localhost/2", VALKEY, "valkey://127.0.0.1/2", {}, True),
        ("redis://127.0.0.1", REDIS, "redis://[0::1]/?is_master=1", {}, True),
        ("redis://host", BUILTIN, "redis://host;redis://other", {}, True),
        ("redis://host", REDIS, "redis://other,redis://host", {}, True),
        ("redis://host", REDIS, ["redis://other:invalid", "redis://host"], {}, True),
        ("redis://host", BUILTIN, "redis://host", {"db": "1"}, False),
        ("redis://host/1", BUILTIN, "redis://host", {"db": 1}, True),
        ("redis://host", BUILTIN, "redis://host/0", {"db": 1}, True),
        ("redis://host", BUILTIN, "redis://host/0?db=1", {}, False),
        ("redis://host", REDIS, "redis://host", {"db": 1, "DB": 1}, True),
        ("redis://host", VALKEY, "valkey://host", {"CONNECTION_POOL_KWARGS": {"db": 1}}, False),
        ("unix:///run/a.sock?db=1", REDIS, "unix://:secret@/run/./a.sock?db=1", {}, True),
        ("unix:///run/a.sock", REDIS, "unix:///run/b.sock", {}, False),
        ("valkey+cluster://a,b", VALKEY, "valkey://b", {}, True),
        ("valkey+sentinel://a,b/main/1", REDIS, "redis://main/1", {"SENTINELS": [("b", 26379)]}, True),
        ("valkey+sentinel://a,b/main/1", REDIS, "redis://cache/1", {"SENTINELS": [("b", 26379)]}, False),
        ("redis://host", "django.core.cache.backends.dummy.DummyCache", "redis://host", {}, False),
        ("redis://localhost", "project.Cache", None, {}, False),
    ],
)
def test_shared_database_is_found(url: str, backend: str, location: object, options: object, is_shared: bool) -> None:
    assert shares_database({"BACKEND": backend, "LOCATION": location, "OPTIONS": options}, url) is is_shared
