"""Edge cases in which echomq is stricter than the base protocol, tested with raw calls in memory."""

import pytest

from echomq.protocol.call import Arg
from echomq.protocol.ids import JobId
from tests.unit.testing.server.raw_client import MINTED_MS, RawClient


@pytest.fixture
def client() -> RawClient:
    return RawClient()


def add_child(client: RawClient, child: bytes, parent: bytes, *, policy: bytes = b"", queue: bytes = b"") -> None:
    """Enqueue a flow child and create its waiting parent."""
    client.enqueue(child)
    row, parent_row = client.job_key(child), client.job_key(parent)
    client.database.execute("HSET", row, b"parent", parent)
    if policy:
        client.database.execute("HSET", row, b"parent_policy", policy)
    if queue:
        client.database.execute("HSET", row, b"parent_queue", queue)
        return
    client.database.execute("HSET", parent_row, b"state", b"awaiting_children")
    client.database.execute("HSET", parent_row, b"attempts", 0)
    counter = client.job_key(parent) + b":dependencies"
    client.database.execute("SET", counter, int(client.database.get(counter, bytearray) or 0) + 1)


@pytest.mark.slow
def test_node_leases_never_overlap(client: RawClient) -> None:
    keys = {"nodes": b"{emq}:nodes", "owners": b"{emq}:node_owners"}

    def lease(owner: bytes, node: bytes = b"", mark: int = 5000) -> object:
        return client.send("lease_node", keys, {"owner": owner, "node": node, "mark_ms": mark, "lease_ms": 100})

    assert lease(b"a") == [b"leased", b"0", b"0", b"5000"]
    assert lease(b"a", b"0", 4000) == [b"leased", b"0", b"5000", b"5000"]
    for number in range(1, 1024):
        assert lease(b"b")[1] == b"%d" % number  # type: ignore[index]  # a list
    client.database.advance(40)
    assert lease(b"c") == [b"exhausted", b"60"]
    client.database.advance(60)
    assert lease(b"c", b"0", 1) == [b"leased", b"0", b"5000", b"5100"]
    returned = client.send("return_node", keys, {"owner": b"c", "node": b"0", "last_ms": 5050})
    assert returned == [b"returned"]
    assert client.database.execute("HGET", keys["owners"], b"0") == b"c 5050"
    assert client.send("return_node", keys, {"owner": b"a", "node": b"0", "last_ms": 9}) == [b"not_held"]


def test_claim_rejects_corrupt_row_without_consuming_jobs(client: RawClient) -> None:
    client.database.execute("ZADD", client.keys.pending, 0, client.job(1))
    client.database.execute("SET", client.job_key(client.job(2)), b"x")
    client.database.execute("ZADD", client.keys.pending, 0, client.job(2))
    client.enqueue(client.job(3))
    assert client.claim() == f"WRONGTYPE the row of {client.job(2).decode()} is not a hash"
    assert client.members(client.keys.pending) == [client.job(1), client.job(2), client.job(3)]


def test_child_completed_after_reap_counts_for_parent(client: RawClient) -> None:
    add_child(client, client.job(1), client.job(9))
    client.claim()
    client.database.advance(1000)
    client.reap()
    assert client.complete(client.job(1), result=b"r") == 1
    assert client.members(client.keys.pending) == [client.job(9)]
    assert client.database.get(client.job_key(client.job(9)) + b":processed", dict) == {client.job(1): b"r"}


def test_ghosts_are_dropped_without_creating_rows(client: RawClient) -> None:
    for key in (client.keys.pending, client.keys.active, client.keys.schedule):
        client.database.execute("ZADD", key, 0, client.job(1))
    assert client.promote() == 1
    assert client.reap() == [b"reaped", 1, [], [], [client.job(1)]]
    assert client.claim() == []
    assert client.database.snapshot() == {}


def test_reaped_job_cannot_be_extended(client: RawClient) -> None:
    client.enqueue(client.job(1))
    client.claim()
    client.database.advance(1000)
    client.reap()
    keys = {"active": client.keys.active, "job": client.job_key(client.job(1))}
    assert str(client.send("extend", keys, {"id": client.job(1), "token": 1, "lease_ms": 9})).startswith("EMQSTALE")
    many: dict[str, Arg] = {"base": client.keys.base, "lease_ms": 9}
    not_extended = client.send("extend_many", {"active": client.keys.active}, many, more_args=(client.job(1), 1))
    assert not_extended == [client.job(1)]
    assert client.members(client.keys.active) == []


