"""revisit: docs/wire.md, reading."""

import pytest
from msgspec.structs import replace

from echomq.protocol.records import AttemptInfo, Corrupt, Gone
from echomq.protocol.transitions.attempt import get_attempt_info
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5
from tests.support.state import make_job_id


def test_each_is_told_in_order_and_nothing_changes(case: Case) -> None:
    seed = (
        case.seed()
        .active(J1, 4, expires=1, unspent=2, checkpoint=b"\x00\xff")
        .active(J2, 2, expires=1, cancel="é".encode())
    )
    seed.pending(J3).corrupt_row(J4).fields(case.keys.job(J5), checkpoint=b"of a skeleton")
    case.given(seed)
    said = (
        AttemptInfo(J1, 2, b"\x00\xff"),
        AttemptInfo(J2, 0, cancel_reason="é"),
        AttemptInfo(J3, 0),
        Corrupt(J4),
        Gone(J5),
    )
    case.assert_no_change(get_attempt_info(case.keys, [J1, J2, J3, J4, J5]), said)
    case.assert_no_change(get_attempt_info(case.keys, [J2, J2]), (said[1], said[1]))


def test_what_is_empty_is_there(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1, checkpoint=b"", cancel=b""))
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 0, b"", ""),))
    case.assert_reply(get_attempt_info(case.keys, [J1]), [[b"0", b"", b"", b"0", b"0", b"0"]])


def test_claims_that_began_nothing_are_told(case: Case) -> None:
    case.given(case.seed().active(J1, 5, expires=1, unspent=3, unbegun=2))
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 3, not_started=2),))


def test_a_lapse_that_left_the_last_attempt_is_told(case: Case) -> None:
    case.given(case.seed().active(J1, 5, expires=1, lapsed=2))
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 0, expired_attempt=2),))


@pytest.mark.parametrize("count", [b"many", b"", b"01", b"9" * 16])
def test_a_count_that_is_none_is_zero(case: Case, count: bytes) -> None:
    case.given(case.seed().active(J1, 2, expires=1, unspent=count, lapsed=count, unbegun=count))
    case.assert_reply(get_attempt_info(case.keys, [J1]), [[b"0", None, None, b"0", b"0", b"0"]])


@pytest.mark.parametrize(
    ("unknown", "told"),
    [
        (b"3 4", 3),
        (b"3 3", 0),  # somebody else had the job since
        (b"3 5", 0),
        (b"0 4", 0),
        (b"-3 4", 0),
        (b"03 4", 0),
        (b"3", 0),
        (b" 4", 0),
        (b"3 4 4", 0),
        (b"9" * 16 + b" 4", 0),
        (b"", 0),
    ],
)
def test_meetings_with_who_did_not_know_its_task_are_told_to_the_next_attempt_alone(
    case: Case, unknown: bytes, told: int
) -> None:
    case.given(case.seed().active(J1, 5, expires=1, unknown=unknown))
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 0, unknown_deferrals=told),))


def test_a_reply_ends_behind_four_mebibytes(case: Case) -> None:
    jobs = [make_job_id(number) for number in range(1, 81)]
    seed = case.seed()
    for job in jobs:
        seed.active(job, 2, expires=1, checkpoint=b"x" * 65536)
    case.given(seed)
    assert len(case.body.run(get_attempt_info(case.keys, jobs))) == 65
    assert len(case.body.run(get_attempt_info(case.keys, jobs[65:]))) == 15


@pytest.mark.parametrize("body", ["lua"], indirect=True)  # nobody else can send the model a batch
def test_a_batch_has_at_most_a_thousand_ids(case: Case) -> None:
    call = get_attempt_info(case.keys, [J1])
    assert len(case.body.run(get_attempt_info(case.keys, [J1] * 1000))) == 1000
    case.assert_error_code(replace(call, args=(J1,) * 1001), "ERR")
