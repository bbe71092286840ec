"""`get_children`, and what a parent learns when a child is deleted."""

from collections.abc import Callable

import pytest

from echomq.protocol import Children, Gone
from echomq.protocol.ack.calls import bury, complete
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import get_children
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


def outbox(case: Case) -> list[bytes]:
    entry = case.body.dump().get(case.keys.flow_outbox)
    return [] if entry is None else list(entry.value)  # type: ignore[arg-type]


def failure(queue: str, child: JobId, policy: bytes, reason: bytes) -> bytes:
    return b"\0".join([b"", b"fail", queue.encode(), PARENT.encode(), child.encode(), policy, reason])


def test_parent_runs_after_its_children_and_reads_their_outcomes(case: Case) -> None:
    seed = case.seed().awaiting_children(PARENT, 2).pending(J1, parent=PARENT, parent_policy=b"fp")
    case.given(seed.pending(J2, parent=PARENT, parent_policy=b"id"))
    case.body.run(take(case.keys, lease_ms=HOUR, size=9))
    case.body.run(complete(case.keys, J1, Token(1), result=b"r"))
    assert case.body.run(get_state(case.keys, PARENT)) is StoredState.AWAITING_CHILDREN
    case.body.run(bury(case.keys, J2, Token(1), error="boom"))
    assert case.body.run(get_state(case.keys, PARENT)) is StoredState.PENDING
    expected = Children(is_waiting=False, remaining=0, results={J1: b"r"}, errors={J2: "boom"})
    case.assert_no_change(get_children(case.keys, PARENT), expected)
    case.assert_no_change(get_children(case.keys, J1), Gone(J1))


@pytest.mark.parametrize(
    ("lane", "delete"),
    [(None, lambda keys: remove(keys, J1)), (None, drain), (RED, lambda keys: gdrain(keys, RED))],
    ids=["remove", "drain", "gdrain"],
)
@pytest.mark.parametrize("parent_queue", [None, "other"])
def test_deleted_child_is_reported_as_failed(
    case: Case, lane: str | None, delete: Callable[[QueueKeys], Call[object]], parent_queue: str | None
) -> None:
    optional = {"group": lane, "parent_queue": parent_queue}
    fields = {name: value.encode() for name, value in optional.items() if value is not None}
    case.given(case.seed().awaiting_children(PARENT, 1).pending(J1, 0, parent=PARENT, parent_policy=b"id", **fields))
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
