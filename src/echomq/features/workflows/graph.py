"""The dependency graph of a workflow, and its conversion to the nodes that the server stores.

`builder.py` supplies the vertices when a workflow is enqueued. The server stores a list of nodes, which refer to each
other by index. A node is a job, or a *join* that runs nothing and only waits for other nodes. For example,
`group(a, b)` becomes node 0 for `a`, node 1 for `b`, and node 2, a join that waits for nodes 0 and 1.
"""

from collections.abc import Collection, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Any, Final

import msgspec

from echomq._utils.errors import invalid_workflow_error
from echomq.engine.tasks.message import Message, ordered_limiter
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, split_pair
from echomq.protocol.sizes import MAX_NODES
from echomq.protocol.workflows.records import NewNode, NodeJob, Trigger
from echomq.serialization.envelope import NodeInput, NodeLink

_MIN_RANGE: Final = 4


class Vertex:
    """A node that has no index yet: a job, or a join if it has no message. Compared by identity. Internal."""

    __slots__ = ("message", "trigger")

    def __init__(self, message: Message[Any] | None = None, trigger: Trigger = Trigger.SUCCESS) -> None:
        self.message = message
        self.trigger = trigger


Source = Vertex | list["Source"]
"""Where a value comes from: a job's result, the failure that triggered a join, or a list of sources."""


