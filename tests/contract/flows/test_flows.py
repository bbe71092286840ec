"""`enqueue_flow`, `get_children`, and what a parent learns when a child is deleted."""

from collections.abc import Callable

import pytest

from echomq.protocol import Children, Duplicate, Enqueued, Gone
from echomq.protocol.ack.calls import bury, complete
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import enqueue_flow, get_children
from echomq.protocol.enqueue.records import FlowNode
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import remove
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import gdrain
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.queries.calls import get_state
from echomq.protocol.queues.calls import drain
from echomq.protocol.records import Token
from echomq.protocol.states import StoredState
from tests.support.case import Case
from tests.support.jobs import J1, J2, PARENT, RED
from tests.support.state import HOUR

FLOW = (
    FlowNode(PARENT, b"parent", children=2),
    FlowNode(J1, b"one", parent=PARENT),
    FlowNode(J2, b"two", parent=PARENT, ignore_failure=True),
)


def outbox(case: Case) -> list[bytes]:
    entry = case.body.dump().get(case.keys.flow_outbox)
    return [] if entry is None else list(entry.value)  # type: ignore[arg-type]


def failure(queue: str, child: JobId, policy: bytes, reason: bytes) -> bytes:
    return b"\0".join([b"", b"fail", queue.encode(), PARENT.encode(), child.encode(), policy, reason])


def test_parent_runs_after_its_children_and_reads_their_outcomes(case: Case) -> None:
    case.given(case.seed())
    assert case.body.run(enqueue_flow(case.keys, FLOW)) == (Enqueued(PARENT), Enqueued(J1), Enqueued(J2))
    case.body.run(take(case.keys, lease_ms=HOUR, size=9))
    case.body.run(complete(case.keys, J1, Token(1), result=b"r"))
    assert case.body.run(get_state(case.keys, PARENT)) is StoredState.AWAITING_CHILDREN
    case.body.run(bury(case.keys, J2, Token(1), error="boom"))
    assert case.body.run(get_state(case.keys, PARENT)) is StoredState.PENDING
    expected = Children(is_waiting=False, remaining=0, results={J1: b"r"}, errors={J2: "boom"})
    case.assert_no_change(get_children(case.keys, PARENT), expected)
    case.assert_no_change(get_children(case.keys, J1), Gone(J1))


def test_adding_a_flow_again_does_not_reset_running_or_completed_children(case: Case) -> None:
    case.given(case.seed())
    case.body.run(enqueue_flow(case.keys, FLOW))
    case.body.run(take(case.keys, lease_ms=HOUR, size=9))
    duplicates = (Duplicate(PARENT), Duplicate(J1), Duplicate(J2))
    for child in (J1, J2):
        case.body.run(complete(case.keys, child, Token(1)))
        case.assert_no_change(enqueue_flow(case.keys, FLOW), duplicates)


def test_adding_a_flow_again_adds_a_missing_child(case: Case) -> None:
    case.given(case.seed())
    case.body.run(enqueue_flow(case.keys, FLOW[:2]))
    assert case.body.run(enqueue_flow(case.keys, FLOW)) == (Duplicate(PARENT), Duplicate(J1), Enqueued(J2))


def test_child_that_has_already_finished_is_reported_at_once(case: Case) -> None:
    seed = case.seed().fields(case.keys.job_result(J1), result=b"r", attempts=1, completed_at=0)
    case.given(seed.dead(J2, last_error=b"boom", parent=PARENT))
    assert case.body.run(enqueue_flow(case.keys, FLOW)) == (Enqueued(PARENT), Duplicate(J1), Duplicate(J2))
    queue = case.keys.wire_name
    assert outbox(case) == [
        b"\0".join([queue.encode(), PARENT.encode(), J1.encode(), b"r"]),
        failure(queue, J2, b"id", b"boom"),
    ]


def test_child_id_of_an_unrelated_job_is_reported_as_a_failure(case: Case) -> None:
    case.given(case.seed().pending(J1))
    case.body.run(enqueue_flow(case.keys, [FlowNode(J1, b"x", parent=PARENT, parent_queue="other")]))
    assert outbox(case) == [failure("other", J1, b"fp", b"the id belongs to another job")]


@pytest.mark.parametrize(
    ("lane", "delete"),
    [(None, lambda keys: remove(keys, J1)), (None, drain), (RED, lambda keys: gdrain(keys, RED))],
    ids=["remove", "drain", "gdrain"],
)
@pytest.mark.parametrize("parent_queue", [None, "other"])
def test_deleted_child_is_reported_as_failed(
    case: Case, lane: str | None, delete: Callable[[QueueKeys], Call[object]], parent_queue: str | None
) -> None:
    case.given(case.seed().awaiting_children(PARENT, 1))
    child = FlowNode(J1, b"x", lane=lane, parent=PARENT, parent_queue=parent_queue, ignore_failure=True)
    case.body.run(enqueue_flow(case.keys, [child]))
    case.body.run(delete(case.keys))
    assert outbox(case) == [failure(parent_queue or case.keys.wire_name, J1, b"id", b"removed")]


def test_removing_a_dead_child_does_not_report_it_again(case: Case) -> None:
    case.given(case.seed().dead(J1, parent=PARENT, parent_queue=b"other"))
    case.body.run(remove(case.keys, J1))
    assert outbox(case) == []


@pytest.mark.parametrize("transition", ["take", "reap"])
def test_child_that_is_buried_as_corrupt_is_reported_as_failed(case: Case, transition: str) -> None:
    keys, fields = case.keys, {"parent": PARENT.encode(), "parent_queue": b"other", "group": RED.encode()}
    call: Call[object]
    if transition == "reap":
        seed, call = case.seed().active(J1, 1, expires=-1, **fields), reap(keys)
    else:
        seed, call = case.seed().pending(J1, 0, **fields), take(keys, lease_ms=HOUR, size=1)
    case.given(seed.row(J1, attempts=b"many"))
    case.body.run(call)
    assert case.body.run(get_state(keys, J1)) is StoredState.DEAD
    assert outbox(case) == [failure("other", J1, b"fp", b"corrupt data")]
