"""The ring holds exactly the serviceable lanes, and maintaining it usually takes constant time."""

from collections.abc import Callable

import pytest

from echomq.protocol import Completion, NewJob
from echomq.protocol.ack.calls import complete, complete_many, delay, release, retry
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim, gbclaim, gclaim, gwclaim, take
from echomq.protocol.enqueue.calls import enqueue_many, genqueue
from echomq.protocol.jobs.calls import remove, reprocess
from echomq.protocol.lanes.calls import gdrain, glimit, gpause, greassign, gresume
from echomq.protocol.maintenance.calls import greap_group, promote, reap, repair
from echomq.protocol.records import Token
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, RED
from tests.support.lua_body import LuaBody
from tests.support.state import HOUR, Seed, make_job_id

ONE = Token(1)
red, blue = RED.encode(), BLUE.encode()
Build = Callable[[Case], tuple[Seed, Call[object]]]
lua_only = pytest.mark.parametrize("body", ["lua"], indirect=True)  # Only scripts show up in the command statistics.


def leased(case: Case) -> Seed:
    return case.seed().active(J1, 1, expires=1, group=red).in_flight(RED, 1)


def expired(case: Case) -> Seed:
    return case.seed().active(J1, 1, expires=-1, group=red).in_flight(RED, 1)


def waiting(case: Case, *jobs: int) -> Seed:
    seed = case.seed()
    for number in jobs or (1,):
        seed.pending(make_job_id(number), 1, group=red)
    return seed


def retry_call(case: Case) -> Call[object]:
    return retry(case.keys, J1, ONE, delay_ms=HOUR, max_attempts=3, error="e")


