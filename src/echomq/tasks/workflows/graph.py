"""The dependency graph of a workflow, and its conversion to the steps that the server stores."""

from collections.abc import Collection, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Any, Final

import msgspec

from echomq._utils.errors import invalid_workflow_error
from echomq.protocol.ids import JobId
from echomq.protocol.keys import split_pair
from echomq.protocol.workflows.calls import MAX_STEPS
from echomq.protocol.workflows.records import NewStep, StepJob, Trigger
from echomq.tasks.message import Message
from echomq.tasks.serialization.envelope import StepInput, StepLink

_MIN_RANGE: Final = 4


class Vertex:
    """A step of a workflow: a job, or a join if it has no message. Vertices are compared by identity. Internal."""

    __slots__ = ("message", "trigger")

    def __init__(self, message: Message[Any] | None = None, trigger: Trigger = Trigger.SUCCESS) -> None:
        self.message = message
        self.trigger = trigger


Source = Vertex | list["Source"]
"""Where a value comes from: a job's result, the failure that triggered a join, or a list of sources."""


class Graph:
    """The steps of a workflow in topological order. The last one decides its outcome. Internal.

    Args:
        dependencies: The vertices that each vertex waits for. Every vertex is a key.
        inputs: The sources of each job's arguments.
        last: The vertex that completes if the workflow succeeds.
        output: The source of the workflow's result.
        cleanups: The jobs that run in every case.

    Attributes:
        messages: The message of each step that has a job, in order.
        output: The encoded `StepInput` that describes the workflow's result.

    Raises:
        ValidationError: The graph has a cycle, too many steps, or parallel steps that could block each other.
    """

    def __init__(
        self,
        dependencies: dict[Vertex, list[Vertex]],
        inputs: dict[Vertex, dict[str, Source]],
        last: Vertex,
        output: Source,
        cleanups: Collection[Vertex],
    ) -> None:
        self._inputs = inputs
        self._cleanups = cleanups
        self._indexes: dict[Vertex, int] = {}
        self._steps: list[tuple[Vertex, tuple[int, ...]]] = []
        self._described: dict[int, StepInput] = {}
        for vertex in _sort(dependencies):
            self._add(vertex, dependencies[vertex])
        if self._indexes[last] != len(self._steps) - 1:
            self._steps.append((Vertex(), (self._indexes[last],)))
        if len(self._steps) > MAX_STEPS:
            raise invalid_workflow_error(
                f"it has {len(self._steps):,} steps and the limit is {MAX_STEPS:,}."
                " Give each step more items, or split the work with `ctx.wait_for`."
            )
        self._gates = {vertex: vertex.message.ordered_gate() for vertex, _ in self._steps if vertex.message is not None}
        self._check_ordered_steps()
        self.messages = [vertex.message for vertex, _ in self._steps if vertex.message is not None]
        self.output = msgspec.json.encode(self._describe(output))

    @property
    def default_name(self) -> str:
        """The name of the first task."""
        return self.messages[0].definition.name if self.messages else "empty"

    @property
    def ordered_tasks(self) -> dict[str, str]:
        """Maps each gate whose line a step joins to the name of that step's task."""
        tasks = {
            gate: vertex.message.definition.name for vertex, gate in self._gates.items() if gate and vertex.message
        }
        return {name: task for gate, task in tasks.items() for name in split_pair(gate)}

    def build_steps(
        self, messages: Sequence[Message[Any]], job_ids: Sequence[JobId], *, workflow_id: JobId, queue: str, shard: int
    ) -> list[NewStep]:
        """Return the steps to submit.

        Args:
            messages: `self.messages`, or copies that middleware has changed.
            job_ids: One id per message.
            workflow_id: The id of the workflow.
            queue: The queue that stores the workflow.
            shard: The shard of that queue.
        """
        jobs = zip(messages, job_ids, strict=True)
        name = str(workflow_id)
        steps = []
        for index, (vertex, dependencies) in enumerate(self._steps):
            if vertex.message is None:
                steps.append(NewStep("", None, dependencies, vertex.trigger))
                continue
            message, job_id = next(jobs)
            inputs = {key: self._describe(source) for key, source in self._inputs.get(vertex, {}).items()}
            options, definition = message.options, message.definition
            is_inlined = definition.encoding == "json" and len(dependencies) == 1 and len(inputs) == 1
            is_inlined = is_inlined and next(iter(inputs.values())).step == dependencies[0]
            link = StepLink(name, queue, index, shard, inputs or None, [] if is_inlined else None)
            job = StepJob(
                job_id,
                definition.queue,
                message.payload(workflow=link),
                lane=options.lane,
                max_attempts=options.max_attempts,
                priority=options.priority,
                delay_ms=options.delay_ms or 0,
                ordered_gate=self._gates[vertex],
            )
            trigger = Trigger.ALWAYS if vertex in self._cleanups else Trigger.SUCCESS
            steps.append(NewStep(definition.name, job, dependencies, trigger))
        return steps

    def _add(self, vertex: Vertex, dependencies: list[Vertex]) -> None:
        indexes = tuple({self._indexes[dependency]: None for dependency in dependencies}) if dependencies else ()
        if vertex.message is None and vertex.trigger is Trigger.SUCCESS and len(indexes) == 1:
            self._indexes[vertex] = indexes[0]  # Such a join adds nothing to its dependency.
        else:
            self._indexes[vertex] = len(self._steps)
            self._steps.append((vertex, indexes))

    def _check_ordered_steps(self) -> None:
        """Reject steps that could wait behind a dead step of this workflow, which would then never end."""
        latest: dict[str, int] = {}
        for index, (vertex, _) in enumerate(self._steps):
            if (message := vertex.message) is None or (limit := message.definition.limit) is None:
                continue
            if limit.on_dead == "block" and (gate := self._gates[vertex]) is not None:
                if gate in latest and not self._depends_on(index, latest[gate]):
                    raise invalid_workflow_error(
                        f"{message.definition.name} shares its ordered key with a parallel step, which would block the"
                        ' workflow if it failed. Put the two in a chain, or use `Limit(..., on_dead="skip")`.'
                    )
                latest[gate] = index

    def _depends_on(self, index: int, earlier: int) -> bool:
        seen: set[int] = set()
        unvisited = [index]
        while unvisited and earlier not in seen:
            _, dependencies = self._steps[unvisited.pop()]
            found = {other for other in dependencies if other >= earlier} - seen
            seen |= found
            unvisited += found
        return earlier in seen

    def _describe(self, source: Source) -> StepInput:
        if isinstance(source, Vertex):
            index = self._indexes[source]
            return StepInput(failure=index) if source.message is None else StepInput(step=index)
        if id(source) not in self._described:  # Every step of a group may receive the same long list.
            self._described[id(source)] = self._describe_list(source)
        return self._described[id(source)]

    def _describe_list(self, sources: list[Source]) -> StepInput:
        indexes = [self._indexes[item] for item in sources if isinstance(item, Vertex) and item.message is not None]
        if len(indexes) == len(sources) >= _MIN_RANGE and (stride := indexes[1] - indexes[0]) > 0:
            span = (indexes[0], indexes[-1] + 1, stride)
            if indexes == list(range(*span)):
                return StepInput(range=span)
        return StepInput(items=[self._describe(item) for item in sources])


def _sort(dependencies: dict[Vertex, list[Vertex]]) -> list[Vertex]:
    """Return the vertices in topological order. Keeps the order in which they were written if that is one."""
    seen: set[Vertex] = set()
    for vertex, required in dependencies.items():
        if not seen.issuperset(required):
            break
        seen.add(vertex)
    else:
        return list(dependencies)
    try:
        return list(TopologicalSorter(dependencies).static_order())
    except CycleError as error:
        names = [vertex.message.definition.name for vertex in error.args[1] if vertex.message is not None]
        raise invalid_workflow_error(
            f"its steps form a cycle: {' -> '.join(names[:10])}. To run a task twice, call `step()` twice."
        ) from None
