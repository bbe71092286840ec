"""`save_step` with a checkpoint, which stays in the row field that earlier releases read and write."""

import pytest
from msgspec.structs import replace

from echomq.protocol import Gone, Stale
from echomq.protocol.ack.calls import delay, retry
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.records import Token, Updated
from echomq.protocol.steps.calls import save_step
from echomq.protocol.steps.records import NewRecord, RecordKind
from echomq.protocol.validation import MAX_CHECKPOINT_BYTES
from tests.support.case import Case
from tests.support.jobs import J1, J2, RED
from tests.support.state import HOUR


def save_checkpoint(keys: QueueKeys, job_id: JobId, token: Token, value: bytes) -> Call[object]:
    return save_step(keys, job_id, token, NewRecord("checkpoint", RecordKind.CHECKPOINT, value))


@pytest.mark.parametrize("value", [b"", b"\x00\xff", b"x" * MAX_CHECKPOINT_BYTES], ids=len)
def test_keeps_latest_checkpoint(case: Case, value: bytes) -> None:
    seed = case.seed().active(J1, 1, expires=1).in_flight(RED, 1).active(J2, 2, expires=-1, group=RED.encode())
    case.given(seed)
    case.body.run(save_checkpoint(case.keys, J1, Token(1), b"before"))
    seed.row(J1, checkpoint=value)
    case.assert_step(save_checkpoint(case.keys, J1, Token(1), value), Updated(J1), seed)
    case.assert_step(
        save_checkpoint(case.keys, J2, Token(2), value), Updated(J2), seed.copy().row(J2, checkpoint=value, unspent=1)
    )


def test_survives_delay_reap_and_retry(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.body.run_exact(save_checkpoint(case.keys, J1, Token(1), b"half"))
    case.body.run_exact(delay(case.keys, J1, Token(1), delay_ms=0))
    case.assert_state(case.seed().scheduled(J1, 1, due=0, checkpoint=b"half"))
    case.given(case.seed().active(J1, 2, expires=-1, checkpoint=b"half"))
    case.body.run_exact(reap(case.keys))
    case.assert_state(case.seed().pending(J1, 2, checkpoint=b"half").queued_wakeups(1))
    case.body.run_exact(claim(case.keys, lease_ms=HOUR))
    case.body.run_exact(retry(case.keys, J1, Token(3), delay_ms=HOUR, max_attempts=0, error="e"))
    case.assert_state(
        case.seed().dead(J1, 3, checkpoint=b"half", last_error=b"e", died_at=0).failed(1).queued_wakeups(1)
    )


@pytest.mark.parametrize("group", [None, RED.encode()])
def test_succeeds_after_reap_until_reclaimed(case: Case, group: bytes | None) -> None:
    fields = {} if group is None else {"group": group}
    seed = case.seed().pending(J1, 1, **fields)
    case.given(seed)
    case.assert_step(save_checkpoint(case.keys, J1, Token(1), b"late"), Updated(J1), seed.row(J1, checkpoint=b"late"))
    case.given(case.seed().active(J1, 2, expires=1, **fields))
    case.assert_no_change(save_checkpoint(case.keys, J1, Token(1), b"too late"), Stale(J1))


def test_acknowledged_attempt_is_stale(case: Case) -> None:
    """A timed-out handler may still run in its thread, and its token matches the row until the next claim."""
    case.given(case.seed().scheduled(J1, 1, due=1).dead(J2, 1))
    for job in (J1, J2):
        case.assert_no_change(save_checkpoint(case.keys, job, Token(1), b"x"), Stale(job))


def test_missing_or_partial_row_is_gone(case: Case) -> None:
    case.given(case.seed().member(case.keys.active, J1, 1).fields(case.keys.job(J2), lock=b"1"))
    case.assert_no_change(save_checkpoint(case.keys, J1, Token(1), b"x"), Gone(J1))
    case.assert_no_change(save_checkpoint(case.keys, J2, Token(1), b"x"), Gone(J2))


def test_token_zero_is_stale(case: Case) -> None:
    case.given(case.seed().pending(J1, 0))
    call = save_checkpoint(case.keys, J1, Token(1), b"x")
    case.assert_reply(replace(call, args=(J1, 0, *call.args[2:])), [b"stale"])
    case.assert_state(case.seed().pending(J1, 0))


def test_server_enforces_size_limit(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    call = save_checkpoint(case.keys, J1, Token(1), b"x")
    case.assert_reply(
        replace(call, args=(*call.args[:6], b"x" * (MAX_CHECKPOINT_BYTES * 3 // 2 + 1), *call.args[7:])), [b"full"]
    )


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(save_checkpoint(case.keys, J1, Token(1), b"x"), match=str(J1))
