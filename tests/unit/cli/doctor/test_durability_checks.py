"""Findings about what the server keeps, and what it has room for: each sentence."""

from dataclasses import replace

import pytest

from echomq.cli.doctor.server_checks import (
    check_clients,
    check_cluster,
    check_memory,
    check_notifications,
    check_persistence,
    check_role,
)
from echomq.cli.doctor.snapshot import Finding, Level, ServerSnapshot
from tests.unit.cli.doctor.snapshots import HEALTHY, with_config, with_info, without

OK, NOTE, PROBLEM = Level


def limited(used: int, *, policy: str = "noeviction", evicted: int = 0) -> ServerSnapshot:
    return with_info(maxmemory="1000000", used_memory=str(used), maxmemory_policy=policy, evicted_keys=str(evicted))


NO_LOG = with_info(aof_enabled="0")
CLUSTER = replace(HEALTHY, hello={**HEALTHY.hello, "mode": "cluster"})


def following(good: int, *, least: str) -> ServerSnapshot:
    """A primary that wants so many replicas before it takes a write, and has so many in step."""
    return with_config(with_info(min_slaves_good_slaves=str(good)), min_replicas_to_write=least)


@pytest.mark.parametrize(
    ("found", "level", "says"),
    [
        (
            check_memory(HEALTHY),
            OK,
            "There is no limit of memory, so nothing is thrown away (maxmemory 0, noeviction).",
        ),
        (
            check_memory(limited(899_999)),
            OK,
            (
                "899,999 of 1,000,000 bytes are used. A full server refuses new jobs (ServerFull) and loses none"
                " (maxmemory-policy noeviction)."
            ),
        ),
        (
            check_memory(limited(900_000)),
            NOTE,
            (
                "900,000 of 1,000,000 bytes are used. A full server refuses new jobs (ServerFull) and loses none"
                " (maxmemory-policy noeviction)."
            ),
        ),
        (
            check_memory(limited(1_000_000)),
            PROBLEM,
            "The server is full: 1,000,000 of 1,000,000 bytes are used. New jobs are refused with ServerFull.",
        ),
        (
            check_memory(limited(1, policy="allkeys-lru", evicted=1234)),
            PROBLEM,
            (
                "A full server throws away jobs, lanes and leases without an error (maxmemory-policy allkeys-lru). It"
                " has thrown away 1,234 keys since its start."
            ),
        ),
        (
            check_memory(with_info(maxmemory_policy="allkeys-random")),
            NOTE,
            "Once `maxmemory` is set, a full server throws away jobs (maxmemory-policy allkeys-random).",
        ),
        (
            check_memory(limited(1, policy="volatile-ttl")),
            NOTE,
            "A full server throws away kept results before their time (maxmemory-policy volatile-ttl); jobs stay.",
        ),
        (
            check_persistence(HEALTHY),
            OK,
            "Every write is logged, and a crash of the machine costs about a second (appendfsync everysec).",
        ),
        (
            check_persistence(with_config(appendfsync="always")),
            OK,
            "Every write is on disk before it is answered (appendonly yes, appendfsync always).",
        ),
        (
            check_persistence(with_config(appendfsync="no")),
            NOTE,
            "Every write is logged, and a crash of the machine costs up to about 30 s (appendfsync no).",
        ),
        (check_persistence(without(HEALTHY, "appendfsync", "save")), OK, "Every write is logged (appendonly yes)."),
        (
            check_persistence(with_info(aof_last_write_status="err")),
            PROBLEM,
            "The server cannot write to its disk (aof_last_write_status is err), and may refuse writes (MISCONF).",
        ),
        (
            check_persistence(NO_LOG),
            PROBLEM,
            "The server keeps nothing on disk: after a restart all queues are empty (appendonly no, save '').",
        ),
        (
            check_persistence(with_config(NO_LOG, save="3600 1 300 100")),
            NOTE,
            (
                "Writes are not logged: a crash loses all that came after the last snapshot (save 3600 1 300 100)"
                " (appendonly no)."
            ),
        ),
        (
            check_persistence(without(NO_LOG, "save")),
            NOTE,
            (
                "Writes are not logged: a crash loses all that came after the last snapshot, if there is one"
                " (appendonly no)."
            ),
        ),
        (
            check_persistence(with_info(with_config(NO_LOG, save="3600 1"), rdb_last_bgsave_status="err")),
            PROBLEM,
            "The server cannot write to its disk (rdb_last_bgsave_status is err), and may refuse writes (MISCONF).",
        ),
        (check_role(HEALTHY), OK, "It is a primary with 1 replica, and takes writes."),
        (check_role(replace(HEALTHY, info={})), OK, "It is a primary, and takes writes."),
        (
            check_role(
                replace(without(HEALTHY, "min-replicas-to-write"), info={}, rejected_commands=("INFO", "CONFIG GET"))
            ),
            OK,
            "It is a primary. Whether it wants replicas before it takes writes may not be asked.",
        ),
        (
            check_role(following(1, least="1")),
            OK,
            (
                "It is a primary with 1 replica. It takes writes only while 1 of them follow closely"
                " (min-replicas-to-write), and 1 do."
            ),
        ),
        (
            check_role(following(1, least="2")),
            PROBLEM,
            (
                "It is a primary with 1 replica. It takes writes only while 2 of them follow closely"
                " (min-replicas-to-write), and 1 do: it refuses every write (NOREPLICAS), so jobs can neither be added"
                " nor run."
            ),
        ),
        (
            check_role(without(following(0, least="2"), "min-replicas-to-write")),
            PROBLEM,
            (
                "It is a primary with 1 replica. It takes writes only while some of them follow closely"
                " (min-replicas-to-write), and 0 do: it refuses every write (NOREPLICAS), so jobs can neither be added"
                " nor run."
            ),
        ),
        (
            check_role(without(following(1, least="2"), "min-replicas-to-write")),
            NOTE,
            (
                "It is a primary with 1 replica. It takes writes only while some of them follow closely"
                " (min-replicas-to-write), and 1 do. How many it wants may not be asked (CONFIG GET)."
            ),
        ),
        (
            check_role(with_info(role="slave", master_host="10.0.0.9", master_port="6379")),
            PROBLEM,
            "It is a replica, which takes no writes: jobs can neither be added nor run here.",
        ),
        (
            check_cluster(CLUSTER),
            PROBLEM,
            "It is a node of a cluster, and echomq asks this one only: queues that lie on others are refused (MOVED).",
        ),
        (
            check_cluster(replace(CLUSTER, cluster={"cluster_size": "1"})),
            NOTE,
            "It is a cluster of one node, which serves all queues.",
        ),
        (check_clients(HEALTHY), OK, "7 of 10,000 connections are in use."),
        (
            check_clients(with_info(connected_clients="9000")),
            NOTE,
            (
                "9,000 of 10,000 connections are in use. When all are, programs and workers that come are refused; a"
                " worker takes three."
            ),
        ),
        (
            check_clients(with_info(rejected_connections="12")),
            NOTE,
            "7 of 10,000 connections are in use. 12 were refused since the server's start, when all were.",
        ),
        (check_notifications(HEALTHY), OK, "Notifications of keys are off, and echomq needs none."),
        (
            check_notifications(with_config(notify_keyspace_events="AKE")),
            NOTE,
            "Notifications of keys are on (notify-keyspace-events AKE). echomq needs none, and every step pays.",
        ),
    ],
)
def test_each_sentence(found: Finding | None, level: Level, says: str) -> None:
    assert found is not None
    assert (found.level, found.message) == (level, says)


