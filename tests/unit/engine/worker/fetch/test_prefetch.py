"""The prefetch limit, and how slot allocations apply it."""

from collections import Counter

import pytest

from echomq.engine.worker.fetch.prefetch import PrefetchLimit
from echomq.engine.worker.fetch.slots import QueueSlots, SlotPool
from tests.support.fakes import FakeClock


class Measured:
    """A limit for ten slots, on a manual clock."""

    def __init__(self, maximum: int = 500) -> None:
        self.clock = FakeClock(0)
        self.limit = PrefetchLimit(maximum, concurrency=10, clock=self.clock)

    def run(self, *, jobs: int, seconds: float = 1) -> PrefetchLimit:
        self.clock.now_ms += round(seconds * 1000)
        self.limit.finished += jobs
        self.limit.update()
        return self.limit


@pytest.mark.parametrize(("jobs_per_s", "expected"), [(0, 0), (499, 0), (500, 10), (5_000, 100), (100_000, 500)])
def test_limit_follows_throughput(jobs_per_s: int, expected: int) -> None:
    assert Measured().run(jobs=jobs_per_s).available(0) == expected


def test_zero_maximum_disables_prefetching() -> None:
    assert Measured(maximum=0).run(jobs=100_000).available(0) == 0


def test_simultaneous_completions_are_not_mistaken_for_short_jobs() -> None:
    assert Measured().run(jobs=10, seconds=0.001).available(0) == 0


def test_idle_period_resets_limit() -> None:
    measured = Measured()
    measured.run(jobs=5_000)
    assert measured.run(jobs=100, seconds=60).available(0) == 0


def test_refills_when_half_empty() -> None:
    limit = Measured().run(jobs=5_000)
    assert [limit.available(waiting) for waiting in (120, 51, 50, 10)] == [0, 0, 50, 90]


def test_resumes_after_suspension() -> None:
    measured = Measured()
    measured.run(jobs=5_000).suspend()
    assert measured.limit.available(0) == 0
    assert measured.run(jobs=5_000).available(0) == 0
    assert measured.run(jobs=50_000, seconds=10).available(0) == 100


def test_prefetches_only_from_backlog() -> None:
    slots = QueueSlots(SlotPool({"q": 1}, concurrency=10, prefetch=Measured().run(jobs=5_000)), "q")
    assert (slots.free(), slots.is_prefetching()) == (10, False)
    slots.fetch_finished(is_backlogged=True)
    assert (slots.free(), slots.is_prefetching()) == (110, True)
    assert Counter(slots.acquire() for _ in range(50)) == {True: 10, False: 40}
    assert slots.free() == 60


def test_queues_divide_prefetched_jobs_and_start_them_by_weight() -> None:
    pool = SlotPool({"a": 3, "b": 1, "idle": 1}, concurrency=1, prefetch=Measured().run(jobs=5_000))
    QueueSlots(pool, "idle").acquire()
    for name in "ab":
        QueueSlots(pool, name).fetch_finished(is_backlogged=True)
    shares = pool.shares()
    assert shares == {"a": 75, "b": 25}
    assert (QueueSlots(pool, "idle").free(), QueueSlots(pool, "idle").is_prefetching()) == (1, False)
    for name in Counter(shares).elements():
        assert not QueueSlots(pool, name).acquire()
    started = []
    for _ in range(20):
        QueueSlots(pool, "a").release()
        started.append(pool.next_waiting())
    assert Counter(started) == {"a": 15, "b": 5}


def test_queue_does_not_prefetch_beyond_its_cap() -> None:
    pool = SlotPool({"q": 1}, concurrency=10, caps={"q": 2}, prefetch=Measured().run(jobs=5_000))
    slots = QueueSlots(pool, "q")
    slots.fetch_finished(is_backlogged=True)
    assert slots.free() == 2
