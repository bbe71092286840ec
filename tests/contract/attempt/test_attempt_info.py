"""Attempt info: the checkpoint, cancellation request and counters left by earlier attempts."""

import pytest
from msgspec.structs import replace

from echomq.protocol import Corrupt, Gone
from echomq.protocol.attempt.calls import get_attempt_info
from echomq.protocol.attempt.records import AttemptInfo
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5
from tests.support.state import make_job_id


def test_returns_jobs_in_request_order(case: Case) -> None:
    seed = (
        case.seed()
        .active(J1, 4, expires=1, unspent=2, checkpoint=b"\x00\xff")
        .active(J2, 2, expires=1, cancel="é".encode())
    )
    seed.pending(J3).corrupt_row(J4).fields(case.keys.job(J5), checkpoint=b"partial row")
    case.given(seed)
    expected = (
        AttemptInfo(J1, 2, b"\x00\xff"),
        AttemptInfo(J2, 0, cancel_reason="é"),
        AttemptInfo(J3, 0),
        Corrupt(J4),
        Gone(J5),
    )
    case.assert_no_change(get_attempt_info(case.keys, [J1, J2, J3, J4, J5]), expected)
    case.assert_no_change(get_attempt_info(case.keys, [J2, J2]), (expected[1], expected[1]))


def test_empty_values_differ_from_missing_ones(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1, checkpoint=b"", cancel=b""))
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 0, b"", ""),))
    case.assert_reply(get_attempt_info(case.keys, [J1]), [[b"0", b"", b"", b"0", b"0", b"0", b"0", None]])


def test_reports_claims_that_never_started(case: Case) -> None:
    case.given(case.seed().active(J1, 5, expires=1, unspent=3, unstarted_claims=2))
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 3, unstarted_claims=2),))


def test_reports_attempt_limit_of_the_job(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1, max_attempts=7))
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 0, max_attempts=7),))


def test_reports_last_reported_start(case: Case) -> None:
    case.given(case.seed().active(J1, 5, expires=1, started=2))
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 0, started_token=2),))


@pytest.mark.parametrize("count", [b"many", b"", b"01", b"9" * 16])
def test_invalid_counters_read_as_zero(case: Case, count: bytes) -> None:
    case.given(case.seed().active(J1, 2, expires=1, unspent=count, started=count, unstarted_claims=count))
    case.assert_reply(get_attempt_info(case.keys, [J1]), [[b"0", None, None, b"0", b"0", b"0", b"0", None]])


@pytest.mark.parametrize(
    ("unknown", "expected"),
    [
        (b"4 unknown 3", 3),
        (b"4 unknown 3 missing_key key 1a", 3),
        (b"3 unknown 3", 0),  # Another attempt ran in between.
        (b"5 unknown 3", 0),
        (b"4 unknown 0", 0),
        (b"4 unknown -3", 0),
        (b"4 unknown 03", 0),
        (b"3", 0),
        (b"4 sleep 3", 0),
        (b"4 unknown ", 0),
        (b"4 unknown 3 4", 0),
        (b"4 unknown " + b"9" * 16, 0),
        (b"", 0),
    ],
)
def test_unknown_task_count_applies_only_to_next_attempt(case: Case, unknown: bytes, expected: int) -> None:
    case.given(case.seed().active(J1, 5, expires=1, wait=unknown))
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 0, unknown_deferrals=expected),))


def test_reply_is_truncated_after_4_mib(case: Case) -> None:
    jobs = [make_job_id(number) for number in range(1, 81)]
    seed = case.seed()
    for job in jobs:
        seed.active(job, 2, expires=1, checkpoint=b"x" * 65536)
    case.given(seed)
    assert len(case.body.run(get_attempt_info(case.keys, jobs))) == 65
    assert len(case.body.run(get_attempt_info(case.keys, jobs[65:]))) == 15


def test_server_rejects_more_than_1000_ids(case: Case) -> None:
    call = get_attempt_info(case.keys, [J1])
    assert len(case.body.run(get_attempt_info(case.keys, [J1] * 1000))) == 1000
    case.assert_error_code(replace(call, args=(J1,) * 1001), "ERR")
