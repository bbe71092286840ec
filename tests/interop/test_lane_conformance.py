"""The base protocol's conformance scenarios for lanes.

Each has two roles: `producer` enqueues and configures lanes, `consumer` claims and acknowledges. echomq plays both, or
shares the queue with a foreign client in either role.
"""

from collections import Counter

import pytest

from tests.interop.adapters import EchoMQAdapter, ForeignAdapter, LaneClient
from tests.interop.foreign_client import ForeignClient
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, RED
from tests.support.memory_body import MemoryBody
from tests.support.state import HOUR, make_job_id

GREEN = "PRT00000000003"
PAIRS = ("echomq alone", "memory alone", "echomq produces", "echomq consumes")


class SharedQueue:
    """A queue with its producer and consumer."""

    def __init__(self, case: Case, producer: LaneClient, consumer: LaneClient) -> None:
        self.case, self.producer, self.consumer = case, producer, consumer

    def fill(self, group: str, *numbers: int) -> None:
        for number in numbers:
            assert self.producer.put(make_job_id(number), group)

    def run_one(self) -> str | None:
        """Claim one job and complete it; return its group."""
        claimed = self.consumer.claim()
        for job, token, group in claimed:
            assert self.consumer.complete(job, token)
            return group
        return None


@pytest.fixture(params=PAIRS)
def queue(request: pytest.FixtureRequest, echo: Case, foreign: ForeignClient) -> SharedQueue:
    """Each pairing of clients, on an empty queue."""
    ours, theirs = EchoMQAdapter(echo), ForeignAdapter(foreign)
    match request.param:
        case "memory alone":
            ours = EchoMQAdapter(case := Case(MemoryBody(), echo.keys))
            return SharedQueue(case, ours, ours)
        case "echomq alone":
            return SharedQueue(echo, ours, ours)
        case "echomq produces":
            return SharedQueue(echo, ours, theirs)
        case _:
            return SharedQueue(echo, theirs, ours)


def test_lanes_are_served_round_robin(queue: SharedQueue) -> None:
    queue.fill(RED, 1, 3)
    queue.fill(BLUE, 2, 4)
    assert queue.consumer.claim() == [(J1.encode(), 1, RED)]
    assert queue.consumer.claim() == [(J2.encode(), 1, BLUE)]
    assert queue.consumer.claim() == [(J3.encode(), 1, RED)]
    assert queue.consumer.claim() == [(J4.encode(), 1, BLUE)]
    assert queue.consumer.claim() == []


def test_paused_lane_is_skipped(queue: SharedQueue) -> None:
    queue.fill(RED, 1)
    queue.fill(BLUE, 2)
    queue.producer.pause(RED)
    assert queue.consumer.claim() == [(J2.encode(), 1, BLUE)]
    assert queue.consumer.claim() == []
    assert queue.consumer.depth(RED) == 1
    queue.producer.resume(RED)
    assert queue.consumer.claim() == [(J1.encode(), 1, RED)]


def test_lane_limit_is_enforced(queue: SharedQueue) -> None:
    queue.producer.limit(RED, 1)
    queue.fill(RED, 1, 2)
    assert queue.consumer.claim() == [(J1.encode(), 1, RED)]
    assert queue.consumer.claim() == []
    assert queue.consumer.complete(J1.encode(), 1)
    assert queue.consumer.claim() == [(J2.encode(), 1, RED)]


def test_lane_depth(queue: SharedQueue) -> None:
    queue.fill(RED, 1, 2, 3)
    queue.fill(BLUE, 4)
    for client in (queue.producer, queue.consumer):
        assert (client.depth(RED), client.depth(BLUE), client.depth(GREEN)) == (3, 1, 0)


def test_queue_pause_of_lanes(queue: SharedQueue) -> None:
    queue.fill(RED, 1)
    queue.producer.pause_queue()
    assert (queue.consumer.claim(), queue.consumer.claim_weighted(), queue.consumer.claim_lane()) == ([], [], [])
    assert queue.consumer.depth(RED) == 1
    queue.producer.resume_queue()
    assert queue.consumer.claim() == [(J1.encode(), 1, RED)]


def test_reaped_job_returns_to_its_lane(queue: SharedQueue) -> None:
    queue.producer.limit(RED, 1)
    queue.fill(RED, 1)
    queue.fill(BLUE, 2)
    assert queue.consumer.claim() == [(J1.encode(), 1, RED)]
    queue.case.body.advance(1)
    assert queue.consumer.reap() == 1
    assert queue.consumer.depth(RED) == 1
    assert queue.consumer.claim() == [(J2.encode(), 1, BLUE)]
    assert queue.consumer.claim() == [(J1.encode(), 2, RED)]


def test_reassign(queue: SharedQueue) -> None:
    queue.producer.limit(BLUE, 1)
    queue.fill(RED, 1, 2)
    assert queue.producer.reassign(J1, BLUE) == 1
    assert queue.producer.reassign(J1, BLUE) == 0
    assert queue.producer.reassign(J3, BLUE) == -1
    assert queue.case.body.dump()[queue.case.keys.lane(BLUE)].value == {J1.encode(): 0}
    served = queue.consumer.claim() + queue.consumer.claim()
    assert sorted(served) == [(J1.encode(), 1, BLUE), (J2.encode(), 1, RED)]
    assert queue.producer.reassign(J2, BLUE) == -2
    assert queue.case.body.dump()[queue.case.keys.group_active].value == {RED.encode(): b"1", BLUE.encode(): b"1"}


