"""`Workflow`, and the functions that combine workflows.

A workflow is an immutable tree of chains, groups and nodes, which `enqueue` turns into a graph. A vertex of the graph
is a job, or a *join* that runs nothing and only waits for other vertices. Each part of the tree has *entries*, which
wait for whatever precedes the part in a chain, and one *exit*, the vertex that completes if the part succeeds. In
`group(a, b)`, the entries are `a` and `b`, and the exit is their join.

A `Node` that is used in several places is one vertex. An argument is *open* if another node's result will fill it. For
example, in `chain(fetch.node(url), parse.node())`, the first argument of `parse` is open.
"""

# ruff: noqa: SLF001 - the members are hidden from users, not from this module

import reprlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from types import GeneratorType, NoneType
from typing import TYPE_CHECKING, Any, Final, Generic, Optional, TypeVar, Union, overload

from echomq._redaction import ALL_ARGUMENTS
from echomq._stopping.blocking import blocking
from echomq._utils.errors import invalid_workflow_error
from echomq._utils.text import AttributeHint
from echomq._utils.validation import Duration
from echomq.engine.tasks.arguments import OpenArgument
from echomq.engine.tasks.definition import TaskDefinition, TaskKind
from echomq.engine.tasks.message import Message, ResolvedOptions
from echomq.engine.tasks.options.limit import cost_parameters, key_parameters
from echomq.features.workflows.compatibility import describe_mismatch
from echomq.features.workflows.empty import empty_handle
from echomq.features.workflows.graph import Graph, Source, Vertex
from echomq.features.workflows.handle import WorkflowBackend, WorkflowHandle, WorkflowRequest
from echomq.features.workflows.inputs import NodeFailure
from echomq.protocol.ids import JobId
from echomq.protocol.workflows.records import Trigger
from echomq.serialization.credentials import is_credential

R_co = TypeVar("R_co", covariant=True)

_PREVIOUS: Final = object()
"""Stands for the result of the previous node in a chain."""

_MAX_REPR_PARTS: Final = 10
_MAX_REPR_DEPTH: Final = 4

_MAX_TUPLE_LENGTH: Final = 16
"""The result of a group up to this size is type-checked like a tuple, and that of a larger group like a list."""


