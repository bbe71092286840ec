"""Comparing and inspecting workflows, as an application's tests do."""

from collections.abc import Callable
from functools import reduce
from operator import or_
from typing import Any

import pytest

from echomq.workflows import Workflow, chain, group
from tests.unit.tasks.helpers import make_app

app = make_app()


@app.task(name="add")
def add(x: int, y: int) -> int:
    return x + y


@app.task(name="show")
def show(value: Any) -> None: ...


def shared_input() -> Workflow[Any]:
    step = add.step(1, 2)
    return add.step(step, step)


BUILDERS: list[Callable[[], Workflow[Any]]] = [
    lambda: add.step(1, 2),
    lambda: add.step(2, 1),
    lambda: add.step(2),
    lambda: add.step(x=2),
    show.step,
    lambda: show.step(None),
    lambda: add.options(lane="a").step(1, 2),
    lambda: add.options(queue="a").step(1, 2),
    lambda: add.step(1, 2).optional(),
    lambda: show.step(1).on_error(show.step(2)),
    lambda: chain(show.step(1), show.step(2)),
    lambda: group(show.step(1), show.step(2)),
    lambda: group(show.step(2), show.step(1)),
    lambda: group(show.step(1)),
    lambda: add.step(add.step(1, 2), add.step(1, 2)),
    shared_input,
]


def test_workflow_equals_only_one_that_does_the_same() -> None:
    for build in BUILDERS:
        assert [other for other in BUILDERS if build() == other()] == [build]


def test_equality_ignores_notation() -> None:
    assert add.step(1, 2) == add.step(y=2, x=1)
    assert show.step({"a": 1, "b": 2}) == show.step({"b": 2, "a": 1})
    assert add.step(1, 2) | add.step(3) | show.step() == chain(add.step(1, 2), add.step(3), show.step())
    assert show.step([add.step(1, 2)]) == show.step(group(add.step(1, 2)))


def test_parts_and_steps() -> None:
    workflow = group(add.step(1, 2), add.options(delay=5).step(3, y=4)) | show.step()
    assert workflow.parts == [group(workflow.steps[:2]), show.step()]
    assert [(step.task, step.args, step.kwargs, step.options) for step in workflow.steps] == [
        ("add", (1, 2), {}, {}),
        ("add", (3,), {"y": 4}, {"delay": 5}),
        ("show", (), {}, {}),
    ]
    assert len(shared_input().steps) == 2


def test_repr_is_the_expression_that_builds_it() -> None:
    for build in BUILDERS[:-1]:
        assert eval(repr(build())) == build()


@pytest.mark.slow
def test_large_workflows_are_compared_without_recursion_and_abbreviated() -> None:
    def long_chain() -> Workflow[Any]:
        return reduce(or_, [add.step(number, 1) for number in range(1500)])

    def deep_graph() -> Workflow[Any]:
        return reduce(lambda step, _: add.step(step, step), range(1500), add.step(1, 2))

    for build in (long_chain, deep_graph):
        assert build() == build()
        assert len(repr(build())) < 1000