# Operations that never need to search the ring.
CONSTANT_TIME: dict[str, Build] = {
    "genqueue": lambda c: (c.seed(), genqueue(c.keys, J1, b"p", lane=RED)),
    "genqueue non-empty": lambda c: (waiting(c, 2), genqueue(c.keys, J1, b"p", lane=RED)),
    "enqueue_many": lambda c: (
        waiting(c, 3),
        enqueue_many(c.keys, [NewJob(J1, b"p", lane=RED), NewJob(J2, b"p", lane=BLUE)]),
    ),
    "gclaim": lambda c: (waiting(c, 1, 2), gclaim(c.keys, lease_ms=HOUR)),
    "gclaim last job": lambda c: (waiting(c), gclaim(c.keys, lease_ms=HOUR)),
    "gclaim to the limit": lambda c: (waiting(c, 1, 2).limit(RED, 1), gclaim(c.keys, lease_ms=HOUR)),
    "gclaim past stale ring entries": lambda c: (waiting(c, 1, 2).ring("a", "b", RED), gclaim(c.keys, lease_ms=HOUR)),
    "gwclaim": lambda c: (waiting(c, 1, 2, 3).weight(RED, 2), gwclaim(c.keys, lease_ms=HOUR)),
    "gbclaim": lambda c: (waiting(c, 1, 2, 3), gbclaim(c.keys, lease_ms=HOUR)),
    "take": lambda c: (waiting(c, 1, 2, 3), take(c.keys, lease_ms=HOUR, size=2)),
    "take last job": lambda c: (waiting(c), take(c.keys, lease_ms=HOUR, size=2)),
    "take past stale ring entries": lambda c: (
        waiting(c, 1, 2).ring("a", "b", RED),
        take(c.keys, lease_ms=HOUR, size=1),
    ),
    "claim of a grouped job": lambda c: (
        c.seed().row(J1, state=b"pending", group=red).member(c.keys.pending, J1, 0),
        claim(c.keys, lease_ms=HOUR),
    ),
    "complete": lambda c: (leased(c), complete(c.keys, J1, ONE)),
    "complete with backlog": lambda c: (leased(c).pending(J2, group=red), complete(c.keys, J1, ONE)),
    "complete at the limit": lambda c: (leased(c).pending(J2, group=red).limit(RED, 1), complete(c.keys, J1, ONE)),
    "complete late with backlog": lambda c: (waiting(c, 1, 2), complete(c.keys, J1, ONE)),
    "complete_many": lambda c: (
        leased(c).active(J2, 1, expires=1, group=red).in_flight(RED, 2).pending(J3, group=red).limit(RED, 2),
        complete_many(c.keys, [Completion(J1, ONE), Completion(J2, ONE)]),
    ),
    "retry": lambda c: (leased(c).pending(J2, group=red), retry_call(c)),
    "retry at the limit": lambda c: (leased(c).pending(J2, group=red).limit(RED, 1), retry_call(c)),
    "delay": lambda c: (leased(c).pending(J2, group=red), delay(c.keys, J1, ONE, delay_ms=HOUR)),
    "release": lambda c: (leased(c), release(c.keys, J1, ONE)),
    "release with backlog": lambda c: (leased(c).pending(J2, group=red), release(c.keys, J1, ONE)),
    "promote": lambda c: (c.seed().scheduled(J1, due=-1, group=red).pending(J2, group=red), promote(c.keys)),
    "promote into empty lane": lambda c: (c.seed().scheduled(J1, due=-1, group=red), promote(c.keys)),
    "reap": lambda c: (expired(c).pending(J2, group=red), reap(c.keys)),
    "reap into empty lane": lambda c: (expired(c), reap(c.keys)),
    "greap_group": lambda c: (expired(c).pending(J2, group=red), greap_group(c.keys, RED)),
    "reprocess": lambda c: (c.seed().dead(J1, group=red).pending(J2, group=red), reprocess(c.keys, J1)),
    "remove active job": lambda c: (leased(c).pending(J2, group=red), remove(c.keys, J1)),
    "remove one of two jobs": lambda c: (waiting(c, 1, 2), remove(c.keys, J1)),
    "greassign one of two jobs": lambda c: (waiting(c, 1, 2), greassign(c.keys, J1, BLUE)),
    "partial gdrain": lambda c: (waiting(c, 1, 2, 3), gdrain(c.keys, RED, limit=2)),
    "gresume": lambda c: (waiting(c).paused_lanes(RED), gresume(c.keys, RED)),
    "glimit raised": lambda c: (leased(c).pending(J2, group=red).limit(RED, 1), glimit(c.keys, RED, 2)),
    "glimit not reached": lambda c: (leased(c).pending(J2, group=red), glimit(c.keys, RED, 2)),
}

# Operations that remove a lane from an arbitrary ring position, with one LREM.
LINEAR_TIME: dict[str, Build] = {
    "gpause": lambda c: (waiting(c), gpause(c.keys, RED)),
    "glimit lowered": lambda c: (leased(c).pending(J2, group=red), glimit(c.keys, RED, 1)),
    "greassign last job": lambda c: (waiting(c), greassign(c.keys, J1, BLUE)),
    "remove last job": lambda c: (waiting(c), remove(c.keys, J1)),
    "gdrain": lambda c: (waiting(c), gdrain(c.keys, RED)),
    "complete late, emptying the lane": lambda c: (waiting(c), complete(c.keys, J1, ONE)),
    "complete_many late, emptying the lane": lambda c: (
        waiting(c, 1, 2),
        complete_many(c.keys, [Completion(J1, ONE), Completion(J2, ONE)]),
    ),
    "retry late, emptying the lane": lambda c: (waiting(c), retry_call(c)),
    "delay late, emptying the lane": lambda c: (waiting(c), delay(c.keys, J1, ONE, delay_ms=HOUR)),
}


def with_others(seed: Seed) -> Seed:
    """Add one lane before and one after the seed's lanes on the ring."""
    other = seed.copy()
    ring = [name.decode() for name in _ring_of(seed)]
    other.pending(make_job_id(901), group=b"before").pending(make_job_id(902), group=b"behind")
    return other.ring("before", *ring, "behind")


