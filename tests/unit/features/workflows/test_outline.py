"""Summarizing a workflow's graph as stages."""

from echomq.features.workflows.outline import OutlineBuilder, WorkflowOutline
from echomq.protocol.workflows.records import NodeInfo, NodeState, Trigger, WorkflowInfo, WorkflowState
from tests.support.state import make_job_id


def outline_of(*nodes: tuple[str | Trigger, tuple[int, ...]], failed: int = -1) -> WorkflowOutline:
    """Each node is a task name, or the trigger of a join, with its dependencies."""
    info = WorkflowInfo(
        workflow_id=make_job_id(0),
        queue="q",
        name="w",
        state=WorkflowState.RUNNING,
        size=len(nodes),
        counts={NodeState.WAITING: len(nodes)},
        failed_node=None,
        output=b"",
        created_at_ms=0,
        finished_at_ms=None,
    )
    builder = OutlineBuilder(info)
    for index, (name, after) in enumerate(nodes):
        state = NodeState.FAILED if index == failed else NodeState.COMPLETED
        if isinstance(name, Trigger):
            builder.add(NodeInfo(index, "", state, name, after))
        else:
            builder.add(NodeInfo(index, name, state, Trigger.SUCCESS, after, make_job_id(index), "q"))
    return builder.snapshot(is_complete=True)


def test_small_workflow_shows_each_node_and_turns_joins_into_conditions() -> None:
    outline = outline_of(("a", ()), ("a", ()), (Trigger.DONE, (1,)), (Trigger.SUCCESS, (0, 2)), ("b", (3,)))
    assert [stage.after for stage in outline.stages] == [{}, {}, {0: Trigger.SUCCESS, 1: Trigger.DONE}]


def test_parallel_chains_share_their_stages_and_point_at_the_failure() -> None:
    chains = [node for i in range(0, 60, 2) for node in (("a", ()), ("b", (i,)))]
    stages = outline_of(*chains, ("a", tuple(range(1, 60, 2))), failed=31).stages
    assert [(stage.task, stage.total, [*stage.after]) for stage in stages] == [
        ("a", 30, []),
        ("b", 30, [0]),
        ("a", 1, [1]),
    ]
    assert stages[1].counts == {NodeState.COMPLETED: 29, NodeState.FAILED: 1}
    assert stages[1].sample.index == 31


def test_long_chain_is_cut_off() -> None:
    outline = outline_of(("a", ()), *[("a", (i,)) for i in range(149)])
    assert (len(outline.stages), outline.omitted) == (100, 50)