class Graph:
    """The nodes of a workflow in topological order. The last one decides its outcome. Internal.

    Args:
        dependencies: The vertices that each vertex waits for. Every vertex is a key.
        inputs: The sources of each job's arguments.
        last: The vertex that completes if the workflow succeeds.
        output: The source of the workflow's result.
        cleanups: The jobs that run in every case.

    Attributes:
        messages: The message of each node that has a job, in order.
        output: The encoded `NodeInput` that describes the workflow's result.

    Raises:
        ValidationError: The graph has a cycle, too many nodes, or parallel nodes that could block each other.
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
        self._nodes: list[tuple[Vertex, tuple[int, ...]]] = []
        self._described: dict[int, NodeInput] = {}
        for vertex in _sort(dependencies):
            self._add(vertex, dependencies[vertex])
        # The server takes the workflow's outcome from its last node. If another node, such as an error callback, comes
        # last, add a join that repeats the outcome of `last`.
        if self._indexes[last] != len(self._nodes) - 1:
            self._nodes.append((Vertex(), (self._indexes[last],)))
        if len(self._nodes) > MAX_NODES:
            raise invalid_workflow_error(
                f"it has {len(self._nodes):,} nodes and the limit is {MAX_NODES:,}."
                " Give each node more items, or split the work with `ctx.wait_for`."
            )
        self._limiters = {
            vertex: ordered_limiter(vertex.message) for vertex, _ in self._nodes if vertex.message is not None
        }
        self._check_ordered_nodes()
        self.messages = [vertex.message for vertex, _ in self._nodes if vertex.message is not None]
        self.output = msgspec.json.encode(self._describe(output))

    @property
    def default_name(self) -> str:
        """The name of the first task."""
        return self.messages[0].definition.name if self.messages else "empty"

    @property
    def ordered_tasks(self) -> dict[str, str]:
        """The names of the workflow's tasks that have an ordered limit, by the name of their limiter."""
        tasks = {
            limiter: vertex.message.definition.name
            for vertex, limiter in self._limiters.items()
            if limiter and vertex.message
        }
        return {name: task for limiter, task in tasks.items() for name in split_pair(limiter)}

    def build_nodes(
        self, messages: Sequence[Message[Any]], job_ids: Sequence[JobId], *, workflow_id: JobId, home: QueueKeys
    ) -> list[NewNode]:
        """Return the nodes to submit.

        Args:
            messages: `self.messages`, or copies that middleware has changed.
            job_ids: One id per message.
            workflow_id: The id of the workflow.
            home: The keys of the queue that stores the workflow.
        """
        jobs = zip(messages, job_ids, strict=True)
        name = str(workflow_id)
        nodes = []
        for index, (vertex, dependencies) in enumerate(self._nodes):
            if vertex.message is None:
                nodes.append(NewNode("", None, dependencies, vertex.trigger))
                continue
            message, job_id = next(jobs)
            inputs = {key: self._describe(source) for key, source in self._inputs.get(vertex, {}).items()}
            options, definition = message.options, message.definition
            # The server can copy the result of a sole dependency into a JSON payload, which saves the worker a request.
            is_inlined = definition.encoding == "json" and len(dependencies) == 1 and len(inputs) == 1
            is_inlined = is_inlined and next(iter(inputs.values())).node == dependencies[0]
            link = NodeLink.to(home, name, index, inputs, is_inlined=is_inlined)
            job = NodeJob(
                job_id,
                definition.queue,
                message.payload(workflow=link),
                lane=options.lane,
                max_attempts=options.max_attempts,
                priority=options.priority,
                delay_ms=options.delay_ms or 0,
                ordered_limiter=self._limiters[vertex],
            )
            trigger = Trigger.ALWAYS if vertex in self._cleanups else Trigger.SUCCESS
            nodes.append(NewNode(definition.name, job, dependencies, trigger))
        return nodes

    def _add(self, vertex: Vertex, dependencies: list[Vertex]) -> None:
        indexes = tuple({self._indexes[dependency]: None for dependency in dependencies}) if dependencies else ()
        if vertex.message is None and vertex.trigger is Trigger.SUCCESS and len(indexes) == 1:
            self._indexes[vertex] = indexes[0]  # Such a join adds nothing to its dependency.
        else:
            self._indexes[vertex] = len(self._nodes)
            self._nodes.append((vertex, indexes))

    def _check_ordered_nodes(self) -> None:
        """Reject parallel nodes that share the key of an ordered limit with `on_dead="block"`.

        Under such a limit, a dead job blocks the later jobs with its key. A parallel node could wait behind a dead node
        of this workflow, and the workflow would never end.
        """
        latest: dict[str, int] = {}
        for index, (vertex, _) in enumerate(self._nodes):
            if (message := vertex.message) is None or (limit := message.definition.limit) is None:
                continue
            if limit.on_dead == "block" and (limiter := self._limiters[vertex]) is not None:
                if limiter in latest and not self._depends_on(index, latest[limiter]):
                    raise invalid_workflow_error(
                        f"{message.definition.name} shares its ordered key with a parallel node, which would block the"
                        ' workflow if it failed. Put the two in a chain, or use `Limit(..., on_dead="skip")`.'
                    )
                latest[limiter] = index

    def _depends_on(self, index: int, earlier: int) -> bool:
        seen: set[int] = set()
        unvisited = [index]
        while unvisited and earlier not in seen:
            _, dependencies = self._nodes[unvisited.pop()]
            found = {other for other in dependencies if other >= earlier} - seen
            seen |= found
            unvisited += found
        return earlier in seen

    def _describe(self, source: Source) -> NodeInput:
        if isinstance(source, Vertex):
            index = self._indexes[source]
            return NodeInput(failure=index) if source.message is None else NodeInput(node=index)
        if id(source) not in self._described:  # Every node of a group may receive the same long list.
            self._described[id(source)] = self._describe_list(source)
        return self._described[id(source)]

    def _describe_list(self, sources: list[Source]) -> NodeInput:
        indexes = [self._indexes[item] for item in sources if isinstance(item, Vertex) and item.message is not None]
        # Evenly spaced jobs, as in a large group, are written as a range to keep the payload small.
        if len(indexes) == len(sources) >= _MIN_RANGE and (stride := indexes[1] - indexes[0]) > 0:
            span = (indexes[0], indexes[-1] + 1, stride)
            if indexes == list(range(*span)):
                return NodeInput(range=span)
        return NodeInput(items=[self._describe(item) for item in sources])


def _sort(dependencies: dict[Vertex, list[Vertex]]) -> list[Vertex]:
    """Return the vertices in topological order. Keeps the written order if that is already topological."""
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
            f"its nodes form a cycle: {' -> '.join(names[:10])}. To run a task twice, call `node()` twice."
        ) from None
