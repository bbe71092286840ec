"""`cancel`: delete a waiting job, or request cancellation of an active one."""

import json

import msgspec
import pytest
from msgspec.structs import replace

from echomq.errors import ServerError
from echomq.protocol import AlreadyDead, Cancelled, CancelRequested, Dead, Gone, Locked
from echomq.protocol.ack.calls import bury
from echomq.protocol.jobs.calls import MAX_REASON_BYTES, cancel, remove, reprocess
from echomq.protocol.jobs.records import Removed, Reprocessed
from echomq.protocol.maintenance.calls import purge, reap
from echomq.protocol.queries.calls import overview
from echomq.protocol.records import Token
from tests.support.case import Case
from tests.support.features import needs
from tests.support.jobs import BLUE, GRANDPARENT, J1, J2, J3, PARENT, RED
from tests.support.state import HOUR, Seed

red = RED.encode()


def with_subkeys(seed: Seed) -> Seed:
    row = seed.keys.job(J1)
    seed.list_items(row + b":logs", b"a").remaining_children(J1, 0).fields(row + b":processed", x=b"1")
    return seed.fields(row + b":failed", x=b"1").fields(row + b":unsuccessful", x=b"1")


# --- waiting jobs -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", ["pending", "scheduled", "awaiting children", "nowhere"])
def test_deletes_waiting_job_and_subkeys(case: Case, state: str) -> None:
    seed = with_subkeys(case.seed().pending(J2))
    match state:
        case "pending":
            seed.pending(J1, 2, checkpoint=b"half")
        case "scheduled":
            seed.scheduled(J1, 2, due=1)
        case "awaiting children":
            seed.row(J1, state=b"awaiting_children")
        case _:
            seed.row(J1, state=b"pending")
    case.given(seed)
    case.body.subscribe()
    case.assert_step(
        cancel(case.keys, J1, reason="r"),
        Cancelled(J1),
        case.seed().pending(J2).tombstone(J1, 2 if state in ("pending", "scheduled") else 0, "r"),
    )
    assert case.body.published() == []
    case.assert_no_change(cancel(case.keys, J1, reason="r"), Gone(J1))


def test_keeps_earlier_result_with_same_id(case: Case) -> None:
    result = case.keys.job_result(J1)
    kept = case.seed().fields(result, result=b"r", attempts=1, completed_at=0)
    kept.ttls[result] = 2
    case.given(kept.copy().pending(J1))
    case.assert_step(cancel(case.keys, J1), Cancelled(J1), kept.tombstone(J1))


def test_removes_job_from_lane_and_empty_lane_from_ring(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red).pending(J2, group=red).pending(J3, group=BLUE.encode()))
    two = case.seed().pending(J2, group=red).pending(J3, group=BLUE.encode())
    case.assert_step(cancel(case.keys, J1), Cancelled(J1), two.tombstone(J1, group=red))
    case.assert_step(
        cancel(case.keys, J2),
        Cancelled(J2),
        case.seed().pending(J3, group=BLUE.encode()).tombstone(J1, group=red).tombstone(J2, count=2, group=red),
    )


def test_scheduled_job_does_not_affect_its_lane(case: Case) -> None:
    seed = case.seed().pending(J2, group=red).in_flight(RED, 3)
    case.given(seed.copy().scheduled(J1, due=1, group=red))
    case.assert_step(cancel(case.keys, J1), Cancelled(J1), seed.tombstone(J1, group=red))


# --- active jobs ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("expires", [1, -1])
def test_requests_cancellation_of_active_job(case: Case, expires: int) -> None:
    """This includes an expired lease that was not reaped yet, because the job may still be running."""
    seed = case.seed().active(J1, 2, expires=expires, group=red).in_flight(RED, 1)
    case.given(seed)
    case.body.subscribe()
    reason = 'a "reason" \\ é'
    after = seed.copy().row(J1, cancel=reason.encode())
    case.assert_step(cancel(case.keys, J1, reason=reason), CancelRequested(J1), after)
    ((channel, message),) = case.body.published()
    assert channel == case.keys.cancels
    assert json.loads(message) == {"event": "cancel", "job": str(J1), "reason": reason}


