import pytest

from echomq import Backoff
from echomq.protocol.records import Completion, Token
from echomq.worker import WorkerOptions
from echomq.worker.outcome import (
    AckAction,
    Cancelled,
    DropAction,
    Outcome,
    Raised,
    ReleaseAction,
    RetryAction,
    Returned,
    resolve_action,
)
from tests.support.fakes import FixedRandom
from tests.unit.worker.helpers import make_active_job, make_job_id

OPTIONS = WorkerOptions(max_attempts=4, result_ttl=60, backoff=Backoff(jitter=0.0))


@pytest.mark.parametrize(
    ("outcome", "token", "is_cancelled", "expected"),
    [
        (Returned(b"r"), 1, False, Completion(make_job_id(), Token(1), b"r", 60_000)),
        (Returned(None), 7, False, Completion(make_job_id(), Token(7), None, 60_000)),
        (Returned(b"r"), 2, True, Completion(make_job_id(), Token(2), b"r", 60_000)),
        (Raised("boom"), 1, False, RetryAction(1_000, 4, "boom")),
        (Raised("boom"), 3, False, RetryAction(4_000, 4, "boom")),
        (Raised("boom"), 99, False, RetryAction(900_000, 4, "boom")),
        (Raised("boom"), 3, True, ReleaseAction()),
        (Cancelled(), 3, True, ReleaseAction()),
    ],
)
def test_each_outcome_has_its_call(outcome: Outcome, token: int, is_cancelled: bool, expected: AckAction) -> None:
    attempt = make_active_job(token=token, deadline_ms=100)
    attempt.cancelled_by_worker = is_cancelled
    assert resolve_action(attempt, outcome, OPTIONS, FixedRandom(0.5), now_ms=99) == expected


@pytest.mark.parametrize("outcome", [Returned(b"r"), Raised("boom"), Cancelled()])
def test_a_lost_lease_overrules_every_outcome(outcome: Outcome) -> None:
    attempt = make_active_job(deadline_ms=100)
    attempt.lost_reason = "somebody else has it"
    assert resolve_action(attempt, outcome, OPTIONS, FixedRandom(0.5), now_ms=99) == DropAction("somebody else has it")


@pytest.mark.parametrize("outcome", [Returned(b"r"), Raised("boom"), Cancelled()])
def test_a_lease_that_ran_out_unnoticed_overrules_every_outcome(outcome: Outcome) -> None:
    assert isinstance(
        resolve_action(make_active_job(deadline_ms=100), outcome, OPTIONS, FixedRandom(0.5), now_ms=100), DropAction
    )