class Workflow(Generic[R_co]):
    """One or more task calls and their dependencies. Nothing is sent until `enqueue` is called.

    Create one with `Task.node`, `chain` or `group`. The type parameter is its result. A workflow can be enqueued more
    than once.

    Workflows are equal if they have the same structure, tasks, arguments and options. They are not hashable.
    """

    __slots__ = ("_entries", "_exit", "_parts", "_result")

    _parts: Sequence["Workflow[Any]"]
    _entries: Sequence["Workflow[Any]"]
    _exit: Vertex
    _result: "_Result"

    if not TYPE_CHECKING:  # Celery's names, which type checkers should still report as missing.
        delay = AttributeHint("`workflow.enqueue()` or `await workflow.aenqueue()`")
        apply_async = AttributeHint("`workflow.enqueue()` or `await workflow.aenqueue()`")
        link_error = AttributeHint("`workflow.on_error(task.node())`, which returns a new workflow")
        set = AttributeHint("`task.options(...).node(...)`")

        def __or__(self, other: object) -> None:
            raise TypeError("Workflows do not support `|`. Use `echomq.workflows.chain(first, second)`.")

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Workflow):
            return NotImplemented
        pairs: list[tuple[Workflow[Any], Workflow[Any]]] = [(self, other)]
        visited: set[tuple[int, int]] = set()
        while pairs:
            left, right = pairs.pop()
            if (id(left), id(right)) not in visited:
                visited.add((id(left), id(right)))
                if not left._matches(right) or len(left.parts) != len(right.parts):
                    return False
                pairs += zip(left.parts, right.parts, strict=True)
        # A node that is used twice is one job, whereas two equal nodes are two jobs. The nodes of the two workflows
        # must therefore have been paired one to one.
        nodes = {id(node) for node in self.nodes}
        return sum(left in nodes for left, _ in visited) == len(nodes) == len(other.nodes)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return self._format(_MAX_REPR_DEPTH)

    @property
    def parts(self) -> list["Workflow[Any]"]:
        """The members of a chain or group, the work and node of `on_error` or `always`, or a node's inputs."""
        return list(self._parts)

    @property
    def nodes(self) -> list["Node[Any]"]:
        """Every task call at any depth, once each. They are in the order written, with a node's inputs before it."""
        return [workflow for workflow in _walk(self) if isinstance(workflow, Node)]

    def optional(self) -> "Workflow[Any]":
        """Return the same work as a dependency that may fail.

        Its dependents run once it has finished in any way, and receive None in place of each missing result. This only
        affects the dependency where you use it: a node that depends on the plain work is still skipped.
        """
        return _Optional(self)

    def on_error(self, callback: "Workflow[Any]") -> "Workflow[R_co]":
        """Return the same work with an error callback.

        The callback runs if this work fails, or is skipped because something that it depends on failed. It does not run
        on cancellation and does not change the outcome. A callback that is used several times runs once, after all of
        that work has finished, if any of it failed.

        Args:
            callback: Usually one node. If its call lacks an argument, it receives a `NodeFailure`.

        Raises:
            ValidationError: The callback's parameter does not accept a `NodeFailure`.
        """
        return _Guarded(self, *_check_members("on_error", (callback,), allow_iterable=False))

    def always(self, cleanup: "Workflow[Any]") -> "Workflow[R_co]":
        """Return the same work with a node that runs after it in every case, like a `finally` clause.

        The node runs once this work has completed, failed or been skipped. If the workflow is cancelled, it runs once
        the running jobs of this work have stopped, and is not cancelled itself. The result is that of this work, which
        fails if the node does. If a retry of the workflow repeats this work, the node runs again too.

        Args:
            cleanup: One node. If its call lacks an argument, it receives the result of this work. That argument, and
                any node among its arguments, has None in place of each missing result.

        Raises:
            ValidationError: `cleanup` is not a single node, or its parameters do not accept those values.
        """
        if not isinstance(cleanup, Node):
            raise invalid_workflow_error(
                f"`always` expects one node, got {cleanup!r:.200}. Call it once for each `task.node(...)`."
            )
        return _WithCleanup(self, cleanup)

    @blocking
    def enqueue(
        self,
        *,
        name: str | None = None,
        retention: Duration | None = None,
        workflow_id: JobId | str | None = None,
    ) -> WorkflowHandle[R_co]:
        """Submit the workflow. Either all of it runs or none of it does, even if this process dies meanwhile.

        Args:
            name: A label for the CLI and the dashboard. Defaults to the name of the first task.
            retention: How long to keep the workflow and its results after it has finished, even if memory is short.
                By default, a successful one is kept for up to an hour, and any other like the dead jobs of its queue.
            workflow_id: An id from `app.jobs(queue).mint()`. Submitting an id that is still stored has no effect.

        Returns:
            A handle to wait for, inspect, cancel or retry the workflow. One without nodes, such as an empty group, has
            completed already. It is not stored, and all such workflows have the same id.

        Raises:
            ValidationError: The workflow is too large, has a cycle, or a node lacks an argument.
            ConnectionFailedError: The server is unreachable. The workflow was not submitted.
            OutcomeUnknownError: It may have been submitted. To retry, pass the error's `job_id` as `workflow_id`.
        """
        backend, request = self._prepare(name, retention, workflow_id)
        return backend.submit(request) if backend else empty_handle(request.name, request.graph.output)

    async def aenqueue(
        self,
        *,
        name: str | None = None,
        retention: Duration | None = None,
        workflow_id: JobId | str | None = None,
    ) -> WorkflowHandle[R_co]:
        """Asynchronous version of `enqueue`."""
        backend, request = self._prepare(name, retention, workflow_id)
        return await backend.asubmit(request) if backend else empty_handle(request.name, request.graph.output)

    def _prepare(
        self, name: str | None, retention: Duration | None, workflow_id: JobId | str | None
    ) -> tuple[WorkflowBackend | None, WorkflowRequest]:
        builder = _GraphBuilder(self)
        request = WorkflowRequest.create(builder.build(), name, retention, workflow_id)
        return builder.backend, request

    def _matches(self, other: "Workflow[Any]") -> bool:
        """Return whether the workflows are equal, apart from their parts."""
        return type(self) is type(other)

    def _format(self, depth: int) -> str:
        """Return the expression that builds the workflow, with `depth` levels of parts."""
        raise NotImplementedError

    def _connect(self, builder: "_GraphBuilder") -> None:
        """Add the vertices and edges that this workflow contributes to those of its parts."""

    def _receive(self, builder: "_GraphBuilder", previous: Vertex, result: "_Result") -> None:
        """As an entry, wait for the vertex `previous`, and take `result` if an argument is missing."""
        builder.add(self._exit, previous)

    def _check_previous(self, result: "_Result") -> None:
        """As an entry, raise `ValidationError` if the preceding result does not fit an open argument."""


