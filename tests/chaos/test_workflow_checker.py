"""The checker tells broken guarantees of workflows from the permitted effects of a fault."""

import pytest

from tests.chaos.graphs import SHAPES, node_number
from tests.chaos.history import (
    Attempt,
    Event,
    Fault,
    Leftover,
    Received,
    Started,
    Stored,
    StoredWorkflow,
    Submitted,
    Submitting,
    Unfinished,
)
from tests.chaos.test_checker import AFTER, BEFORE, FAILOVER, PARTITION, accepted, attempt, report_for

CALLBACK = node_number(1, 5)


def run_node(index: int, at: float = BEFORE, *, token: int = 1, pid: int = 1, stored: bool = True) -> list[Event]:
    key = Attempt(f"S{index}", token, pid)
    return [Started(node_number(1, index), key, f"worker-{pid}", at=at), *([Stored(key, at=at)] if stored else [])]


def submitted(shape: str = "chord", at: float = BEFORE) -> list[Event]:
    return [Submitting(1, shape, at=at), Submitted(1, at=at)]


def finished(shape: str = "chord", *, state: str | None = None, without: int | None = None) -> list[Event]:
    """Return the events of a correct run of workflow 1."""
    events: list[Event] = [StoredWorkflow(1, state or SHAPES[shape].state, at=AFTER)]
    for index, inputs in SHAPES[shape].inputs.items():
        if index != without:
            numbers = [None if other is None else node_number(1, other) for other in inputs]
            events += run_node(index, stored=index not in SHAPES[shape].doomed)
            events.append(Received(node_number(1, index), numbers, at=BEFORE))
    return events


def violations(*events: Event, fault: Fault = PARTITION) -> set[str]:
    return set(report_for(fault, accepted(), *attempt(BEFORE), *events).violations)


@pytest.mark.parametrize("shape", SHAPES)
def test_correct_workflow_passes(shape: str) -> None:
    assert not violations(*submitted(shape), *finished(shape))


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([], {"workflow lost"}),
        (run_node(0, AFTER), {"workflow lost", "partial submission"}),
        (finished(without=5), {"node lost"}),
        (finished(state="failed"), {"wrong outcome"}),
        ([*finished(), Received(CALLBACK, [node_number(1, 0), None], at=AFTER)], {"wrong inputs"}),
        ([*finished(), Received(node_number(1, 6), [], at=AFTER)], {"node not skipped"}),
        (
            [*finished(without=5), *run_node(5, AFTER), *run_node(5, AFTER, pid=2)],
            {"enqueued twice", "completed twice", "undone claim used"},
        ),
        (
            [*finished(without=5), *run_node(5, AFTER), *run_node(5, AFTER, pid=2, stored=False)],
            {"enqueued twice", "undone claim used"},
        ),
        ([*finished(), Unfinished("S9", "dead", workflow=1, at=AFTER)], {"unfinished"}),
    ],
)
def test_only_a_rollback_at_the_memory_level_may_damage_a_workflow(events: list[Event], expected: set[str]) -> None:
    assert violations(*submitted(), *events) == expected
    assert violations(*submitted(at=AFTER + 1), *events, fault=FAILOVER) == expected
    assert not violations(*submitted(), *events, fault=FAILOVER)


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        (StoredWorkflow(1, "running", at=AFTER), "workflow stranded"),
        (Unfinished("S0", "pending", workflow=1, at=AFTER), "unfinished"),
        (Leftover("emq:{jobs}:workflows:busy", at=AFTER), "keys not freed"),
    ],
)
def test_nothing_may_be_left_even_after_a_rollback_at_the_memory_level(event: Event, expected: str) -> None:
    assert violations(*submitted(), event, fault=FAILOVER) == {expected}


def test_node_may_be_attempted_again() -> None:
    assert not violations(*submitted(), *finished(without=5), *run_node(5, stored=False), *run_node(5, token=2))


def test_token_may_repeat_after_a_rollback() -> None:
    again = [*run_node(5, stored=False), *run_node(5, AFTER, pid=2)]
    assert not violations(*submitted(), *finished(without=5), *again, fault=FAILOVER)


def test_interrupted_submission_is_all_or_nothing() -> None:
    interrupted = Submitting(1, "chord", at=BEFORE)
    assert not violations(interrupted)
    assert not violations(interrupted, *finished())
    assert violations(interrupted, *run_node(0)) == {"partial submission"}
    assert violations(interrupted, *finished(without=0)) == {"node lost"}


@pytest.mark.parametrize("events", [finished(), run_node(0, stored=False)])
def test_workflow_must_not_start_without_a_commit(events: list[Event]) -> None:
    drafted = Submitting(1, "chord", commits=False, at=BEFORE)
    assert violations(drafted, *events, fault=FAILOVER) == {"partial submission"}
