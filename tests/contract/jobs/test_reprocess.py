"""`reprocess`: requeue one dead job."""

from echomq.protocol import Gone, NotDead, Stale
from echomq.protocol.ack.calls import delay
from echomq.protocol.call import ErrorReply
from echomq.protocol.jobs.calls import reprocess
from echomq.protocol.jobs.records import Reprocessed
from echomq.protocol.records import Token
from echomq.protocol.steps.calls import suspend
from echomq.protocol.steps.records import Suspension
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, RED


def test_requeues_job_and_clears_error(case: Case) -> None:
    seed = case.seed().dead(J1, 3, last_error=b"boom", died_at=-2, stalled=1, extra=b"kept").failed(1)
    case.given(seed)
    after = (
        seed.copy().ready(J1, revived_after=3).without(case.keys.job(J1), b"last_error", b"died_at").queued_wakeups(1)
    )
    case.assert_step(reprocess(case.keys, J1), Reprocessed(J1), after)


def test_can_reset_attempt_count(case: Case) -> None:
    seed = case.seed().dead(J1, 3, last_error=b"boom", died_at=-2, stalled=1)
    case.given(seed)
    after = (
        seed.copy()
        .ready(J1, unspent=3, revived_after=3)
        .without(case.keys.job(J1), b"last_error", b"died_at", b"stalled")
        .queued_wakeups(1)
    )
    case.assert_step(reprocess(case.keys, J1, reset_attempts=True), Reprocessed(J1), after)


def test_other_states_are_not_dead(case: Case) -> None:
    case.given(case.seed().pending(J1).active(J2, 1, expires=1).scheduled(J3, due=1))
    for job in (J1, J2, J3):
        case.assert_no_change(reprocess(case.keys, job), NotDead(job))


def test_missing_job_is_gone(case: Case) -> None:
    case.assert_no_change(reprocess(case.keys, J1), Gone(J1))


def test_base_protocol_form(case: Case) -> None:
    case.given(case.seed().dead(J1, 3, last_error=b"e"))
    call = with_args(reprocess(case.keys, J1), J1)
    case.assert_reply(call, 1)
    case.assert_error_code(call, "EMQSTATE")
    case.assert_reply(with_args(reprocess(case.keys, J2), J2), -1)
    after = case.seed().ready(J1, 3, revived_after=3).queued_wakeups(1)
    case.assert_state(after)


def test_job_returns_to_its_lane(case: Case) -> None:
    seed = case.seed().dead(J1, 3, group=RED.encode())
    case.given(seed)
    case.assert_step(
        reprocess(case.keys, J1), Reprocessed(J1), seed.copy().ready(J1, revived_after=3).queued_wakeups(1)
    )


def test_ghost_is_gone(case: Case) -> None:
    case.given(case.seed().member(case.keys.dead, J1, 0))
    assert case.body.run(reprocess(case.keys, J1)) == Gone(J1)
    assert case.keys.job(J1) not in case.body.dump()


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().dead(J1).corrupt_row(J1))
    case.assert_wrong_type(reprocess(case.keys, J1), match=str(J1))
    assert not isinstance(case.body.dump(), ErrorReply)


def test_expired_job_does_not_expire_again(case: Case) -> None:
    case.given(case.seed().dead(J1, 2, last_error=b"expired: missed its start deadline"))
    case.body.run(reprocess(case.keys, J1))
    case.assert_state(case.seed().pending(J1, 2, ready_at=0, no_expiry=1, revived_after=2).queued_wakeups(1))


def test_late_attempt_does_not_postpone_a_reprocessed_job(case: Case) -> None:
    case.given(case.seed().dead(J1, 3))
    case.body.run(reprocess(case.keys, J1))
    case.assert_no_change(delay(case.keys, J1, Token(3), delay_ms=1_000, uncounted=True), Stale(J1))
    case.assert_no_change(suspend(case.keys, J1, Token(3), Suspension("nap", 10**14)), Stale(J1))