class _Result:
    """The value that a workflow produces: that of one vertex, or a list.

    Attributes:
        source: The vertices that supply the value.
        hint: The type of the value.
        optional_hint: Its type if any of those vertices may fail.
        definitions: The tasks that supply the value, by name.
    """

    __slots__ = ("definitions", "hint", "optional_hint", "source")

    def __init__(self, source: Source, hint: Any, optional_hint: Any, definitions: Mapping[str, TaskDefinition]):
        self.source = source
        self.hint = hint
        self.optional_hint = optional_hint
        self.definitions = definitions

    def as_optional(self) -> "_Result":
        """Return the same value for a dependent that runs even if it is missing."""
        return _Result(self.source, self.optional_hint, self.optional_hint, self.definitions)


class Node(Workflow[R_co]):
    """One call of a task in a workflow. Create one with `Task.node`.

    Attributes:
        args: The positional arguments, without the result that a chain supplies. A list of workflows is a group.
        kwargs: The keyword arguments.
        options: The options that were set with `Task.options`.
    """

    __slots__ = ("_backend", "_message", "_open_arguments", "args", "kwargs", "options")

    def __init__(
        self,
        definition: TaskDefinition,
        resolved_options: ResolvedOptions,
        backend: WorkflowBackend,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        options: Mapping[str, object],
    ) -> None:
        self.args: tuple[Any, ...] = tuple(map(_as_argument, args))
        self.kwargs: dict[str, Any] = {name: _as_argument(value) for name, value in kwargs.items()}
        self.options: dict[str, Any] = dict(options)
        codec = definition.schema.codec
        args, kwargs = codec.fill_missing(self.args, self.kwargs, _PREVIOUS)
        if any(map(_is_open, (*args, *kwargs.values()))):
            encoded, used_fields, open_arguments = codec.encode_partial(args, kwargs, _is_open)
        else:
            (encoded, used_fields), open_arguments = codec.encode(args, kwargs), []
        if definition.secret_paths:
            _check_secret_inputs(definition, open_arguments)
        limit = definition.limit
        if (
            limit is not None
            and limit.ordered
            and key_parameters(limit) & {argument.name for argument in open_arguments}
        ):
            raise invalid_workflow_error(
                f"the key of the ordered task {definition.name} cannot be the result of another node."
                " Pass it as a value, or enqueue the job from that node."
            )
        if limit is not None and not any(argument.name in cost_parameters(limit) for argument in open_arguments):
            definition.check_cost(encoded)  # The worker checks a cost that is the result of another node.
        hint = NoneType if definition.kind is TaskKind.GENERATOR else definition.schema.signature.returns
        open_names = tuple([argument.name for argument in open_arguments])
        self._message: Message[Any] = Message(definition, encoded, resolved_options, used_fields, open_names)
        self._backend = backend
        self._open_arguments = open_arguments
        self._parts = [argument.value for argument in open_arguments if argument.value is not _PREVIOUS]
        self._entries = (self,)
        self._exit = Vertex(self._message)
        self._result = _Result(self._exit, hint, Optional[hint], {definition.name: definition})  # noqa: UP045
        for argument in open_arguments:
            if argument.value is not _PREVIOUS:
                self._check_argument(argument, argument.value._result)

    @property
    def task(self) -> str:
        """The name of the task."""
        return self._message.definition.name

    def _matches(self, other: Workflow[Any]) -> bool:
        return isinstance(other, Node) and self._describe_call() == other._describe_call()

    def _describe_call(self) -> object:
        """Return a value that does not depend on whether arguments were passed by position or by keyword."""
        definition = self._message.definition
        arguments = definition.schema.codec.decode_untyped(self._message.arguments)
        inputs = [(argument.key, argument.value is _PREVIOUS) for argument in self._open_arguments]
        return self.task, definition.queue, self._message.options, arguments, inputs

    def _format(self, depth: int) -> str:
        options = f".options({_format_arguments((), self.options, depth)})" if self.options else ""
        return f"{self.task}{options}.node({_format_arguments(self.args, self.kwargs, depth)})"

    def _connect(self, builder: "_GraphBuilder") -> None:
        builder.add_node(self)
        for argument in self._open_arguments:
            if argument.value is _PREVIOUS:
                builder.unfilled[self._exit] = (self, argument)
            else:
                builder.add(self._exit, argument.value._exit)
                builder.inputs.setdefault(self._exit, {})[argument.key] = argument.value._result.source

    def _receive(self, builder: "_GraphBuilder", previous: Vertex, result: _Result) -> None:
        builder.add(self._exit, previous)
        for argument in self._open_arguments:
            if argument.value is _PREVIOUS:
                builder.unfilled.pop(self._exit, None)
                inputs = builder.inputs.setdefault(self._exit, {})
                if inputs.setdefault(argument.key, result.source) is not result.source:
                    raise invalid_workflow_error(
                        f"{self.task}.node(...) follows two different nodes. Call `node()` for each use."
                    )

    def _check_previous(self, result: _Result) -> None:
        for argument in self._open_arguments:
            if argument.value is _PREVIOUS:
                self._check_argument(argument, result)

    def _check_argument(self, argument: OpenArgument, result: _Result) -> None:
        definition = self._message.definition
        problem = (
            None if definition.is_reference else describe_mismatch(result.hint, argument.hint, definition.schema.types)
        )
        if problem is not None and definition.schema.is_lenient:
            definition.schema.warn(argument.name, problem)
            problem = None
        if any(other.encoding != definition.encoding for other in result.definitions.values()):
            problem = "the tasks have different encodings. Give them the same `encoding`."
        if problem is not None:
            names = list(result.definitions)[:3]
            origin = f"the result of {', '.join(names)}" if names else "the value"
            raise invalid_workflow_error(f"cannot pass {origin} to `{argument.name}` of {definition.name}: {problem}")