def test_repeated_request_republishes_with_latest_reason(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.body.run(cancel(case.keys, J1, reason="one"))
    case.body.subscribe()
    after = case.seed().active(J1, 1, expires=1, cancel=b"")
    case.assert_step(cancel(case.keys, J1), CancelRequested(J1), after)
    assert len(case.body.published()) == 1


def test_request_survives_reap_and_second_cancel_deletes_job(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1))
    case.body.run(cancel(case.keys, J1, reason="r"))
    case.body.run(reap(case.keys))
    case.assert_state(case.seed().pending(J1, 1, cancel=b"r").queued_wakeups(1))
    case.assert_step(cancel(case.keys, J1), Cancelled(J1), case.seed().queued_wakeups(1).tombstone(J1, 1))


def test_worker_can_bury_cancelled_job(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.body.run(cancel(case.keys, J1, reason="r"))
    assert case.body.run(bury(case.keys, J1, Token(1), error="cancelled: r")) == Dead(J1)


def test_reprocess_clears_cancellation_request(case: Case) -> None:
    case.given(case.seed().dead(J1, 1, cancel=b"r", last_error=b"cancelled: r", died_at=0))
    assert case.body.run(reprocess(case.keys, J1)) == Reprocessed(J1)
    case.assert_state(case.seed().pending(J1, 1, ready_at=0, revived_after=1).queued_wakeups(1))


# --- dead, missing and locked jobs ------------------------------------------------------------------------------------


def test_dead_job_is_unchanged(case: Case) -> None:
    case.given(case.seed().dead(J1, 1))
    case.assert_no_change(cancel(case.keys, J1), AlreadyDead(J1))


def test_missing_or_partial_row_is_gone(case: Case) -> None:
    case.given(case.seed().member(case.keys.active, J1, 1).fields(case.keys.job(J2), lock=b"1"))
    case.assert_no_change(cancel(case.keys, J1), Gone(J1))
    case.assert_no_change(cancel(case.keys, J2), Gone(J2))


def test_lock_key_protects_waiting_job(case: Case) -> None:
    case.given(case.seed().pending(J1).string(case.keys.job_lock(J1), b"1", ttl=2))
    case.assert_no_change(cancel(case.keys, J1), Locked(J1))


@needs("field_ttl")
def test_lock_field_with_ttl_protects_waiting_job(case: Case) -> None:
    seed = case.seed().pending(J1, lock=b"1")
    seed.field_ttls[case.keys.job(J1)] = {b"lock": 2}
    case.given(seed)
    case.assert_no_change(cancel(case.keys, J1), Locked(J1))


def test_lock_field_without_ttl_is_ignored(case: Case) -> None:
    case.given(case.seed().pending(J1, lock=b"1"))
    case.assert_step(cancel(case.keys, J1), Cancelled(J1), case.seed().tombstone(J1))


def test_lock_does_not_block_cancellation_request(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).string(case.keys.job_lock(J1), b"1", ttl=2)
    case.given(seed)
    case.assert_step(cancel(case.keys, J1, reason="r"), CancelRequested(J1), seed.copy().row(J1, cancel=b"r"))


# --- flow children ----------------------------------------------------------------------------------------------------


def test_cancelled_child_fails_parent(case: Case) -> None:
    family = case.seed().awaiting_children(
        PARENT, 2, parent=GRANDPARENT.encode(), parent_policy=b"id", parent_queue=b"other"
    )
    case.given(family.copy().pending(J1, group=red, parent=PARENT))
    reason = b"cancelled: r"
    entry = b"\0".join([b"", b"fail", b"other", GRANDPARENT.encode(), PARENT.encode(), b"id", reason])
    after = family.copy().dead(PARENT, died_at=0).list_items(case.keys.flow_outbox, entry)
    after.fields(case.keys.job(PARENT) + b":failed", **{J1: reason})
    case.assert_step(cancel(case.keys, J1, reason="r"), Cancelled(J1), after.tombstone(J1, 0, "r", group=red))


def test_last_ignored_child_releases_parent(case: Case) -> None:
    row, family = case.keys.job(PARENT), case.seed().awaiting_children(PARENT, 1)
    case.given(family.copy().scheduled(J1, due=1, parent=PARENT, parent_policy=b"id"))
    after = family.copy().pending(PARENT).remaining_children(PARENT, 0).queued_wakeups(1)
    after.fields(row + b":unsuccessful", **{J1: b"cancelled: "})
    case.assert_step(cancel(case.keys, J1), Cancelled(J1), after.tombstone(J1))


def test_remote_parent_gets_outbox_failure_entry(case: Case) -> None:
    case.given(case.seed().pending(J1, parent=PARENT, parent_queue=b"other"))
    entry = b"\0".join([b"", b"fail", b"other", PARENT.encode(), J1.encode(), b"fp", b"cancelled: r"])
    after = case.seed().list_items(case.keys.flow_outbox, entry)
    case.assert_step(cancel(case.keys, J1, reason="r"), Cancelled(J1), after.tombstone(J1, 0, "r"))


def test_deleted_parent_is_not_recreated(case: Case) -> None:
    case.given(case.seed().pending(J1, parent=PARENT))
    case.assert_step(cancel(case.keys, J1), Cancelled(J1), case.seed().tombstone(J1))


# --- corruption -------------------------------------------------------------------------------------------------------


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().pending(J1).corrupt_row(J1))
    case.assert_wrong_type(cancel(case.keys, J1), match=str(J1))


