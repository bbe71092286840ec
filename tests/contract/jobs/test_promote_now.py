"""`promote_now`: make one scheduled job ready ahead of time."""

from echomq.protocol import Gone, NotScheduled
from echomq.protocol.jobs.calls import promote_now
from echomq.protocol.jobs.records import Promoted
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, RED


def test_makes_scheduled_job_ready(case: Case) -> None:
    seed = case.seed().scheduled(J1, 2, due=9).scheduled(J2, due=9)
    case.given(seed)
    case.assert_step(promote_now(case.keys, J1), Promoted(J1), seed.copy().ready(J1).queued_wakeups(1))


def test_job_goes_to_its_lane(case: Case) -> None:
    seed = case.seed().scheduled(J1, due=9, group=RED.encode())
    case.given(seed)
    case.assert_step(promote_now(case.keys, J1), Promoted(J1), seed.copy().ready(J1).queued_wakeups(1))


def test_other_states_are_not_scheduled(case: Case) -> None:
    case.given(case.seed().pending(J1).active(J2, 1, expires=1).dead(J3))
    for job in (J1, J2, J3):
        case.assert_no_change(promote_now(case.keys, job), NotScheduled(job))


def test_missing_job_is_gone(case: Case) -> None:
    case.assert_no_change(promote_now(case.keys, J1), Gone(J1))


def test_ghost_or_partial_row_is_gone(case: Case) -> None:
    seed = case.seed().fields(case.keys.job(J2), lock=b"1")
    case.given(seed.copy().member(case.keys.schedule, J1, 9).member(case.keys.schedule, J2, 9))
    assert case.body.run(promote_now(case.keys, J1)) == Gone(J1)
    assert case.body.run(promote_now(case.keys, J2)) == Gone(J2)
    assert case.keys.job(J1) not in case.body.dump()
    assert case.body.dump()[case.keys.job(J2)].value == {b"lock": b"1"}


def test_raw_replies(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=9))
    case.assert_reply(promote_now(case.keys, J1), [b"promoted"])
    case.assert_reply(promote_now(case.keys, J1), [b"not_scheduled"])
    case.assert_reply(promote_now(case.keys, J4), [b"gone"])


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=9).corrupt_row(J1))
    case.assert_wrong_type(promote_now(case.keys, J1), match=str(J1))