class _Group(Workflow[Any]):
    __slots__ = ()

    def __init__(self, members: Sequence[Workflow[Any]]) -> None:
        if len({*map(id, members)}) < len(members):
            raise invalid_workflow_error("a group contains the same node twice. Call `node()` for each job.")
        results = [member._result for member in members]
        self._parts = members
        self._entries = [entry for member in members for entry in member._entries] if members else (self,)
        self._exit = Vertex()
        self._result = _Result(
            [result.source for result in results],
            _list_hint([result.hint for result in results]),
            _list_hint([result.optional_hint for result in results]),
            {name: definition for result in results for name, definition in result.definitions.items()},
        )

    def _format(self, depth: int) -> str:
        return f"group({_format_arguments(self._parts, {}, depth)})"

    def _connect(self, builder: "_GraphBuilder") -> None:
        builder.add(self._exit, *[member._exit for member in self._parts])


class _EmptyChain(_Group):
    __slots__ = ()

    def _format(self, depth: int) -> str:
        return "chain()"


class _Chain(Workflow[Any]):
    __slots__ = ()

    def __init__(self, members: Sequence[Workflow[Any]]) -> None:
        self._parts = members
        self._entries, self._exit, self._result = members[0]._entries, members[-1]._exit, members[-1]._result
        for previous, following in pairwise(members):
            for entry in following._entries:
                entry._check_previous(previous._result)

    @property
    def parts(self) -> list[Workflow[Any]]:
        """The members, with nested chains spliced in: `chain(chain(a, b), c)` has the parts of `chain(a, b, c)`."""
        members, stack = [], list(reversed(self._parts))
        while stack:
            if isinstance(part := stack.pop(), _Chain):
                stack += reversed(part._parts)
            else:
                members.append(part)
        return members

    def _format(self, depth: int) -> str:
        return f"chain({_format_arguments(self.parts, {}, depth)})"

    def _connect(self, builder: "_GraphBuilder") -> None:
        for previous, following in pairwise(self._parts):
            for entry in following._entries:
                entry._receive(builder, previous._exit, previous._result)


