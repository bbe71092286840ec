"""Sets of markers and named rate limits."""

from echomq.protocol.limits.records import RateLimit
from echomq.protocol.shared.calls import add_markers, get_markers, reserve_token
from tests.support.case import Case

HOUR = 3_600_000


def test_keeps_only_the_newest_markers(case: Case) -> None:
    assert [case.body.run(add_markers(None, "seen", batch, keep=3)) for batch in (["a", "b"], ["b", "c", "d"])] == [
        2,
        2,
    ]
    assert case.body.run(get_markers(None, "seen", ["a", "b", "c", "d", "e"])).keys() == {"b", "c", "d"}
    assert case.body.run(get_markers("shop", "seen", ["b"])) == {}


def test_token_is_only_taken_if_it_is_due_in_time(case: Case) -> None:
    def reserve(max_wait_ms: int) -> int:
        return round(case.body.run(reserve_token(None, "api", RateLimit(1, HOUR), max_wait_ms=max_wait_ms)) / HOUR)

    assert [reserve(0), reserve(0), reserve(HOUR), reserve(HOUR), reserve(9 * HOUR), reserve(0)] == [0, 1, 1, 2, 2, 3]
