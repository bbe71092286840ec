"""The workflows of a chaos run, and what each of their steps must receive.

A step is a job with a number of its own, which is also its result, so the checks for jobs apply to it too.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from echomq.workflows import Workflow, chain, group

DOOMED = "is meant to be dead"
"""Part of the error of a step that always fails."""

_FIRST_STEP = 1_000_000
_MAX_STEPS = 10


@dataclass(frozen=True)
class Shape:
    """A kind of workflow.

    Attributes:
        build: Builds it, given a function from a task name, a step index and optionally the inputs to a step.
        inputs: For each step that must run, the steps whose results or failure it receives. None is a missing result.
        doomed: The steps that fail.
        state: The state that the workflow must end in.
    """

    build: Callable[[Callable[..., Workflow[Any]]], Workflow[Any]]
    inputs: Mapping[int, Sequence[int | None]]
    doomed: Sequence[int] = ()
    state: str = "completed"


def _chain(step: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    return chain(step("step", 0, []), step("step", 1), step("step", 2), step("step", 3))


def _chord(step: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    return group(step("step", index, []) for index in range(5)) | step("step", 5)


def _diamond(step: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    base = step("step", 0, [])
    return step("step", 3, [step("step", 1, base), step("step", 2, base), base])


def _failure(step: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    return (group(step("step", 0, []), step("doomed", 1, [])) | step("step", 2)).on_error(step("alert", 3))


def _optional(step: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    work = group(step("doomed", 0, []), step("step", 1, [])).optional() | step("step", 2)
    return work.on_error(step("alert", 3))


def _parent(step: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    return step("parent", 0, []) | step("step", 4)


def build_children(step: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    """Return the workflow that the `parent` task waits for."""
    return group(step("step", 1, []), step("step", 2, [])) | step("step", 3)


SHAPES = {
    "chain": Shape(_chain, {0: [], 1: [0], 2: [1], 3: [2]}),
    "chord": Shape(_chord, {0: [], 1: [], 2: [], 3: [], 4: [], 5: [0, 1, 2, 3, 4]}),
    "diamond": Shape(_diamond, {0: [], 1: [0], 2: [0], 3: [1, 2, 0]}),
    "failure": Shape(_failure, {0: [], 1: [], 3: [1]}, doomed=[1], state="failed"),
    "optional": Shape(_optional, {0: [], 1: [], 2: [None, 1]}, doomed=[0]),
    "parent": Shape(_parent, {1: [], 2: [], 3: [1, 2], 0: [3], 4: [0]}),
}


def step_number(workflow: int, index: int) -> int:
    """Return the job number of a step."""
    return _FIRST_STEP + _MAX_STEPS * workflow + index


def workflow_of(number: int) -> int | None:
    """Return the workflow that a job is a step of, if any."""
    return (number - _FIRST_STEP) // _MAX_STEPS if number >= _FIRST_STEP else None
