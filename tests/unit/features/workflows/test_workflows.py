"""Building workflows: the nodes that are stored, the arguments that they receive, and what is rejected."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, NewType, TypedDict
from uuid import UUID

import pytest

from echomq.errors import DecodeError, InvalidArgumentsError, InvalidOptionError, ValidationError
from echomq.features.workflows import graph
from echomq.features.workflows.builder import build_graph
from echomq.features.workflows.compatibility import describe_mismatch
from echomq.features.workflows.inputs import bind_inputs
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.workflows.records import NewNode, NodeInfo, NodeState, Trigger
from echomq.serialization.envelope import decode_envelope
from echomq.workflows import NodeFailure, Workflow, chain, group
from tests.unit.engine.tasks.helpers import JOB_ID, make_app

app = make_app()
UserId = NewType("UserId", int)


@dataclass
class Report:
    key: UUID
    created_at: datetime
    content: bytes


class Row(TypedDict):
    name: str


REPORT = Report(UUID(int=7), datetime(2030, 1, 31, tzinfo=UTC), b"\x00\xff")


@app.task
def subtract(x: int, y: int) -> int:
    return x - y


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def echo(*args: Any, **kwargs: Any) -> Any:
    return [list(args), kwargs]


@app.task
def scale(value: int, /, factor: int = 2, *, offset: int) -> int:
    return value * factor + offset


@app.task
def alert(failure: NodeFailure) -> None: ...


def identity(value: int) -> int:
    return value


def one() -> Workflow[int]:
    return subtract.node(3, 2)


def compile_nodes(workflow: Workflow[Any]) -> list[NewNode]:
    built = build_graph(workflow)
    ids = [JobId.from_snowflake(index) for index in range(len(built.messages))]
    return built.build_nodes(built.messages, ids, workflow_id=JOB_ID, home=QueueKeys("default"))


def shape(workflow: Workflow[Any]) -> list[tuple[str, tuple[int, ...]]]:
    """Return the function name or join trigger, and the dependencies, of each node."""
    return [(node.name.rpartition(".")[2] or node.trigger, node.dependencies) for node in compile_nodes(workflow)]


def evaluate(workflow: Workflow[Any]) -> Any:
    """Run the nodes in order as a worker would, and return the last job's result."""
    finished: dict[int, NodeInfo] = {}
    value = None
    for index, node in enumerate(compile_nodes(workflow)):
        if node.job is not None:
            request = app.registry.decode(bind_inputs(node.job.payload, finished, {}))
            args, kwargs = request.to_call_args({})
            value = request.definition.function(*args, **kwargs)
            result = request.definition.schema.results.encode(value, is_workflow_node=True)
            finished[index] = NodeInfo(index, node.name, NodeState.COMPLETED, node.trigger, (), result=result)
    return value


@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (lambda: subtract.node(10), -9),
        (lambda: subtract.node(y=10), -9),
        (lambda: subtract.node(x=10), 9),
        (lambda: subtract.node(10, 5), 5),
        (lambda: scale.node(offset=5), 7),
        (lambda: scale.node(10, 3), 31),
    ],
)
def test_previous_result_fills_the_missing_argument(build: Callable[[], Workflow[int]], expected: int) -> None:
    assert evaluate(chain(one(), build())) == expected


def test_nodes_can_be_variadic_arguments() -> None:
    assert evaluate(echo.node("a", one(), (1, 2), b=one(), c=[one(), one()])) == [
        ["a", 1, (1, 2)],
        {"b": 1, "c": [1, 1]},
    ]


def test_generator_argument_is_read_once() -> None:
    assert evaluate(total.node(subtract.node(n, 1) for n in (5, 7))) == 10
    assert evaluate(total.node(n for n in (5, 7))) == 12
    for invalid in ((text for text in "ab"), map(str, (1, 2))):
        with pytest.raises(InvalidArgumentsError):
            total.node(invalid)  # type: ignore[arg-type]


