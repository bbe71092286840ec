"""Cases 89, 91 and 93: bulk verbs work in bounded slices, one job is found by its id, sweeps are indexed by expiry.

Nothing is timed. What a script does is counted: the rows it changes, and the commands it has the server run.
"""

from collections.abc import Callable

import pytest

from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from echomq.protocol.states import SetName
from echomq.protocol.transitions.ack import complete, retry
from echomq.protocol.transitions.attempt import mark_started, save_checkpoint
from echomq.protocol.transitions.claim import claim, claim_many
from echomq.protocol.transitions.jobs import cancel, remove, reprocess_many
from echomq.protocol.transitions.maintenance import promote, purge, reap, repair
from echomq.protocol.transitions.queries import browse
from echomq.protocol.transitions.queues import drain, obliterate
from tests.support.case import Case
from tests.support.lua_body import LuaBody
from tests.support.state import HOUR, Seed, make_job_id

MANY = 2500
# The harness, whoever empties the script cache, and what a server asks itself when it makes a new one.
_NOT_OF_THE_CALL = ("time", "info", "evalsha", "eval", "script", "config")
lua_only = pytest.mark.parametrize("body", ["lua"], indirect=True)  # what is counted is what a server runs


def full(seed: Seed, place: str, count: int) -> Seed:
    for number in range(1, count + 1):
        job = make_job_id(number)
        match place:
            case "pending":
                seed.pending(job)
            case "active":
                seed.active(job, 1, expires=-1)
            case "scheduled":
                seed.scheduled(job, due=-1)
            case "dead":
                seed.dead(job, 1)
            case _:
                seed.row(job, state=b"active", attempts=1)
    return seed


BULK: list[tuple[str, str, Callable[[QueueKeys], Call[object]]]] = [
    ("drain", "pending", drain),
    ("drain", "scheduled", lambda keys: drain(keys, schedule=True)),
    ("claim_many", "pending", lambda keys: claim_many(keys, lease_ms=HOUR, size=1000)),
    ("promote", "scheduled", lambda keys: promote(keys, limit=1000)),
    ("reap", "active", lambda keys: reap(keys, limit=1000, max_attempts=1)),
    ("reprocess_many", "dead", lambda keys: reprocess_many(keys, limit=1000)),
    ("purge", "dead", lambda keys: purge(keys, age_ms=0, limit=1000)),
    ("obliterate", "pending", lambda keys: obliterate(keys, budget=500)),
    ("repair", "lost", lambda keys: repair(keys, budget=500)),
]


@pytest.mark.parametrize(("name", "place", "build"), BULK, ids=[f"{name} {place}" for name, place, _ in BULK])
@pytest.mark.sample(2)
def test_case_89_a_bulk_verb_changes_a_bounded_slice(
    case: Case, name: str, place: str, build: Callable[[QueueKeys], Call[object]]
) -> None:
    case.given(full(case.seed().paused() if name == "obliterate" else case.seed(), place, MANY))
    before = case.body.dump()
    case.body.run(build(case.keys))
    after = case.body.dump()
    rows = {key for key in before if b":job:" in key}
    changed = sum(before[key] != after.get(key) for key in rows)
    assert 0 < changed <= 1000, f"{name} changed {changed} rows in one call"


@pytest.fixture
def commands(case: Case) -> Callable[[Call[object]], int]:
    """How many commands of a script a call has the server run."""
    body = case.body
    assert isinstance(body, LuaBody)

    def total() -> int:
        stats = body.connection.execute("INFO", "commandstats")
        assert isinstance(stats, bytes)
        counted = 0
        for line in stats.decode().splitlines():
            name = line.split(":")[0].removeprefix("cmdstat_").split("|")[0]
            if line.startswith("cmdstat_") and name not in _NOT_OF_THE_CALL:
                counted += int(line.split("calls=")[1].split(",")[0])
        return counted

    def of(call: Call[object]) -> int:
        before = total()
        body.run(call)
        return total() - before

    return of


BY_ID: list[tuple[str, str, Callable[[QueueKeys], Call[object]]]] = [
    ("remove", "pending", lambda keys: remove(keys, make_job_id(5))),
    ("remove", "dead", lambda keys: remove(keys, make_job_id(5))),
    ("cancel", "pending", lambda keys: cancel(keys, make_job_id(5))),
    ("cancel", "active", lambda keys: cancel(keys, make_job_id(5))),
    ("save_checkpoint", "active", lambda keys: save_checkpoint(keys, make_job_id(5), Token(1), b"c")),
    ("mark_started", "active", lambda keys: mark_started(keys, make_job_id(5), Token(1))),
    ("complete", "active", lambda keys: complete(keys, make_job_id(5), Token(1))),
    ("retry", "active", lambda keys: retry(keys, make_job_id(5), Token(1), delay_ms=1, max_attempts=3, error="e")),
    ("claim", "pending", lambda keys: claim(keys, lease_ms=HOUR)),
    ("browse", "pending", lambda keys: browse(keys, SetName.PENDING, limit=5)),
]


@lua_only
@pytest.mark.parametrize(("name", "place", "build"), BY_ID, ids=[f"{name} {place}" for name, place, _ in BY_ID])
@pytest.mark.sample(3)
def test_case_91_one_job_costs_the_same_among_ten_and_among_thousands(
    case: Case,
    commands: Callable[[Call[object]], int],
    name: str,
    place: str,
    build: Callable[[QueueKeys], Call[object]],
) -> None:
    costs = []
    for count in (10, MANY):
        case.body.flush()
        case.body.load(full(case.seed(), place, count).state())
        costs.append(commands(build(case.keys)))
    assert costs[0] == costs[1], f"{name} needs {costs} commands among 10 and {MANY}"


@lua_only
def test_case_93_a_sweep_looks_only_at_what_has_expired(case: Case, commands: Callable[[Call[object]], int]) -> None:
    costs: list[list[int]] = []
    for count in (0, MANY):
        seed = case.seed()
        for number in range(10, 10 + count):
            job = make_job_id(number)
            (seed.active(job, 1, expires=5) if number % 2 else seed.scheduled(job, 1, due=5)).row(job, lock=b"1")
        for number in range(1, 4):
            seed.active(make_job_id(number), 1, expires=-1)
        for number in range(4, 7):
            seed.scheduled(make_job_id(number), 1, due=-1)
        case.body.flush()
        case.body.load(seed.state())
        costs.append([commands(reap(case.keys)), commands(promote(case.keys))])
    assert costs[0] == costs[1]
