"""`take` ends with the job that brings its payloads to 4 MiB."""

import pytest

from echomq.protocol.sizes import MAX_BATCH_BYTES
from tests.contract.claim.helpers import run_take, take_jobs, taken_ids
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5
from tests.support.state import make_job_id

HALF = b"x" * (MAX_BATCH_BYTES // 2)


@pytest.mark.parametrize("lanes", ["---", "aaa", "abc", "ab-"])
def test_claim_ends_at_the_limit_and_reports_more(case: Case, lanes: str) -> None:
    seed = case.seed()
    for job, lane in zip((J1, J2, J3), lanes, strict=True):
        seed.pending(job, payload=HALF, **({} if lane == "-" else {"group": lane.encode()}))
    case.given(seed)
    claims = [run_take(case, 100) for _ in range(2)]
    assert [(taken_ids(claim), claim.more) for claim in claims] == [([J1, J2], True), ([J3], False)]


def test_claim_continues_just_below_the_limit(case: Case) -> None:
    case.given(case.seed().pending(J1, payload=HALF).pending(J2, payload=HALF[1:]).pending(J3).pending(J4))
    assert take_jobs(case, 100) == [J1, J2, J3]


@pytest.mark.parametrize("attempts", [0, 1])
def test_job_above_the_limit_is_claimed_alone_by_priority(case: Case, attempts: int) -> None:
    huge = b"x" * (MAX_BATCH_BYTES + 1)
    seed = case.seed().pending(J1).pending(J2, attempts, payload=huge, priority=1)
    case.given(seed.pending(J3, attempts, payload=huge, priority=2))
    assert [take_jobs(case, 100) for _ in range(3)] == [[J3], [J2], [J1]]


def test_retries_alternate_with_fresh_jobs_across_claims(case: Case) -> None:
    case.given(
        case.seed().pending(J1, 1, payload=HALF).pending(J2, 1).pending(J3, 1).pending(J4, payload=HALF).pending(J5)
    )
    assert [take_jobs(case, 100) for _ in range(2)] == [[J1, J4], [J2, J5, J3]]


def test_unused_wakeups_are_forwarded(case: Case) -> None:
    seed = case.seed()
    for number in range(3):
        seed.pending(make_job_id(number + 1), payload=HALF)
    case.given(seed)
    run_take(case, 100, wakeups=b"3")
    assert case.keys.wake in case.body.dump()