def test_nested_groups_keep_their_structure() -> None:
    pairs = group(chain(subtract.node(n, 0), subtract.node(1)) for n in range(5))
    assert evaluate(echo.node(group(pairs, group(), one()))) == [[[[-1, 0, 1, 2, 3], [], 1]], {}]


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
def test_result_arrives_as_the_annotated_type(encoding: Literal["json", "msgpack"]) -> None:
    @app.task(name=f"create.{encoding}", encoding=encoding)
    def create() -> Report:
        return REPORT

    @app.task(name=f"compare.{encoding}", encoding=encoding)
    def compare(reports: Sequence[Report]) -> bool:
        return list(reports) == [REPORT]

    assert evaluate(chain(group(create.node()), compare.node())) is True


def test_shared_node_is_stored_once() -> None:
    base = one()
    assert shape(subtract.node(subtract.node(base, 1), subtract.node(base, 2))) == [
        ("subtract", ()),
        ("subtract", (0,)),
        ("subtract", (0,)),
        ("subtract", (1, 2)),
    ]


def test_consecutive_groups_need_a_linear_number_of_edges() -> None:
    nodes = compile_nodes(chain(group(one() for _ in range(50)), group(total.node() for _ in range(50))))
    assert sum(len(node.dependencies) for node in nodes) == 150


def test_callback_payload_does_not_grow_with_the_group() -> None:
    callback = compile_nodes(chain(group(one() for _ in range(1000)), total.node()))[-1]
    assert callback.job is not None
    assert len(callback.job.payload) < 250


def test_optional_node_does_not_excuse_an_earlier_failure() -> None:
    nodes = compile_nodes(chain(one(), chain(one().optional(), echo.node())))
    join = nodes[nodes[-1].dependencies[0]]
    assert join.trigger is Trigger.SUCCESS
    assert {nodes[index].trigger for index in join.dependencies} == {Trigger.SUCCESS, Trigger.DONE}
    assert 0 in join.dependencies


def test_error_callback_does_not_decide_the_outcome() -> None:
    assert shape(one().on_error(alert.node())) == [
        ("subtract", ()),
        ("failure", (0,)),
        ("alert", (1,)),
        ("success", (0,)),
    ]


@pytest.mark.slow
def test_deep_nesting_does_not_recurse() -> None:
    by_argument = by_chain = one()
    for _ in range(3000):
        by_argument, by_chain = subtract.node(by_argument, 1), chain(by_chain, subtract.node(1))
    assert len(compile_nodes(by_argument)) == len(compile_nodes(by_chain)) == 3001


def test_node_keeps_its_options() -> None:
    (node,) = compile_nodes(subtract.options(queue="other", lane=7, delay=2, max_attempts=3, timeout=5).node(1, 2))
    assert node.job is not None
    assert (node.job.queue, node.job.lane, node.job.delay_ms, node.job.max_attempts) == ("other", "7", 2000, 3)
    assert decode_envelope(node.job.payload)[0].timeout_ms == 5000


def reversed_dependency() -> Workflow[Any]:
    first = one()
    return chain(subtract.node(first, 1), first)


def reused_open_node() -> Workflow[Any]:
    shared = subtract.node(1)
    return group(chain(one(), shared), chain(one(), shared))


def other_application() -> Workflow[Any]:
    return chain(one(), make_app().task(name="other")(identity).node(1))


@pytest.mark.parametrize(
    "build",
    [
        reversed_dependency,
        reused_open_node,
        other_application,
        lambda: chain([one()] * 2),
        lambda: group([one()] * 2),
        lambda: chain(chain([]), subtract.node(1)),
        lambda: subtract.node(1),
        lambda: group(one(), subtract.node(1)),
        lambda: chain(one(), total.node()),
        lambda: chain(group(one()), subtract.node(1)),
        lambda: chain(one().optional(), subtract.node(1)),
        lambda: total.node(group(one()).optional()),
        lambda: one().on_error(total.node()),
        lambda: chain(one(), app.task(name="packed", encoding="msgpack")(identity).node()),
        lambda: group([subtract]),  # type: ignore[list-item]
    ],
)
def test_invalid_workflow_is_rejected(build: Callable[[], Workflow[Any]]) -> None:
    with pytest.raises(ValidationError, match="Invalid workflow"):
        build_graph(build())


