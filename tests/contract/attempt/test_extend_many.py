"""extend_many: protocol 4.12 (many), rule 4 of docs/wire.md."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.records import NotExtended, Token
from echomq.protocol.transitions.attempt import extend_many
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, J4, J5, J6
from tests.support.state import HOUR, make_job_id


def test_exactly_the_stale_the_missing_and_the_unleased_are_returned(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).active(J2, 2, expires=1).pending(J4, 1).active(J5, 3, expires=-1)
    seed.scheduled(J6, 1, due=1)
    case.given(seed)
    held = [(J1, Token(1)), (J2, Token(1)), (J3, Token(1)), (J4, Token(1)), (J5, Token(3)), (J6, Token(1))]
    after = seed.copy().active(J1, expires=4).active(J5, expires=4)
    case.assert_step(extend_many(case.keys, held, lease_ms=4 * HOUR), NotExtended((J2, J3, J4, J6)), after)


def test_w05_extension_does_not_revive_what_is_not_leased(case: Case) -> None:
    case.given(case.seed().pending(J1, 1).scheduled(J2, 1, due=1).dead(J3, 1))
    held = [(J1, Token(1)), (J2, Token(1)), (J3, Token(1))]
    case.assert_no_change(extend_many(case.keys, held, lease_ms=HOUR), NotExtended((J1, J2, J3)))


def test_published_arguments_and_replies(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1))
    call = extend_many(case.keys, [(J1, Token(1))], lease_ms=HOUR)
    case.assert_reply(with_args(call, case.keys.base, 2 * HOUR, J1, 1, J2, 2), [J2])
    case.assert_reply(with_args(call, case.keys.base, 2 * HOUR, J1, 1, J2, 1), [])
    case.assert_state(case.seed().active(J1, 1, expires=2).active(J2, 1, expires=2))


def test_no_other_lease_is_touched_whatever_its_id(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1)
    for odd in (b"", b"\0", b"-"):
        seed.member(case.keys.active, odd, 2)
    case.given(seed)
    call = extend_many(case.keys, [(J2, Token(1)), (J2, Token(1)), (J3, Token(1))], lease_ms=3 * HOUR)
    case.assert_step(call, NotExtended((J3,)), seed.copy().member(case.keys.active, J2, 3))


def test_a_broken_row_is_not_extended_and_the_others_are(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).corrupt_row(J1).active(J2, 1, expires=1)
    case.given(seed)
    call = extend_many(case.keys, [(J1, Token(1)), (J2, Token(1))], lease_ms=3 * HOUR)
    case.assert_step(call, NotExtended((J1,)), seed.copy().member(case.keys.active, J2, 3))


def test_w44_a_thousand_and_not_one_more(case: Case) -> None:
    seed, after = case.seed(), case.seed()
    jobs = [make_job_id(n) for n in range(1, 1001)]
    for job in jobs:
        seed.active(job, 1, expires=1)
        after.active(job, 1, expires=2)
    case.given(seed)
    held = [(job, Token(1)) for job in jobs]
    case.assert_step(extend_many(case.keys, held, lease_ms=2 * HOUR), NotExtended(()), after)
    with pytest.raises(ValidationError):
        extend_many(case.keys, [*held, (make_job_id(1001), Token(1))], lease_ms=HOUR)
