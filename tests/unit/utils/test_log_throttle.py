from echomq._utils.log_throttle import LogThrottle


def test_a_row_of_equal_failures_is_loud_at_powers_of_two_and_at_each_sixty_fourth() -> None:
    repeats = LogThrottle()
    loud = [n for n in range(1, 300) if repeats.should_log("the same")]
    assert loud == [1, 2, 4, 8, 16, 32, 64, 128, 192, 256]


def test_another_kind_of_failure_is_loud_at_once() -> None:
    repeats = LogThrottle()
    assert [repeats.should_log(kind) for kind in ("a", "a", "a", "b", "b", "b")] == [
        True,
        True,
        False,
        True,
        True,
        False,
    ]


def test_after_its_end_a_row_begins_anew() -> None:
    repeats = LogThrottle()
    for _ in range(3):
        repeats.should_log("a")
    assert repeats.reset() == 3
    assert repeats.reset() == 0
    assert repeats.should_log("a")
