"""`update_data`, `update_progress`, `add_log` and `logs`: a job's payload, progress and log."""

import json

import pytest

from echomq.errors import PayloadTooLargeError, ValidationError
from echomq.protocol import Gone, Stale
from echomq.protocol.attempt.calls import add_log, update_progress
from echomq.protocol.attempt.records import Logged
from echomq.protocol.jobs.calls import update_data
from echomq.protocol.queries.calls import logs
from echomq.protocol.queries.records import Logs
from echomq.protocol.records import Token, Updated
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2


def test_update_data_replaces_payload(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1)
    case.given(seed)
    case.assert_step(update_data(case.keys, J1, b"\x00new"), Updated(J1), seed.copy().row(J1, payload=b"\x00new"))
    call = update_data(case.keys, J1, b"newer", token=Token(1))
    case.assert_step(call, Updated(J1), seed.copy().row(J1, payload=b"newer"))


def test_progress_is_stored_and_published(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1)
    case.given(seed)
    case.body.subscribe()
    progress = 'half "way" \\ done é'.encode()
    case.assert_step(update_progress(case.keys, J1, progress), Updated(J1), seed.copy().row(J1, progress=progress))
    messages = case.body.published()
    assert [channel for channel, _ in messages] == [case.keys.events]
    message = json.loads(messages[0][1])
    assert message == {"event": "progress", "job": str(J1), "progress": progress.decode()}
    assert b'"event":"progress"' in messages[0][1], "other clients search for this exact text"


@pytest.mark.parametrize(
    ("progress", "messages"),
    [
        ("\U00010000\U0010ffff\u0800\uffff\u07ff\x7f".encode(), "\U00010000\U0010ffff\u0800\uffff\u07ff\x7f"),
        (b"a\xc3b", "a\ufffdb"),  # truncated sequence
        (b"\xc0\x80", "\ufffd\ufffd"),  # overlong encoding
        (b"\xe0\x9f\xbf", "\ufffd\ufffd\ufffd"),  # overlong encoding
        (b"\xf0\x8f\xbf\xbf", "\ufffd\ufffd\ufffd\ufffd"),  # overlong encoding
        (b"\xed\xa0\x80", "\ufffd\ufffd\ufffd"),  # a surrogate
        (b"\xf4\x90\x80\x80", "\ufffd\ufffd\ufffd\ufffd"),  # above U+10FFFF
        (b"\xf5\x80\x80\x80", "\ufffd\ufffd\ufffd\ufffd"),
        (b"\xff", "\ufffd"),
        (b"\xe2\x82x", "\ufffd\ufffdx"),  # one for each byte
        (b"\x00\x1f\n", "\x00\x1f\n"),
    ],
)
def test_progress_event_replaces_invalid_utf8(case: Case, progress: bytes, messages: str) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.body.subscribe()
    assert case.body.run(update_progress(case.keys, J1, progress)) == Updated(J1)
    assert json.loads(case.body.published()[0][1])["progress"] == messages
    case.assert_state(case.seed().active(J1, 1, expires=1, progress=progress))


def test_binary_progress_is_stored_unchanged(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.body.subscribe()
    progress = bytes(range(256))
    assert case.body.run(update_progress(case.keys, J1, progress)) == Updated(J1)
    case.assert_state(case.seed().active(J1, 1, expires=1, progress=progress))
    assert json.loads(case.body.published()[0][1])["job"] == str(J1)


def test_log_keeps_last_lines_in_order(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1)
    case.given(seed)
    lines = case.keys.job_logs(J1)
    case.assert_step(add_log(case.keys, J1, b"a", keep=2), Logged(J1, 1), seed.copy().list_items(lines, b"a"))
    case.assert_step(
        add_log(case.keys, J1, b"b", keep=2, token=Token(1)), Logged(J1, 2), seed.copy().list_items(lines, b"a", b"b")
    )
    case.assert_step(add_log(case.keys, J1, b"c", keep=2), Logged(J1, 2), seed.copy().list_items(lines, b"b", b"c"))


def test_log_keeps_1000_lines_by_default(case: Case) -> None:
    lines = [b"%d" % n for n in range(1000)]
    seed = case.seed().pending(J1).list_items(case.keys.job_logs(J1), *lines)
    case.given(seed)
    after = seed.copy().list_items(case.keys.job_logs(J1), *lines[1:], b"last")
    case.assert_step(add_log(case.keys, J1, b"last"), Logged(J1, 1000), after)


def test_stale_token_writes_nothing(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.body.subscribe()
    case.assert_no_change(update_data(case.keys, J1, b"x", token=Token(1)), Stale(J1))
    case.assert_no_change(update_progress(case.keys, J1, b"x", token=Token(1)), Stale(J1))
    case.assert_no_change(add_log(case.keys, J1, b"x", token=Token(1)), Stale(J1))
    assert case.body.published() == []


def test_missing_or_partial_row_is_gone(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J2), lock=b"1"))
    case.body.subscribe()
    for job in (J1, J2):
        case.assert_no_change(update_data(case.keys, job, b"x"), Gone(job))
        case.assert_no_change(update_data(case.keys, job, b"x", token=Token(1)), Gone(job))
        case.assert_no_change(update_progress(case.keys, job, b"x"), Gone(job))
        case.assert_no_change(add_log(case.keys, job, b"x"), Gone(job))
        case.assert_no_change(logs(case.keys, job), Gone(job))
    assert case.body.published() == []


