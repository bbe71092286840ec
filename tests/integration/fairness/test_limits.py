"""Lane and queue concurrency limits hold after every step of a random workload."""

import random

import pytest

from echomq.protocol import Claimed
from echomq.protocol.ack.calls import release
from echomq.protocol.claim.calls import gbclaim, gclaim, gwclaim
from echomq.protocol.lanes.calls import glimit, gpause, gresume, gweight
from echomq.protocol.queues.calls import set_concurrency
from tests.integration.fairness.harness import TenantQueue
from tests.integration.fairness.observer import LimitObserver

LIMITS = {"one": 1, "two": 2, "five": 5}
MINUTE_MS = 60_000


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("queue_limit", [None, 6])
def test_limits_are_never_exceeded(
    lua_queue: TenantQueue, observer: LimitObserver, queue_limit: int | None, seed: int
) -> None:
    rng = random.Random(seed)
    lanes: list[str | None] = [None, "free", *LIMITS]
    for lane, limit in LIMITS.items():
        lua_queue.run(glimit(lua_queue.keys, lane, limit))
        lua_queue.run(gweight(lua_queue.keys, lane, rng.randint(1, 4)))
    lua_queue.run(set_concurrency(lua_queue.keys, queue_limit))
    total = sum(len(lua_queue.enqueue(lane, 60)) for lane in lanes)
    held: list[Claimed] = []
    for _ in range(1_000):
        held += random_step(lua_queue, rng, held, has_queue_limit=queue_limit is not None)
        observer.check()
    # The workload must reach the limits to prove anything. Under the queue limit, lane "five" rarely does.
    assert queue_limit is None or observer.peak_active == queue_limit
    reached = {lane for lane, limit in LIMITS.items() if observer.peak_by_lane[lane] == limit}
    assert reached >= (LIMITS.keys() if queue_limit is None else {"one", "two"})
    lua_queue.complete(held)
    drain(lua_queue, observer, total)
    assert lua_queue.completed == total, "jobs were lost"
    assert lua_queue.take(100) == ()


def random_step(
    lua_queue: TenantQueue, rng: random.Random, held: list[Claimed], *, has_queue_limit: bool
) -> tuple[Claimed, ...]:
    """Perform a random operation, remove finished jobs from `held`, and return the newly held jobs."""
    action = rng.choice(["take", "take", "die", "claim", "complete", "complete", "fail", "release", "reap", "pause"])
    match action:
        case "take":
            return lua_queue.take(rng.choice([1, 3, 100]))
        case "die":
            lua_queue.take(rng.choice([1, 3]), lease_ms=1)
        case "claim" if not has_queue_limit:  # the base protocol's claims ignore the queue limit
            return claim_with_base_protocol(lua_queue, rng)
        case "pause":
            transition = rng.choice([gpause, gresume, gresume])
            lua_queue.run(transition(lua_queue.keys, rng.choice(["free", *LIMITS])))
        case "reap":
            lua_queue.reap()
        case "complete" | "fail" | "release" if held:
            acknowledge(
                lua_queue, action, [held.pop(rng.randrange(len(held))) for _ in range(rng.randint(1, len(held)))]
            )
        case _:
            pass
    return ()


def acknowledge(lua_queue: TenantQueue, action: str, jobs: list[Claimed]) -> None:
    match action:
        case "complete":
            lua_queue.complete(jobs)
        case "fail":
            lua_queue.fail(jobs)
        case _:
            for job in jobs:
                lua_queue.run(release(lua_queue.keys, job.job_id, job.token))


def claim_with_base_protocol(lua_queue: TenantQueue, rng: random.Random) -> tuple[Claimed, ...]:
    if rng.random() < 0.5:
        job = lua_queue.run(gclaim(lua_queue.keys, lease_ms=MINUTE_MS))
        return (job,) if isinstance(job, Claimed) else ()
    jobs = lua_queue.run(rng.choice([gwclaim, gbclaim])(lua_queue.keys, lease_ms=MINUTE_MS))
    return jobs if isinstance(jobs, tuple) else ()


def drain(lua_queue: TenantQueue, observer: LimitObserver, total: int) -> None:
    """Complete all remaining jobs while still checking the limits."""
    for lane in ("free", *LIMITS):
        lua_queue.run(gresume(lua_queue.keys, lane))
    for _ in range(1_000):
        lua_queue.complete(lua_queue.take(100))
        observer.check()
        lua_queue.reap()
        if lua_queue.completed == total:
            break
