"""An independent oracle for `take`, written from the protocol reference.

It covers only queues without ghosts, misplaced jobs or corruption; for those, the implementations are only compared
with each other. The order within a lane is predicted if the lane fits the linear search window.
"""

import itertools
from collections import deque
from dataclasses import dataclass, field

from echomq.protocol import Taken
from tests.property.invariants import QueueView

__all__ = ["Prediction", "check_take", "is_intact", "is_predictable", "predict"]

LINEAR_SEARCH_WINDOW = 50
"""Number of jobs that retry interleaving searches one by one."""

FLAT = b""
"""The placeholder lane name for the flat set."""


@dataclass
class Prediction:
    """The lanes served, in order, and the rotation afterwards."""

    served: list[bytes] = field(default_factory=list)
    ring: list[bytes] = field(default_factory=list)
    rotation: dict[bytes, bytes] = field(default_factory=dict)
    more: bool = False


def is_predictable(view: QueueView) -> bool:
    """Return whether the oracle covers this state. `limit_rules` has its own for rate limits and timed pauses."""
    keys = view.keys
    has_limits = {keys.group_defaults, keys.group_rate, keys.group_pauses, keys.throttled} & view.state.keys()
    return not has_limits and not {b"rate", b"paused_until"} & view.fields(keys.meta).keys() and is_intact(view)


def is_intact(view: QueueView) -> bool:
    """Return whether every ready id is a job in its own set and the rotation state is valid."""
    rotation = view.fields(view.keys.rotation)
    if view.is_corrupt() or not all(rotation.get(field, b"1").isdigit() for field in (b"flat", b"left")):
        return False
    flat = all(job in view.jobs and b"group" not in view.jobs[job] for job in view.members(view.keys.pending))
    groups = (*view.ring(), *view.members(view.keys.throttled))
    return flat and all(
        view.jobs.get(job, {}).get(b"group") == group for group in groups for job in view.lanes.get(group, ())
    )


def predict(view: QueueView, size: int) -> Prediction:
    """Predict a `take` of up to `size` jobs on a valid, unpaused queue."""
    slots = _free_slots(view)
    capacity = size if slots is None else min(size, slots)
    if capacity <= 0:
        return Prediction(ring=list(view.ring()), rotation=dict(view.fields(view.keys.rotation)))
    expected, order, left = Prediction(), _order(view), _servable(view)
    partial_turn = _partial_turn(view)
    while capacity and order:
        lane = order.popleft()
        share = partial_turn.pop(lane, min(view.weight(lane), 1000))
        partial_turn.clear()
        count = min(share, left[lane], capacity)
        expected.served += [lane] * count
        capacity -= count
        left[lane] -= count
        if left[lane] and count < share:
            order.appendleft(lane)  # The capacity ran out mid-turn.
            expected.rotation = {b"turn": lane, b"left": b"%d" % (share - count)}
        elif left[lane]:
            order.append(lane)
    expected.ring = [lane for lane in order if lane != FLAT]
    if FLAT in order and (view.ring() or b"flat" in view.fields(view.keys.rotation)):
        expected.rotation[b"flat"] = b"%d" % order.index(FLAT)
    expected.more = bool(order) and (slots is None or len(expected.served) < slots)
    return expected


def check_take(before: QueueView, after: QueueView, size: int, taken: Taken) -> None:
    """Assert that the verdict and the new state match the prediction."""
    expected = predict(before, size)
    actual = [FLAT if one.lane is None else one.lane.encode() for one in taken.jobs]
    assert actual == expected.served, f"the lanes {actual} were served, expected {expected.served}"
    assert list(after.ring()) == expected.ring, f"the ring is {after.ring()}, expected {expected.ring}"
    assert after.fields(after.keys.rotation) == expected.rotation, (
        f"rota is {after.fields(after.keys.rotation)}, expected {expected.rotation}"
    )
    assert taken.more is expected.more, f"more is {taken.more}, expected {expected.more}"
    for lane in dict.fromkeys(actual):
        _check_interleaving(
            before, after, lane, [one.job_id.encode() for one in taken.jobs if (one.lane or "").encode() == lane]
        )


def _check_interleaving(before: QueueView, after: QueueView, lane: bytes, actual: list[bytes]) -> None:
    """Assert that a fresh job of the same priority follows each retry, and that otherwise the first job is served."""
    scores = before.members(before.keys.lane(lane.decode()) if lane else before.keys.pending)
    waiting = sorted(scores, key=lambda job: (scores[job], job))
    if len(waiting) > LINEAR_SEARCH_WINDOW:
        return
    fresh = [_is_fresh(before, job) for job in waiting]
    positions, fresh_next = list[int](), lane in before.fresh_next()
    for _, level in itertools.groupby(range(len(waiting)), lambda position: scores[waiting[position]]):
        members = list(level)
        count = min(len(members), len(actual) - len(positions))
        served, fresh_next = predict_positions([fresh[at] for at in members], count, fresh_next=fresh_next)
        positions += [members[at] for at in served]
    expected = [waiting[position] for position in positions]
    assert actual == expected, f"{actual} of the lane {lane!r} were served, expected {expected}"
    fresh_next = fresh_next and len(actual) < len(waiting)
    assert (lane in after.fresh_next()) is fresh_next, f"wrong fresh_next for {lane!r}: {after.fresh_next()}"


def predict_positions(fresh: list[bool], count: int, *, fresh_next: bool) -> tuple[list[int], bool]:
    """Predict the positions served, and whether a fresh job is due next.

    The first fresh job is searched for once; its run ends at the next retry.
    """
    left, positions = list(range(len(fresh))), list[int]()
    run: list[int] | None = None
    for _ in range(count):
        position = left[0]
        if fresh_next and not fresh[position]:
            if run is None:
                behind = itertools.dropwhile(lambda at: not fresh[at], left)
                run = list(itertools.takewhile(lambda at: fresh[at], behind))
            ahead = [at for at in run if at in left]
            position = ahead[0] if ahead else position
        left.remove(position)
        positions.append(position)
        fresh_next = not fresh[position]
    return positions, fresh_next


def _is_fresh(view: QueueView, job: bytes) -> bool:
    row = view.jobs[job]  # A release followed by an uncounted delay makes the difference negative.
    return int(row[b"attempts"]) - int(row.get(b"unspent", b"0")) <= 0


def _free_slots(view: QueueView) -> int | None:
    """Return the free slots under the queue's concurrency limit, or None if it has none."""
    concurrency_limit = view.concurrency_limit()
    return None if concurrency_limit is None else concurrency_limit - len(view.members(view.keys.active))


def _order(view: QueueView) -> deque[bytes]:
    """Return the ring with the flat set inserted at its position."""
    order = deque(view.ring())
    if view.members(view.keys.pending):
        order.insert(int(view.fields(view.keys.rotation).get(b"flat", b"%d" % len(order))), FLAT)
    return order


def _partial_turn(view: QueueView) -> dict[bytes, int]:
    """Return the remainder of a partial turn, if its lane is still first."""
    rotation, ring = view.fields(view.keys.rotation), view.ring()
    return {ring[0]: min(int(rotation[b"left"]), 1000)} if ring and rotation.get(b"turn") == ring[0] else {}


def _servable(view: QueueView) -> dict[bytes, int]:
    """Return how many jobs each lane can serve within its limit."""
    left = {FLAT: len(view.members(view.keys.pending))}
    for group in view.ring():
        limit = view.limit(group)
        slots = len(view.lanes[group]) if limit is None else limit - view.stored_in_flight(group)
        left[group] = min(len(view.lanes[group]), slots)
    return left