def test_delay_frees_lane_slot(client: RawClient) -> None:
    client.database.execute("HSET", client.keys.group_limit, b"g", 1)
    client.enqueue_grouped(client.job(1))
    client.enqueue_grouped(client.job(2))
    client.lease_grouped(client.job(1))
    keys = {"job": client.job_key(client.job(1)), "active": client.keys.active, "schedule": client.keys.schedule}
    args: dict[str, Arg] = {"id": client.job(1), "token": 1, "mode": b"in", "value": 5}
    args |= {"unspent": b"1", "unknown": b""}
    assert client.send("delay", keys, args) == 1
    assert client.database.get(client.keys.ring, list) == [b"g"]
    assert client.database.get(client.keys.group_active, dict) == {}
    assert client.row(client.job(1))[b"unspent"] == b"1"


def remove(client: RawClient, job: bytes, did: str = "") -> object:
    sets = {name: getattr(client.keys, name) for name in ("pending", "active", "schedule", "dead")}
    keys = {"job": client.job_key(job), **sets, "dedup": client.keys.base + b"de:" + did.encode()}
    return client.send("remove", keys, {"id": job, "did": did.encode()})


@pytest.mark.parametrize("leased", [False, True])
def test_removing_lane_job_leaves_no_keys(client: RawClient, *, leased: bool) -> None:
    client.enqueue_grouped(client.job(1))
    client.database.execute("RPUSH", client.keys.ring, b"g")
    if leased:
        client.lease_grouped(client.job(1))
        client.database.execute("LREM", client.keys.ring, 0, b"g")
    assert remove(client, client.job(1)) == 1
    assert client.database.snapshot() == {}


def test_reprocess_returns_job_to_its_lane(client: RawClient) -> None:
    client.enqueue_grouped(client.job(1))
    client.lease_grouped(client.job(1))
    assert client.retry(client.job(1), max_attempts=1) == b"dead"
    keys = {"job": client.job_key(client.job(1)), "dead": client.keys.dead, "pending": client.keys.pending}
    assert client.send("reprocess", keys, {"id": client.job(1), "fresh": b"1"}) == 1
    assert client.members(client.keys.lane("g")) == [client.job(1)]
    assert client.database.get(client.keys.ring, list) == [b"g"]
    fields = {b"state", b"attempts", b"payload", b"group", b"unspent", b"ready_at", b"revived_after"}
    assert client.row(client.job(1)).keys() == fields


def test_matching_token_is_stale_without_a_claim(client: RawClient) -> None:
    client.enqueue(client.job(1))
    assert str(client.complete(client.job(1), 0)).startswith("EMQSTALE")
    client.claim()
    assert client.retry(client.job(1)) == b"scheduled"
    assert str(client.complete(client.job(1))).startswith("EMQSTALE")


def test_repeated_final_retry_counts_once(client: RawClient) -> None:
    add_child(client, client.job(1), client.job(9), policy=b"id")
    add_child(client, client.job(2), client.job(9), policy=b"id")
    client.claim()
    assert client.retry(client.job(1), max_attempts=0) == b"dead"
    assert str(client.retry(client.job(1), max_attempts=9)).startswith("EMQSTALE")
    assert client.database.execute("GET", client.job_key(client.job(9)) + b":dependencies") == b"1"
    assert client.database.execute("HGET", client.keys.metrics_failed, b"count") == b"1"


def test_child_dead_lettered_by_reap_fails_parent(client: RawClient) -> None:
    add_child(client, client.job(1), client.job(9))
    client.claim()
    client.database.advance(1000)
    assert client.reap(max_attempts=1) == [b"reaped", 1, [], [client.job(1)], []]
    assert client.members(client.keys.dead) == [client.job(1), client.job(9)]
    assert client.row(client.job(1))[b"last_error"] == b"lease lapsed on attempt 1, and no attempt is left"


def test_failure_propagates_to_grandparent_once(client: RawClient) -> None:
    add_child(client, client.job(1), client.job(8))
    add_child(client, client.job(2), client.job(8))
    parent = client.job_key(client.job(8))
    client.database.execute("HSET", parent, b"parent", client.job(9))
    client.database.execute("HSET", parent, b"parent_policy", b"id")
    for number in (1, 2):
        client.claim()
        assert client.retry(client.job(number), max_attempts=1) == b"dead"
    entry = b"\0".join((b"", b"fail", b"q", client.job(9), client.job(8), b"id", b"boom"))
    assert client.database.get(client.keys.flow_outbox, list) == [entry]


def test_remote_parent_is_notified_through_outbox(client: RawClient) -> None:
    add_child(client, client.job(1), client.job(9), queue=b"other")
    add_child(client, client.job(2), client.job(9), queue=b"other", policy=b"id")
    client.claim()
    client.claim()
    client.complete(client.job(1))
    client.retry(client.job(2), max_attempts=1)
    done = b"\0".join((b"other", client.job(9), client.job(1), client.job(1)))
    failed = b"\0".join((b"", b"fail", b"other", client.job(9), client.job(2), b"id", b"boom"))
    assert client.database.get(client.keys.flow_outbox, list) == [done, failed]


