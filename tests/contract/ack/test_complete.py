"""`complete`: acknowledge a successful attempt."""

import pytest

from echomq.protocol import Completed, Gone, Stale
from echomq.protocol.ack.calls import complete
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.queries.calls import overview
from echomq.protocol.records import Token
from tests.support.case import Case, with_args
from tests.support.jobs import BLUE, J1, J2, J3, PARENT, RED
from tests.support.state import HOUR


def test_deletes_job_and_increments_counter(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).pending(J2).completed(4))
    case.assert_step(complete(case.keys, J1, Token(1)), Completed(J1), case.seed().pending(J2).completed(5))


def test_superseded_job_is_left_out_of_the_completed_total(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).completed(4))
    after = case.seed().completed(5).fields(case.keys.metrics_completed, superseded=1)
    case.assert_step(complete(case.keys, J1, Token(1), superseded=True), Completed(J1), after)
    assert case.body.run(overview(case.keys)).completed == 4


def test_deletes_subkeys(case: Case) -> None:
    row = case.keys.job(J1)
    seed = case.seed().active(J1, 1, expires=1).list_items(row + b":logs", b"a").string(row + b":lock", b"1", ttl=2)
    seed.remaining_children(J1, 0).fields(row + b":processed", x=b"1").fields(row + b":failed", x=b"1")
    seed.fields(row + b":unsuccessful", x=b"1")
    case.given(seed)
    case.assert_step(complete(case.keys, J1, Token(1)), Completed(J1), case.seed().completed(1))


def test_result_expires_after_ttl(case: Case) -> None:
    case.given(case.seed().active(J1, 3, expires=1))
    after = case.seed().completed(1)
    result = case.keys.job_result(J1)
    kept = after.copy().fields(result, result=b"\x00\xff", attempts=3, completed_at=0)
    kept.ttls[result] = 2
    case.assert_step(complete(case.keys, J1, Token(3), result=b"\x00\xff", result_ttl_ms=2 * HOUR), Completed(J1), kept)
    case.body.advance(2)
    case.assert_state(after)


def test_result_without_ttl_is_not_stored(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.assert_step(complete(case.keys, J1, Token(1), result=b"r"), Completed(J1), case.seed().completed(1))


def test_missing_row_is_gone(case: Case) -> None:
    case.given(case.seed().member(case.keys.active, J1, 1))
    case.assert_no_change(complete(case.keys, J1, Token(1)), Gone(J1))


def test_partial_row_is_gone(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J1), state=b"active", lock=b"1"))
    case.assert_no_change(complete(case.keys, J1, Token(1)), Gone(J1))


@pytest.mark.parametrize("token", [1, 3, 22])
def test_wrong_token_is_stale(case: Case, token: int) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_no_change(complete(case.keys, J1, Token(token)), Stale(J1))


@pytest.mark.parametrize("text", [b"02", b"2 ", b"+2", b"2.0", b" 2", b"2e0", b"0x2", b""])
def test_tokens_are_compared_byte_for_byte(case: Case, text: bytes) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_error_code(with_args(complete(case.keys, J1, Token(2)), J1, text, case.keys.base), "EMQSTALE")


@pytest.mark.parametrize("state", ["pending", "active"])
def test_token_zero_is_stale(case: Case, state: str) -> None:
    seed = case.seed().pending(J1, 0) if state == "pending" else case.seed().active(J1, 0, expires=1)
    case.given(seed)
    case.assert_error_code(with_args(complete(case.keys, J1, Token(1)), J1, 0, case.keys.base), "EMQSTALE")


def test_scheduled_or_dead_job_is_stale(case: Case) -> None:
    case.given(case.seed().scheduled(J1, 1, due=1).dead(J2, 1).pending(J3))
    case.assert_no_change(complete(case.keys, J1, Token(1)), Stale(J1))
    case.assert_no_change(complete(case.keys, J2, Token(1)), Stale(J2))


def test_waiting_parent_is_stale(case: Case) -> None:
    case.given(case.seed().row(J1, state=b"awaiting_children", attempts=1))
    case.assert_no_change(complete(case.keys, J1, Token(1)), Stale(J1))


