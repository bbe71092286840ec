"""`drain`: delete the waiting jobs of the flat set."""

import pytest
from msgspec.structs import replace

from echomq.errors import ValidationError
from echomq.protocol.queues.calls import drain
from echomq.protocol.records import Drained
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5, J6, RED
from tests.support.state import make_job_id


def test_deletes_only_pending_jobs(case: Case) -> None:
    seed = case.seed().active(J3, 1, expires=1).scheduled(J4, due=1).dead(J5).pending(J6, group=RED.encode())
    row = case.keys.job(J1)
    full = seed.copy().pending(J1).pending(J2).list_items(row + b":logs", b"a").fields(row + b":processed", x=b"1")
    case.given(full.remaining_children(J1, 1).string(row + b":lock", b"1", ttl=1))
    case.assert_step(drain(case.keys), Drained(2, more=False), seed)


def test_optionally_deletes_scheduled_jobs(case: Case) -> None:
    seed = case.seed().active(J3, 1, expires=1)
    case.given(seed.copy().pending(J1).scheduled(J4, due=1).scheduled(J5, due=-1))
    case.assert_step(drain(case.keys, schedule=True), Drained(3, more=False), seed)


def test_deletes_oldest_first_in_batches(case: Case) -> None:
    seed = case.seed().pending(J1).pending(J2).pending(J3).scheduled(J4, due=1)
    case.given(seed)
    case.assert_step(
        drain(case.keys, schedule=True, limit=2), Drained(2, more=True), seed.delete_job(J1).delete_job(J2)
    )
    case.assert_step(drain(case.keys, schedule=True, limit=2), Drained(2, more=True), case.seed())
    case.assert_no_change(drain(case.keys, schedule=True, limit=2), Drained(0, more=False))


def test_deletes_ghosts(case: Case) -> None:
    case.given(case.seed().member(case.keys.pending, J1, 0))
    case.assert_step(drain(case.keys), Drained(1, more=False), case.seed())


def test_deletes_corrupt_rows(case: Case) -> None:
    case.given(case.seed().pending(J1).corrupt_row(J1).pending(J2))
    case.assert_step(drain(case.keys), Drained(2, more=False), case.seed())


@pytest.mark.slow
def test_base_protocol_form_is_limited_to_1000(case: Case) -> None:
    seed = case.seed()
    for number in range(1, 1002):
        seed.pending(make_job_id(number))
    case.given(seed)
    call = replace(drain(case.keys), keys=[case.keys.base, case.keys.pending], args=[])
    case.assert_reply(call, 1000)
    case.assert_reply(call, 1)
    case.assert_reply(call, 0)
    case.assert_state(case.seed())


@pytest.mark.parametrize("limit", [0, 1001])
def test_rejects_limit_out_of_range(case: Case, limit: int) -> None:
    with pytest.raises(ValidationError):
        drain(case.keys, limit=limit)


def test_passes_over_jobs_with_outstanding_undos(case: Case) -> None:
    seed = case.seed().pending(J1).pending(J2).scheduled(J4, due=1)
    for job_id in (J1, J2, J4):
        seed.fields(case.keys.job(job_id), undo=b"charge")
    case.given(seed.copy().pending(J3).scheduled(J5, due=2))
    case.assert_step(drain(case.keys, schedule=True, limit=2), Drained(2, more=True), seed)
    case.assert_no_change(drain(case.keys, schedule=True, limit=2), Drained(0, more=False))
