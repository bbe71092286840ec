"""Which outcomes make an added process stop fetching, resume, or ask to be given up."""

import os
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from echomq.engine.worker.attempt.outcome import AckAction, BuryAction, DeferAction, ReleaseAction, RetryAction
from echomq.engine.worker.siblings import probation
from echomq.engine.worker.siblings.table import HAS_FAILED_PROBATION, Siblings, SiblingTable
from echomq.protocol import Completion
from echomq.protocol.ids import JobId
from echomq.protocol.records import Token

COMPLETED = Completion(JobId.parse("JOB0JZGkP8smrw"), Token(1), None, None)
FAILED = RetryAction(1_000, 3, "locked")


class Clock:
    now_ms = 0

    def monotonic_ms(self) -> int:
        self.now_ms += 10
        return self.now_ms


class Process:
    """A `Probation`, and the run queue that it controls."""

    def __init__(self, table: SiblingTable, number: int, clock: Clock) -> None:
        self.clock, self.is_held = clock, False
        self.on_outcome: Any = None
        self.siblings = Siblings(table, table.add(number), may_grow=True)
        consumer: Any = SimpleNamespace(run_queue=self, fetcher=SimpleNamespace(end_long_poll=lambda: None))
        self.probation = probation.Probation(self.siblings, [consumer])

    @property
    def is_given_up(self) -> bool:
        return bool(self.siblings.own[HAS_FAILED_PROBATION])

    def set_held(self, *, is_held: bool) -> None:
        self.is_held = is_held

    def run(self, action: AckAction, times: int = 1, **attributes: object) -> None:
        self.probation.update()
        for _ in range(times):
            now_ms = self.clock.monotonic_ms()
            job = {"job_id": now_ms, "started_at": now_ms / 1000, "task_name": "query", "has_started": True}
            if self.on_outcome is not None:
                self.on_outcome(SimpleNamespace(**job | {"is_process_task": False} | attributes), action)
        self.probation.update()


@pytest.fixture
def processes(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Process]]:
    table, clock = SiblingTable.create(3), Clock()
    monkeypatch.setattr(probation, "SYSTEM_CLOCK", clock)
    yield [Process(table, number, clock) for number in (1, 2, 3)]
    os.close(table.fd)


@pytest.mark.parametrize(
    ("action", "attributes"),
    [
        (DeferAction(1_000), {}),
        (ReleaseAction(), {}),
        (BuryAction("cancelled", is_cancelled=True), {}),
        (BuryAction("expired"), {"has_started": False}),
        (FAILED, {"started_at": 0.001}),  # One batch.
        (FAILED, {"is_process_task": True}),
    ],
)
def test_outcomes_that_say_nothing_about_the_process(
    processes: list[Process], action: AckAction, attributes: dict[str, Any]
) -> None:
    processes[1].run(action, 10, **attributes)
    assert not processes[1].is_held


def test_job_that_fails_twice_is_left_to_a_sibling_but_costs_no_process(processes: list[Process]) -> None:
    first, added = processes[:2]
    added.run(FAILED, job_id=1)
    for _ in range(5):
        added.run(FAILED, job_id=1)
        held = added.is_held
        first.run(COMPLETED)
        added.probation.update()
        assert (held, added.is_held, added.is_given_up) == (True, False, False)


def test_one_completion_ends_the_probation_for_that_task_only(processes: list[Process]) -> None:
    added = processes[1]
    added.run(COMPLETED)
    added.run(FAILED, 10)
    assert not added.is_held
    added.run(FAILED, 3, task_name="other")
    assert added.is_held


@pytest.mark.parametrize("last_try", [COMPLETED, FAILED])
def test_try_after_a_siblings_completion_decides(processes: list[Process], last_try: AckAction) -> None:
    first, added, _ = processes
    added.run(FAILED, 3)
    first.run(COMPLETED)
    added.run(FAILED, started_at=0.001)  # It started during the outage.
    assert (added.is_held, added.is_given_up) == (False, False)
    added.run(last_try)
    assert added.is_held == added.is_given_up == (last_try is FAILED)
    first.probation.update()
    assert first.on_outcome is None


def test_only_a_later_job_of_the_task_in_a_proven_process_is_an_answer(processes: list[Process]) -> None:
    first, second, third = processes
    second.run(FAILED, 3)
    first.run(COMPLETED, started_at=0.001)
    first.run(COMPLETED, task_name="other")
    third.run(FAILED, 3)
    second.probation.update()
    assert second.is_held
    first.run(FAILED)
    second.run(FAILED, 2)
    assert (second.is_held, second.is_given_up) == (False, False)


def test_hold_ends_without_an_answer_but_a_late_one_counts(processes: list[Process]) -> None:
    first, added, _ = processes
    added.run(FAILED, 3)
    added.clock.now_ms += 5_000
    added.probation.update()
    assert not added.is_held
    first.run(COMPLETED)
    added.run(FAILED)
    assert added.is_given_up