def test_lane_drain(queue: SharedQueue) -> None:
    queue.fill(RED, 1, 2, 3)
    queue.fill(BLUE, 4)
    assert queue.consumer.claim() == [(J1.encode(), 1, RED)]
    assert queue.producer.drain(RED) == 2
    state = queue.case.body.dump()
    assert queue.case.keys.job(J2) not in state
    assert queue.case.keys.lane(RED) not in state
    assert state[queue.case.keys.group_active].value == {RED.encode(): b"1"}
    assert state[queue.case.keys.ring].value == (BLUE.encode(),)
    assert queue.consumer.claim() == [(J4.encode(), 1, BLUE)]
    assert queue.consumer.complete(J1.encode(), 1)
    assert queue.consumer.claim() == []


def test_reap_group(queue: SharedQueue) -> None:
    queue.fill(RED, 1)
    queue.fill(BLUE, 2)
    queue.consumer.claim()
    queue.consumer.claim()
    queue.case.body.advance(1)
    assert queue.producer.reap_group(RED) == 1
    assert queue.producer.reap_group(RED) == 0
    assert (queue.consumer.depth(RED), queue.consumer.depth(BLUE)) == (1, 0)
    assert queue.consumer.claim() == [(J1.encode(), 2, RED)]
    assert queue.consumer.claim() == []


def test_weighted_proportion(queue: SharedQueue) -> None:
    queue.producer.weight(RED, 3)
    queue.fill(RED, *range(1, 61))
    queue.fill(BLUE, *range(101, 161))
    served: Counter[str] = Counter()
    for _ in range(20):
        turn = queue.consumer.claim_weighted()
        assert len({group for _, _, group in turn}) == 1
        served.update(group for _, _, group in turn)
        for job, token, _ in turn:
            assert queue.consumer.complete(job, token)
    assert served == {RED: 30, BLUE: 10}


def test_large_lane_does_not_starve_small_ones(queue: SharedQueue) -> None:
    queue.fill(RED, *range(1, 51))
    queue.fill(BLUE, *range(101, 104))
    queue.fill(GREEN, 201)
    order: list[str | None] = [queue.run_one() for _ in range(54)]
    assert queue.run_one() is None
    assert [queue.consumer.depth(group) for group in (RED, BLUE, GREEN)] == [0, 0, 0]
    assert GREEN in order[:3]
    assert order[:8].count(BLUE) >= 2


def test_grouped_batch_affinity(queue: SharedQueue) -> None:
    queue.fill(RED, 1, 2, 3)
    queue.fill(BLUE, 4)
    batch = queue.consumer.claim_lane()
    assert batch == [(J1.encode(), 1, RED), (J2.encode(), 1, RED), (J3.encode(), 1, RED)]
    deadlines = queue.case.body.dump()[queue.case.keys.active].value
    assert set(deadlines) == {J1.encode(), J2.encode(), J3.encode()}
    assert queue.consumer.claim_lane() == [(J4.encode(), 1, BLUE)]
    assert queue.consumer.claim_lane() == []


def test_lane_batch_respects_limit(queue: SharedQueue) -> None:
    queue.producer.limit(RED, 2)
    queue.fill(RED, 1, 2, 3, 4)
    assert queue.consumer.claim_lane() == [(J1.encode(), 1, RED), (J2.encode(), 1, RED)]
    assert queue.consumer.claim_lane() == []
    assert queue.consumer.complete(J1.encode(), 1)
    assert queue.consumer.claim_lane() == [(J3.encode(), 1, RED)]
    assert queue.consumer.claim_weighted() == []


def test_grouped_batch_fairness(queue: SharedQueue) -> None:
    queue.producer.limit(RED, 5)
    queue.fill(RED, *range(1, 41))
    queue.fill(BLUE, 101)
    queue.fill(GREEN, 102)
    turns = [queue.consumer.claim_lane() for _ in range(3)]
    assert {group for turn in turns for _, _, group in turn} == {RED, BLUE, GREEN}
    assert max(len(turn) for turn in turns) == 5


def test_both_clients_can_alternate_claims(queue: SharedQueue) -> None:
    queue.producer.limit(RED, 2)
    queue.fill(RED, *range(1, 11))
    queue.fill(BLUE, *range(101, 111))
    found: list[bytes] = []
    for turn in range(40):
        client = queue.producer if turn % 2 else queue.consumer
        for job, token, _ in client.claim(lease_ms=HOUR):
            found.append(job)
            assert (queue.consumer if turn % 3 else queue.producer).complete(job, token)
    assert len(found) == len(set(found)) == 20
    state, keys = queue.case.body.dump(), queue.case.keys
    for key in (keys.ring, keys.group_active, keys.active, keys.lane(RED), keys.lane(BLUE)):
        assert key not in state