def test_base_protocol_form(case: Case) -> None:
    seed = case.seed().pending(J1)
    case.given(seed)
    case.assert_reply(with_args(update_data(case.keys, J1, b"x"), b"x"), 1)
    case.assert_reply(with_args(update_progress(case.keys, J1, b"x"), b"50", J1, case.keys.base), 1)
    case.assert_reply(with_args(add_log(case.keys, J1, b"x"), b"a", b""), 1)
    case.assert_reply(with_args(add_log(case.keys, J1, b"x"), b"b", b""), 2)
    case.assert_reply(with_args(add_log(case.keys, J1, b"x"), b"c", 2), 2)
    case.assert_state(seed.row(J1, payload=b"x", progress=b"50").list_items(case.keys.job_logs(J1), b"b", b"c"))
    case.assert_reply(with_args(update_data(case.keys, J2, b"x"), b"x"), -1)
    case.assert_reply(with_args(update_progress(case.keys, J2, b"x"), b"50", J2, case.keys.base), -1)
    case.assert_reply(with_args(add_log(case.keys, J2, b"x"), b"a", b""), -1)


def test_logs_returns_range_and_total(case: Case) -> None:
    case.given(case.seed().pending(J1).list_items(case.keys.job_logs(J1), b"a", b"\xff", b"c", b"d"))
    case.assert_no_change(logs(case.keys, J1), Logs((b"a", b"\xff", b"c", b"d"), 4))
    case.assert_no_change(logs(case.keys, J1, start=1, count=2), Logs((b"\xff", b"c"), 4))
    case.assert_no_change(logs(case.keys, J1, start=9), Logs((), 4))
    case.assert_reply(logs(case.keys, J1, start=3, count=1), [b"logs", 4, [b"d"]])
    case.assert_reply(logs(case.keys, J2), [b"gone"])


def test_logs_is_empty_without_lines(case: Case) -> None:
    case.given(case.seed().pending(J1))
    case.assert_no_change(logs(case.keys, J1), Logs((), 0))


def test_corrupt_row_raises(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    for call in (update_data(case.keys, J1, b"x"), update_progress(case.keys, J1, b"x")):
        case.assert_wrong_type(call, match=str(J1))
    case.assert_wrong_type(add_log(case.keys, J1, b"x"))
    case.assert_wrong_type(logs(case.keys, J1))


def test_rejects_arguments_out_of_range(case: Case) -> None:
    with pytest.raises(ValidationError):
        logs(case.keys, J1, count=1001)
    with pytest.raises(ValidationError):
        logs(case.keys, J1, start=-1)
    with pytest.raises(ValidationError):
        add_log(case.keys, J1, "text")  # type: ignore[arg-type]  # deliberately invalid
    with pytest.raises(ValidationError):
        update_data(case.keys, J1, b"x", token=0)  # type: ignore[arg-type]  # deliberately invalid


def test_client_limits_progress_to_4_kib_and_server_to_twice_that(case: Case) -> None:
    case.given(case.seed().pending(J1))
    with pytest.raises(PayloadTooLargeError, match=r"4097 .*4096"):
        update_progress(case.keys, J1, b"x" * 4097)
    long = with_args(update_progress(case.keys, J1, b"x"), b"x" * 8193, J1, case.keys.base)
    case.assert_error_code(long, "ERR")
    case.assert_step(
        update_progress(case.keys, J1, b"x" * 4096), Updated(J1), case.seed().pending(J1, progress=b"x" * 4096)
    )