def _ring_of(seed: Seed) -> tuple[bytes, ...]:
    entry = seed.state().get(seed.keys.ring)
    assert entry is None or isinstance(entry.value, tuple)
    return () if entry is None else tuple(name for name in entry.value if isinstance(name, bytes))


def calls_of(body: LuaBody, command: str) -> int:
    stats = body.connection.execute("INFO", "commandstats")
    assert isinstance(stats, bytes)
    for line in stats.decode().splitlines():
        if line.startswith(f"cmdstat_{command}:"):
            return int(line.split("calls=")[1].split(",")[0])
    return 0


@lua_only
@pytest.mark.parametrize(
    ("name", "lrems"), [*((name, 0) for name in CONSTANT_TIME), *((name, 1) for name in LINEAR_TIME)]
)
def test_ring_is_searched_only_to_remove_a_lane(case: Case, name: str, lrems: int) -> None:
    assert isinstance(case.body, LuaBody)
    seed, call = {**CONSTANT_TIME, **LINEAR_TIME}[name](case)
    case.given(seed)
    before = [calls_of(case.body, command) for command in ("lpos", "lrem", "linsert")]
    case.body.run(call)
    after = [calls_of(case.body, command) for command in ("lpos", "lrem", "linsert")]
    assert [later - earlier for later, earlier in zip(after, before, strict=True)] == [0, lrems, 0]


@lua_only
@pytest.mark.parametrize("name", [name for name in CONSTANT_TIME if "stale" not in name])
@pytest.mark.sample(8)
def test_command_count_is_independent_of_lane_count(case: Case, name: str) -> None:
    assert isinstance(case.body, LuaBody)
    costs = []
    for lanes in (3, 300):
        seed, call = CONSTANT_TIME[name](case)
        ring = [group.decode() for group in _ring_of(seed)]
        others = [f"other{number}" for number in range(lanes)]
        for number, other in enumerate(others):
            seed.pending(make_job_id(1000 + number), group=other.encode())
        case.body.flush()
        case.body.load(seed.ring(*ring, *others).state())
        before = _total(case.body)
        case.body.run(call)
        costs.append(_total(case.body) - before)
    assert costs[0] == costs[1]


def _total(body: LuaBody) -> int:
    stats = body.connection.execute("INFO", "commandstats")
    assert isinstance(stats, bytes)
    total = 0
    for line in stats.decode().splitlines():
        name = line.removeprefix("cmdstat_").split(":")[0].split("|")[0]
        if line.startswith("cmdstat_") and name not in ("time", "info", "evalsha", "eval", "script", "config"):
            total += int(line.split("calls=")[1].split(",")[0])
    return total


@pytest.mark.parametrize("name", [*CONSTANT_TIME, *LINEAR_TIME])
def test_ring_and_index_are_consistent_after_every_operation(case: Case, name: str) -> None:
    seed, call = {**CONSTANT_TIME, **LINEAR_TIME}[name](case)
    case.given(with_others(seed) if "stale" not in name and not name.startswith(("gclaim", "gwclaim")) else seed)
    case.body.run(call)
    assert_consistent(case)


def assert_consistent(case: Case) -> None:
    """Assert that the ring has each serviceable lane once and that the index has exactly the live lanes."""
    state, keys = case.body.dump(), case.keys

    def fields(key: bytes) -> dict[bytes, bytes]:
        entry = state.get(key)
        return {} if entry is None else dict(entry.value)  # type: ignore[arg-type]  # a hash

    lanes = {
        key[len(keys.base) + 2 : -len(b":pending")]: entry.value
        for key, entry in state.items()
        if key.startswith(keys.base + b"g:")
    }
    in_flight = {group: int(count) for group, count in fields(keys.group_active).items()}
    limits = {group: int(count) for group, count in fields(keys.group_limit).items()}
    paused = state[keys.paused].value if keys.paused in state else frozenset()
    ring = state[keys.ring].value if keys.ring in state else ()
    served = [g for g in lanes if g not in paused and in_flight.get(g, 0) < limits.get(g, 10**9)]
    assert sorted(ring) == sorted(served)
    live = state[keys.lanes].value if keys.lanes in state else {}
    assert set(live) == {*lanes, *in_flight}


