"""The checker of the deploy scenario accepts what the guarantees allow, and names each way of breaking them."""

from collections.abc import Sequence
from typing import Any

import pytest

from tests.chaos.deploy.checker import check
from tests.chaos.deploy.events import (
    LIMITED_QUEUE,
    RATES,
    Cancelling,
    Deployed,
    Deploying,
    Ended,
    Enqueued,
    Event,
    Fault,
    FaultBegan,
    FaultEnded,
    Finished,
    Job,
    Outcome,
    Retrying,
    Running,
    Started,
    StartsDue,
    Ticked,
    TicksDue,
    TimedOut,
)

COMPLETED, DEAD = Finished(1), Finished(1, "error")
TIMED_OUT = Finished(1, "echomq.errors.JobTimeoutError: Job timed out after 0.2s", attempts=2)
INTERRUPTED = Finished(1, "interrupted: its worker was shut down after the job had started")
CANCELLED = Finished(1, "cancelled: no reason given")


def job(number: int = 1, **fields: Any) -> Enqueued:
    return Enqueued(Job(number, **fields), f"id-{number}")


def start(attempt: str, retries: int = 0, number: int = 1) -> Started:
    return Started(number, attempt, "worker-1", retries)


def run(attempt: str, outcome: Outcome = "returned", retries: int = 0, number: int = 1) -> list[Event]:
    return [start(attempt, retries, number), Ended(attempt, outcome)]


def fault(kind: Fault, worker: str = "worker-1", at: float = 0) -> list[Event]:
    return [FaultBegan(kind, (worker,), at=at), FaultEnded(at=at)]


def tick(schedule: str, tick_ms: int, queue: str = "main") -> Ticked:
    return Ticked(schedule, queue, tick_ms, f"{queue}-{tick_ms}")


def deployed(version: int, at: float = 0) -> Deployed:
    return Deployed(version, RATES[version], at=at)


def limited_starts(times: Sequence[float]) -> list[Event]:
    events: list[Event] = []
    for number, at in enumerate(times):
        events += [job(number, queue=LIMITED_QUEUE), Started(number, str(number), "worker-1", at=at)]
        events += [Ended(str(number), "returned"), Finished(number)]
    return events


ALLOWED: dict[str, list[Event]] = {
    "a start before its enqueue is recorded": [*run("a"), job(), COMPLETED],
    "a retry": [job(), *run("a", "raised"), *run("b", retries=1), COMPLETED],
    "no attempts left": [job(max_attempts=2), *run("a", "raised"), *run("b", "raised", retries=1), DEAD],
    "an explicit retry": [job(), *run("a", "failed"), DEAD, Retrying(1), *run("b"), COMPLETED],
    "a release": [job(max_attempts=2), start("a"), *fault("stop"), *run("b"), COMPLETED],
    "a killed attempt counts": [job(), start("a"), *fault("kill"), *run("b", retries=1), COMPLETED],
    "a killed last attempt": [job(max_attempts=2), *run("a", "raised"), start("b", retries=1), *fault("kill"), DEAD],
    "a killed single attempt": [job(max_attempts=1), start("a"), *fault("kill"), INTERRUPTED],
    "a stopped single attempt": [job(max_attempts=1), start("a"), *fault("stop"), INTERRUPTED],
    "a single attempt beside a crash": [job(max_attempts=1), start("a"), *fault("crash"), INTERRUPTED],
    "a crash just before a task's first line": [job(max_attempts=1), *fault("crash"), INTERRUPTED],
    "an unacknowledged failure": [job(), *run("a", "failed"), *fault("crash"), *run("b", "failed"), DEAD],
    "a crashing job": [job(behavior="crash"), start("a"), start("b", retries=1), DEAD],
    "a timeout": [job(behavior="hang", max_attempts=2), start("a"), start("b", retries=1), TIMED_OUT],
    "a suspended parent": [job(kind="parent"), *run("a", "suspended"), *run("b", "raised"), DEAD],
    "a cancelled waiting job": [job(), Cancelling(1), Finished(1)],
    "a cancelled running job": [job(), start("a"), Cancelling(1), Ended("a", "interrupted"), CANCELLED],
    "a job that the server lost": [job(), *fault("restart")],
    "a tick whose job runs again": [tick("steady", 500), tick("steady", 500), tick("steady", 1000)],
    "ticks that the server lost": [tick("steady", 500), *fault("restart", at=1), tick("steady", 3000)],
    "a tick in time": [tick("moved", 1500), TicksDue(("moved",), since=1)],
    "an old schedule during a deploy": [deployed(1), Deploying(at=1), tick("deleted", 1500, "other"), deployed(2, 2)],
    "a missed tick after a rollback": [deployed(2), Deploying(at=1.2), tick("deleted", 1000, "other")],
    "starts at the rate": [deployed(1), *limited_starts([1 + n / RATES[1] for n in range(30)])],
    "the higher rate during a deploy": [Deploying(at=0), *limited_starts([1 + n / RATES[2] for n in range(30)])],
    "no limit after a restart": [deployed(1), *fault("restart"), *limited_starts([1] * 30), deployed(1, 2)],
}

