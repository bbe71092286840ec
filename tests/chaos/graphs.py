"""The workflows of a chaos run, and what each of their nodes must receive.

A node is a job with a number of its own, which is also its result, so the checks for jobs apply to it too.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from echomq.workflows import Workflow, chain, group

DOOMED = "is meant to be dead"
"""Part of the error of a node that always fails."""

_FIRST_NODE = 1_000_000
_MAX_NODES = 10


@dataclass(frozen=True)
class Shape:
    """A kind of workflow.

    Attributes:
        build: Builds it, given a function from a task name, a node index and optionally the inputs to a node.
        inputs: For each node that must run, the nodes whose results or failure it receives. None is a missing result.
        doomed: The nodes that fail.
        state: The state that the workflow must end in.
    """

    build: Callable[[Callable[..., Workflow[Any]]], Workflow[Any]]
    inputs: Mapping[int, Sequence[int | None]]
    doomed: Sequence[int] = ()
    state: str = "completed"


def _chain(node: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    return chain(node("node", 0, []), node("node", 1), node("node", 2), node("node", 3))


def _chord(node: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    return chain(group(node("node", index, []) for index in range(5)), node("node", 5))


def _diamond(node: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    base = node("node", 0, [])
    return node("node", 3, [node("node", 1, base), node("node", 2, base), base])


def _failure(node: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    return chain(group(node("node", 0, []), node("doomed", 1, [])), node("node", 2)).on_error(node("alert", 3))


def _optional(node: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    work = chain(group(node("doomed", 0, []), node("node", 1, [])).optional(), node("node", 2))
    return work.on_error(node("alert", 3))


def _parent(node: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    return chain(node("parent", 0, []), node("node", 4))


def build_children(node: Callable[..., Workflow[Any]]) -> Workflow[Any]:
    """Return the workflow that the `parent` task waits for."""
    return chain(group(node("node", 1, []), node("node", 2, [])), node("node", 3))


SHAPES = {
    "chain": Shape(_chain, {0: [], 1: [0], 2: [1], 3: [2]}),
    "chord": Shape(_chord, {0: [], 1: [], 2: [], 3: [], 4: [], 5: [0, 1, 2, 3, 4]}),
    "diamond": Shape(_diamond, {0: [], 1: [0], 2: [0], 3: [1, 2, 0]}),
    "failure": Shape(_failure, {0: [], 1: [], 3: [1]}, doomed=[1], state="failed"),
    "optional": Shape(_optional, {0: [], 1: [], 2: [None, 1]}, doomed=[0]),
    "parent": Shape(_parent, {1: [], 2: [], 3: [1, 2], 0: [3], 4: [0]}),
}


def node_number(workflow: int, index: int) -> int:
    """Return the job number of a node."""
    return _FIRST_NODE + _MAX_NODES * workflow + index


def workflow_of(number: int) -> int | None:
    """Return the workflow that a job is a node of, if any."""
    return (number - _FIRST_NODE) // _MAX_NODES if number >= _FIRST_NODE else None
