"""Checks the workflows in the history of a chaos run. No I/O.

A rollback can make a node run again, like any job. It may do more harm only at the memory level, and only to workflows
that were submitted before the workers had reached the new primary. Those must still end and be freed.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet

from tests.chaos.graphs import SHAPES, node_number, workflow_of
from tests.chaos.history import Event, Leftover, Received, Started, Stored, StoredWorkflow, Submitted, Submitting


def check_workflows(
    events: Sequence[Event], *, at_risk: AbstractSet[int], rollback_end: float
) -> dict[str, Iterable[object]]:
    """Return examples for each guarantee, which are empty if it was kept.

    Args:
        events: The history.
        at_risk: The workflows that a rollback may have lost, failed or run in part.
        rollback_end: The server may have lost the writes that preceded this time.
    """
    states = {event.workflow: event.state for event in events if isinstance(event, StoredWorkflow)}
    accepted = {event.workflow for event in events if isinstance(event, Submitted)}
    stored = {event.attempt for event in events if isinstance(event, Stored)}
    starts = _by_workflow(event for event in events if isinstance(event, Started))
    inputs = _by_workflow(event for event in events if isinstance(event, Received))

    found: dict[str, list[object]] = defaultdict(list)
    for submission in (event for event in events if isinstance(event, Submitting)):
        number = submission.workflow
        completed = {start.job for start in starts[number] if start.attempt in stored}
        problems = []
        if not submission.commits and (number in states or starts[number]):
            problems.append(("partial submission", "started without a commit"))
        if number not in at_risk:
            # A rollback removes an unconfirmed workflow together with the completions of its nodes.
            if number not in states and (completed or any(start.at >= rollback_end for start in starts[number])):
                problems.append(("partial submission", "does not exist, but a node ran"))
            if number not in states and number in accepted:
                problems.append(("workflow lost", "does not exist"))
            if number in states:
                problems += _check_outcome(submission, states[number], completed)
            problems += _check_inputs(submission, inputs[number])
            problems += _check_enqueues([start for start in starts[number] if start.at >= rollback_end])
        for name, text in problems:
            found[name].append(f"{submission.shape} {number} {text}")
    return {
        **found,
        "workflow stranded": [f"workflow {number}" for number, state in states.items() if state == "running"],
        "keys not freed": [event.key for event in events if isinstance(event, Leftover)],
    }


def _by_workflow[E: (Started, Received)](events: Iterable[E]) -> dict[int | None, list[E]]:
    groups: dict[int | None, list[E]] = defaultdict(list)
    for event in events:
        groups[workflow_of(event.job)].append(event)
    return groups


def _check_inputs(submission: Submitting, received: Iterable[Received]) -> Iterator[tuple[str, str]]:
    expected = {
        node_number(submission.workflow, index): [i if i is None else node_number(submission.workflow, i) for i in of]
        for index, of in SHAPES[submission.shape].inputs.items()
    }
    for event in received:
        if event.job not in expected:
            yield "node not skipped", f"ran job {event.job}"
        elif event.inputs != expected[event.job]:
            yield "wrong inputs", f"passed {event.inputs} to job {event.job}"


def _check_outcome(submission: Submitting, state: str, completed: AbstractSet[int]) -> Iterator[tuple[str, str]]:
    shape = SHAPES[submission.shape]
    if state != shape.state:
        yield "wrong outcome", f"is {state}"
    for index in shape.inputs.keys() - shape.doomed:
        if (job := node_number(submission.workflow, index)) not in completed:
            yield "node lost", f"never completed job {job}"


def _check_enqueues(starts: Sequence[Started]) -> Iterator[tuple[str, str]]:
    """The attempts of one job have one id and distinct tokens. A second copy of it starts counting again."""
    for job in {start.job for start in starts}:
        attempts = [start.attempt for start in starts if start.job == job]
        if len({a.job_id for a in attempts}) > 1 or len({a.token for a in attempts}) < len(attempts):
            yield "enqueued twice", f"enqueued job {job} again"