FORBIDDEN: list[tuple[str, list[Event]]] = [
    ("waiting used an attempt", [job(), *fault("kill"), *run("a", retries=1), COMPLETED]),
    ("dead without having run", [job(max_attempts=1), *fault("kill"), INTERRUPTED]),
    ("dead without having run", [job(max_attempts=1), *fault("stop"), INTERRUPTED]),
    ("dead without having run", [job(), Cancelling(1), DEAD]),
    ("dead with attempts left", [job(), start("a"), *fault("kill"), DEAD]),
    ("dead with attempts left", [job(max_attempts=2), start("a"), *fault("stop"), INTERRUPTED]),
    ("dead with attempts left", [job(max_attempts=1), start("a"), *fault("kill", "worker-2"), INTERRUPTED]),
    ("dead with attempts left", [job(max_attempts=2), *run("a", "raised"), DEAD]),
    ("dead for another job's crash", [job(max_attempts=2), *run("a"), *fault("crash"), DEAD]),
    ("another job's crash used an attempt", [job(), start("a"), *fault("crash"), *run("b", retries=1), COMPLETED]),
    ("started twice", [job(max_attempts=1), start("a"), *fault("stop"), *run("b"), COMPLETED]),
    ("started twice", [job(max_attempts=1), *run("a"), *fault("crash"), *run("b"), COMPLETED]),
    ("a timeout counted as a crash", [job(behavior="hang", max_attempts=3), start("a"), start("b", 1), TIMED_OUT]),
    ("a graceful stop used an attempt", [job(), start("a"), *fault("stop"), *run("b", retries=1), COMPLETED]),
    ("not started despite a free slot", [job(), StartsDue((1,)), *run("a"), COMPLETED]),
    (
        "attempts overlapped",
        [job(), start("a"), *fault("stop"), start("b"), Running("a"), Ended("b", "returned"), COMPLETED],
    ),
    (
        "attempts overlapped",
        [job(key=1), job(2, key=1), start("a"), *run("b", number=2), Ended("a", "returned"), COMPLETED, Finished(2)],
    ),
    ("reported as ended while running", [job(), start("a"), Cancelling(1), CANCELLED, Running("a")]),
    (
        "ran after its final failure",
        [job(max_attempts=2), *run("a", "raised"), *run("b", "raised"), *run("c"), COMPLETED],
    ),
    ("ran after its final failure", [*fault("stop"), job(), *run("a", "failed"), *run("b"), COMPLETED]),
    ("ran after it had completed", [job(), *run("a"), *run("b"), COMPLETED]),
    ("interrupted without a stop", [job(), *run("a", "interrupted"), *run("b"), COMPLETED]),
    ("restarted without bound", [job(behavior="hang", max_attempts=2), start("a"), start("b"), start("c"), TIMED_OUT]),
    ("timeout not reported", [job(behavior="hang", max_attempts=1), start("a"), DEAD]),
    ("restarted without bound", [job(behavior="crash"), start("a"), start("b"), start("c"), DEAD]),
    ("lost", [job(), Finished(1)]),
    ("unfinished", [*fault("restart"), job()]),
    ("unfinished", [Enqueued(Job(1))]),
    ("node started early", [Enqueued(Job(1)), Enqueued(Job(2, after=(1,))), *run("b", number=2), *run("a")]),
    ("tick ran twice", [tick("moved", 500), tick("moved", 500, "other")]),
    ("tick did not run", [tick("steady", 500), tick("steady", 1500)]),
    ("ticks did not resume", [tick("moved", 500), TicksDue(("moved",), since=1), tick("moved", 1500)]),
    ("undeclared schedule fired", [deployed(2), tick("deleted", 500, "other")]),
    ("undeclared schedule fired", [deployed(2), tick("moved", 500, "main")]),
    ("limit not reconciled", [Deployed(1, None)]),
    ("rate limit exceeded", [deployed(1), *limited_starts([1] * 8)]),
    ("rate limit exceeded", [deployed(1), *limited_starts([1 + n / RATES[2] for n in range(30)])]),
    ("timed out", [job(), TimedOut("a worker")]),
]


@pytest.mark.parametrize("events", ALLOWED.values(), ids=ALLOWED)
def test_accepts(events: list[Event]) -> None:
    assert check(events) == {}


@pytest.mark.parametrize(("violation", "events"), FORBIDDEN, ids=[violation for violation, _ in FORBIDDEN])
def test_reports(violation: str, events: list[Event]) -> None:
    assert list(check(events)) == [violation]
