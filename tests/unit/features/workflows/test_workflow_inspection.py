"""Comparing and inspecting workflows, as an application's tests do."""

from collections.abc import Callable
from functools import reduce
from typing import Any

import pytest

from echomq.workflows import Workflow, chain, group
from tests.unit.engine.tasks.helpers import make_app

app = make_app()


@app.task(name="add")
def add(x: int, y: int) -> int:
    return x + y


@app.task(name="show")
def show(value: Any) -> None: ...


def shared_input() -> Workflow[Any]:
    node = add.node(1, 2)
    return add.node(node, node)


BUILDERS: list[Callable[[], Workflow[Any]]] = [
    lambda: add.node(1, 2),
    lambda: add.node(2, 1),
    lambda: add.node(2),
    lambda: add.node(x=2),
    show.node,
    lambda: show.node(None),
    lambda: add.options(lane="a").node(1, 2),
    lambda: add.options(queue="a").node(1, 2),
    lambda: add.node(1, 2).optional(),
    lambda: show.node(1).on_error(show.node(2)),
    lambda: chain(show.node(1), show.node(2)),
    lambda: group(show.node(1), show.node(2)),
    lambda: group(show.node(2), show.node(1)),
    lambda: group(show.node(1)),
    lambda: add.node(add.node(1, 2), add.node(1, 2)),
    shared_input,
]


def test_workflow_equals_only_one_that_does_the_same() -> None:
    for build in BUILDERS:
        assert [other for other in BUILDERS if build() == other()] == [build]


def test_equality_ignores_notation() -> None:
    assert add.node(1, 2) == add.node(y=2, x=1)
    assert show.node({"a": 1, "b": 2}) == show.node({"b": 2, "a": 1})
    assert chain(chain(add.node(1, 2), add.node(3)), show.node()) == chain(add.node(1, 2), add.node(3), show.node())
    assert show.node([add.node(1, 2)]) == show.node(group(add.node(1, 2)))


def test_parts_and_nodes() -> None:
    workflow = chain(group(add.node(1, 2), add.options(delay=5).node(3, y=4)), show.node())
    assert workflow.parts == [group(workflow.nodes[:2]), show.node()]
    assert [(node.task, node.args, node.kwargs, node.options) for node in workflow.nodes] == [
        ("add", (1, 2), {}, {}),
        ("add", (3,), {"y": 4}, {"delay": 5}),
        ("show", (), {}, {}),
    ]
    assert len(shared_input().nodes) == 2


def test_repr_is_the_expression_that_builds_it() -> None:
    for build in BUILDERS[:-1]:
        assert eval(repr(build())) == build()


@pytest.mark.slow
def test_large_workflows_are_compared_without_recursion_and_abbreviated() -> None:
    def long_chain() -> Workflow[Any]:
        return reduce(chain, [add.node(number, 1) for number in range(1500)])

    def deep_graph() -> Workflow[Any]:
        return reduce(lambda node, _: add.node(node, node), range(1500), add.node(1, 2))

    for build in (long_chain, deep_graph):
        assert build() == build()
        assert len(repr(build())) < 1000
