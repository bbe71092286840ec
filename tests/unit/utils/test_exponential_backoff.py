"""Rounds in vain: some at once, then ever longer waits."""

from echomq._utils.backoff import ExponentialBackoff
from tests.support.fakes import FixedRandom


def test_the_first_are_followed_at_once_and_then_the_wait_doubles_up_to_its_bound() -> None:
    vain = ExponentialBackoff(FixedRandom(0.0), immediate_retries=2, max_ms=100)
    assert [vain.next_delay_ms() for _ in range(7)] == [0, 0, 20, 40, 80, 100, 100]
    vain.reset()
    assert [vain.next_delay_ms() for _ in range(3)] == [0, 0, 20]
