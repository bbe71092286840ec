"""`mark_resent`, and how the enqueue transitions treat the ids that it has marked."""

from collections.abc import Callable

import pytest

from echomq.protocol import NewJob, UniqueKey
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import (
    enqueue,
    enqueue_in,
    enqueue_many,
    enqueue_unique,
    mark_resent,
    verdict_for,
)
from echomq.protocol.keys import QueueKeys
from tests.support.case import Case
from tests.support.jobs import J1, J2, RED
from tests.support.state import HOUR, Seed

ENQUEUES: dict[str, Callable[[QueueKeys], Call[object]]] = {
    "enqueue": lambda keys: enqueue(keys, J1, b"p"),
    "genqueue": lambda keys: enqueue(keys, J1, b"p", lane=RED),
    "schedule": lambda keys: enqueue_in(keys, J1, b"p", delay_ms=HOUR),
    "enqueue_unique": lambda keys: enqueue_unique(keys, J1, b"p", UniqueKey("k")),
    "enqueue_many": lambda keys: enqueue_many(keys, [NewJob(J1, b"p")]),
}
pytestmark = pytest.mark.parametrize("name", ENQUEUES)


def with_receipt(case: Case) -> Seed:
    return case.seed().string(case.keys.base + b"receipts:" + J1.encode()[:9], J1.encode()[9:] + b":1,")


def with_result(case: Case) -> Seed:
    return case.seed().fields(case.keys.job_result(J1), result=b"1")


@pytest.mark.parametrize("completed", [with_receipt, with_result])
def test_marked_id_is_a_duplicate_after_its_job_has_completed(
    case: Case, name: str, completed: Callable[[Case], Seed]
) -> None:
    case.given(completed(case))
    case.body.run(mark_resent(case.keys, [J1]))
    call = ENQUEUES[name](case.keys)
    case.assert_no_change(call, verdict_for(call, [False]))


def test_first_request_for_a_marked_id_creates_its_job(case: Case, name: str) -> None:
    case.body.run(mark_resent(case.keys, [J1]))
    case.body.run(ENQUEUES[name](case.keys))
    assert case.keys.job(J1) in case.body.dump()


def test_other_ids_can_still_be_used_again(case: Case, name: str) -> None:
    case.given(with_receipt(case))
    case.body.run(mark_resent(case.keys, [J2]))
    case.body.run(ENQUEUES[name](case.keys))
    assert case.keys.job(J1) in case.body.dump()
