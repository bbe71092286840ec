"""How the enqueue transitions treat the id of a completed job: with `mark_resent`, with `once` and with neither."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from echomq.protocol import NewJob, UniqueKey
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import (
    enqueue_job,
    enqueue_many,
    find_known,
    mark_resent,
    verdict_for,
)
from echomq.protocol.keys import QueueKeys
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, RED
from tests.support.state import HOUR, Seed

JOBS = {
    "enqueue": NewJob(J1, b"p"),
    "genqueue": NewJob(J1, b"p", lane=RED),
    "schedule": NewJob(J1, b"p", delay_ms=HOUR),
    "enqueue_unique": NewJob(J1, b"p", unique=UniqueKey("k")),
    "enqueue_many": NewJob(J1, b"p"),
}


@pytest.fixture(params=JOBS)
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def enqueue_call(name: str, keys: QueueKeys, *, once: bool = False) -> Call[object]:
    job = replace(JOBS[name], once=once)
    return enqueue_many(keys, [job]) if name == "enqueue_many" else enqueue_job(keys, job)


def with_receipt(case: Case) -> Seed:
    return case.seed().string(case.keys.base + b"receipts:" + J1.encode()[:9], J1.encode()[9:] + b":1,")


def with_result(case: Case) -> Seed:
    return case.seed().fields(case.keys.job_result(J1), result=b"1")


def with_history(case: Case, *, later: int = 0, has_expired: bool = False) -> Seed:
    index = case.keys.base + b"history"
    entries = [b"%d %d 0 1 0 JOB%011d " % (number, number, 10**10 + number) for number in range(2, later + 2)]
    seed = case.seed().list_items(index, b"1 1 0 1 0 %b " % J1.encode(), *entries)
    return seed if has_expired else seed.string(index + b":1", b"records")


@pytest.mark.parametrize("completed", [with_receipt, with_result, with_history])
def test_id_with_once_is_a_duplicate_after_its_job_has_completed(
    case: Case, name: str, completed: Callable[[Case], Seed]
) -> None:
    case.given(completed(case))
    call = enqueue_call(name, case.keys, once=True)
    case.assert_no_change(call, verdict_for(call, [False]))


def test_id_with_once_is_free_after_its_batch_has_expired(case: Case, name: str) -> None:
    case.given(with_history(case, has_expired=True))
    case.body.run(enqueue_call(name, case.keys, once=True))
    assert case.keys.job(J1) in case.body.dump()


@pytest.mark.parametrize("later", [999, 1000])
def test_history_is_searched_beyond_its_first_page(case: Case, later: int) -> None:
    case.given(with_history(case, later=later))
    case.assert_no_change(find_known(case.keys, [J1]), (J1,))
    call = enqueue_many(case.keys, [NewJob(J2, b"p"), *(NewJob(id_, b"p", once=True) for id_ in (J1, J3))])
    assert case.body.run(call) == verdict_for(call, [True, False, True])
    case.assert_no_change(find_known(case.keys, [J3, J1, J2]), (J3, J1, J2))


@pytest.mark.parametrize("completed", [with_receipt, with_result, with_history])
def test_marked_id_is_a_duplicate_after_its_job_has_completed(
    case: Case, name: str, completed: Callable[[Case], Seed]
) -> None:
    case.given(completed(case))
    case.body.run(mark_resent(case.keys, [J1]))
    call = enqueue_call(name, case.keys)
    case.assert_no_change(call, verdict_for(call, [False]))


def test_first_request_for_a_marked_id_creates_its_job(case: Case, name: str) -> None:
    case.body.run(mark_resent(case.keys, [J1]))
    case.body.run(enqueue_call(name, case.keys))
    assert case.keys.job(J1) in case.body.dump()


def test_other_ids_can_still_be_used_again(case: Case, name: str) -> None:
    case.given(with_receipt(case))
    case.body.run(mark_resent(case.keys, [J2]))
    case.body.run(enqueue_call(name, case.keys))
    assert case.keys.job(J1) in case.body.dump()
