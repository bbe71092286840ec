"""The work per call is bounded, regardless of queue size. Measured in rows and commands, not time."""

from collections.abc import Callable

import pytest

from echomq.protocol.ack.calls import complete, retry
from echomq.protocol.attempt.calls import mark_started, mark_stopping
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim, take
from echomq.protocol.clock.calls import rewind_times
from echomq.protocol.gates.calls import admit, advance_gates, pause_gate, sweep_gates
from echomq.protocol.gates.records import LimiterRule
from echomq.protocol.jobs.calls import cancel, remove
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import promote, purge, reap, repair
from echomq.protocol.queries.calls import browse
from echomq.protocol.queues.calls import drain, obliterate
from echomq.protocol.records import Token
from echomq.protocol.states import SetName
from echomq.protocol.steps.calls import save_step
from echomq.protocol.steps.records import NewRecord, RecordKind
from tests.contract.gates.test_gates import Consumer
from tests.support.case import Case
from tests.support.lua_body import LuaBody
from tests.support.state import HOUR, Seed, make_job_id

MANY = 2500
# Commands issued by the harness, the script flusher or the server itself.
_IGNORED_COMMANDS = ("time", "info", "evalsha", "eval", "script", "config")
lua_only = pytest.mark.parametrize("body", ["lua"], indirect=True)  # Only scripts show up in the command statistics.


def populate(seed: Seed, state: str, count: int) -> Seed:
    for number in range(1, count + 1):
        job = make_job_id(number)
        match state:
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
    ("take", "pending", lambda keys: take(keys, lease_ms=HOUR, size=1000)),
    ("promote", "scheduled", lambda keys: promote(keys, limit=1000)),
    ("reap", "active", lambda keys: reap(keys, limit=1000, max_attempts=1)),
    ("purge", "dead", lambda keys: purge(keys, age_ms=0, limit=1000)),
    ("obliterate", "pending", lambda keys: obliterate(keys, budget=500)),
    ("repair", "lost", lambda keys: repair(keys, budget=500)),
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "state", "build"), BULK, ids=[f"{name} {state}" for name, state, _ in BULK])
@pytest.mark.sample(2)
def test_bulk_transition_changes_at_most_1000_rows(
    case: Case, name: str, state: str, build: Callable[[QueueKeys], Call[object]]
) -> None:
    case.given(populate(case.seed().paused() if name == "obliterate" else case.seed(), state, MANY))
    before = case.body.dump()
    case.body.run(build(case.keys))
    after = case.body.dump()
    rows = {key for key in before if b":job:" in key}
    changed = sum(before[key] != after.get(key) for key in rows)
    assert 0 < changed <= 1000, f"{name} changed {changed} rows in one call"


@pytest.fixture
def commands(case: Case) -> Callable[[Call[object]], int]:
    """Return a function that runs a call and counts the server commands it executes."""
    body = case.body
    assert isinstance(body, LuaBody)

    def total() -> int:
        stats = body.connection.execute("INFO", "commandstats")
        assert isinstance(stats, bytes)
        counted = 0
        for line in stats.decode().splitlines():
            name = line.split(":")[0].removeprefix("cmdstat_").split("|")[0]
            if line.startswith("cmdstat_") and name not in _IGNORED_COMMANDS:
                counted += int(line.split("calls=")[1].split(",")[0])
        return counted

    def count_commands(call: Call[object]) -> int:
        before = total()
        body.run(call)
        return total() - before

    return count_commands


BY_ID: list[tuple[str, str, Callable[[QueueKeys], Call[object]]]] = [
    ("remove", "pending", lambda keys: remove(keys, make_job_id(5))),
    ("remove", "dead", lambda keys: remove(keys, make_job_id(5))),
    ("cancel", "pending", lambda keys: cancel(keys, make_job_id(5))),
    ("cancel", "active", lambda keys: cancel(keys, make_job_id(5))),
    ("save_step", "active", lambda keys: save_step(keys, make_job_id(5), Token(1), NewRecord("a", RecordKind.RESULT))),
    ("mark_started", "active", lambda keys: mark_started(keys, [(make_job_id(5), Token(1))])),
    ("mark_stopping", "active", lambda keys: mark_stopping(keys, [(make_job_id(5), Token(1))])),
    ("complete", "active", lambda keys: complete(keys, make_job_id(5), Token(1))),
    ("retry", "active", lambda keys: retry(keys, make_job_id(5), Token(1), delay_ms=1, max_attempts=3, error="e")),
    ("claim", "pending", lambda keys: claim(keys, lease_ms=HOUR)),
    ("browse", "pending", lambda keys: browse(keys, SetName.PENDING, limit=5)),
]


