"""`genqueue`: add a ready job to a lane."""

import pytest

from echomq.errors import InvalidNameError, InvalidOptionError, ValidationError
from echomq.protocol import Duplicate, Enqueued
from echomq.protocol.enqueue.calls import genqueue
from tests.support.base_protocol import without_extensions
from tests.support.case import Case, with_args
from tests.support.jobs import BLUE, J1, J2, J3, RED

red, blue = RED.encode(), BLUE.encode()


def test_new_row_has_exactly_four_fields(case: Case) -> None:
    after = case.seed().pending(J1, 0, payload=b"hello", group=red).queued_wakeups(1)
    case.assert_step(genqueue(case.keys, J1, b"hello", lane=RED), Enqueued(J1), after)


def test_stores_max_attempts(case: Case) -> None:
    after = case.seed().pending(J1, 0, payload=b"x", group=red, max_attempts=7).queued_wakeups(1)
    case.assert_step(genqueue(case.keys, J1, b"x", lane=RED, max_attempts=7), Enqueued(J1), after)


def test_base_protocol_form(case: Case) -> None:
    """It does not write the lane index, and pushes a token only when the lane enters the ring."""
    call = without_extensions(genqueue(case.keys, J1, b"x", lane=RED), case.keys)
    case.assert_reply(call, 1)
    fields = {b"state": b"pending", b"attempts": b"0", b"payload": b"x", b"group": red}
    state = case.body.dump()
    assert set(state) == {case.keys.job(J1), case.keys.lane(RED), case.keys.ring, case.keys.wake}
    assert state[case.keys.job(J1)].value == fields
    assert state[case.keys.lane(RED)].value == {J1.encode(): 0}
    assert state[case.keys.ring].value == (red,)
    assert state[case.keys.wake].value == (b"1",)
    case.body.delete([case.keys.wake])
    case.assert_reply(without_extensions(genqueue(case.keys, J2, b"x", lane=RED), case.keys), 1)
    state = case.body.dump()
    assert set(state) == {case.keys.job(J1), case.keys.job(J2), case.keys.lane(RED), case.keys.ring}
    assert state[case.keys.lane(RED)].value == {J1.encode(): 0, J2.encode(): 0}
    assert state[case.keys.ring].value == (red,)
    case.assert_reply(without_extensions(genqueue(case.keys, J2, b"y", lane=BLUE), case.keys), 0)
    assert case.body.dump() == state


def test_lane_enters_ring_once_at_tail(case: Case) -> None:
    seed = case.seed().pending(J3, group=blue)
    case.given(seed)
    case.assert_step(
        genqueue(case.keys, J2, b"p", lane=RED), Enqueued(J2), seed.pending(J2, group=red).queued_wakeups(1)
    )
    case.assert_step(genqueue(case.keys, J1, b"p", lane=RED), Enqueued(J1), seed.pending(J1, group=red))


@pytest.mark.parametrize("blocker", ["paused", "limit"])
def test_unserviceable_lane_stays_off_ring(case: Case, blocker: str) -> None:
    seed = case.seed().paused_lanes(RED) if blocker == "paused" else case.seed().limit(RED, 2).in_flight(RED, 2)
    case.given(seed)
    case.assert_step(genqueue(case.keys, J1, b"p", lane=RED), Enqueued(J1), seed.copy().pending(J1, group=red))


def test_lane_already_on_ring_wakes_unless_token_is_queued(case: Case) -> None:
    seed = case.seed().pending(J1, group=red)
    case.given(seed)
    case.assert_step(
        genqueue(case.keys, J2, b"p", lane=RED), Enqueued(J2), seed.copy().pending(J2, group=red).queued_wakeups(1)
    )
    case.given(seed.queued_wakeups(5))
    case.assert_step(genqueue(case.keys, J2, b"p", lane=RED), Enqueued(J2), seed.copy().pending(J2, group=red))


def test_wake_list_is_capped_at_64(case: Case) -> None:
    case.given(case.seed().queued_wakeups(3, *[1] * 63))
    after = case.seed().pending(J1, group=red).queued_wakeups(1, 3, *[1] * 62)
    case.assert_step(genqueue(case.keys, J1, b"p", lane=RED), Enqueued(J1), after)


@pytest.mark.parametrize("state", ["pending", "active", "scheduled", "dead"])
def test_duplicate_changes_nothing_in_any_state(case: Case, state: str) -> None:
    seed = case.seed()
    match state:
        case "active":
            seed.active(J1, 1, expires=1)
        case "scheduled":
            seed.scheduled(J1, due=1)
        case _:
            getattr(seed, state)(J1, group=blue)
    case.given(seed)
    case.assert_no_change(genqueue(case.keys, J1, b"other", lane=RED), Duplicate(J1))


def test_rejects_non_job_id(case: Case) -> None:
    call = genqueue(case.keys, J1, b"x", lane=RED)
    case.given(case.seed())
    case.assert_error_code(with_args(call, b"ORD" + J1.encode()[3:], b"x", red), "EMQKIND")


def test_replaces_partial_row(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J1), state=b"pending", parent_policy=b"fp"))
    after = case.seed().pending(J1, payload=b"new", group=red).queued_wakeups(1)
    case.assert_step(genqueue(case.keys, J1, b"new", lane=RED), Enqueued(J1), after)


def test_corrupt_row_raises(case: Case) -> None:
    case.given(case.seed().corrupt_row(J1))
    case.assert_wrong_type(genqueue(case.keys, J1, b"x", lane=RED))


@pytest.mark.parametrize("lane", ["acme-eu", "a@b.example", "x+y_z", "q" * 128, "1"])
def test_accepts_arbitrary_lane_names(case: Case, lane: str) -> None:
    after = case.seed().pending(J1, payload=b"x", group=lane.encode()).queued_wakeups(1)
    case.assert_step(genqueue(case.keys, J1, b"x", lane=lane), Enqueued(J1), after)


def test_rejects_invalid_arguments(case: Case) -> None:
    with pytest.raises(ValidationError, match="must be bytes"):
        genqueue(case.keys, J1, "text", lane=RED)  # type: ignore[arg-type]  # deliberately invalid
    with pytest.raises(InvalidOptionError):
        genqueue(case.keys, J1, b"x", lane=RED, max_attempts=0)
    for lane in ("", "a b", "{x}", "q" * 129):
        with pytest.raises(InvalidNameError):
            genqueue(case.keys, J1, b"x", lane=lane)
