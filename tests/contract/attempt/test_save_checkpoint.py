"""save_checkpoint: docs/wire.md, settling, and rule 4."""

import pytest
from msgspec.structs import replace

from echomq.protocol.records import Gone, Stale, Token, Updated
from echomq.protocol.transitions.ack import delay, retry
from echomq.protocol.transitions.attempt import save_checkpoint
from echomq.protocol.transitions.claim import claim
from echomq.protocol.transitions.maintenance import reap
from echomq.protocol.validation import MAX_CHECKPOINT_BYTES
from tests.support.case import Case
from tests.support.jobs import J1, J2, RED
from tests.support.state import HOUR


@pytest.mark.parametrize("value", [b"", b"\x00\xff", b"x" * MAX_CHECKPOINT_BYTES], ids=len)
def test_the_last_checkpoint_is_kept(case: Case, value: bytes) -> None:
    seed = case.seed().active(J1, 1, expires=1).in_flight(RED, 1).active(J2, 2, expires=-1, group=RED.encode())
    case.given(seed)
    case.body.run(save_checkpoint(case.keys, J1, Token(1), b"before"))
    seed.row(J1, checkpoint=value)
    case.assert_step(save_checkpoint(case.keys, J1, Token(1), value), Updated(J1), seed)
    case.assert_step(
        save_checkpoint(case.keys, J2, Token(2), value), Updated(J2), seed.copy().row(J2, checkpoint=value)
    )


def test_it_stays_over_failures_lapses_and_postponements(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.body.run_exact(save_checkpoint(case.keys, J1, Token(1), b"half"))
    case.body.run_exact(delay(case.keys, J1, Token(1), delay_ms=0))
    case.assert_state(case.seed().scheduled(J1, 1, due=0, checkpoint=b"half"))
    case.given(case.seed().active(J1, 2, expires=-1, checkpoint=b"half"))
    case.body.run_exact(reap(case.keys))
    case.assert_state(case.seed().pending(J1, 2, checkpoint=b"half").wake_tokens(1))
    case.body.run_exact(claim(case.keys, lease_ms=HOUR))
    case.body.run_exact(retry(case.keys, J1, Token(3), delay_ms=HOUR, max_attempts=0, error="e"))
    case.assert_state(case.seed().dead(J1, 3, checkpoint=b"half", last_error=b"e", died_at=0).failed(1).wake_tokens(1))


@pytest.mark.parametrize("group", [None, RED.encode()])
def test_after_a_lapse_it_is_the_holders_until_somebody_claims_again(case: Case, group: bytes | None) -> None:
    fields = {} if group is None else {"group": group}
    seed = case.seed().pending(J1, 1, **fields)
    case.given(seed)
    case.assert_step(save_checkpoint(case.keys, J1, Token(1), b"late"), Updated(J1), seed.row(J1, checkpoint=b"late"))
    case.given(case.seed().active(J1, 2, expires=1, **fields))
    case.assert_no_change(save_checkpoint(case.keys, J1, Token(1), b"too late"), Stale(J1))


def test_an_attempt_that_was_ended_has_nothing_to_say_any_more(case: Case) -> None:
    """What a time-out has given up may still run, in a thread: its token is the row's until the next claim."""
    case.given(case.seed().scheduled(J1, 1, due=1).dead(J2, 1))
    for job in (J1, J2):
        case.assert_no_change(save_checkpoint(case.keys, job, Token(1), b"x"), Stale(job))


def test_no_row_and_a_skeleton_are_gone_and_not_written_to(case: Case) -> None:
    case.given(case.seed().member(case.keys.active, J1, 1).fields(case.keys.job(J2), lock=b"1"))
    case.assert_no_change(save_checkpoint(case.keys, J1, Token(1), b"x"), Gone(J1))
    case.assert_no_change(save_checkpoint(case.keys, J2, Token(1), b"x"), Gone(J2))


def test_w09_token_zero_is_nobodys(case: Case) -> None:
    case.given(case.seed().pending(J1, 0))
    call = save_checkpoint(case.keys, J1, Token(1), b"x")
    case.assert_reply(replace(call, args=(J1, 0, b"x")), [b"stale"])
    case.assert_state(case.seed().pending(J1, 0))


def test_another_program_may_not_fill_the_row_either(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    call = save_checkpoint(case.keys, J1, Token(1), b"x")
    case.assert_error_code(replace(call, args=(J1, 1, b"x" * (MAX_CHECKPOINT_BYTES + 1))), "ERR")


def test_a_broken_row_names_the_job_and_stays(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(save_checkpoint(case.keys, J1, Token(1), b"x"), match=str(J1))
