"""`extend_many`: renew a batch of leases."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.attempt.calls import extend_many
from echomq.protocol.attempt.records import NotExtended
from echomq.protocol.records import Token
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, J4, J5, J6
from tests.support.state import HOUR, make_job_id


def test_returns_stale_missing_and_inactive_ids(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).active(J2, 2, expires=1).pending(J4, 1).active(J5, 3, expires=-1)
    seed.scheduled(J6, 1, due=1)
    case.given(seed)
    leases = [(J1, Token(1)), (J2, Token(1)), (J3, Token(1)), (J4, Token(1)), (J5, Token(3)), (J6, Token(1))]
    after = seed.copy().active(J1, expires=4).active(J5, expires=4)
    case.assert_step(extend_many(case.keys, leases, lease_ms=4 * HOUR), NotExtended((J2, J3, J4, J6)), after)


def test_inactive_job_is_not_extended(case: Case) -> None:
    case.given(case.seed().pending(J1, 1).scheduled(J2, 1, due=1).dead(J3, 1))
    leases = [(J1, Token(1)), (J2, Token(1)), (J3, Token(1))]
    case.assert_no_change(extend_many(case.keys, leases, lease_ms=HOUR), NotExtended((J1, J2, J3)))


def test_base_protocol_form(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1))
    call = extend_many(case.keys, [(J1, Token(1))], lease_ms=HOUR)
    case.assert_reply(with_args(call, case.keys.base, 2 * HOUR, J1, 1, J2, 2), [J2])
    case.assert_reply(with_args(call, case.keys.base, 2 * HOUR, J1, 1, J2, 1), [])
    case.assert_state(case.seed().active(J1, 1, expires=2).active(J2, 1, expires=2))


def test_leaves_other_leases_unchanged(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1)
    for odd in (b"", b"\0", b"-"):
        seed.member(case.keys.active, odd, 2)
    case.given(seed)
    call = extend_many(case.keys, [(J2, Token(1)), (J2, Token(1)), (J3, Token(1))], lease_ms=3 * HOUR)
    case.assert_step(call, NotExtended((J3,)), seed.copy().member(case.keys.active, J2, 3))


def test_corrupt_row_does_not_affect_others(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).corrupt_row(J1).active(J2, 1, expires=1)
    case.given(seed)
    call = extend_many(case.keys, [(J1, Token(1)), (J2, Token(1))], lease_ms=3 * HOUR)
    case.assert_step(call, NotExtended((J1,)), seed.copy().member(case.keys.active, J2, 3))


def test_batch_is_limited_to_1000(case: Case) -> None:
    seed, after = case.seed(), case.seed()
    jobs = [make_job_id(n) for n in range(1, 1001)]
    for job in jobs:
        seed.active(job, 1, expires=1)
        after.active(job, 1, expires=2)
    case.given(seed)
    leases = [(job, Token(1)) for job in jobs]
    case.assert_step(extend_many(case.keys, leases, lease_ms=2 * HOUR), NotExtended(()), after)
    with pytest.raises(ValidationError):
        extend_many(case.keys, [*leases, (make_job_id(1001), Token(1))], lease_ms=HOUR)
