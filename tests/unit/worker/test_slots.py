"""Free slots are dealt out by weight among the queues that have work, and nobody else's use of them is lost."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq.errors import InvalidNameError, InvalidOptionError
from echomq.worker.slots import SlotPool, check_weights

THREE = {"critical": 6, "default": 3, "low": 1}


def hungry(slots: SlotPool, *queues: str) -> None:
    for queue in queues:
        slots.fetch_finished(queue, is_backlogged=True)


def run_one_by_one(slots: SlotPool, queues: list[str], starts: int) -> Counter[str]:
    """Start jobs one at a time, of whichever hungry queue may, each asking in turn from the last one on."""
    started: Counter[str] = Counter()
    for _ in range(starts):
        queue = next(queue for queue in reversed(queues) if slots.fetch_limit(queue))
        assert slots.acquire(queue)
        slots.release()
        started[queue] += 1
    return started


def test_one_queue_has_all_slots() -> None:
    slots = SlotPool({"mail": 1}, concurrency=100)
    assert slots.fetch_limit("mail") == 100
    hungry(slots, "mail")
    assert slots.fetch_limit("mail") == 100


def test_free_slots_are_dealt_by_weight() -> None:
    slots = SlotPool(THREE, concurrency=100)
    hungry(slots, *THREE)
    assert {queue: slots.fetch_limit(queue) for queue in THREE} == {"critical": 60, "default": 30, "low": 10}


def test_one_slot_goes_round_by_weight() -> None:
    slots = SlotPool(THREE, concurrency=1)
    hungry(slots, *THREE)
    assert run_one_by_one(slots, list(THREE), 1_000) == {"critical": 600, "default": 300, "low": 100}


def test_what_one_does_not_want_the_others_have() -> None:
    slots = SlotPool(THREE, concurrency=90)
    hungry(slots, "critical", "default")
    assert (slots.fetch_limit("critical"), slots.fetch_limit("default")) == (60, 30)
    slots.fetch_finished("critical", is_backlogged=False)
    assert slots.fetch_limit("default") == 90


def test_what_is_promised_to_one_ask_is_not_promised_to_another() -> None:
    slots = SlotPool({"a": 1, "b": 1}, concurrency=10)
    slots.reserve("a", 10)
    hungry(slots, "b")
    assert slots.fetch_limit("b") == 0
    slots.fetch_finished("a", is_backlogged=False)
    assert slots.fetch_limit("b") == 10


def test_a_queue_that_rested_has_no_claim_on_what_it_did_not_want() -> None:
    slots = SlotPool({"a": 1, "b": 1}, concurrency=1)
    hungry(slots, "a")
    run_one_by_one(slots, ["a"], 1_000)
    hungry(slots, "b")
    started = run_one_by_one(slots, ["a", "b"], 100)
    assert 49 <= started["b"] <= 51


def test_a_queue_at_rest_may_ask_for_one_job_without_a_slot() -> None:
    slots = SlotPool({"busy": 1, "calm": 1}, concurrency=2)
    hungry(slots, "busy")
    assert slots.acquire("busy")
    assert slots.acquire("busy")
    assert slots.fetch_limit("busy") == 0
    assert slots.fetch_limit("calm") == 1
    assert not slots.acquire("calm"), "it has a job, and waits for a slot"
    assert slots.fetch_limit("calm") == 0, "one only"
    assert slots.next_waiting() is None
    slots.release()
    assert slots.next_waiting() == "calm"
    assert slots.running == 2
    assert slots.next_waiting() is None


def test_a_waiting_job_that_is_handed_back_lets_the_queue_ask_again() -> None:
    slots = SlotPool({"busy": 1, "calm": 1}, concurrency=1)
    assert slots.acquire("busy")
    assert not slots.acquire("calm")
    slots.discard_waiting("calm")
    assert slots.fetch_limit("calm") == 1
    slots.release()
    assert slots.next_waiting() is None


def test_what_comes_unasked_takes_no_slot_that_is_promised() -> None:
    slots = SlotPool({"a": 1, "b": 1, "c": 1}, concurrency=3)
    slots.reserve("a", 3)
    assert not slots.acquire("b"), "the server kept its ask, to which nothing was promised"
    assert not slots.acquire("c")
    assert slots.next_waiting() is None
    assert [slots.acquire("a") for _ in range(2)] == [True, True]
    slots.fetch_finished("a", is_backlogged=False)
    assert slots.next_waiting() == "b", "the promise is over"
    assert slots.next_waiting() is None
    slots.release()
    assert slots.next_waiting() == "c"
    assert slots.running == 3


def test_no_more_is_promised_than_there_is() -> None:
    slots = SlotPool({"busy": 1, "calm": 1}, concurrency=1)
    assert slots.acquire("busy")
    slots.reserve("calm", slots.fetch_limit("calm"))
    assert not slots.acquire("calm")
    slots.fetch_finished("calm", is_backlogged=False)
    assert slots.running == 1


def test_no_job_that_waits_is_forgotten_when_there_are_more_than_one_of_a_queue() -> None:
    slots = SlotPool({"a": 1, "b": 1}, concurrency=1)
    assert slots.acquire("a")
    assert [slots.acquire("b") for _ in range(3)] == [False, False, False]
    slots.discard_waiting("b")
    for _ in range(2):
        slots.release()
        assert slots.next_waiting() == "b"
    slots.release()
    assert slots.next_waiting() is None


def test_in_strict_order_the_first_hungry_queue_has_all() -> None:
    slots = SlotPool(THREE, concurrency=10, strict=True)
    hungry(slots, *THREE)
    assert {queue: slots.fetch_limit(queue) for queue in THREE} == {"critical": 10, "default": 0, "low": 0}
    slots.fetch_finished("critical", is_backlogged=False)
    assert {queue: slots.fetch_limit(queue) for queue in THREE} == {"critical": 10, "default": 10, "low": 0}


@given(
    st.dictionaries(st.sampled_from("abcdefgh"), st.integers(1, 1_000), min_size=1),
    st.integers(1, 10_000),
    st.lists(st.sampled_from("abcdefgh"), max_size=200),
)
def test_all_free_slots_are_dealt_and_none_twice(weights: dict[str, int], concurrency: int, starts: list[str]) -> None:
    slots = SlotPool(weights, concurrency=concurrency)
    hungry(slots, *weights)
    for queue in starts:
        if queue in weights and slots.fetch_limit(queue):
            slots.acquire(queue)
    assert sum(slots.fetch_limit(queue) for queue in weights) == slots.free


@given(st.dictionaries(st.sampled_from("abcd"), st.integers(1, 20), min_size=2), st.integers(1, 7))
def test_no_hungry_queue_waits_longer_than_its_weight_says(weights: dict[str, int], concurrency: int) -> None:
    slots = SlotPool(weights, concurrency=concurrency)
    hungry(slots, *weights)
    slots.running = concurrency - 1
    rounds = 3
    started = run_one_by_one(slots, list(weights), rounds * sum(weights.values()))
    assert all(abs(started[queue] - rounds * weight) <= 1 for queue, weight in weights.items()), started


def test_bad_weights_are_refused() -> None:
    for bad in ({}, {"mail": 0}, {"mail": 1_001}, {f"q{n}": 1 for n in range(65)}):
        with pytest.raises(InvalidOptionError):
            check_weights(bad)
    with pytest.raises(InvalidNameError):
        check_weights({"a b": 1})