# --- inconsistent rings -----------------------------------------------------------------------------------------------


INCONSISTENCIES: dict[str, Callable[[Seed], Seed]] = {
    "missing": lambda seed: seed.ring(BLUE),
    "twice": lambda seed: seed.ring(RED, BLUE, RED),
    "all missing": lambda seed: seed.ring(),
    "paused": lambda seed: seed.paused_lanes(RED).ring(RED, BLUE),
    "full": lambda seed: seed.limit(RED, 1).in_flight(RED, 1).ring(RED, BLUE),
    "not live": lambda seed: seed.live_lanes(BLUE),
    "none live": lambda seed: seed.live_lanes(),
}


@pytest.mark.parametrize("how", INCONSISTENCIES)
def test_repair_fixes_ring_and_index(case: Case, how: str) -> None:
    seed = case.seed().pending(J1, group=red).pending(J2, group=red).pending(J3, group=blue)
    seed.active(J4, 1, expires=1, group=red).in_flight(RED, 1)
    case.given(INCONSISTENCIES[how](seed))
    cursor: str | None = None
    for _ in range(100):
        page = case.body.run(repair(case.keys, cursor=cursor))
        assert page.job_ids == ()
        cursor = page.cursor
        if cursor is None:
            break
    assert_consistent(case)
    ring = case.body.dump()[case.keys.ring].value
    if how == "missing":
        assert ring == (blue, red)
    if how == "twice":
        assert ring == (red, blue)
    before = case.body.dump()
    case.body.run(repair(case.keys))
    assert case.body.dump() == before, "a second repair changes nothing"


def test_repair_removes_lane_without_waiting_jobs_from_ring(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1, group=red).in_flight(RED, 1)
    case.given(seed.copy().ring(RED))
    case.body.run(repair(case.keys))
    case.assert_state(seed)


def test_missing_entry_is_restored_when_lane_refills(case: Case) -> None:
    seed = case.seed().pending(J1, group=red).ring()
    case.given(seed)
    case.body.run(remove(case.keys, J1))
    case.body.run(genqueue(case.keys, J2, b"p", lane=RED))
    assert_consistent(case)


def test_lanes_enter_ring_in_order_encountered(case: Case) -> None:
    names = ("c", "a", "b", "a", "c")
    jobs = [NewJob(make_job_id(9 - index), b"p", lane=name) for index, name in enumerate(names)]
    case.body.run(enqueue_many(case.keys, jobs))
    assert case.body.dump()[case.keys.ring].value == (b"c", b"a", b"b")
    seed = case.seed()
    for index, name in enumerate(names):
        seed.scheduled(make_job_id(9 - index), due=index - 9, group=name.encode())
    case.given(seed)
    case.body.run(promote(case.keys))
    assert case.body.dump()[case.keys.ring].value == (b"c", b"a", b"b")


def test_lane_limit_holds_however_a_lease_ends(case: Case) -> None:
    """A lane with limit 1 must neither stall nor run two jobs at once."""
    operations: tuple[Callable[[Token], Call[object]], ...] = (
        lambda token: retry(case.keys, J1, token, delay_ms=0, max_attempts=99, error="e"),
        lambda token: delay(case.keys, J1, token, delay_ms=0),
        lambda token: release(case.keys, J1, token),
        lambda _: reap(case.keys),
    )
    case.given(case.seed().limit(RED, 1).pending(J1, group=red).pending(J2, group=red))
    for index, end_lease in enumerate(operations):
        token = Token(index + 1)
        claimed = case.body.run(gclaim(case.keys, lease_ms=HOUR))
        assert getattr(claimed, "job_id", None) == J1
        assert_consistent(case)
        if end_lease is operations[-1]:
            case.body.advance(1)
        case.body.run(end_lease(token))
        assert_consistent(case)
        case.body.run(promote(case.keys))
        assert_consistent(case)
