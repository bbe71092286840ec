"""Fairness and turn handling of the weighted round-robin rotation."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.module.policy.fake_lanes import FakeLane, FakeQueue
from tests.module.policy.rotation_oracle import LaneName, PartialTurn, ReadBudget, Rotation, flat_position, rotate

A, B, C = b"a", b"b", b"c"
SIZES = pytest.mark.parametrize("size", [1, 7, 100])


def jain(counts: list[int]) -> float:
    """Return Jain's fairness index: 1 for equal counts, 1/n if one lane gets everything."""
    total = sum(counts)
    return total * total / (len(counts) * sum(count * count for count in counts)) if total else 1.0


def letters(names: list[LaneName]) -> str:
    return "".join("-" if name is None else name.decode() for name in names)


# --- fairness ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("first", [A, B, C])
@SIZES
def test_small_lane_is_served_within_one_round(size: int, first: bytes) -> None:
    backlog = {A: 100_000, B: 100, C: 1}
    order = [first, *(name for name in backlog if name != first)]
    queue = FakeQueue({name: FakeLane(backlog[name]) for name in order})
    assert queue.take_all(size, 300).index(C) < 3


@SIZES
def test_late_lane_is_served_within_one_round(size: int) -> None:
    queue = FakeQueue({A: FakeLane(100_000), B: FakeLane(100), C: FakeLane(0)}, ring=[A, B])
    queue.take(size)
    queue.lanes[C].waiting = 1
    before = len(queue.starts)
    queue.rotation = Rotation((*queue.rotation.ring, C), None, queue.rotation.partial_turn)
    queue.take_all(size, before + 10)
    assert queue.starts.index(C) - before < 3


@SIZES
def test_weight_ratio_holds_within_two_percent(size: int) -> None:
    queue = FakeQueue({A: FakeLane(10_000, weight=3), B: FakeLane(10_000)})
    starts = queue.take_all(size, 4_000)
    assert len(starts) == 4_000
    assert abs(starts.count(A) / starts.count(B) - 3) <= 0.06
    for at in range(len(starts) - 4):
        assert B in starts[at : at + 4], f"the light lane was skipped for a round from start {at} on"


@SIZES
def test_flat_set_is_served_like_a_lane(size: int) -> None:
    queue = FakeQueue({A: FakeLane(5_000), B: FakeLane(5_000), None: FakeLane(5_000)})
    starts = queue.take_all(size, 3_000)
    assert {name: starts.count(name) for name in (A, B, None)} == {A: 1_000, B: 1_000, None: 1_000}
    assert letters(starts[:9]) == "ab-" * 3


@SIZES
def test_fifty_lanes_are_fair_in_every_window(size: int) -> None:
    lanes: dict[LaneName, FakeLane] = {b"%02d" % at: FakeLane(200 + (at * at * 37) % 20_000) for at in range(50)}
    queue = FakeQueue(lanes)
    starts = queue.take_all(size, 5_000)
    assert len(starts) == 5_000
    counts = {name: starts[:500].count(name) for name in lanes}
    for at in range(500, len(starts)):
        assert jain(list(counts.values())) >= 0.99, f"unfair in the 500 starts before {at}"
        counts[starts[at]] += 1
        counts[starts[at - 500]] -= 1


# --- turns ------------------------------------------------------------------------------------------------------------


def test_rotation_continues_over_several_rounds() -> None:
    queue = FakeQueue({A: FakeLane(9), B: FakeLane(1), None: FakeLane(2)})
    assert letters(queue.take(20)) == "ab-a-aaaaaaa"
    assert queue.rotation == Rotation((), None, None)
    assert queue.take(20) == []


def test_partial_turn_resumes() -> None:
    queue = FakeQueue({A: FakeLane(9, weight=4), B: FakeLane(9), None: FakeLane(9)})
    assert letters(queue.take(3)) == "aaa"
    assert queue.rotation == Rotation((A, B), 2, PartialTurn(A, 1))
    assert letters(queue.take(2)) == "ab"
    assert queue.rotation == Rotation((A, B), 0, None)
    assert letters(queue.take(6)) == "-aaaab"


def test_partial_turn_from_later_round_resumes() -> None:
    queue = FakeQueue({A: FakeLane(9, weight=2), B: FakeLane(9)})
    assert letters(queue.take(4)) == "aaba"
    assert queue.rotation == Rotation((A, B), None, PartialTurn(A, 1))
    assert letters(queue.take(3)) == "aba"