class _Optional(Workflow[Any]):
    """Implements `optional`, with a join that completes however the inner work ends.

    Only a failure of the inner work is excused. This workflow is also one of its own entries, so that its exit waits
    for whatever precedes it in a chain, and a failure there still skips the dependents.
    """

    __slots__ = ("_finished",)

    def __init__(self, inner: Workflow[Any]) -> None:
        self._parts = (inner,)
        self._entries = [*inner._entries, self]
        self._finished, self._exit = Vertex(trigger=Trigger.DONE), Vertex()
        self._result = inner._result.as_optional()

    def _format(self, depth: int) -> str:
        return f"{_format_value(self._parts[0], depth)}.optional()"

    def _connect(self, builder: "_GraphBuilder") -> None:
        builder.add(self._finished, self._parts[0]._exit)
        builder.add(self._exit, self._finished)


class _Guarded(Workflow[Any]):
    """Implements `on_error`. The callback waits for a join that is triggered by the failure of the inner work."""

    __slots__ = ("_failed", "_failure")

    def __init__(self, inner: Workflow[Any], callback: Workflow[Any]) -> None:
        self._parts = (inner, callback)
        self._entries, self._exit, self._result = inner._entries, inner._exit, inner._result
        self._failed = Vertex(trigger=Trigger.FAILURE)
        self._failure = _Result(self._failed, NodeFailure, NodeFailure, {})
        for entry in callback._entries:
            entry._check_previous(self._failure)

    def _format(self, depth: int) -> str:
        return f"{_format_value(self._parts[0], depth)}.on_error({_format_value(self._parts[1], depth)})"

    def _connect(self, builder: "_GraphBuilder") -> None:
        # All uses of one callback share a join. If each use had its own join, the callback would wait for all of them,
        # and would run only if all the guarded work failed.
        callback = self._parts[1]
        first = builder.guards.setdefault(id(callback), self)
        builder.add(first._failed, self._exit)
        if first is self:
            for entry in callback._entries:
                entry._receive(builder, self._failed, self._failure)


class _WithCleanup(Workflow[Any]):
    """Implements `always`. Its exit is a join of the inner work and the cleanup node."""

    __slots__ = ("_cleanup",)

    def __init__(self, inner: Workflow[Any], cleanup: Node[Any]) -> None:
        self._parts, self._cleanup = (inner, cleanup), cleanup
        self._entries, self._exit, self._result = inner._entries, Vertex(), inner._result
        for argument in cleanup._open_arguments:
            source = inner if argument.value is _PREVIOUS else argument.value
            cleanup._check_argument(argument, source._result.as_optional())

    def _format(self, depth: int) -> str:
        return f"{_format_value(self._parts[0], depth)}.always({_format_value(self._cleanup, depth)})"

    def _connect(self, builder: "_GraphBuilder") -> None:
        inner, cleanup = self._parts[0], self._cleanup
        cleanup._receive(builder, inner._exit, inner._result)
        builder.cleanups.add(cleanup._exit)
        builder.add(self._exit, inner._exit, cleanup._exit)


