"""A snapshot of a healthy server, helpers that derive variations from it, and an assertion for findings."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from echomq.cli.doctor.snapshot import (
    AclPermissions,
    BundledModule,
    Finding,
    Level,
    LoadedModule,
    Permission,
    ServerLocation,
    ServerSnapshot,
)
from echomq.cli.permissions import SAMPLE_INVOCATIONS
from echomq.connector.address import parse_endpoint
from echomq.connector.dispatch import MODULE_VERSION, NATIVE_COMMANDS
from echomq.protocol.keys import queue_patterns

MODULE_PATH = Path("/usr/lib/echomq/emq.so")

MAIL_KEYS = " ".join(f"~{pattern}" for pattern in queue_patterns("mail", None))
MAIL_CHANNELS = MAIL_KEYS.replace("~", "&")

HEALTHY = ServerSnapshot(
    location=ServerLocation(
        name="valkey://app@10.0.0.5:6379/0", address=parse_endpoint("valkey://app:s3cret@10.0.0.5:6379/0").seeds[0]
    ),
    user="app",
    resp=3,
    version=b"echomq:2.4.2",
    accepted_versions=("echomq:2.*",),
    is_accepted=True,
    round_trip_ms=0.1234,
    clock_ahead_ms=-3,
    hello={"server": "valkey", "version": "9.1.2", "proto": "3", "mode": "standalone", "role": "master"},
    loaded_module=LoadedModule(version=MODULE_VERSION, path="/srv/emq.so"),
    bundled_module=BundledModule(path=MODULE_PATH, system="Linux x86_64"),
    info={
        "valkey_version": "9.1.2",
        "os": "Linux 6.1.0 x86_64",
        "connected_clients": "7",
        "maxclients": "10000",
        "rejected_connections": "0",
        "maxmemory": "0",
        "maxmemory_policy": "noeviction",
        "used_memory": "900000",
        "evicted_keys": "0",
        "aof_enabled": "1",
        "aof_last_write_status": "ok",
        "rdb_last_bgsave_status": "ok",
        "role": "master",
        "connected_slaves": "1",
        "executable": "/usr/bin/valkey-server",
        "cmdstat_EMQ.TAKE": "calls=5,usec=9,usec_per_call=1.80,rejected_calls=0,failed_calls=0",
        "cmdstat_EMQ.CLAIM": "calls=1200,usec=9,usec_per_call=1.80,rejected_calls=0,failed_calls=0",
        "cmdstat_evalsha": "calls=17,usec=9,usec_per_call=1.80,rejected_calls=0,failed_calls=0",
        "cmdstat_eval": "calls=99,usec=9,usec_per_call=1.80,rejected_calls=0,failed_calls=0",
    },
    config={
        "appendfsync": "everysec",
        "enable-module-command": "no",
        "hash-max-listpack-value": "1024",
        "min-replicas-to-write": "0",
        "notify-keyspace-events": "",
        "save": "",
    },
    cluster={},
    permissions=AclPermissions(
        queue="mail",
        commands=dict.fromkeys((*SAMPLE_INVOCATIONS, *(f"emq.{name}" for name in NATIVE_COMMANDS)), Permission.GRANTED),
        keys=Permission.GRANTED,
        deployment=Permission.GRANTED,
    ),
    rejected_commands=(),
)
NO_MODULE = replace(HEALTHY, loaded_module=None)
"""The same server without the native module."""


def with_info(snapshot: ServerSnapshot = HEALTHY, **values: str) -> ServerSnapshot:
    """Override INFO fields."""
    return replace(snapshot, info={**snapshot.info, **values})


def with_config(snapshot: ServerSnapshot = HEALTHY, **settings: str) -> ServerSnapshot:
    """Override settings. Underscores in their names become hyphens."""
    return replace(
        snapshot, config={**snapshot.config, **{name.replace("_", "-"): value for name, value in settings.items()}}
    )


def without(snapshot: ServerSnapshot, *names: str) -> ServerSnapshot:
    """Remove settings and INFO fields."""
    return replace(
        snapshot,
        config={name: value for name, value in snapshot.config.items() if name not in names},
        info={name: value for name, value in snapshot.info.items() if name not in names},
    )


def with_permissions(
    snapshot: ServerSnapshot = HEALTHY, *, all_but: tuple[str, ...] = (), instead: Permission = Permission.DENIED
) -> ServerSnapshot:
    """Change the permission of the commands in `all_but` to `instead`."""
    commands = {
        name: instead if name in all_but else permission for name, permission in snapshot.permissions.commands.items()
    }
    return replace(snapshot, permissions=replace(snapshot.permissions, commands=commands))


def with_url(url: str, snapshot: ServerSnapshot = HEALTHY) -> ServerSnapshot:
    """Change the server address."""
    address = parse_endpoint(url).seeds[0]
    return replace(snapshot, location=ServerLocation(name=str(address), address=address))


def with_acl(snapshot: ServerSnapshot = HEALTHY, **changes: Any) -> ServerSnapshot:
    """Override fields of the ACL permissions."""
    return replace(snapshot, permissions=replace(snapshot.permissions, **changes))


def assert_finding(finding: Finding | None, level: Level, text: str, *actions: str) -> Finding:
    """Check a finding's level, a substring of its message, and a substring of each of its actions."""
    assert finding is not None
    assert finding.level == level, finding
    assert text in finding.message, finding
    assert len(finding.actions) == len(actions), finding
    assert all(expected in actual for expected, actual in zip(actions, finding.actions, strict=True)), finding
    return finding
