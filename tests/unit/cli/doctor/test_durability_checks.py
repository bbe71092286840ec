"""The doctor's memory, persistence, replication and capacity checks."""

from dataclasses import replace

import pytest

from echomq.cli.doctor.server_checks import (
    check_clients,
    check_encoding,
    check_memory,
    check_notifications,
    check_persistence,
    check_role,
)
from echomq.cli.doctor.snapshot import Level, ServerSnapshot
from tests.unit.cli.doctor.snapshots import HEALTHY, assert_finding, with_config, with_info, without

OK, NOTE, PROBLEM = Level
NO_AOF = with_info(aof_enabled="0")
DISABLE_EVICTION = "CONFIG SET maxmemory-policy noeviction"
ENABLE_AOF = "CONFIG SET appendonly yes"


def with_memory(used: int, *, policy: str = "noeviction", evicted: int = 0) -> ServerSnapshot:
    return with_info(maxmemory="1000000", used_memory=str(used), maxmemory_policy=policy, evicted_keys=str(evicted))


def with_replicas(in_sync: int, *, required: str) -> ServerSnapshot:
    return with_config(with_info(min_slaves_good_slaves=str(in_sync)), min_replicas_to_write=required)


@pytest.mark.parametrize(
    ("snapshot", "level", "text", "actions"),
    [
        (HEALTHY, OK, "No memory limit", []),
        (with_memory(899_999), OK, "899,999 of 1,000,000 bytes", []),
        (with_memory(900_000), NOTE, "900,000 of 1,000,000 bytes", ["increase `maxmemory`"]),
        (with_memory(1_000_000), PROBLEM, "out of memory", ["increase `maxmemory`"]),
        (with_memory(1, policy="allkeys-lru", evicted=1234), PROBLEM, "1,234 keys were evicted", [DISABLE_EVICTION]),
        (with_info(maxmemory_policy="allkeys-random"), NOTE, "once `maxmemory` is set", [DISABLE_EVICTION]),
        (with_memory(1, policy="volatile-ttl"), NOTE, "results, but not jobs", [DISABLE_EVICTION]),
    ],
)
def test_memory(snapshot: ServerSnapshot, level: Level, text: str, actions: list[str]) -> None:
    assert_finding(check_memory(snapshot), level, text, *actions)


@pytest.mark.parametrize(
    ("snapshot", "level", "text", "actions"),
    [
        (HEALTHY, OK, "appendfsync everysec", []),
        (with_config(appendfsync="always"), OK, "appendfsync always", []),
        (with_config(appendfsync="no"), NOTE, "appendfsync no", ["CONFIG SET appendfsync everysec"]),
        (without(HEALTHY, "appendfsync", "save"), OK, "appendonly yes", []),
        (with_info(aof_last_write_status="err"), PROBLEM, "aof_last_write_status", ["server log"]),
        (NO_AOF, PROBLEM, "Persistence is disabled", [ENABLE_AOF]),
        (with_config(NO_AOF, save="3600 1 300 100"), NOTE, "save 3600 1 300 100", [ENABLE_AOF]),
        (without(NO_AOF, "save"), NOTE, "if there is one", [ENABLE_AOF]),
        (
            with_info(with_config(NO_AOF, save="3600 1"), rdb_last_bgsave_status="err"),
            PROBLEM,
            "rdb_last_bgsave_status",
            ["server log"],
        ),
    ],
)
def test_persistence(snapshot: ServerSnapshot, level: Level, text: str, actions: list[str]) -> None:
    assert_finding(check_persistence(snapshot), level, text, *actions)


@pytest.mark.parametrize(
    ("snapshot", "level", "text", "actions"),
    [
        (HEALTHY, OK, "Primary with 1 replica, accepting writes", []),
        (replace(HEALTHY, info={}), OK, "Primary, accepting writes", []),
        (replace(HEALTHY, info={}, config={}, rejected_commands=("INFO", "CONFIG GET")), OK, "Could not check", []),
        (with_replicas(1, required="1"), OK, "1 in sync (min-replicas-to-write 1)", []),
        (with_replicas(1, required="2"), PROBLEM, "NOREPLICAS", ["Restore the replicas"]),
        (with_replicas(0, required=""), PROBLEM, "NOREPLICAS", ["Restore the replicas"]),
        (with_replicas(1, required=""), NOTE, "min-replicas-to-write unknown", []),
        (with_info(role="slave", master_host="10.0.0.9", master_port="6379"), PROBLEM, "replica", ["10.0.0.9:6379"]),
        (replace(HEALTHY, info={"role": "slave"}), PROBLEM, "replica", ["Connect to the primary"]),
    ],
)
def test_role(snapshot: ServerSnapshot, level: Level, text: str, actions: list[str]) -> None:
    assert_finding(check_role(snapshot), level, text, *actions)


def test_clients() -> None:
    assert_finding(check_clients(HEALTHY), OK, "7 of 10,000")
    assert_finding(check_clients(with_info(connected_clients="9000")), NOTE, "9,000 of 10,000", "maxclients")
    assert_finding(check_clients(with_info(rejected_connections="12")), NOTE, "12 were rejected", "maxclients")


def test_encoding() -> None:
    assert_finding(check_encoding(HEALTHY), OK, "1,024 bytes")
    finding = check_encoding(with_config(hash_max_listpack_value="64"))
    assert_finding(finding, NOTE, "above 64 bytes", "CONFIG SET hash-max-listpack-value 1024")


def test_notifications() -> None:
    assert_finding(check_notifications(HEALTHY), OK, "disabled")
    finding = check_notifications(with_config(notify_keyspace_events="AKE"))
    assert_finding(finding, NOTE, "enabled (AKE)", "CONFIG SET notify-keyspace-events ''")


def test_checks_are_skipped_without_data() -> None:
    snapshot = replace(HEALTHY, info={}, config={}, hello={})
    for check in (check_memory, check_encoding, check_persistence, check_role, check_clients, check_notifications):
        assert check(snapshot) is None