@pytest.mark.parametrize(
    ("found", "todo"),
    [
        (
            check_memory(limited(1, policy="allkeys-lru")),
            "CONFIG SET maxmemory-policy noeviction, and the same in valkey.conf",
        ),
        (check_memory(limited(950_000)), "let workers empty the queues, or raise `maxmemory`"),
        (check_persistence(NO_LOG), "CONFIG SET appendonly yes, and the same in valkey.conf"),
        (
            check_persistence(with_config(appendfsync="no")),
            "CONFIG SET appendfsync everysec, and the same in valkey.conf",
        ),
        (
            check_role(with_info(role="slave", master_host="10.0.0.9", master_port="6379")),
            "give the address of its primary (10.0.0.9:6379)",
        ),
        (check_role(replace(HEALTHY, info={"role": "slave"})), "give the address of its primary"),
        (check_cluster(CLUSTER), "use a server that is no cluster, with replicas for its safety"),
        (check_clients(with_info(connected_clients="9999")), "raise `maxclients`, or end what is not needed"),
        (
            check_notifications(with_config(notify_keyspace_events="AKE")),
            "CONFIG SET notify-keyspace-events '', unless another program listens to them",
        ),
    ],
)
def test_what_to_do(found: Finding | None, todo: str) -> None:
    assert found is not None
    assert found.actions == (todo,)


def test_of_what_was_not_told_nothing_is_said() -> None:
    told = replace(HEALTHY, info={}, config={}, hello={})

    assert [
        check(told)
        for check in (check_memory, check_persistence, check_role, check_cluster, check_clients, check_notifications)
    ] == [None] * 6