@lua_only
@pytest.mark.parametrize(("name", "state", "build"), BY_ID, ids=[f"{name} {state}" for name, state, _ in BY_ID])
@pytest.mark.sample(3)
def test_single_job_cost_is_independent_of_queue_size(
    case: Case,
    commands: Callable[[Call[object]], int],
    name: str,
    state: str,
    build: Callable[[QueueKeys], Call[object]],
) -> None:
    costs = []
    for count in (10, MANY):
        case.body.flush()
        case.body.load(populate(case.seed(), state, count).state())
        costs.append(commands(build(case.keys)))
    assert costs[0] == costs[1], f"{name} needs {costs} commands at sizes 10 and {MANY}"


@lua_only
def test_sweep_cost_depends_only_on_due_jobs(case: Case, commands: Callable[[Call[object]], int]) -> None:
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


def spread_over_lanes(case: Case, lanes: int, jobs_each: int) -> Seed:
    seed = case.seed()
    for number in range(lanes * jobs_each):
        seed.pending(make_job_id(number + 1), group=b"lane-%d" % (number % lanes))
    return seed


@lua_only
@pytest.mark.parametrize(("state", "budget"), [("empty", 6), ("flat", 10), ("lane", 16)])
def test_take_from_an_almost_empty_queue_runs_few_commands(
    case: Case, commands: Callable[[Call[object]], int], state: str, budget: int
) -> None:
    seeds = {"empty": case.seed(), "flat": case.seed().pending(make_job_id(1)), "lane": spread_over_lanes(case, 1, 1)}
    case.given(seeds[state])
    assert commands(take(case.keys, lease_ms=HOUR, size=10, wakeups=b"1", timekeeper="me", prefetch=True)) <= budget


UNREACHED: dict[str, Callable[[Seed], object]] = {
    "queue concurrency": lambda seed: seed.concurrency(1000),
    "own limits": lambda seed: [seed.limit(f"lane-{number}", 5) for number in range(50)],
    "default limit": lambda seed: seed.fields(seed.keys.group_defaults, concurrency=5),
    "another lane's limit": lambda seed: seed.limit("other", 1),
    "another lane's weight": lambda seed: seed.weight("other", 3),
    "another lane's pause": lambda seed: seed.paused_lanes("other"),
}


@lua_only
@pytest.mark.parametrize("setting", UNREACHED)
def test_limit_that_is_not_reached_adds_no_commands_per_lane(
    case: Case, commands: Callable[[Call[object]], int], setting: str
) -> None:
    plain, limited = spread_over_lanes(case, 50, 2), spread_over_lanes(case, 50, 2)
    UNREACHED[setting](limited)
    costs = []
    for seed in (plain, limited):
        case.body.flush()
        case.body.load(seed.state())
        costs.append(commands(take(case.keys, lease_ms=HOUR, size=50)))
    assert costs[1] <= costs[0] + 15


@lua_only
def test_paused_gates_add_no_work_to_other_jobs_or_to_sweeps(
    case: Case, commands: Callable[[Call[object]], int]
) -> None:
    keys, rule, costs = case.keys, LimiterRule(4), []
    for count in (2, 120):
        case.body.flush()
        worker = Consumer(case, rule)
        for number in range(count):
            worker.gate = f"ship:{number}"
            worker.run(pause_gate(keys, worker.gate, duration_ms=48 * HOUR if number % 2 else None))
            worker.enqueue(make_job_id(number + 2))
            assert worker.start() == []
        case.body.advance(1)  # Idle gates are due now, and a changed rule would make them due too.
        worker.run(rewind_times(keys, limit=1000))
        worker.gate = "ship:well"
        worker.enqueue(job_id := make_job_id(1))
        calls: list[Call[object]] = [
            sweep_gates(keys, {"ship": LimiterRule(5)}),
            take(keys, lease_ms=HOUR, size=10),
            admit(keys, job_id, Token(1), declared=(worker.gate, rule)),
            advance_gates(keys, [(worker.gate, None)]),
        ]
        costs.append([commands(call) for call in calls])
    assert costs[0] == costs[1]
