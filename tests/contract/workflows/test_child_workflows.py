"""A job starts a workflow and waits for it."""

import pytest

from echomq.protocol import Claimed, Gone, Stale
from echomq.protocol.ack.calls import bury, complete
from echomq.protocol.ack.records import Delayed
from echomq.protocol.attempt.calls import get_attempt_info
from echomq.protocol.attempt.records import AttemptInfo
from echomq.protocol.claim.calls import claim, gclaim
from echomq.protocol.enqueue.calls import genqueue
from echomq.protocol.jobs.calls import cancel, remove
from echomq.protocol.queries.calls import get_state
from echomq.protocol.records import Token
from echomq.protocol.states import StoredState
from echomq.protocol.steps.calls import load_journal, suspend
from echomq.protocol.steps.records import RecordKind, Suspension
from echomq.protocol.workflows.calls import get_workflow, pump, retry_workflow, start_child, sweep_workflows
from echomq.protocol.workflows.records import WorkflowState
from tests.support.case import Case
from tests.support.jobs import J1, PARENT, RED
from tests.support.state import HOUR
from tests.support.workflows import WORKFLOW, child_step, draft, node

ONE, TWO = Token(1), Token(2)
WAIT = Suspension("a", 10**14, workflows=(WORKFLOW,))


@pytest.fixture(autouse=True)
def _running_parent(case: Case) -> None:
    """A running job in a lane, which has drafted a workflow of one node."""
    for call in (genqueue(case.keys, PARENT, b"x", lane=RED), gclaim(case.keys, lease_ms=HOUR)):
        case.body.run(call)
    case.body.run(draft(case.keys, [node(1)])[0])


def settle(case: Case) -> tuple[StoredState, WorkflowState | None]:
    """Sweep and pump, and return the states of the parent and the workflow."""
    run, keys = case.body.run, case.keys
    run(sweep_workflows(keys))
    while run(pump(keys)).more:
        pass
    info = run(get_workflow(keys, WORKFLOW))
    return run(get_state(keys, PARENT)), None if info is None else info.state


def start(case: Case) -> None:
    case.body.run(start_child(case.keys, PARENT, ONE, child_step()))
    assert case.body.run(suspend(case.keys, PARENT, ONE, WAIT)) == Delayed(PARENT)
    assert settle(case) == (StoredState.SCHEDULED, WorkflowState.RUNNING)


def run_node(case: Case, *, fails: bool = False) -> None:
    job = case.body.run(claim(case.keys, lease_ms=HOUR))
    assert isinstance(job, Claimed)
    case.body.run(bury(case.keys, J1, job.token, error="e") if fails else complete(case.keys, J1, job.token))


@pytest.mark.parametrize("state", [WorkflowState.COMPLETED, WorkflowState.FAILED])
def test_job_returns_to_its_lane_when_the_workflow_ends(case: Case, state: WorkflowState) -> None:
    start(case)
    assert case.keys.group_active not in case.body.dump()
    run_node(case, fails=state is WorkflowState.FAILED)
    assert settle(case) == (StoredState.PENDING, state)
    case.assert_no_change(suspend(case.keys, PARENT, ONE, WAIT), Stale(PARENT))
    assert case.body.run(gclaim(case.keys, lease_ms=HOUR)) == Claimed(PARENT, b"x", TWO, RED)
    info = AttemptInfo(PARENT, uncounted=1, has_steps=True, can_expire=False)
    assert case.body.run(get_attempt_info(case.keys, [PARENT])) == (info,)
    (recorded,) = case.body.run(load_journal(case.keys, PARENT)).steps
    assert (recorded.name, recorded.kind, recorded.value) == ("a", RecordKind.WORKFLOW, WORKFLOW.encode())


def test_stale_worker_starts_nothing(case: Case) -> None:
    case.assert_no_change(start_child(case.keys, PARENT, TWO, child_step()), Stale(PARENT))
    case.assert_no_change(start_child(case.keys, J1, ONE, child_step()), Gone(J1))


def test_job_does_not_start_a_draft_that_is_not_its_own(case: Case) -> None:
    case.assert_no_change(start_child(case.keys, PARENT, ONE, child_step(submission=b"other")), Stale(PARENT))


def test_cancelled_job_is_woken_and_kept(case: Case) -> None:
    start(case)
    case.body.run(cancel(case.keys, PARENT))
    assert settle(case) == (StoredState.PENDING, WorkflowState.RUNNING)


@pytest.mark.parametrize("ends_first", [False, True])
def test_job_can_wait_again_for_a_retried_workflow(case: Case, ends_first: bool) -> None:
    start(case)
    run_node(case, fails=True)
    settle(case)
    case.body.run(gclaim(case.keys, lease_ms=HOUR))
    case.body.run(retry_workflow(case.keys, WORKFLOW))
    settle(case)
    if not ends_first:
        case.body.run(suspend(case.keys, PARENT, TWO, WAIT))
        assert settle(case) == (StoredState.SCHEDULED, WorkflowState.RUNNING)
    run_node(case)
    settle(case)
    if ends_first:
        case.body.run(suspend(case.keys, PARENT, TWO, WAIT))
    assert settle(case) == (StoredState.PENDING, WorkflowState.COMPLETED)


def test_deleting_the_job_cancels_the_workflow(case: Case) -> None:
    start(case)
    case.body.run(remove(case.keys, PARENT))
    assert settle(case) == (StoredState.ABSENT, WorkflowState.CANCELLED)
    assert case.body.run(get_state(case.keys, J1)) is StoredState.ABSENT


def test_finished_workflow_outlives_its_retention_while_the_job_exists(case: Case) -> None:
    start(case)
    run_node(case)
    settle(case)
    case.body.advance(3)
    assert settle(case) == (StoredState.PENDING, WorkflowState.COMPLETED)
    case.body.run(remove(case.keys, PARENT))
    case.body.advance(2)
    assert settle(case) == (StoredState.ABSENT, None)
