"""`extend`: renew one lease."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Gone, Stale
from echomq.protocol.attempt.calls import extend
from echomq.protocol.attempt.records import Extended
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.records import Token
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2
from tests.support.state import HOUR


def test_moves_lease_deadline(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1)
    case.given(seed)
    case.assert_step(extend(case.keys, J1, Token(2), lease_ms=3 * HOUR), Extended(J1), seed.active(J1, expires=3))


def test_succeeds_on_expired_lease_before_reap(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-2)
    case.given(seed)
    case.assert_step(extend(case.keys, J1, Token(1), lease_ms=HOUR), Extended(J1), seed.active(J1, expires=1))


def test_inactive_job_is_not_extended(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1).scheduled(J2, 1, due=1))
    case.body.run(reap(case.keys))
    case.assert_no_change(extend(case.keys, J1, Token(1), lease_ms=HOUR), Stale(J1))
    case.assert_no_change(extend(case.keys, J2, Token(1), lease_ms=HOUR), Stale(J2))


def test_wrong_token_is_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_no_change(extend(case.keys, J1, Token(1), lease_ms=HOUR), Stale(J1))


def test_missing_or_partial_row_is_gone(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J2), lock=b"1"))
    case.assert_no_change(extend(case.keys, J1, Token(1), lease_ms=HOUR), Gone(J1))
    case.assert_no_change(extend(case.keys, J2, Token(1), lease_ms=HOUR), Gone(J2))


def test_base_protocol_form(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).pending(J2, 0))
    case.assert_reply(with_args(extend(case.keys, J1, Token(1), lease_ms=HOUR), J1, 1, HOUR), 1)
    case.assert_error_code(with_args(extend(case.keys, J1, Token(1), lease_ms=HOUR), J1, b"01", HOUR), "EMQSTALE")
    case.assert_error_code(with_args(extend(case.keys, J2, Token(1), lease_ms=HOUR), J2, 0, HOUR), "EMQSTALE")
    case.body.flush()
    case.assert_reply(extend(case.keys, J1, Token(1), lease_ms=HOUR), -1)


def test_rejects_zero_lease(case: Case) -> None:
    with pytest.raises(ValidationError):
        extend(case.keys, J1, Token(1), lease_ms=0)


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(extend(case.keys, J1, Token(1), lease_ms=HOUR), match=str(J1))
