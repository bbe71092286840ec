"""What a healthy server with the module told, to be changed by each test in the one thing that it is about."""

from dataclasses import replace
from pathlib import Path

from echomq.cli.doctor.collect import REQUIRED_COMMANDS
from echomq.cli.doctor.snapshot import (
    AclPermissions,
    BundledModule,
    LoadedModule,
    Permission,
    ServerLocation,
    ServerSnapshot,
)
from echomq.connector.address import parse_address
from echomq.connector.dispatch import NATIVE_COMMANDS

__all__ = ["HEALTHY", "NO_MODULE", "with_config", "with_info", "with_permissions", "with_url", "without"]

SO = Path("/usr/lib/echomq/emq.so")

HEALTHY = ServerSnapshot(
    location=ServerLocation(
        name="valkey://app@10.0.0.5:6379/0", address=parse_address("valkey://app:s3cret@10.0.0.5:6379/0")
    ),
    user="app",
    resp=3,
    version=b"echomq:2.4.2",
    accepted_versions=("echomq:2.*",),
    is_accepted=True,
    round_trip_ms=0.1234,
    clock_ahead_ms=-3,
    hello={"server": "valkey", "version": "9.1.2", "proto": "3", "mode": "standalone", "role": "master"},
    loaded_module=LoadedModule(version=1, path="/srv/emq.so"),
    bundled_module=BundledModule(path=SO, system="Linux x86_64"),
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
        "echomq.blocking": "yes",
        "enable-module-command": "no",
        "min-replicas-to-write": "0",
        "notify-keyspace-events": "",
        "save": "",
    },
    cluster={},
    permissions=AclPermissions(
        queue="mail",
        commands=dict.fromkeys((*REQUIRED_COMMANDS, *(f"emq.{name}" for name in NATIVE_COMMANDS)), Permission.GRANTED),
        keys=Permission.GRANTED,
        deployment=Permission.GRANTED,
    ),
    rejected_commands=(),
)
NO_MODULE = replace(HEALTHY, loaded_module=None)
"""The same server without the module."""


def with_info(told: ServerSnapshot = HEALTHY, **figures: str) -> ServerSnapshot:
    """Return it with other figures of INFO."""
    return replace(told, info={**told.info, **figures})


def with_config(told: ServerSnapshot = HEALTHY, **settings: str) -> ServerSnapshot:
    """Return it with other settings; `_` stands for `-`."""
    return replace(told, config={**told.config, **{name.replace("_", "-"): value for name, value in settings.items()}})


def without(told: ServerSnapshot, *names: str) -> ServerSnapshot:
    """Return it without these settings and figures."""
    return replace(
        told,
        config={name: value for name, value in told.config.items() if name not in names},
        info={name: value for name, value in told.info.items() if name not in names},
    )


def with_permissions(
    told: ServerSnapshot = HEALTHY, *, all_but: tuple[str, ...] = (), instead: Permission = Permission.DENIED
) -> ServerSnapshot:
    """Return it with these commands not granted."""
    commands = {name: instead if name in all_but else right for name, right in told.permissions.commands.items()}
    return replace(told, permissions=replace(told.permissions, commands=commands))


def with_url(url: str, told: ServerSnapshot = HEALTHY) -> ServerSnapshot:
    """Return it at another address."""
    address = parse_address(url)
    return replace(told, location=ServerLocation(name=str(address), address=address))
