"""Tests for the throttling of repeated log messages."""

from logging import DEBUG, WARNING

from echomq._utils.log_throttle import LogThrottle


def test_logs_at_powers_of_two_then_every_64th_occurrence() -> None:
    throttle = LogThrottle()
    assert [n for n in range(1, 300) if throttle.should_log()] == [1, 2, 4, 8, 16, 32, 64, 128, 192, 256]


def test_different_error_is_logged_immediately() -> None:
    throttle = LogThrottle()
    assert [throttle.level(ValueError(message)) for message in "aaabbb"] == [WARNING, WARNING, DEBUG] * 2


def test_reset_starts_over() -> None:
    throttle = LogThrottle()
    for _ in range(2):
        assert [throttle.should_log() for _ in range(5)] == [True, True, False, True, False]
        throttle.reset()


def test_intervals_can_be_measured_in_time() -> None:
    throttle = LogThrottle(initial=10, maximum=30)
    assert [now for now in range(0, 100, 5) if throttle.should_log(now=now)] == [0, 10, 30, 60, 90]
    assert throttle.should_log(now=20), "a clock that is set back must not silence the log"