class _GraphBuilder:
    """Collects the vertices and edges of a workflow."""

    def __init__(self, root: Workflow[Any]) -> None:
        self.backend: WorkflowBackend | None = None
        self.inputs: dict[Vertex, dict[str, Source]] = {}
        self.unfilled: dict[Vertex, tuple[Node[Any], OpenArgument]] = {}
        self.guards: dict[int, _Guarded] = {}  # By the id of the callback.
        self.cleanups: set[Vertex] = set()
        self._root = root
        self._dependencies: dict[Vertex, list[Vertex]] = {}
        for workflow in _walk(root):
            workflow._connect(self)

    def add(self, vertex: Vertex, *dependencies: Vertex) -> None:
        self._dependencies.setdefault(vertex, []).extend(dependencies)

    def add_node(self, node: Node[Any]) -> None:
        self.backend = self.backend or node._backend
        if node._backend is not self.backend:
            raise invalid_workflow_error(
                f"{node.task}.node(...) belongs to another application. Use `app.task_by_name` for it."
            )
        self.add(node._exit)

    def build(self) -> Graph:
        for node, argument in self.unfilled.values():
            raise invalid_workflow_error(
                f"{node.task}.node(...) has no value for `{argument.name}`."
                " Pass one, or put the node after another in a chain."
            )
        return Graph(self._dependencies, self.inputs, self._root._exit, self._root._result.source, self.cleanups)


@overload
def chain[T](a: Workflow[Any], last: Workflow[T], /) -> Workflow[T]: ...
@overload
def chain[T](a: Workflow[Any], b: Workflow[Any], last: Workflow[T], /) -> Workflow[T]: ...
@overload
def chain[T](a: Workflow[Any], b: Workflow[Any], c: Workflow[Any], last: Workflow[T], /) -> Workflow[T]: ...
@overload
def chain[T](
    a: Workflow[Any],
    b: Workflow[Any],
    c: Workflow[Any],
    d: Workflow[Any],
    /,
    *rest: *tuple[*tuple[Workflow[Any], ...], Workflow[T]],
) -> Workflow[T]: ...
@overload
def chain(*nodes: Workflow[Any]) -> Workflow[Any]: ...
@overload
def chain(nodes: Iterable[Workflow[Any]], /) -> Workflow[Any]: ...
def chain(*nodes: Any) -> Workflow[Any]:  # type: ignore[misc]  # mypy cannot match `*rest` with `*nodes`
    """Run workflows one after another. The result is that of the last one.

    A node whose call lacks an argument receives the previous result as its first argument. A node whose call is
    complete only waits. If a node fails, the rest are skipped. An empty chain passes the previous result on, and on
    its own is like an empty group.

    A chain orders only the nodes that it lists. In `chain(a.node(), b.node(c.node()))`, `b` waits for both `a` and `c`,
    but `c` does not wait for `a`. A task that receives another task's result must have the same `encoding` option.

    Args:
        *nodes: Nodes, chains or groups, or one iterable of them.

    Raises:
        ValidationError: A result does not match the type of the parameter that receives it.
    """
    members = [member for member in _check_members("chain", nodes) if not isinstance(member, _EmptyChain)]
    return _Chain(members) if members else _EmptyChain(())


