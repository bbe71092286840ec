"""How the stages of a workflow are divided among the boxes of its graph."""

import pytest

from echomq.dashboard.graph import draw
from echomq.protocol.workflows.records import Trigger
from tests.unit.features.workflows.test_outline import outline_of


def boxes_of(*nodes: tuple[str | Trigger, tuple[int, ...]], columns: int = 4) -> list[list[str]]:
    """Return the rows, with each box as its tasks and its number of nodes."""
    stages = outline_of(*nodes).stages
    return [
        [f"{'+'.join(box.tasks)} {sum(stages[position].total for position in box.stages)}" for box in row.boxes]
        for row in draw(stages, columns=columns)
    ]


@pytest.mark.parametrize("size", [5, 7, 40, 3000])
def test_wide_group_is_one_box(size: int) -> None:
    assert boxes_of(*[("a", ())] * size, ("b", tuple(range(size)))) == [[f"a {size}"], ["b 1"]]


def test_group_that_fits_keeps_a_box_for_each_node() -> None:
    nodes = ("a", ()), ("a", ()), ("a", ()), ("b", (0, 1, 2))
    assert boxes_of(*nodes) == [["a 1"] * 3, ["b 1"]]
    assert boxes_of(*nodes, columns=2) == [["a 3"], ["b 1"]]


def test_different_tasks_only_share_a_box_if_there_are_too_many() -> None:
    assert boxes_of(*[("a", ())] * 7, ("b", ())) == [["a 7", "b 1"]]
    assert boxes_of(*[(task, ()) for task in "abcdea"]) == [["a+b+c+d+e 6"]]


def test_group_of_chains_has_a_box_for_each_step() -> None:
    assert boxes_of(*[node for i in range(0, 14, 2) for node in (("a", ()), ("b", (i,)))]) == [["a 7"], ["b 7"]]


def test_error_callback_stays_apart_from_a_group() -> None:
    nodes = ("a", ()), *[(task, (0,)) for task in "bcdef"], (Trigger.FAILURE, (0,)), ("alert", (6,))
    assert boxes_of(*nodes) == [["a 1"], ["b+c+d+e+f 5", "alert 1"]]


def test_row_fits_even_if_all_of_its_stages_have_different_dependencies() -> None:
    nodes = ("a", ()), ("b", ()), ("c", (0,)), ("d", (1,)), ("e", (0, 1))
    assert boxes_of(*nodes, columns=2) == [["a 1", "b 1"], ["c+d+e 3"]]


@pytest.mark.parametrize("optional", [0, 4])
def test_one_optional_node_does_not_make_its_group_optional(optional: int) -> None:
    required = tuple(index for index in range(5) if index != optional)
    outline = outline_of(*[("a", ())] * 5, (Trigger.DONE, (optional,)), ("b", (*required, 5)))
    assert [edge.trigger for edge in draw(outline.stages, columns=4)[1].edges] == [Trigger.SUCCESS]
