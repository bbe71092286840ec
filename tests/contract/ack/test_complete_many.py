"""`complete_many`: acknowledge a batch of successful attempts."""

import pytest
from msgspec.structs import replace

from echomq.errors import ValidationError
from echomq.protocol import Completed, Completion, Corrupt, Gone, Stale
from echomq.protocol.ack.calls import complete_many
from echomq.protocol.records import Token
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5, J6, PARENT, RED
from tests.support.state import HOUR, make_job_id


def test_items_are_independent(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).active(J2, 2, expires=1).active(J4, 1, expires=1).corrupt_row(J4)
    seed.pending(J5, 3).scheduled(J6, 1, due=1)
    case.given(seed)
    items = [Completion(J1, Token(1)), Completion(J2, Token(1)), Completion(J3, Token(1)), Completion(J4, Token(1))]
    items += [Completion(J5, Token(3)), Completion(J6, Token(1))]
    verdicts = (Completed(J1), Stale(J2), Gone(J3), Corrupt(J4), Completed(J5), Stale(J6))
    case.assert_step(complete_many(case.keys, items), verdicts, seed.copy().delete_job(J1).delete_job(J5).completed(2))


def test_each_result_has_its_own_ttl(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).active(J2, 2, expires=1).active(J3, 1, expires=1))
    items = [
        Completion(J1, Token(1), result=b"one", result_ttl_ms=HOUR),
        Completion(J2, Token(2), result=b"two", result_ttl_ms=3 * HOUR),
        Completion(J3, Token(1), result=b"three"),
    ]
    after = case.seed().completed(3)
    for job, result, attempts, ttl in ((J1, b"one", 1, 1), (J2, b"two", 2, 3)):
        key = case.keys.job_result(job)
        after.fields(key, result=result, attempts=attempts, completed_at=0)
        after.ttls[key] = ttl
    case.assert_step(complete_many(case.keys, items), (Completed(J1), Completed(J2), Completed(J3)), after)


def test_repeated_id_is_gone(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    items = [Completion(J1, Token(1)), Completion(J1, Token(1))]
    case.assert_step(complete_many(case.keys, items), (Completed(J1), Gone(J1)), case.seed().completed(1))


def test_raw_replies(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).active(J2, 2, expires=1).corrupt_row(J4))
    items = [Completion(J1, Token(1)), Completion(J2, Token(1)), Completion(J3, Token(1)), Completion(J4, Token(1))]
    case.assert_reply(complete_many(case.keys, items), [b"completed", b"stale", b"gone", b"broken"])


def test_deletes_subkeys(case: Case) -> None:
    row = case.keys.job(J1)
    seed = case.seed().active(J1, 1, expires=1).list_items(row + b":logs", b"a").string(row + b":lock", b"1", ttl=1)
    case.given(seed)
    case.assert_step(complete_many(case.keys, [Completion(J1, Token(1))]), (Completed(J1),), case.seed().completed(1))


def test_deletes_subkeys_of_flow_parent(case: Case) -> None:
    row = case.keys.job(J2)
    seed = case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1).remaining_children(J2, 0)
    seed.fields(row + b":processed", x=b"1").fields(row + b":unsuccessful", y=b"1")
    case.given(seed.fields(case.keys.job(J1) + b":failed", x=b"1"))
    call = complete_many(case.keys, [Completion(J1, Token(1)), Completion(J2, Token(1))])
    case.assert_step(call, (Completed(J1), Completed(J2)), case.seed().completed(2))


def test_token_zero_is_stale(case: Case) -> None:
    case.given(case.seed().pending(J1, 0))
    call = complete_many(case.keys, [Completion(J1, Token(1))])
    case.assert_reply(replace(call, args=[b"0" if arg in (1, b"1") else arg for arg in call.args]), [b"stale"])
    case.assert_state(case.seed().pending(J1, 0))


def test_frees_all_lane_slots_of_batch(case: Case) -> None:
    red = RED.encode()
    seed = case.seed().active(J1, 1, expires=1, group=red).active(J2, 1, expires=1, group=red).pending(J3, group=red)
    seed.in_flight(RED, 2).limit(RED, 2)
    case.given(seed)
    after = seed.copy().delete_job(J1).delete_job(J2).in_flight(RED, None).queued_wakeups(1).completed(2)
    items = [Completion(J1, Token(1)), Completion(J2, Token(1))]
    case.assert_step(complete_many(case.keys, items), (Completed(J1), Completed(J2)), after)


def test_children_in_one_batch_release_parent_once(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 2)
    seed.active(J1, 1, expires=1, parent=PARENT).pending(J2, 1, parent=PARENT)
    case.given(seed)
    after = (
        seed.copy()
        .delete_job(J1)
        .delete_job(J2)
        .remaining_children(PARENT, 0)
        .completed(2)
        .pending(PARENT)
        .queued_wakeups(1)
    )
    after.fields(row + b":processed", **{J1: b"r", J2: J2.encode()})
    items = [Completion(J1, Token(1), result=b"r"), Completion(J2, Token(1))]
    case.assert_step(complete_many(case.keys, items), (Completed(J1), Completed(J2)), after)


def test_batch_is_limited_to_1000(case: Case) -> None:
    seed = case.seed()
    jobs = [make_job_id(n) for n in range(1, 1001)]
    for job in jobs:
        seed.active(job, 1, expires=1)
    case.given(seed)
    items = [Completion(job, Token(1)) for job in jobs]
    case.assert_step(
        complete_many(case.keys, items), tuple(Completed(job) for job in jobs), case.seed().completed(1000)
    )
    with pytest.raises(ValidationError):
        complete_many(case.keys, [*items, Completion(make_job_id(1001), Token(1))])