def test_poison_job_dies_at_its_max_attempts(client: RawClient) -> None:
    client.enqueue(client.job(1), max_attempts=2)
    for died in ([], [client.job(1)]):
        client.claim()
        client.database.advance(1000)
        assert client.reap() == [b"reaped", 1, [] if died else [client.job(1)], died, []]
    assert client.row(client.job(1))[b"died_at"] == b"%d" % client.database.now_ms


def test_deleted_parent_is_not_recreated(client: RawClient) -> None:
    add_child(client, client.job(1), client.job(9))
    client.database.delete(client.job_key(client.job(9)))
    client.database.delete(client.job_key(client.job(9)) + b":dependencies")
    client.claim()
    assert client.complete(client.job(1)) == 1
    assert set(client.database.snapshot()) == {client.keys.metrics_completed}


def test_dead_parent_is_not_made_ready(client: RawClient) -> None:
    add_child(client, client.job(1), client.job(9))
    client.claim()
    client.retry(client.job(1), max_attempts=1)
    client.send(
        "reprocess",
        {"job": client.job_key(client.job(1)), "dead": client.keys.dead, "pending": client.keys.pending},
        {"id": client.job(1), "fresh": b""},
    )
    client.claim()
    assert client.complete(client.job(1), 2) == 1
    assert client.members(client.keys.dead) == [client.job(9)]
    assert client.members(client.keys.pending) == []


def test_claim_skips_ghosts(client: RawClient) -> None:
    for number in range(99):
        client.database.execute("ZADD", client.keys.pending, 0, client.job(number))
    client.enqueue(client.job(99))
    assert client.claim() == [client.job(99), b"p", 1]


@pytest.mark.parametrize("lock", ["string", "field with a TTL", "field without a TTL, leased"])
def test_locked_job_is_not_removed(client: RawClient, lock: str) -> None:
    client.enqueue(client.job(1))
    row = client.job_key(client.job(1))
    if lock == "string":
        client.database.execute("SET", client.job_key(client.job(1)) + b":lock", b"1")
    else:
        client.database.execute("HSET", row, b"lock", b"1")
    if lock == "field with a TTL":
        dict(client.database.entries())[row].fields_expire_at_ms[b"lock"] = client.database.now_ms + 50
    if lock == "field without a TTL, leased":
        client.claim()
    assert str(remove(client, client.job(1))).startswith("EMQLOCK")
    client.database.delete(client.job_key(client.job(1)) + b":lock")
    client.database.advance(1000)
    assert remove(client, client.job(1)) == 1


def test_partial_row_is_not_a_duplicate(client: RawClient) -> None:
    client.database.execute("HSET", client.job_key(client.job(1)), b"lock", b"1")
    assert client.enqueue(client.job(1)) == 1
    assert client.row(client.job(1)) == {b"state": b"pending", b"attempts": b"0", b"payload": b"p"}


def test_stale_token_cannot_write_job_data(client: RawClient) -> None:
    client.enqueue(client.job(1))
    client.claim()
    row = {"job": client.job_key(client.job(1))}
    writes = [
        client.send("update_data", row, {"payload": b"x", "token": 2}),
        client.send(
            "update_progress", row, {"progress": b"x", "id": client.job(1), "base": client.keys.base, "token": 2}
        ),
        client.send(
            "add_log", row | {"logs": client.job_key(client.job(1)) + b":logs"}, {"line": b"x", "keep": b"", "token": 2}
        ),
    ]
    assert all(str(reply).startswith("EMQSTALE") for reply in writes)
    assert not client.database.published


def test_complete_deletes_subkeys(client: RawClient) -> None:
    client.enqueue(client.job(1))
    client.claim()
    for suffix in (b"logs", b"lock", b"dependencies", b"processed", b"failed", b"unsuccessful"):
        client.database.execute("SET", client.job_key(client.job(1)) + b":" + suffix, b"x")
    assert client.complete(client.job(1), result=b"r", result_ttl_ms=10) == 1
    assert set(client.database.snapshot()) == {
        client.keys.metrics_completed,
        client.job_key(client.job(1)) + b":result",
    }
    client.database.advance(10)
    assert set(client.database.snapshot()) == {client.keys.metrics_completed}


