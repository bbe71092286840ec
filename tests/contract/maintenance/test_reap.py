"""`reap`: recover jobs whose lease expired."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.maintenance.records import Reaped
from tests.support.case import Case, with_args
from tests.support.jobs import BLUE, GRANDPARENT, J1, J2, J3, J4, J5, PARENT, RED
from tests.support.state import make_job_id

NOTHING = Reaped((), (), (), more=False)


def expiry_error(attempt: int) -> bytes:
    return b"lease lapsed on attempt %d, and no attempt is left" % attempt


def test_requeues_expired_job_with_same_token(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=-1, payload=b"kept").active(J2, 1, expires=1).pending(J3)
    case.given(seed)
    case.assert_step(reap(case.keys), Reaped((J1,), (), (), more=False), seed.copy().pending(J1).queued_wakeups(1))


def test_lease_expires_as_time_passes(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=2)
    case.given(seed)
    case.body.advance(1)
    case.assert_no_change(reap(case.keys), NOTHING)
    case.body.advance(1)
    case.assert_step(reap(case.keys), Reaped((J1,), (), (), more=False), seed.copy().pending(J1).queued_wakeups(1))


def test_limit_takes_earliest_and_reports_more(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-1).active(J2, 1, expires=-3).active(J3, 1, expires=-2)
    case.given(seed)
    case.assert_step(
        reap(case.keys, limit=2), Reaped((J2, J3), (), (), more=True), seed.pending(J2).pending(J3).queued_wakeups(2)
    )
    case.assert_step(reap(case.keys, limit=2), Reaped((J1,), (), (), more=False), seed.copy().pending(J1))


def test_base_protocol_form(case: Case) -> None:
    case.given(case.seed().active(J1, 50, expires=-1).active(J2, 1, expires=-1))
    call = with_args(reap(case.keys), case.keys.base)
    case.assert_reply(call, 2)
    case.assert_reply(call, 0)
    case.assert_state(case.seed().pending(J1, 50).pending(J2, 1).queued_wakeups(2))


def test_default_limit_is_100(case: Case) -> None:
    seed = case.seed()
    for number in range(1, 102):
        seed.active(make_job_id(number), 1, expires=-1)
    case.given(seed)
    case.assert_reply(with_args(reap(case.keys), case.keys.base), 100)


def test_raw_reply_with_ids(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-4).active(J2, 3, expires=-3).active(J4, 1, expires=-1).corrupt_row(J4)
    case.given(seed.member(case.keys.active, J3, -2))
    case.assert_reply(reap(case.keys, max_attempts=3), [b"reaped", 4, [J1], [J2, J4], [J3]])


def test_dead_letters_job_at_max_attempts(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=-2).active(J2, 2, expires=-1).failed(1)
    case.given(seed)
    after = seed.copy().dead(J1, last_error=expiry_error(3), died_at=0).pending(J2).failed(2).queued_wakeups(1)
    case.assert_step(reap(case.keys, max_attempts=3), Reaped((J2,), (J1,), (), more=False), after)


def test_job_max_attempts_overrides_default(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=-2, max_attempts=9).active(J2, 2, expires=-1, max_attempts=2)
    case.given(seed)
    after = seed.copy().pending(J1).dead(J2, last_error=expiry_error(2), died_at=0).failed(1).queued_wakeups(1)
    case.assert_step(reap(case.keys, max_attempts=3), Reaped((J1,), (J2,), (), more=False), after)
    case.given(seed)
    case.assert_step(reap(case.keys), Reaped((J1,), (J2,), (), more=False), after)


def test_attempts_are_unlimited_without_max_attempts(case: Case) -> None:
    case.given(case.seed().active(J1, 1000, expires=-1))
    case.assert_step(
        reap(case.keys), Reaped((J1,), (), (), more=False), case.seed().pending(J1, 1000).queued_wakeups(1)
    )


def test_uncounted_attempts_are_excluded(case: Case) -> None:
    seed = case.seed().active(J1, 4, expires=-1, unspent=2)
    case.given(seed)
    case.assert_step(
        reap(case.keys, max_attempts=3), Reaped((J1,), (), (), more=False), seed.copy().pending(J1).queued_wakeups(1)
    )


def test_drops_ghosts_and_partial_rows(case: Case) -> None:
    seed = case.seed().fields(case.keys.job(J2), lock=b"1", parent_policy=b"fp")
    case.given(seed.copy().member(case.keys.active, J1, -2).member(case.keys.active, J2, -1))
    case.assert_step(reap(case.keys, max_attempts=1), Reaped((), (), (J1, J2), more=False), seed)


def test_dead_letters_corrupt_row_and_recovers_rest(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-2).corrupt_row(J1).active(J2, 1, expires=-1)
    case.given(seed)
    actual = case.body.run(reap(case.keys, max_attempts=3))
    assert actual == Reaped((J2,), (J1,), (), more=False)
    after = seed.copy().remove_from_sets(J1).member(case.keys.dead, J1, 0).pending(J2).queued_wakeups(1)
    case.assert_state(after)


def test_returns_jobs_to_lane_and_frees_slots(case: Case) -> None:
    red = RED.encode()
    seed = (
        case.seed()
        .active(J1, 1, expires=-2, group=red)
        .active(J2, 1, expires=-1, group=red)
        .pending(J3, group=BLUE.encode())
    )
    seed.in_flight(RED, 2).limit(RED, 2)
    case.given(seed)
    after = seed.copy().pending(J1).pending(J2).in_flight(RED, None).queued_wakeups(1, 1)
    case.assert_step(reap(case.keys), Reaped((J1, J2), (), (), more=False), after)


def test_dead_lettering_frees_lane_slot(case: Case) -> None:
    red = RED.encode()
    seed = case.seed().active(J1, 3, expires=-1, group=red).pending(J2, group=red).in_flight(RED, 1).limit(RED, 1)
    case.given(seed)
    after = seed.copy().dead(J1, last_error=expiry_error(3), died_at=0).failed(1).in_flight(RED, None).queued_wakeups(1)
    case.assert_step(reap(case.keys, max_attempts=3), Reaped((), (J1,), (), more=False), after)


def test_paused_lane_stays_off_ring(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-1, group=RED.encode()).in_flight(RED, 1).paused_lanes(RED)
    case.given(seed)
    case.assert_step(reap(case.keys), Reaped((J1,), (), (), more=False), seed.copy().pending(J1).in_flight(RED, None))


def test_exhausted_child_fails_parent(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 2, parent=GRANDPARENT)
    case.given(seed.active(J1, 3, expires=-1, parent=PARENT))
    assert case.body.run(reap(case.keys, max_attempts=3)) == Reaped((), (J1,), (), more=False)
    actual = case.body.dump()
    assert actual[case.keys.dead].value == {J1.encode(): 0, PARENT.encode(): 0}
    assert actual[row + b":failed"].value == {J1.encode(): expiry_error(3)}
    entry = b"\0".join(
        [b"", b"fail", case.keys.queue.encode(), GRANDPARENT.encode(), PARENT.encode(), b"fp", expiry_error(3)]
    )
    assert actual[case.keys.flow_outbox].value == (entry,)


def test_exhausted_ignored_child_releases_parent(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 1)
    seed.active(J1, 3, expires=-1, parent=PARENT, parent_policy=b"id")
    case.given(seed)
    after = seed.copy().dead(J1, last_error=expiry_error(3), died_at=0).failed(1).pending(PARENT).queued_wakeups(1)
    after.remaining_children(PARENT, 0).fields(row + b":unsuccessful", **{J1: expiry_error(3)})
    case.assert_step(reap(case.keys, max_attempts=3), Reaped((), (J1,), (), more=False), after)


def test_remote_parent_gets_outbox_failure_entry(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=-1, parent=PARENT, parent_queue=b"other", parent_policy=b"id")
    case.given(seed)
    entry = b"\0".join([b"", b"fail", b"other", PARENT.encode(), J1.encode(), b"id", expiry_error(3)])
    after = (
        seed.copy().dead(J1, last_error=expiry_error(3), died_at=0).failed(1).list_items(case.keys.flow_outbox, entry)
    )
    case.assert_step(reap(case.keys, max_attempts=3), Reaped((), (J1,), (), more=False), after)


def test_leaves_stalled_counter_unchanged(case: Case) -> None:
    seed = case.seed().active(J5, 1, expires=-1, stalled=2)
    case.given(seed)
    case.assert_step(reap(case.keys), Reaped((J5,), (), (), more=False), seed.copy().pending(J5).queued_wakeups(1))


@pytest.mark.parametrize("limit", [0, 1001])
def test_rejects_limit_out_of_range(case: Case, limit: int) -> None:
    with pytest.raises(ValidationError):
        reap(case.keys, limit=limit)