@overload
def group[T](*nodes: Workflow[T]) -> Workflow[list[T]]: ...
@overload
def group[T](nodes: Iterable[Workflow[T]], /) -> Workflow[list[T]]: ...
def group(*nodes: Any) -> Workflow[list[Any]]:
    """Run workflows in parallel. The result is the list of their results, in order.

    If one fails, the others still run, and the group fails once they have finished.

    Args:
        *nodes: Nodes, chains or groups, or one iterable of them.

    Raises:
        ValidationError: An item is not a workflow, or is repeated.
    """
    return _Group(_check_members("group", nodes))


def build_graph(workflow: Workflow[Any]) -> Graph:
    """Return the nodes of a workflow, or raise `ValidationError`."""
    return _GraphBuilder(*_check_members("wait_for", (workflow,), allow_iterable=False)).build()


def _check_secret_inputs(definition: TaskDefinition, inputs: Iterable[OpenArgument]) -> None:
    paths = definition.secret_paths
    for argument in inputs:
        if is_credential(argument.name) and argument.name not in definition.schema.signature.secret_names:
            continue
        # A key such as `*2` is a position in `*args`, which the secret paths write as `*.2`, or as `*` for all.
        stored = (f"*.{argument.key[1:]}", "*") if argument.key.startswith("*") else (argument.key,)
        if any(path in paths for path in (*stored, ALL_ARGUMENTS)):
            raise invalid_workflow_error(
                f"`{argument.name}` of {definition.name} is a `Secret` and cannot be the result of another node,"
                " because results are shown. Pass the secret's id, or enqueue the job from that node."
            )


def _is_open(value: object) -> bool:
    return value is _PREVIOUS or isinstance(value, Workflow)


def _as_argument(value: object) -> object:
    """Treat a list, tuple or generator of workflows as a group."""
    if isinstance(value, GeneratorType):
        for first in value:
            items = (item for part in ([first], value) for item in part)
            return group(items) if isinstance(first, Workflow) else items
        return []
    if type(value) in (list, tuple) and value and isinstance(value[0], Workflow):  # type: ignore[index]
        return group(value)  # type: ignore[call-overload]
    return value


def _check_members(function: str, items: Sequence[Any], *, allow_iterable: bool = True) -> list[Workflow[Any]]:
    is_iterable = allow_iterable and len(items) == 1 and isinstance(items[0], Iterable)
    members: list[Any] = list(items[0] if is_iterable else items)
    for member in members:
        if not isinstance(member, Workflow):
            raise invalid_workflow_error(
                f"`{function}` expects nodes, got {type(member).__name__}. Create a node with `task.node(...)`."
            )
    return members


def _list_hint(hints: Sequence[Any]) -> Any:
    if 0 < len(hints) <= _MAX_TUPLE_LENGTH:
        return tuple[*hints]  # type: ignore[valid-type]  # built at runtime
    distinct = tuple({id(hint): hint for hint in hints}.values())
    return list[Union[distinct]] if distinct else list  # type: ignore[valid-type]  # noqa: UP007 - built at runtime


def _walk(root: Workflow[Any]) -> Iterator[Workflow[Any]]:
    """Yield each distinct workflow after its parts. This does not recurse, because they can be deeply nested."""
    visited, stack = {id(root)}, [(root, iter(root._parts))]
    while stack:
        workflow, parts = stack[-1]
        if (part := next(parts, None)) is None:
            stack.pop()
            yield workflow
        elif id(part) not in visited:
            visited.add(id(part))
            stack.append((part, iter(part._parts)))


def _format_value(value: object, depth: int) -> str:
    if isinstance(value, Workflow):
        return value._format(depth - 1) if depth else "..."
    formatter = reprlib.Repr()
    formatter.maxstring = formatter.maxother = 80
    return formatter.repr(value)


def _format_arguments(args: Sequence[object], kwargs: Mapping[str, object], depth: int) -> str:
    texts = [_format_value(value, depth) for value in args[:_MAX_REPR_PARTS]]
    if len(args) > len(texts):
        texts.append(f"and {len(args) - len(texts)} more")
    return ", ".join([*texts, *(f"{name}={_format_value(value, depth)}" for name, value in kwargs.items())])