def test_oversized_workflow_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graph, "MAX_NODES", 3)
    build_graph(chain(one(), one(), one()))
    with pytest.raises(ValidationError, match="Invalid workflow"):
        build_graph(chain(one(), one(), one(), one()))


@pytest.mark.parametrize(
    ("workflow", "result"),
    [(group(), []), (chain(), []), (group(group(), group()), [[], []]), (chain(group().optional(), group()), [])],
    ids=repr,
)
async def test_workflow_without_nodes_has_completed(workflow: Workflow[Any], result: object) -> None:
    handle = await workflow.aenqueue()
    assert (await handle.aresult(0), await handle.acancel(), await handle.aretry()) == (result, False, False)
    status = await handle.astatus()
    assert (status.state, status.progress) == ("completed", 1)


def test_empty_chain_passes_the_previous_result_on() -> None:
    assert chain(subtract.node(5, 1), chain([]), subtract.node(1)) == chain(subtract.node(5, 1), subtract.node(1))


def test_cleanup_must_be_one_node_that_accepts_missing_results() -> None:
    for cleanup in (group(one()), subtract.node(1), subtract.node(one(), 1)):
        with pytest.raises(ValidationError, match="Invalid workflow"):
            one().always(cleanup)


@pytest.mark.parametrize("args", [(), ("a",), (1, "a"), (1, 2, 3)])
def test_invalid_arguments_are_rejected_at_once(args: tuple[Any, ...]) -> None:
    with pytest.raises(InvalidArgumentsError):
        subtract.node(*args)


@pytest.mark.parametrize("options", [{"job_id": JOB_ID}, {"at": REPORT.created_at}, {"expires_in": 1}])
def test_options_that_do_not_apply_are_rejected(options: Any) -> None:
    with pytest.raises(InvalidOptionError):
        subtract.options(**options).node(1, 2)


@pytest.mark.parametrize(
    ("result", "parameter", "fits"),
    [
        (int, float, True),
        (UserId, Annotated[int, "x"] | None, True),
        (Literal["a"], str, True),
        (Any, Report, True),
        (list[int], Iterable[float], True),
        (tuple[int, str], list[int | str], True),
        (tuple[int, str], tuple[int, str], True),
        (dict[str, int], Mapping[str, float], True),
        (dict[str, Any], Report, True),
        (Row, dict[str, str], True),
        (list[Row], Any, True),
        (bool, int, False),
        (float, int, False),
        (int | None, int, False),
        (str, Sequence[str], False),
        (tuple[int, str], tuple[str, int], False),
        (tuple[int, str], list[int], False),
        (dict[str, int], dict[str, str], False),
        (Report, NodeFailure, False),
        (list[UUID], Any, True),
        (list[Report], Any, False),
        (dict[str, Report], dict, False),
        (tuple[int, Report], tuple[Any, Report], True),
        (tuple[Report, int], tuple[Any, int], False),
    ],
)
def test_result_type_is_compared_with_the_parameter(result: Any, parameter: Any, fits: bool) -> None:
    assert (describe_mismatch(result, parameter, app.registry.types) is None) is fits


@pytest.mark.parametrize("state", [NodeState.WAITING, NodeState.ENQUEUED])
def test_result_that_a_failover_has_undone_is_not_passed_as_missing(state: NodeState) -> None:
    _, second = compile_nodes(chain(one(), subtract.node(1)))
    assert second.job is not None
    with pytest.raises(DecodeError):
        bind_inputs(second.job.payload, {0: NodeInfo(0, "first", state, Trigger.SUCCESS, ())}, {})


def test_result_that_could_not_be_stored_fails_the_dependent() -> None:
    _, second = compile_nodes(chain(one(), subtract.node(1)))
    assert second.job is not None
    first = NodeInfo(0, "first", NodeState.COMPLETED, Trigger.SUCCESS, (), result=b'{"$echomq":"error","value":"x"}')
    with pytest.raises(DecodeError):
        bind_inputs(second.job.payload, {0: first}, {})