def test_succeeds_after_reap_if_not_reclaimed(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1).pending(J2))
    case.body.run(reap(case.keys))
    case.assert_step(
        complete(case.keys, J1, Token(1)), Completed(J1), case.seed().pending(J2).completed(1).queued_wakeups(1)
    )


def test_succeeds_on_expired_lease_before_reap(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1))
    case.assert_step(complete(case.keys, J1, Token(1)), Completed(J1), case.seed().completed(1))


def test_base_protocol_form(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    call = with_args(complete(case.keys, J1, Token(1)), J1, 1, case.keys.base)
    case.assert_reply(call, 1)
    case.assert_reply(call, 0)
    case.assert_state(case.seed().completed(1))


def test_frees_lane_slot_and_returns_lane_to_ring(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1, group=RED.encode()).pending(J2, group=RED.encode())
    seed.in_flight(RED, 2).limit(RED, 2).pending(J3, group=BLUE.encode())
    case.given(seed)
    after = seed.copy().delete_job(J1).in_flight(RED, 1).ring(BLUE, RED).queued_wakeups(1).completed(1)
    case.assert_step(complete(case.keys, J1, Token(1)), Completed(J1), after)


def test_deletes_in_flight_counter_at_zero(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1, group=RED.encode()).in_flight(RED, 1).in_flight(BLUE, 1)
    case.given(seed)
    case.assert_step(
        complete(case.keys, J1, Token(1)), Completed(J1), seed.copy().delete_job(J1).in_flight(RED, None).completed(1)
    )


@pytest.mark.parametrize("blocker", ["paused", "limit", "on the ring", "empty lane"])
def test_ring_is_unchanged_unless_lane_becomes_serviceable(case: Case, blocker: str) -> None:
    seed = case.seed().active(J1, 1, expires=1, group=RED.encode()).in_flight(RED, 3)
    if blocker != "empty lane":
        seed.pending(J2, group=RED.encode())
    match blocker:
        case "paused":
            seed.paused_lanes(RED)
        case "limit":
            seed.limit(RED, 2)
        case "on the ring":
            seed.ring(RED)
    case.given(seed)
    case.assert_step(
        complete(case.keys, J1, Token(1)), Completed(J1), seed.copy().delete_job(J1).in_flight(RED, 2).completed(1)
    )


def test_wake_list_is_capped_at_64(case: Case) -> None:
    seed = (
        case.seed()
        .active(J1, 1, expires=1, group=RED.encode())
        .pending(J2, group=RED.encode())
        .in_flight(RED, 1)
        .limit(RED, 1)
        .queued_wakeups(*[1] * 64)
    )
    case.given(seed)
    after = seed.copy().delete_job(J1).in_flight(RED, None).completed(1)
    case.assert_step(complete(case.keys, J1, Token(1)), Completed(J1), after)


def test_late_completion_removes_job_from_lane(case: Case) -> None:
    seed = case.seed().pending(J1, 1, group=RED.encode()).pending(J2, group=BLUE.encode()).in_flight(RED, 1)
    case.given(seed)
    case.assert_step(complete(case.keys, J1, Token(1)), Completed(J1), seed.copy().delete_job(J1).completed(1))


# --- flow children ----------------------------------------------------------------------------------------------------


def test_last_child_releases_parent(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 2)
    seed.active(J1, 1, expires=1, parent=PARENT).active(J2, 1, expires=1, parent=PARENT)
    case.given(seed)
    once = seed.copy().delete_job(J1).remaining_children(PARENT, 1).completed(1)
    once.fields(row + b":processed", **{J1: b"r1"})
    case.assert_step(complete(case.keys, J1, Token(1), result=b"r1"), Completed(J1), once)
    twice = once.copy().delete_job(J2).remaining_children(PARENT, 0).completed(2).pending(PARENT).queued_wakeups(1)
    twice.fields(row + b":processed", **{J2: J2.encode()})
    case.assert_step(complete(case.keys, J2, Token(1)), Completed(J2), twice)


def test_base_protocol_call_notifies_parent(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 1)
    seed.active(J1, 1, expires=1, parent=PARENT)
    case.given(seed)
    after = seed.copy().delete_job(J1).remaining_children(PARENT, 0).completed(1).pending(PARENT).queued_wakeups(1)
    after.fields(row + b":processed", **{J1: J1.encode()})
    case.assert_reply(with_args(complete(case.keys, J1, Token(1)), J1, 1, case.keys.base), 1)
    case.assert_state(after)


def test_child_completed_after_reap_counts(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 1)
    seed.pending(J1, 1, parent=PARENT)
    case.given(seed)
    after = seed.copy().delete_job(J1).remaining_children(PARENT, 0).completed(1).pending(PARENT).queued_wakeups(1)
    after.fields(row + b":processed", **{J1: b"r"})
    case.assert_step(complete(case.keys, J1, Token(1), result=b"r"), Completed(J1), after)


def test_child_counts_once(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 1)
    seed.active(J1, 2, expires=1, parent=PARENT).fields(row + b":processed", **{J1: b"first"})
    case.given(seed)
    case.assert_step(
        complete(case.keys, J1, Token(2), result=b"r"), Completed(J1), seed.copy().delete_job(J1).completed(1)
    )


def test_ignored_failed_child_is_not_counted_again(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 1)
    seed.active(J1, 4, expires=1, parent=PARENT, parent_policy=b"id")
    seed.fields(row + b":unsuccessful", **{J1: b"boom"})
    case.given(seed)
    after = seed.copy().delete_job(J1).completed(1).fields(row + b":processed", **{J1: b"r"})
    case.assert_step(complete(case.keys, J1, Token(4), result=b"r"), Completed(J1), after)


@pytest.mark.parametrize("late", [False, True])
def test_remote_parent_gets_outbox_entry(case: Case, *, late: bool) -> None:
    seed = case.seed().list_items(case.keys.flow_outbox, b"earlier")
    fields = {"parent": PARENT.encode(), "parent_queue": b"other"}
    seed = seed.pending(J1, 1, **fields) if late else seed.active(J1, 1, expires=1, **fields)
    case.given(seed)
    entry = b"\0".join([b"other", PARENT.encode(), J1.encode(), b"a\0b"])
    after = seed.copy().delete_job(J1).list_items(case.keys.flow_outbox, b"earlier", entry).completed(1)
    case.assert_step(complete(case.keys, J1, Token(1), result=b"a\0b"), Completed(J1), after)


def test_parent_queue_with_own_name_uses_the_outbox(case: Case) -> None:
    seed = case.seed().awaiting_children(PARENT, 2)
    seed.active(J1, 1, expires=1, parent=PARENT, parent_queue=case.keys.queue.encode())
    case.given(seed)
    entry = b"\0".join((case.keys.queue.encode(), PARENT.encode(), J1.encode(), J1.encode()))
    after = seed.copy().delete_job(J1).list_items(case.keys.flow_outbox, entry).completed(1)
    case.assert_step(complete(case.keys, J1, Token(1)), Completed(J1), after)


def test_deleted_parent_is_not_recreated(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1, parent=PARENT))
    case.assert_step(complete(case.keys, J1, Token(1)), Completed(J1), case.seed().completed(1))


def test_dead_parent_is_not_made_ready(case: Case) -> None:
    seed = case.seed().dead(PARENT).remaining_children(PARENT, 1).active(J1, 1, expires=1, parent=PARENT)
    case.given(seed)
    assert case.body.run(complete(case.keys, J1, Token(1))) == Completed(J1)
    assert case.body.dump()[case.keys.dead].value == {PARENT.encode(): 0}
    assert case.keys.pending not in case.body.dump()


def test_released_parent_goes_to_its_lane(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 1, group=RED.encode())
    seed.active(J1, 1, expires=1, parent=PARENT)
    case.given(seed)
    after = seed.copy().delete_job(J1).remaining_children(PARENT, 0).completed(1).pending(PARENT).queued_wakeups(1)
    after.fields(row + b":processed", **{J1: J1.encode()})
    case.assert_step(complete(case.keys, J1, Token(1)), Completed(J1), after)


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(complete(case.keys, J1, Token(1)), match=str(J1))
