"""`take` has the same effect in Lua, which has three planners, as in C, which has one.

The state machines seldom reach the boundary between the planners, because they soon use many features at once. These
queues have fresh jobs and only a few settings or inconsistencies.
"""

import contextlib
import random
from collections.abc import Callable

import pytest

from echomq.protocol.claim.calls import take
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits.records import RateLimit
from tests.support.body import Body
from tests.support.lua_body import LuaBody
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer
from tests.support.state import HOUR, Seed, make_job_id

KEYS = QueueKeys("planners")
LANES = ["a", "b", "c", "d"]
QUEUES = 300


def _rate(burst: int) -> bytes:
    return RateLimit(1, HOUR, burst).encode()


CHANGES: list[Callable[[Seed, str, int], object]] = [
    lambda seed, lane, number: seed.limit(lane, number),
    lambda seed, lane, number: seed.weight(lane, number),
    lambda seed, lane, number: seed.in_flight(lane, number),
    lambda seed, lane, _: seed.paused_lanes(lane),
    lambda seed, lane, number: seed.throttled(lane, until=2 * number - 3),
    lambda seed, lane, number: seed.member(KEYS.group_pauses, lane.encode(), 2 * number - 5),
    lambda seed, lane, number: seed.fields(KEYS.group_rate, **{lane: _rate(number)}),
    lambda seed, lane, number: seed.pending(make_job_id(1000 + number), 1, group=lane.encode()),
    lambda seed, lane, _: seed.ring(*LANES, lane),
    lambda seed, _, number: seed.fields(KEYS.group_defaults, concurrency=number),
    lambda seed, _, number: seed.fields(KEYS.group_defaults, rate=_rate(number)),
    lambda seed, _, number: seed.fields(KEYS.meta, rate=_rate(number)),
    lambda seed, _, number: seed.concurrency(number),
    lambda seed, _, number: seed.queued_wakeups(number),
    lambda seed, _, number: seed.pending(make_job_id(2000 + number)),
    lambda seed, _, number: seed.scheduled(make_job_id(3000), due=2 * number - 3),
]


def random_queue(rng: random.Random) -> Seed:
    seed, lanes = Seed(KEYS), LANES[: rng.randint(0, len(LANES))]
    for number in range(1, rng.randint(1, 12)):
        seed.pending(make_job_id(number), None, **({"group": rng.choice(lanes).encode()} if lanes else {}))
    for change in rng.choices(CHANGES, k=rng.randint(0, 3)):
        change(seed, rng.choice(LANES), rng.randint(1, 4))
    return seed


def run_takes(body: Body, number: int) -> list[object]:
    rng = random.Random(number)
    body.flush()
    body.load(random_queue(rng).state())
    effects: list[object] = []
    for _ in range(2):
        size, wakeups = rng.choice([1, 2, 3, 6, 20]), rng.choice([b"", b"5", b"beat"])
        effects += [body.run(take(KEYS, lease_ms=9 * HOUR, size=size, wakeups=wakeups)), body.dump()]
    return effects


@pytest.mark.slow
def test_planners_agree_with_the_module(module_server: RealServer) -> None:
    path = module_server.unix_path
    with contextlib.closing(LuaBody(path)) as lua, contextlib.closing(ModuleBody(path)) as module:
        try:
            for number in range(QUEUES):
                assert run_takes(lua, number) == run_takes(module, number), f"queue {number}"
        finally:
            lua.flush()


def test_job_that_is_also_misplaced_in_another_ready_set_stays_active(module_server: RealServer) -> None:
    job, path = make_job_id(1), module_server.unix_path
    seed, effects = Seed(KEYS).pending(job, group=b"a").member(KEYS.pending, job, 0), []
    with contextlib.closing(LuaBody(path)) as lua, contextlib.closing(ModuleBody(path)) as module:
        for body in (lua, module):
            body.load(seed.state())
            effects.append((body.run(take(KEYS, lease_ms=9 * HOUR, size=2)), body.dump()))
            body.flush()
    assert effects[0] == effects[1]
