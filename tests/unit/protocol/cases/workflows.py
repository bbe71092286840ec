"""Cases for flows and workflows."""

from echomq.protocol import Children, Gone, Stale
from echomq.protocol.enqueue import calls as flows
from echomq.protocol.keys import QueueKeys
from echomq.protocol.steps.records import Journal, Record, RecordKind
from echomq.protocol.workflows import calls as workflows
from echomq.protocol.workflows.records import (
    FlowsAdvanced,
    InstructionBatch,
    NewNode,
    NodeInfo,
    NodeJob,
    NodeState,
    Submission,
    Trigger,
    WorkflowInfo,
    WorkflowState,
)
from tests.support.workflows import child_step
from tests.unit.protocol.cases.base import JOB, KEYS, OTHER_JOB, TOKEN, CallCase, call_case

__all__ = ["CASES"]

_NODES = (NewNode("send", NodeJob(OTHER_JOB, "mail", b"x", "red", 2, -5, 9)), NewNode("", None, (0,), Trigger.DONE))
_DEFINITION = b"\0".join((b"success", b"0", OTHER_JOB.encode(), b"mail", b"send"))
_JOIN = b"\0".join((b"done", b"1", b"", b"", b""))
_BATCH = InstructionBatch("sms", 7, (b"a", b"b"))
_SUBMISSIONS = ((1, Submission.ACCEPTED), (0, Submission.DUPLICATE), (-1, Submission.INTERRUPTED))
_INFO = WorkflowInfo(
    workflow_id=JOB,
    queue="mail",
    name="w",
    state=WorkflowState.FAILED,
    size=2,
    counts={**dict.fromkeys(NodeState, 0), NodeState.FAILED: 1},
    failed_node=0,
    output=b"o",
    created_at_ms=5,
    finished_at_ms=6,
)

CASES: tuple[CallCase, ...] = (
    call_case(
        flows.get_children(KEYS, JOB),
        "$",
        (),
        ([b"gone"], Gone(JOB)),
        (
            [b"awaiting_children", 1, [OTHER_JOB.encode(), b"r"], [], []],
            Children(is_waiting=True, remaining=1, results={OTHER_JOB: b"r"}, errors={}),
        ),
    ),
    call_case(
        workflows.draft_workflow(
            KEYS, JOB, _NODES, submission_id=b"t", route=lambda _: KEYS, name="w", retention_ms=8, output=b"o"
        )[0],
        ".",
        (
            *(JOB, b"t", 0, 2, 1, 8, b"w", b"o", b"000000"),
            *(_DEFINITION, b"\0".join((b"red", b"2", b"-5", b"9", b"x")), b"", b"000001"),
            *(_JOIN, b"", b"000000", b""),
        ),
        *_SUBMISSIONS,
    ),
    call_case(workflows.commit_workflow(KEYS, JOB, b"t"), ".", (JOB, b"t"), *_SUBMISSIONS),
    call_case(
        workflows.start_child(KEYS, JOB, TOKEN, child_step(OTHER_JOB)),
        "$ active .",
        (JOB, 3, b"a", OTHER_JOB.encode(), b"t", b"", b""),
        ([b"saved", b"1 workflow 9 0 "], Journal(9, (Record("a", 1, RecordKind.WORKFLOW, 9, 0, OTHER_JOB.encode()),))),
        ([b"stale"], Stale(JOB)),
        ([b"gone"], Gone(JOB)),
    ),
    call_case(workflows.cancel_workflow(KEYS, JOB, "why"), ".", (JOB, b"why"), (1, True), (0, False)),
    call_case(workflows.retry_workflow(KEYS, JOB), ".", (JOB,), (1, True), (0, False)),
    call_case(workflows.delete_workflow(KEYS, JOB), ".", (JOB,), (1, True), (0, False)),
    call_case(workflows.sweep_workflows(KEYS, limit=5), ".", (5,), (3, 3)),
    call_case(
        workflows.pump(KEYS, delivered=[_BATCH], limit=5),
        ".",
        (5, b"sms", 9),
        ([0, 0, []], FlowsAdvanced(0, more=False)),
        ([4, 1, [[b"sms", b"7", [b"a", b"b"]]]], FlowsAdvanced(4, more=True, batches=(_BATCH,))),
    ),
    call_case(workflows.deliver(KEYS, QueueKeys("home", "ns"), _BATCH), ".", (b"ns..home", 7, b"a", b"b"), (2, 2)),
    call_case(
        workflows.get_workflow(KEYS, JOB),
        ".",
        (JOB,),
        ([], None),
        ([b"failed", b"w", b"2", b"o", b"5", b"6", b"0", None, b"0", b"0", None, b"1", None, None], _INFO),
    ),
    call_case(
        workflows.get_workflow_nodes(KEYS, JOB, [0, 1, 2]),
        ".",
        (JOB, b"", 0, 1, 2),
        ([], ()),
        (
            [[_DEFINITION, b"", b"completed 0 -1", OTHER_JOB.encode()], [_JOIN, b"000000", None, None], [None] * 4],
            (
                NodeInfo(0, "send", NodeState.COMPLETED, Trigger.SUCCESS, (), OTHER_JOB, "mail", b""),
                NodeInfo(1, "", NodeState.WAITING, Trigger.DONE, (0,)),
                None,
            ),
        ),
    ),
    call_case(
        workflows.list_workflows(KEYS, WorkflowState.FAILED, cursor=OTHER_JOB, limit=5),
        "workflows",
        (b"failed", OTHER_JOB, 5),
        ([JOB.encode()], (JOB,)),
    ),
)
