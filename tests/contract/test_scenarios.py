"""Multi-step scenarios based on failures commonly reported for job queues."""

import pytest

from echomq.protocol import Claimed, Completed, Empty, Finished, Gone, Scheduled, Stale
from echomq.protocol.ack.calls import complete, retry
from echomq.protocol.attempt.calls import add_log, update_progress
from echomq.protocol.claim.calls import claim
from echomq.protocol.enqueue.calls import enqueue, enqueue_in
from echomq.protocol.ids import JobId
from echomq.protocol.maintenance.calls import promote, reap
from echomq.protocol.maintenance.records import PromotedMany, Reaped
from echomq.protocol.queries.calls import get_job, logs
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.records import Token
from echomq.protocol.results.calls import get_result
from tests.contract.samples import SAMPLES
from tests.support.case import Case
from tests.support.jobs import J1, J2, RED
from tests.support.state import HOUR, make_job_id

ONE, TWO = Token(1), Token(2)
EVERY_BYTE = bytes(range(256))


def test_job_of_killed_worker_runs_again(case: Case) -> None:
    case.given(case.seed().pending(J1))
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", ONE)
    case.assert_no_change(claim(case.keys, lease_ms=HOUR), Empty())
    case.body.advance(1)
    assert case.body.run(reap(case.keys, max_attempts=3)).recovered == (J1,)
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", TWO)


def test_recovery_depends_only_on_own_lease(case: Case) -> None:
    case.given(case.seed().pending(J1).pending(J2))
    case.body.run(claim(case.keys, lease_ms=100 * HOUR))
    case.body.run(claim(case.keys, lease_ms=HOUR))
    case.body.advance(1)
    assert case.body.run(reap(case.keys)) == Reaped((J2,), (), (), more=False)
    case.body.advance(98)
    assert case.body.run(reap(case.keys)) == Reaped((), (), (), more=False)
    case.body.advance(1)
    assert case.body.run(reap(case.keys)) == Reaped((J1,), (), (), more=False)


def test_long_delay_does_not_duplicate_job(case: Case) -> None:
    case.body.run(enqueue_in(case.keys, J1, b"p", delay_ms=10 * HOUR))
    for _ in range(3):
        case.body.advance(3)
        assert case.body.run(reap(case.keys)) == Reaped((), (), (), more=False)
        assert case.body.run(promote(case.keys)) == PromotedMany(0, more=False)
        assert case.body.run(claim(case.keys, lease_ms=2 * HOUR)) == Empty()
    case.body.advance(1)
    served = []
    for _ in range(3):
        case.body.run(promote(case.keys))
        served.append(case.body.run(claim(case.keys, lease_ms=2 * HOUR)))
    assert served == [Claimed(J1, b"p", ONE), Empty(), Empty()]


def test_new_attempt_invalidates_old_tokens(case: Case) -> None:
    case.given(case.seed().pending(J1))
    for attempt in range(1, 6):
        assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", Token(attempt))
        for old in range(1, attempt):
            case.assert_no_change(complete(case.keys, J1, Token(old)), Stale(J1))
            case.assert_no_change(retry(case.keys, J1, Token(old), delay_ms=0, max_attempts=9, error="e"), Stale(J1))
        case.body.advance(1)
        case.body.run(reap(case.keys))


def test_stale_completion_stores_no_result(case: Case) -> None:
    case.given(case.seed().pending(J1))
    case.body.run(claim(case.keys, lease_ms=HOUR))
    case.body.advance(1)
    case.body.run(reap(case.keys))
    case.body.run(claim(case.keys, lease_ms=HOUR))
    case.assert_no_change(complete(case.keys, J1, ONE, result=b"late", result_ttl_ms=HOUR), Stale(J1))
    assert case.body.run(complete(case.keys, J1, TWO, result=b"right", result_ttl_ms=HOUR)) == Completed(J1)
    assert case.body.run(get_result(case.keys, J1)) == Finished(J1, b"right", 2, 1)


def test_calls_do_not_read_client_clock(case: Case, monkeypatch: pytest.MonkeyPatch) -> None:
    """Due times and leases use the server clock, so client clock skew cannot affect them."""

    def clock() -> int:
        raise AssertionError("building a call read the client clock")

    for name in ("time", "time_ns", "monotonic", "monotonic_ns"):
        monkeypatch.setattr(f"time.{name}", clock)
    monkeypatch.setattr("echomq._utils.clock.SYSTEM_CLOCK.monotonic", clock)
    for sample in SAMPLES:
        _, call = sample.build(case)
        assert call.args is not None


def test_long_retrying_job_never_expires(case: Case) -> None:
    case.given(case.seed().pending(J1, group=RED.encode()).pending(J2))
    for attempt in range(1, 31):
        assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J2, b"p", Token(attempt))
        call = retry(case.keys, J2, Token(attempt), delay_ms=HOUR, max_attempts=99, error="e")
        assert case.body.run(call) == Scheduled(J2)
        assert all(entry.ttl is None and not entry.field_ttls for entry in case.body.dump().values())
        case.body.advance(1)
        assert case.body.run(promote(case.keys)).count == 1
    seed = case.seed().pending(J1, group=RED.encode()).pending(J2, 30, last_error=b"e", ready_at=30).queued_wakeups(1)
    case.assert_state(seed)


def test_job_data_is_binary_safe(case: Case) -> None:
    case.body.run(enqueue(case.keys, J1, EVERY_BYTE))
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, EVERY_BYTE, ONE)
    case.body.run(update_progress(case.keys, J1, EVERY_BYTE, token=ONE))
    case.body.run(add_log(case.keys, J1, EVERY_BYTE, token=ONE))
    stored = case.body.run(get_job(case.keys, J1))
    assert isinstance(stored, StoredJob)
    assert (stored.payload, stored.progress) == (EVERY_BYTE, EVERY_BYTE)
    kept = case.body.run(logs(case.keys, J1))
    assert not isinstance(kept, Gone)
    assert kept.lines == (EVERY_BYTE,)
    assert case.body.run(complete(case.keys, J1, ONE, result=EVERY_BYTE, result_ttl_ms=HOUR)) == Completed(J1)
    assert case.body.run(get_result(case.keys, J1)) == Finished(J1, EVERY_BYTE, 1, 0)


@pytest.mark.parametrize("size", [0, 1, 1 << 16, 1 << 20])
def test_payload_round_trips_at_any_size(case: Case, size: int) -> None:
    payload = b"\xa5" * size
    case.body.run(enqueue(case.keys, J1, payload))
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, payload, ONE)


def test_claim_order_follows_ids_across_full_range(case: Case) -> None:
    jobs = [JobId.from_snowflake(n) for n in (0, 1, 61, 62, 2**22, 2**31, 2**53, 2**62, 2**63 - 1)]
    for job in reversed(jobs):
        case.body.run(enqueue(case.keys, job, b"p"))
    assert [case.body.run(claim(case.keys, lease_ms=HOUR)) for _ in jobs] == [Claimed(job, b"p", ONE) for job in jobs]


def test_retried_job_keeps_its_id_order(case: Case) -> None:
    case.given(case.seed().scheduled(make_job_id(1), 1, due=-1).pending(make_job_id(2)))
    case.body.run(promote(case.keys))
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(make_job_id(1), b"p", TWO)
