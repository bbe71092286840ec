"""Job summaries: size-limited job data for listings."""

import pytest
from msgspec.structs import replace

from echomq.protocol import Corrupt, Gone, JobSummary
from echomq.protocol.queries.calls import get_summaries
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, RED
from tests.support.state import make_job_id


def test_returns_jobs_in_request_order(case: Case) -> None:
    seed = case.seed().dead(J1, 3, last_error=b"first\nsecond", payload=b"1234", group=RED.encode())
    seed.pending(J2, payload=b"12345").corrupt_row(J3).fields(case.keys.job(J4), last_error=b"partial row")
    case.given(seed)
    expected = (JobSummary(J1, 3, RED, None, "first", b"1234"), JobSummary(J2, 0), Corrupt(J3), Gone(J4))
    case.assert_no_change(get_summaries(case.keys, [J1, J2, J3, J4], error_bytes=5, payload_bytes=4), expected)


def test_payload_is_omitted_unless_requested(case: Case) -> None:
    case.given(case.seed().pending(J1, payload=b""))
    case.assert_no_change(get_summaries(case.keys, [J1], error_bytes=0, payload_bytes=0), (JobSummary(J1, 0),))
    case.assert_no_change(
        get_summaries(case.keys, [J1], error_bytes=0, payload_bytes=1), (JobSummary(J1, 0, payload=b""),)
    )


def test_includes_died_at(case: Case) -> None:
    case.given(case.seed().dead(J1, 1, died_at=5))
    case.assert_no_change(
        get_summaries(case.keys, [J1], error_bytes=0, payload_bytes=0), (JobSummary(J1, 1, died_at_ms=5),)
    )


@pytest.mark.parametrize("count", [b"many", b"", b"1.5"])
def test_invalid_counter_does_not_affect_other_jobs(case: Case, count: bytes) -> None:
    case.given(case.seed().dead(J1, count, died_at=count).dead(J2, 1))
    case.assert_reply(
        get_summaries(case.keys, [J1, J2], error_bytes=0, payload_bytes=0),
        [[b"0", None, None, None, None], [b"1", None, None, None, None]],
    )


def test_reply_is_truncated_after_reading_4_mib(case: Case) -> None:
    jobs = [make_job_id(number) for number in range(1, 81)]
    seed = case.seed()
    for job in jobs:
        seed.dead(job, last_error=b"x" * 32768, payload=b"x" * 32768)
    case.given(seed)
    assert len(case.body.run(get_summaries(case.keys, jobs, error_bytes=1, payload_bytes=1))) == 65
    assert len(case.body.run(get_summaries(case.keys, jobs[65:], error_bytes=1, payload_bytes=1))) == 15


def test_server_rejects_more_than_1000_ids(case: Case) -> None:
    call = get_summaries(case.keys, [J1], error_bytes=0, payload_bytes=0)
    assert len(case.body.run(call)) == 1
    case.assert_error_code(replace(call, args=(0, 0, *[J1] * 1001)), "ERR")
