"""`remove`: delete a job in any state."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Gone, Locked
from echomq.protocol.call import ErrorReply
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.jobs.calls import remove
from echomq.protocol.jobs.records import Removed
from tests.support.case import Case
from tests.support.features import needs
from tests.support.jobs import BLUE, J1, J2, J3, RED
from tests.support.state import Seed


def add_job(seed: Seed, state: str) -> Seed:
    match state:
        case "active":
            return seed.active(J1, 1, expires=1)
        case "scheduled":
            return seed.scheduled(J1, due=1)
        case "pending":
            return seed.pending(J1)
        case "dead":
            return seed.dead(J1)
    return seed.row(J1, state=b"awaiting_children")


@pytest.mark.parametrize("state", ["pending", "active", "scheduled", "dead", "held"])
def test_deletes_job_and_subkeys_in_any_state(case: Case, state: str) -> None:
    row = case.keys.job(J1)
    seed = add_job(case.seed().pending(J2), state).list_items(row + b":logs", b"a").remaining_children(J1, 2)
    seed.fields(row + b":processed", x=b"1").fields(row + b":failed", x=b"1").fields(row + b":unsuccessful", x=b"1")
    seed.fields(row + b":result", result=b"r", attempts=1, completed_at=0)
    seed.ttls[row + b":result"] = 3
    case.given(seed)
    case.assert_step(remove(case.keys, J1), Removed(J1), case.seed().pending(J2))


def test_missing_row_is_gone(case: Case) -> None:
    case.given(case.seed().pending(J2))
    case.assert_no_change(remove(case.keys, J1), Gone(J1))
    case.assert_reply(remove(case.keys, J1), -1)


def test_deletes_stored_result(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job_result(J1), result=b"r", attempts=1, completed_at=0))
    case.assert_step(remove(case.keys, J1), Removed(J1), case.seed())
    case.assert_no_change(remove(case.keys, J1), Gone(J1))


def test_deletes_dedup_key_only_if_it_points_to_job(case: Case) -> None:
    mine, other = case.keys.dedup("mine"), case.keys.dedup("other")
    seed = case.seed().pending(J1).string(mine, J1).string(other, J2)
    case.given(seed)
    after = case.seed().string(other, J2)
    case.assert_step(remove(case.keys, J1, dedup_id="mine"), Removed(J1), after)
    case.body.load(seed.state())
    after.string(mine, J1)
    case.assert_step(remove(case.keys, J1, dedup_id="other"), Removed(J1), after)


def test_removed_job_can_be_enqueued_again(case: Case) -> None:
    dedup = case.keys.dedup("nightly")
    case.given(case.seed().pending(J1).string(dedup, J1, ttl=1))
    assert case.body.run(remove(case.keys, J1, dedup_id="nightly")) == Removed(J1)
    case.assert_state(case.seed())
    assert case.body.run(enqueue(case.keys, J1, b"x")).job_id == J1
    case.assert_state(case.seed().pending(J1, payload=b"x").queued_wakeups(1))


def test_lock_key_blocks_removal_until_it_expires(case: Case) -> None:
    seed = (
        case.seed()
        .active(J1, 1, expires=-1)
        .string(case.keys.job_lock(J1), b"1", ttl=1)
        .string(case.keys.dedup("d"), J1)
    )
    case.given(seed)
    case.assert_no_change(remove(case.keys, J1, dedup_id="d"), Locked(J1))
    reply = case.body.reply(remove(case.keys, J1))
    assert isinstance(reply, ErrorReply)
    assert reply.code == "EMQLOCK"
    case.body.advance(1)
    case.assert_step(remove(case.keys, J1, dedup_id="d"), Removed(J1), case.seed())


@needs("field_ttl")
def test_lock_field_blocks_removal_until_it_expires(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-1, lock=b"1")
    seed.field_ttls[case.keys.job(J1)] = {b"lock": 2}
    case.given(seed)
    case.assert_no_change(remove(case.keys, J1), Locked(J1))
    case.body.advance(2)
    case.assert_step(remove(case.keys, J1), Removed(J1), case.seed())


def test_lock_field_without_ttl_blocks_only_during_lease(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1, lock=b"1"))
    case.assert_no_change(remove(case.keys, J1), Locked(J1))
    case.body.advance(1)
    case.assert_step(remove(case.keys, J1), Removed(J1), case.seed())
    case.given(case.seed().pending(J1, 1, lock=b"1"))
    case.assert_step(remove(case.keys, J1), Removed(J1), case.seed())


def test_removes_job_from_lane_and_empty_lane_from_ring(case: Case) -> None:
    red = RED.encode()
    seed = case.seed().pending(J1, group=red).pending(J2, group=red).pending(J3, group=BLUE.encode())
    case.given(seed)
    seed.delete_job(J1)
    case.assert_step(remove(case.keys, J1), Removed(J1), seed)
    case.assert_step(remove(case.keys, J2), Removed(J2), case.seed().pending(J3, group=BLUE.encode()))


def test_active_job_frees_lane_slot_once_its_lease_has_expired(case: Case) -> None:
    red = RED.encode()
    seed = case.seed().active(J1, 1, expires=1, group=red).pending(J2, group=red).in_flight(RED, 1).limit(RED, 1)
    case.given(seed)
    case.assert_no_change(remove(case.keys, J1), Locked(J1))
    case.given(seed.member(case.keys.active, J1, -1))
    after = seed.copy().delete_job(J1).in_flight(RED, None).queued_wakeups(1)
    case.assert_step(remove(case.keys, J1), Removed(J1), after)


@pytest.mark.parametrize("state", ["scheduled", "dead"])
def test_scheduled_or_dead_job_does_not_affect_lane(case: Case, state: str) -> None:
    seed = case.seed().pending(J2, group=RED.encode()).in_flight(RED, 3)
    case.given(add_job(seed.copy(), state).row(J1, group=RED.encode()))
    case.assert_step(remove(case.keys, J1), Removed(J1), seed)


@pytest.mark.parametrize("state", ["pending", "active", "scheduled", "dead"])
def test_deletes_corrupt_row(case: Case, state: str) -> None:
    case.given(add_job(case.seed(), state).corrupt_row(J1).pending(J2))
    case.assert_step(remove(case.keys, J1), Removed(J1), case.seed().pending(J2))


def test_partial_row_is_never_modified(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J1), parent_policy=b"fp"))
    verdict = case.body.run(remove(case.keys, J1))
    assert isinstance(verdict, Removed | Gone)
    left = case.body.dump().get(case.keys.job(J1))
    assert left is None or left.value == {b"parent_policy": b"fp"}


@pytest.mark.parametrize("dedup_id", ["", "a:b", "é", "x" * 256])
def test_rejects_invalid_dedup_id(case: Case, dedup_id: str) -> None:
    with pytest.raises(ValidationError):
        remove(case.keys, J1, dedup_id=dedup_id)


def test_job_with_outstanding_undos_needs_force(case: Case) -> None:
    case.given(case.seed().dead(J1).fields(case.keys.job(J1), undo=b"charge"))
    case.assert_no_change(remove(case.keys, J1), Locked(J1))
    case.assert_step(remove(case.keys, J1, force=True), Removed(J1), case.seed())
