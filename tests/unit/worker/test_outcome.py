"""Tests for choosing the acknowledgement of a finished attempt."""

import pytest

from echomq.protocol import Completion, Token
from echomq.tasks.retry import Backoff, RetryPolicy
from echomq.worker.attempt.outcome import (
    AckAction,
    BuryAction,
    DeferAction,
    DropAction,
    ReleaseAction,
    RetryAction,
    RetryDefaults,
    action_for_error,
)
from echomq.worker.attempt.state import Event
from tests.support.fakes import FixedRandom
from tests.unit.worker.helpers import make_active_job, make_job_id

RETRY = RetryAction(1_000, 4, "boom")
ACTIONS = [Completion(make_job_id(), Token(1), b"r", 60_000), RETRY, DeferAction(5), BuryAction("bad"), ReleaseAction()]


@pytest.mark.parametrize("action", ACTIONS)
class TestFinalAction:
    def test_keeps_action_while_lease_is_held(self, action: AckAction) -> None:
        assert make_active_job(deadline_ms=100).final_action(action, now_ms=99) is action

    def test_shutdown_turns_only_retries_into_releases(self, action: AckAction) -> None:
        job = make_active_job(deadline_ms=100)
        job.apply(Event.RELEASE)
        assert job.final_action(action, now_ms=99) == (ReleaseAction() if action is RETRY else action)

    def test_lost_lease_drops_action(self, action: AckAction) -> None:
        job = make_active_job(deadline_ms=100)
        job.lease.lost_reason = "claimed again"
        assert job.final_action(action, now_ms=99) == DropAction("claimed again")

    def test_expired_lease_drops_action(self, action: AckAction) -> None:
        assert isinstance(make_active_job(deadline_ms=100).final_action(action, now_ms=100), DropAction)


@pytest.mark.parametrize(("attempt", "delay_ms"), [(1, 1_000), (3, 4_000), (99, 900_000)])
def test_empty_policy_uses_worker_defaults(attempt: int, delay_ms: int) -> None:
    defaults = RetryDefaults(4, Backoff(jitter=0))
    action = action_for_error(ValueError("boom"), RetryPolicy(), defaults, attempt=attempt, rng=FixedRandom(0.5))
    assert action == RetryAction(delay_ms, 4, "ValueError: boom")
