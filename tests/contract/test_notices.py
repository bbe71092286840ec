"""Notices of held and discarded jobs."""

from echomq.protocol.jobs.calls import cancel
from echomq.protocol.notices.calls import take_notices
from echomq.protocol.notices.records import DiscardNotice, DiscardReason, Notices, Subscription
from echomq.protocol.schedules.calls import run_schedule
from tests.support.case import Case
from tests.support.jobs import J1, J2

BOTH = Subscription(ticks=True, discards=True)


def test_nothing_is_kept_without_a_subscription(case: Case) -> None:
    case.given(case.seed().pending(J1))
    case.body.run(take_notices(case.keys, Subscription(), limit=0))
    case.body.run(cancel(case.keys, J1))
    case.assert_state(case.seed().tombstone(J1))


def test_each_discard_is_taken_once_and_in_order(case: Case) -> None:
    case.given(case.seed().pending(J1, payload=b"one").pending(J2, payload=b"t\0o"))
    case.body.run(take_notices(case.keys, BOTH, limit=0))
    case.body.run(cancel(case.keys, J1, reason="x" * 4096))
    case.body.run(cancel(case.keys, J2, reason="a\0b"))
    taken = [case.body.run(take_notices(case.keys, BOTH, limit=limit)) for limit in (0, 1, 1, 1)]
    assert [(notices.discards, notices.more) for notices in taken] == [
        ((), True),
        ((DiscardNotice(J1, DiscardReason.CANCELLED, "x" * 4096, b"one"),), True),
        ((DiscardNotice(J2, DiscardReason.CANCELLED, "a", b"t\0o"),), False),
        ((), False),
    ]


def test_full_list_drops_the_oldest_discard(case: Case) -> None:
    key = case.keys.base + b"notices:discards"
    case.given(case.seed().pending(J1, payload=b"p").list_items(key, b"oldest", *[b"x"] * 99_999))
    case.body.run(take_notices(case.keys, BOTH, limit=0))
    case.body.run(cancel(case.keys, J1))
    assert case.body.dump()[key].value == (*[b"x"] * 99_999, f"{J1}\0cancelled\0\0p".encode())


def test_corrupt_list_does_not_keep_a_job_from_being_cancelled(case: Case) -> None:
    seed = case.seed().string(case.keys.base + b"subscribed:discards", b"1")
    seed.string(case.keys.base + b"notices:discards", b"foreign")
    case.given(seed.copy().pending(J1))
    case.body.run(cancel(case.keys, J1))
    case.assert_state(seed.tombstone(J1))


def test_only_jobs_that_are_still_held_are_returned(case: Case) -> None:
    case.given(case.seed().schedule("s", due=1))
    case.body.run(take_notices(case.keys, Subscription(ticks=True), limit=0))
    for job_id in (J1, J2):
        case.body.run(run_schedule(case.keys, "s", job_id))
    assert case.keys.pending not in case.body.dump()
    case.body.run(cancel(case.keys, J1))
    assert case.body.run(take_notices(case.keys, BOTH, limit=9)) == Notices((J2,), (), more=False)
