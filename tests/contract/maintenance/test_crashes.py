"""The crash count, which `reap`, `retry` and `release` increment, `reap` limits and `reprocess` resets."""

import pytest

from echomq.protocol.ack.calls import release, retry
from echomq.protocol.attempt.calls import clear_crashes, get_attempt_info
from echomq.protocol.attempt.records import AttemptInfo
from echomq.protocol.jobs.calls import reprocess
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.maintenance.records import Reaped
from echomq.protocol.records import Stale, Token, Updated
from tests.support.case import Case
from tests.support.jobs import J1, RED


def run_reap(case: Case) -> Reaped:
    return case.body.run(reap(case.keys, max_attempts=20, max_crashes=3))


@pytest.mark.parametrize("fields", [{}, {"crashes": b"x"}], ids=["missing", "malformed"])
def test_ordinary_failures_are_not_crashes(case: Case, fields: dict[str, bytes]) -> None:
    seed = case.seed().active(J1, 6, expires=-1).fields(case.keys.job(J1), **fields)
    case.given(seed)
    assert run_reap(case).recovered == (J1,)
    case.assert_state(seed.copy().pending(J1, crashes=1, lost=6).queued_wakeups(1))


def test_job_with_one_crash_left_runs_again(case: Case) -> None:
    seed = case.seed().active(J1, 7, expires=-1, crashes=1, group=RED.encode()).in_flight(RED, 1)
    case.given(seed)
    assert run_reap(case).recovered == (J1,)
    case.assert_state(seed.copy().pending(J1, crashes=2, lost=7).in_flight(RED, None).queued_wakeups(1))
    assert case.body.run(get_attempt_info(case.keys, [J1])) == (AttemptInfo(J1, 0, crashes=2, lost=b"7"),)


@pytest.mark.parametrize(
    ("max_attempts", "cause"),
    [(25, b"the crash limit is reached"), (3, b"no attempt is left")],
    ids=["crashes", "both"],
)
def test_last_crash_dead_letters_the_job(case: Case, max_attempts: int, cause: bytes) -> None:
    seed = case.seed().active(J1, 3, expires=-1, crashes=2, max_attempts=max_attempts)
    case.given(seed)
    assert run_reap(case).dead == (J1,)
    case.assert_state(
        seed.copy().dead(J1, last_error=b"lease lapsed on attempt 3, and " + cause, died_at=0, lost=3).failed(1)
    )


def test_only_the_last_ten_lost_attempts_are_kept(case: Case) -> None:
    seed = case.seed().active(J1, 13, expires=-1, unstarted_claims=2, lost=b"1 2 3 4 5 6 7 8 9 10")
    case.given(seed)
    run_reap(case)
    case.assert_state(seed.copy().pending(J1, crashes=1, lost=b"2 3 4 5 6 7 8 9 10 11").queued_wakeups(1))


def test_crash_before_suspect_started_is_not_counted(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=-1, crashes=2, prefetched=3)
    case.given(seed)
    assert run_reap(case).recovered == (J1,)
    case.assert_state(seed.copy().pending(J1, unspent=1).queued_wakeups(1))


def test_count_is_ignored_without_a_limit(case: Case) -> None:
    seed = case.seed().active(J1, 9, expires=-1, crashes=8)
    case.given(seed)
    assert case.body.run(reap(case.keys, max_attempts=20)).recovered == (J1,)
    case.assert_state(seed.copy().pending(J1).queued_wakeups(1))


@pytest.mark.parametrize(("crashed", "expected"), [(False, 1), (True, 2)])
def test_retry_counts_a_reported_crash_once(case: Case, crashed: bool, expected: int) -> None:
    case.given(case.seed().active(J1, 4, expires=1, crashes=1))
    for _ in range(2):
        case.body.run(retry(case.keys, J1, Token(4), delay_ms=0, max_attempts=20, error="boom", crashed=crashed))
    assert case.body.run(get_attempt_info(case.keys, [J1])) == (
        AttemptInfo(J1, 0, crashes=expected, known_crashes=int(crashed), last_error="boom"),
    )


def test_only_the_current_attempt_clears_the_crashes(case: Case) -> None:
    case.given(case.seed().active(J1, 4, expires=1, crashes=2, known_crashes=1))
    case.assert_no_change(clear_crashes(case.keys, J1, Token(3)), Stale(J1))
    call = clear_crashes(case.keys, J1, Token(4))
    case.assert_step(call, Updated(J1), case.seed().active(J1, 4, expires=1, crashes=0))
    case.assert_no_change(call, Updated(J1))


def test_release_counts_a_crash_once_but_no_attempt(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1, max_attempts=1, crashes=2)
    case.given(seed)
    for _ in range(2):
        case.body.run(release(case.keys, J1, Token(1), crashed=True))
    case.assert_state(seed.copy().pending(J1, unspent=1, crashes=3, lost=1).queued_wakeups(1))


@pytest.mark.parametrize("reset_attempts", [False, True])
def test_reprocess_resets_the_count(case: Case, reset_attempts: bool) -> None:
    case.given(case.seed().dead(J1, 3, crashes=2))
    case.body.run(reprocess(case.keys, J1, reset_attempts=reset_attempts))
    assert case.body.run(get_attempt_info(case.keys, [J1])) == (AttemptInfo(J1, 3 if reset_attempts else 0),)