def test_partial_turn_is_discarded_unless_lane_is_first() -> None:
    queue = FakeQueue({A: FakeLane(9, weight=4), B: FakeLane(9)})
    queue.rotation = Rotation((B, A), None, PartialTurn(A, 1))
    assert letters(queue.take(6)) == "baaaab"
    assert queue.rotation.partial_turn is None


def test_lane_leaves_ring_at_its_limit() -> None:
    queue = FakeQueue({A: FakeLane(9, limit=2), B: FakeLane(4)})
    assert letters(queue.take(20)) == "ababbb"
    assert queue.rotation.ring == ()


def test_unserviceable_lane_is_dropped() -> None:
    queue = FakeQueue({A: FakeLane(0), B: FakeLane(3), None: FakeLane(3)})
    assert letters(queue.take(1)) == "b"
    assert queue.rotation == Rotation((B,), 0, None)


def test_duplicate_ring_entry_is_dropped_when_reached() -> None:
    queue = FakeQueue({A: FakeLane(3), B: FakeLane(3)}, ring=[A, A, B, A])
    assert letters(queue.take(1)) == "a"
    assert list(queue.rotation.ring) == [A, B, A, A], "the duplicates have not been reached yet"
    assert letters(queue.take(4)) == "abab"
    assert list(queue.rotation.ring) == [B]


def test_corrupt_lane_moves_to_tail_once() -> None:
    queue = FakeQueue({A: FakeLane(9, is_corrupt=True), B: FakeLane(9), C: FakeLane(9)})
    assert letters(queue.take(5)) == "bcbcb"
    assert queue.rotation.ring == (A, C, B)
    alone = FakeQueue({A: FakeLane(9, is_corrupt=True)})
    assert alone.take(5) == []
    assert alone.rotation.ring == (A,)


def test_scan_window_is_capacity_plus_margin() -> None:
    stale = [b"s%03d" % at for at in range(150)]
    lanes: dict[LaneName, FakeLane] = {name: FakeLane(0) for name in stale}
    queue = FakeQueue({**lanes, A: FakeLane(2), None: FakeLane(1)}, ring=[*stale, A])
    assert queue.take(1) == []
    assert queue.rotation == Rotation((*stale[101:], A), 50, None)
    assert letters(queue.take(1)) == "a"
    assert queue.rotation == Rotation((A,), 0, None)


def test_partial_window_serves_each_lane_once() -> None:
    queue = FakeQueue({b"%03d" % at: FakeLane(9) for at in range(300)})
    assert len(queue.take(100)) == 100
    assert queue.rotation.ring[0] == b"100"
    assert len(set(queue.starts)) == 100


def test_rotation_stops_when_read_budget_is_exhausted() -> None:
    queue = FakeQueue({A: FakeLane(9, weight=9), B: FakeLane(9)})
    result = rotate(queue.rotation, lambda name: queue.lanes[name], capacity=9, budget=ReadBudget(4))
    assert letters(queue.starts) == "aaaa"
    assert result.rotation == Rotation((A, B), None, PartialTurn(A, 5))


@pytest.mark.parametrize(("flat", "position"), [(None, 4), (0, 0), (3, 3), (4, 4), (9, 4), (-1, 4)])
def test_flat_position_is_clamped_to_ring(flat: int | None, position: int) -> None:
    assert flat_position(flat, 4) == position


LANES = st.lists(
    st.builds(FakeLane, st.integers(0, 30), st.integers(1, 4), st.none() | st.integers(0, 20)), min_size=1, max_size=6
)


@given(LANES, st.lists(st.integers(1, 12), min_size=1, max_size=30), st.booleans())
def test_serving_order_is_independent_of_batch_size(lanes: list[FakeLane], sizes: list[int], has_flat: bool) -> None:
    def queue() -> FakeQueue:
        named: dict[LaneName, FakeLane] = {
            bytes([97 + at]): FakeLane(lane.waiting, lane.weight, lane.limit) for at, lane in enumerate(lanes)
        }
        return FakeQueue({**named, None: FakeLane(7)} if has_flat else named)

    many, one = queue(), queue()
    for size in sizes:
        many.take(size)
    assert many.starts == one.take(sum(sizes))
    assert many.rotation == one.rotation