def test_corrupt_lane_or_parent_blocks_only_waiting_jobs(case: Case) -> None:
    corrupted = case.seed().string(case.keys.lane(RED), b"foreign data")
    case.given(corrupted.copy().scheduled(J1, due=1, group=red))
    case.assert_wrong_type(cancel(case.keys, J1))
    case.given(corrupted.copy().active(J1, 1, expires=1, group=red))
    case.assert_step(
        cancel(case.keys, J1), CancelRequested(J1), corrupted.copy().active(J1, 1, expires=1, group=red, cancel=b"")
    )
    seed = case.seed().awaiting_children(PARENT, 1).pending(J1, parent=PARENT)
    seed.string(case.keys.job(PARENT) + b":dependencies", b"many")
    case.given(seed)
    case.assert_raises(cancel(case.keys, J1), ServerError, match="dependencies is not a valid integer")


def test_server_enforces_size_limit(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.assert_error_code(replace(cancel(case.keys, J1), args=(J1, b"x" * (2 * MAX_REASON_BYTES + 1))), "ERR")


# --- the cancelled state ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("task", ["mail.send", "x" * 128])
def test_tombstone_keeps_the_task_but_no_data(case: Case, task: str) -> None:
    for codec in (msgspec.json, msgspec.msgpack):
        case.given(case.seed().pending(J1).row(J1, payload=codec.encode({"task": task, "args": {"task": "secret"}})))
        case.assert_step(cancel(case.keys, J1), Cancelled(J1), case.seed().tombstone(J1, task=task.encode()))
        counted = case.seed().fields(case.keys.base + b"metrics:cancelled", count=1)
        case.assert_step(remove(case.keys, J1), Removed(J1), counted)


def test_oldest_tombstone_makes_room(case: Case) -> None:
    seed, index = case.seed().pending(J1).tombstone(J2), case.keys.base + b"cancelled"
    for number in range(999):
        seed.member(index, b"%d" % number, 200)
    case.given(seed)
    case.body.run(cancel(case.keys, J1))
    assert case.body.run(overview(case.keys)).cancelled == 1000
    assert case.body.run(overview(case.keys, exact=True)).cancelled == 1  # The others have no key, as if evicted.
    assert b"%b:%b" % (index, J2.encode()) not in case.body.dump()


def test_job_that_a_base_client_has_retried_and_failed_counts_as_dead(case: Case) -> None:
    index = case.keys.base + b"dead:cancelled"
    seed = case.seed().dead(J1, 2, cancelled=1, died_at=0).dead(J2, 1, cancelled=1, died_at=0)
    case.given(seed.member(index, J1, 0).member(index, J2, 0))
    case.body.run(purge(case.keys, age_ms=HOUR, limit=10))
    found = case.body.run(overview(case.keys))
    assert (found.dead, found.cancelled) == (1, 1)