def test_purge_deletes_old_jobs_in_batches(client: RawClient) -> None:
    for number in range(3):
        client.enqueue(client.job(number))
        client.claim()
        client.retry(client.job(number), max_attempts=1)
        client.database.advance(100)
    keys = {"dead": client.keys.dead, "base": client.keys.base}
    first = client.send("purge", keys, {"age_ms": 150, "limit": 2, "after": b""})
    assert first == [b"purged", 2, client.job(1)]
    assert client.send("purge", keys, {"age_ms": 150, "limit": 2, "after": client.job(1)}) == [b"purged", 0, b""]
    assert client.members(client.keys.dead) == [client.job(2)]


def test_purge_stops_at_first_id_after_cutoff(client: RawClient) -> None:
    client.enqueue(client.job(1))
    client.claim()
    client.retry(client.job(1), max_attempts=1)
    late = JobId.smallest_at(MINTED_MS + 1).encode()
    client.database.execute("ZADD", client.keys.dead, 0, late)
    keys = {"dead": client.keys.dead, "base": client.keys.base}
    assert client.send("purge", keys, {"age_ms": 0, "limit": 10, "after": b""}) == [b"purged", 1, b""]
    assert client.members(client.keys.dead) == [late]


def test_obliterate_deletes_every_key(client: RawClient) -> None:
    client.enqueue(client.job(1))
    client.enqueue_grouped(client.job(2))
    for suffix in (b"gweight", b"flow:outbox", b"de:x", b"stream:s", b"job:x:processed"):
        client.database.execute("SET", client.keys.base + suffix, b"x")
    client.database.execute("SET", b"emq:{qq}:meta", b"x")
    keys = {"meta": client.keys.meta, "base": client.keys.base}

    def obliterate(cursor: bytes) -> object:
        return client.send("obliterate", keys, {"force": b"", "budget": 3, "cursor": cursor})

    assert obliterate(b"0") == "EMQSTATE not paused"
    client.send("pause", {"meta": client.keys.meta}, {})
    cursor: object = b"0"
    for _slice in range(9):
        assert isinstance(cursor, bytes)
        cursor = obliterate(cursor)
        if cursor == 0:
            break
        assert client.database.find(client.keys.meta)
    assert set(client.database.snapshot()) == {b"emq:{qq}:meta"}


def test_drain_deletes_oldest_first_up_to_limit(client: RawClient) -> None:
    for number in range(3):
        client.enqueue(client.job(number))
    keys = {"base": client.keys.base, "pending": client.keys.pending}
    assert client.send("drain", keys, {"limit": 2}) == 2
    assert client.members(client.keys.pending) == [client.job(2)]
    assert client.send("drain", keys, {"limit": b""}) == 1
    assert client.database.snapshot() == {}


def test_job_waiting_in_lane_is_pending(client: RawClient) -> None:
    client.enqueue_grouped(client.job(1))
    sets = {name: getattr(client.keys, name) for name in ("pending", "active", "schedule", "dead")}
    keys = {**sets, "job": client.job_key(client.job(1))}
    assert client.send("get_state", keys, {"id": client.job(1)}) == b"pending"


def test_repair_restores_only_orphaned_jobs(client: RawClient) -> None:
    for number in range(1, 4):
        client.enqueue(client.job(number))
    client.database.execute("ZREM", client.keys.pending, client.job(1))
    client.database.execute("ZREM", client.keys.pending, client.job(2))
    client.database.execute("HSET", client.job_key(client.job(2)), b"state", b"dead")
    add_child(client, client.job(4), client.job(9))
    reply = client.send("repair", {"base": client.keys.base}, {"cursor": b"0", "budget": 1000})
    assert reply == [b"repaired", b"0", [client.job(1), client.job(2)]]
    assert client.members(client.keys.pending) == [client.job(1), client.job(3), client.job(4)]
    assert client.members(client.keys.dead) == [client.job(2)]


def test_remove_drops_ghost_and_reports_gone(client: RawClient) -> None:
    client.database.execute("ZADD", client.keys.schedule, 5, client.job(1))
    assert remove(client, client.job(1)) == -1
    assert client.database.snapshot() == {}


def test_remove_deletes_stored_result(client: RawClient) -> None:
    client.enqueue(client.job(1))
    client.claim()
    client.complete(client.job(1), result=b"r", result_ttl_ms=10)
    assert remove(client, client.job(1)) == 1
    assert remove(client, client.job(1)) == -1
    assert set(client.database.snapshot()) == {client.keys.metrics_completed}


def test_stale_token_is_reported_before_corruption(client: RawClient) -> None:
    client.enqueue(client.job(1))
    client.claim()
    client.database.execute("SET", client.keys.schedule, b"foreign data")
    client.database.execute("SET", client.keys.dead, b"foreign data")
    assert str(client.retry(client.job(1), 7)).startswith("EMQSTALE")
    assert str(client.retry(client.job(1))).startswith("WRONGTYPE")
    assert client.complete(client.job(1)) == 1
