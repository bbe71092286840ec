"""A summary of a workflow's graph that stays small however many steps it has."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from echomq.protocol.workflows.records import StepInfo, StepState, Trigger, WorkflowInfo

_MAX_STAGES: Final = 100
_MAX_SEPARATE_STEPS: Final = 20
"""In a workflow up to this size, every step is a stage of its own."""

_BY_INTEREST: Final = (
    StepState.FAILED,
    StepState.ENQUEUED,
    StepState.WAITING,
    StepState.CANCELLED,
    StepState.SKIPPED,
    StepState.COMPLETED,
)


class Stage(Struct, frozen=True):
    """The steps that run the same task after the same stages.

    Attributes:
        task: The task name.
        after: The positions of the stages that these steps wait for, each with its condition.
        counts: The number of steps in each state that occurs.
        sample: The step that most deserves attention, such as the first that failed. It has no result.
    """

    task: str
    after: Mapping[int, Trigger]
    counts: Mapping[StepState, int]
    sample: StepInfo

    @property
    def total(self) -> int:
        """The number of steps."""
        return sum(self.counts.values())


class WorkflowOutline(Struct, frozen=True):
    """The graph of a workflow, as returned by `scan_workflow`.

    Attributes:
        stages: At most 100 stages, each after those that it waits for.
        omitted: The number of steps that belong to further stages.
        is_complete: Whether every step has been read.
    """

    stages: tuple[Stage, ...]
    omitted: int
    is_complete: bool


class OutlineBuilder:
    """Groups steps into stages. Joins disappear, and their triggers become conditions on the edges."""

    def __init__(self, info: WorkflowInfo) -> None:
        self._is_grouped = sum(info.counts.values()) > _MAX_SEPARATE_STEPS
        self._stages: list[Stage] = []
        self._counts: list[Counter[StepState]] = []
        self._positions: dict[object, int] = {}
        self._omitted = 0
        # For each step, the edges that a dependent gets. None if they include an omitted stage.
        self._edges: dict[int, Mapping[int, Trigger] | None] = {}
        self._direct_edges = [{position: Trigger.SUCCESS} for position in range(_MAX_STAGES)]

    def add(self, step: StepInfo) -> None:
        """Add the next step."""
        after = self._collect_edges(step)
        if step.job_id is None:
            self._edges[step.index] = after
            return
        key = (step.name, frozenset(after.items())) if self._is_grouped and after is not None else step.index
        position = self._positions.get(key, len(self._stages))
        if after is None or position == _MAX_STAGES:
            self._omitted += 1
            self._edges[step.index] = None
            return
        sample = StepInfo(
            step.index, step.name, step.state, step.trigger, (), step.job_id, step.queue, None, step.error
        )
        if position == len(self._stages):
            self._positions[key] = position
            self._stages.append(Stage(step.name, after, {}, sample))
            self._counts.append(Counter())
        elif _BY_INTEREST.index(step.state) < _BY_INTEREST.index(self._stages[position].sample.state):
            self._stages[position] = replace(self._stages[position], sample=sample)
        self._counts[position][step.state] += 1
        self._edges[step.index] = self._direct_edges[position]

    def snapshot(self, *, is_complete: bool) -> WorkflowOutline:
        """Return the outline of the steps so far."""
        stages = [replace(stage, counts=dict(counts)) for stage, counts in zip(self._stages, self._counts, strict=True)]
        return WorkflowOutline(tuple(stages), self._omitted, is_complete)

    def _collect_edges(self, step: StepInfo) -> dict[int, Trigger] | None:
        after: dict[int, Trigger] = {}
        for dependency in step.dependencies:
            if (edges := self._edges.get(dependency)) is None:
                return None
            after.update(edges)
        return after if step.trigger is Trigger.SUCCESS else dict.fromkeys(after, step.trigger)
