"""`retry`: record a failed attempt, then schedule another one or dead-letter the job."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Dead, Scheduled, Stale
from echomq.protocol.ack.calls import retry
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.claim.calls import claim
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import reprocess
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.records import Token
from echomq.protocol.validation import MAX_ATTEMPTS_LIMIT
from tests.support.case import Case, with_args
from tests.support.jobs import BLUE, GRANDPARENT, J1, J2, J3, PARENT, RED
from tests.support.state import HOUR


def retry_call(
    case: Case, job: JobId = J1, token: int = 1, *, max_attempts: int = 3, error: str = "boom"
) -> Call[Scheduled | Dead | Stale]:
    return retry(case.keys, job, Token(token), delay_ms=2 * HOUR, max_attempts=max_attempts, error=error)


def stored_error(case: Case, job: JobId) -> bytes:
    row = case.body.dump()[case.keys.job(job)].value
    assert isinstance(row, dict)
    error: bytes = row[b"last_error"]
    return error


def test_schedules_retry_below_max_attempts(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1, payload=b"kept", extra=b"kept").pending(J2)
    case.given(seed)
    case.assert_step(retry_call(case, J1, 2), Scheduled(J1), seed.copy().scheduled(J1, due=2, last_error=b"boom"))


def test_dead_letters_at_max_attempts(case: Case) -> None:
    case.given(case.seed().active(J1, 3, expires=1).failed(1))
    case.body.advance(4)
    after = case.seed().dead(J1, 3, last_error=b"boom", died_at=4).failed(2)
    case.assert_step(retry_call(case, J1, 3), Dead(J1), after)


def test_dead_letters_above_max_attempts(case: Case) -> None:
    case.given(case.seed().active(J1, 10, expires=1))
    case.assert_step(
        retry_call(case, J1, 10), Dead(J1), case.seed().dead(J1, 10, last_error=b"boom", died_at=0).failed(1)
    )


def test_max_attempts_is_compared_numerically(case: Case) -> None:
    seed = case.seed().active(J1, 9, expires=1)
    case.given(seed)
    case.assert_step(
        retry_call(case, J1, 9, max_attempts=10), Scheduled(J1), seed.copy().scheduled(J1, due=2, last_error=b"boom")
    )


def test_job_max_attempts_overrides_default(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=1, max_attempts=5).active(J2, 3, expires=1, max_attempts=2)
    case.given(seed)
    seed.scheduled(J1, due=2, last_error=b"boom")
    case.assert_step(retry_call(case, J1, 3, max_attempts=3), Scheduled(J1), seed)
    seed.dead(J2, last_error=b"boom", died_at=0).failed(1)
    case.assert_step(retry_call(case, J2, 3, max_attempts=30), Dead(J2), seed)


def test_uncounted_attempts_are_excluded(case: Case) -> None:
    seed = case.seed().active(J1, 4, expires=1, unspent=2)
    case.given(seed)
    case.assert_step(retry_call(case, J1, 4), Scheduled(J1), seed.copy().scheduled(J1, due=2, last_error=b"boom"))


def test_zero_max_attempts_always_dead_letters(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1, max_attempts=5))
    after = case.seed().dead(J1, 1, max_attempts=5, last_error=b"boom", died_at=0).failed(1)
    case.assert_step(retry_call(case, J1, 1, max_attempts=0), Dead(J1), after)


def test_succeeds_after_reap_if_not_reclaimed(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1))
    case.body.run(reap(case.keys))
    case.assert_step(
        retry_call(case), Scheduled(J1), case.seed().scheduled(J1, 1, due=2, last_error=b"boom").queued_wakeups(1)
    )


def test_missing_row_is_stale(case: Case) -> None:
    case.given(case.seed().member(case.keys.active, J1, 1))
    case.assert_no_change(retry_call(case), Stale(J1))


def test_partial_row_is_stale(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J1), lock=b"1"))
    case.assert_no_change(retry_call(case), Stale(J1))


def test_wrong_token_is_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_no_change(retry_call(case, J1, 1), Stale(J1))
    case.assert_no_change(retry_call(case, J1, 3), Stale(J1))


def test_base_protocol_form(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).active(J2, 3, expires=1))
    call = retry_call(case)
    base = case.keys.base
    case.assert_error_code(with_args(call, J1, 2, HOUR, 3, b"e", base), "EMQSTALE")
    case.assert_error_code(with_args(call, J1, b"01", HOUR, 3, b"e", base), "EMQSTALE")
    case.assert_reply(with_args(call, J1, 1, HOUR, 3, b"e", base), b"scheduled")
    case.assert_reply(with_args(retry_call(case, J2, 3), J2, 3, HOUR, 3, b"\xff\x00", base), b"dead")
    after = case.seed().scheduled(J1, 1, due=1, last_error=b"e")
    case.assert_state(after.dead(J2, 3, last_error=b"\xff\x00", died_at=0).failed(1))


def test_missing_row_replies_job_gone(case: Case) -> None:
    case.assert_reply(retry_call(case), ErrorReply("EMQSTALE job gone"))


def test_repeated_final_retry_is_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 3, expires=1))
    dead = case.seed().dead(J1, 3, last_error=b"boom", died_at=0).failed(1)
    case.assert_step(retry_call(case, J1, 3), Dead(J1), dead)
    case.assert_no_change(retry_call(case, J1, 3), Stale(J1))
    case.assert_no_change(retry_call(case, J1, 3, max_attempts=30), Stale(J1))


@pytest.mark.parametrize("reset_attempts", [True, False])
def test_repeated_final_retry_does_not_undo_reprocess(case: Case, *, reset_attempts: bool) -> None:
    case.given(case.seed().active(J1, 3, expires=1))
    assert case.body.run(retry_call(case, J1, 3)) == Dead(J1)
    case.body.run(reprocess(case.keys, J1, reset_attempts=reset_attempts))
    case.assert_no_change(retry_call(case, J1, 3), Stale(J1))
    case.body.run(claim(case.keys, lease_ms=HOUR))
    assert case.body.run(retry_call(case, J1, 4, max_attempts=1)) == Dead(J1)


def test_repeated_retry_keeps_due_time(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    case.body.run(retry_call(case))
    case.body.advance(1)
    case.assert_no_change(retry_call(case), Stale(J1))


def test_token_zero_is_stale(case: Case) -> None:
    case.given(case.seed().pending(J1, 0))
    case.assert_error_code(with_args(retry_call(case), J1, 0, HOUR, 3, b"e", case.keys.base), "EMQSTALE")


def test_frees_lane_slot(case: Case) -> None:
    red = RED.encode()
    seed = (
        case.seed()
        .active(J1, 1, expires=1, group=red)
        .pending(J2, group=red)
        .in_flight(RED, 1)
        .limit(RED, 1)
        .pending(J3, group=BLUE.encode())
    )
    case.given(seed)
    after = seed.copy().scheduled(J1, due=2, last_error=b"boom").in_flight(RED, None).ring(BLUE, RED).queued_wakeups(1)
    case.assert_step(retry_call(case), Scheduled(J1), after)


def test_late_retry_removes_job_from_lane(case: Case) -> None:
    seed = case.seed().pending(J1, 1, group=RED.encode())
    case.given(seed)
    case.assert_step(retry_call(case), Scheduled(J1), seed.copy().scheduled(J1, due=2, last_error=b"boom"))


def test_error_is_truncated_to_16_kib_of_valid_utf8(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1)
    case.given(seed)
    assert case.body.run(retry_call(case, error="é" * 20_000)) == Scheduled(J1)
    stored = stored_error(case, J1)
    assert 16_000 < len(stored) <= 16 * 1024
    assert set(stored.decode()) == {"é"}
    assert case.body.run(retry_call(case, J2, error="a\ud800b")) == Scheduled(J2)
    assert stored_error(case, J2).startswith(b"a")


@pytest.mark.parametrize(("delay_ms", "max_attempts"), [(-1, 1), (1, -1)])
def test_rejects_arguments_out_of_range(case: Case, delay_ms: int, max_attempts: int) -> None:
    with pytest.raises(ValidationError):
        retry(case.keys, J1, Token(1), delay_ms=delay_ms, max_attempts=max_attempts, error="")


# --- flow children ----------------------------------------------------------------------------------------------------


def test_dead_child_fails_parent(case: Case) -> None:
    seed = case.seed().awaiting_children(PARENT, 2).active(J1, 3, expires=1, parent=PARENT)
    case.given(seed)
    case.body.run(retry_call(case, J1, 3))
    actual = case.body.dump()
    assert actual[case.keys.dead].value == {J1.encode(): 0, PARENT.encode(): 0}
    assert actual[case.keys.job(PARENT) + b":failed"].value == {J1.encode(): b"boom"}
    assert actual[case.keys.job(PARENT)].value[b"state"] == b"dead"  # type: ignore[index,call-overload]  # a hash


@pytest.mark.parametrize("late", [False, True])
def test_last_ignored_child_releases_parent(case: Case, *, late: bool) -> None:
    seed = case.seed().awaiting_children(PARENT, 1)
    fields = {"parent": PARENT.encode(), "parent_policy": b"id"}
    seed = seed.pending(J1, 3, **fields) if late else seed.active(J1, 3, expires=1, **fields)
    case.given(seed)
    row = case.keys.job(PARENT)
    after = seed.copy().dead(J1, last_error=b"boom", died_at=0).failed(1).pending(PARENT).queued_wakeups(1)
    after.remaining_children(PARENT, 0).fields(row + b":unsuccessful", **{J1: b"boom"})
    case.assert_step(retry_call(case, J1, 3), Dead(J1), after)


def test_ignored_failure_counts_once(case: Case) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 2).fields(row + b":unsuccessful", **{J1: b"before"})
    seed.active(J1, 3, expires=1, parent=PARENT, parent_policy=b"id")
    case.given(seed)
    after = seed.copy().dead(J1, last_error=b"boom", died_at=0).failed(1)
    case.assert_step(retry_call(case, J1, 3), Dead(J1), after)


@pytest.mark.parametrize(("policy", "sent"), [(b"fp", b"fp"), (b"id", b"id"), (b"?", b"fp"), (None, b"fp")])
def test_remote_parent_gets_outbox_failure_entry(case: Case, policy: bytes | None, sent: bytes) -> None:
    fields = {"parent": PARENT.encode(), "parent_queue": b"other"}
    if policy is not None:
        fields["parent_policy"] = policy
    seed = case.seed().active(J1, 3, expires=1, **fields)
    case.given(seed)
    entry = b"\0".join([b"", b"fail", b"other", PARENT.encode(), J1.encode(), sent, b"boom"])
    after = seed.copy().dead(J1, last_error=b"boom", died_at=0).failed(1).list_items(case.keys.flow_outbox, entry)
    case.assert_step(retry_call(case, J1, 3), Dead(J1), after)


@pytest.mark.parametrize("remote", [False, True])
def test_failure_propagates_to_grandparent(case: Case, *, remote: bool) -> None:
    parent_fields = {"parent": GRANDPARENT.encode(), "parent_policy": b"id"}
    if remote:
        parent_fields["parent_queue"] = b"other"
    case.given(case.seed().awaiting_children(PARENT, 2, **parent_fields).active(J1, 3, expires=1, parent=PARENT))
    case.body.run(retry_call(case, J1, 3))
    queue = b"other" if remote else case.keys.queue.encode()
    entry = b"\0".join([b"", b"fail", queue, GRANDPARENT.encode(), PARENT.encode(), b"id", b"boom"])
    assert case.body.dump()[case.keys.flow_outbox].value == (entry,)


def test_already_dead_parent_does_not_propagate(case: Case) -> None:
    seed = case.seed().dead(PARENT, parent=GRANDPARENT).active(J1, 3, expires=1, parent=PARENT)
    case.given(seed)
    case.body.run(retry_call(case, J1, 3))
    assert case.keys.flow_outbox not in case.body.dump()


def test_ignored_failure_does_not_propagate(case: Case) -> None:
    seed = case.seed().awaiting_children(PARENT, 1, parent=GRANDPARENT.encode())
    case.given(seed.active(J1, 3, expires=1, parent=PARENT, parent_policy=b"id"))
    case.body.run(retry_call(case, J1, 3))
    assert case.keys.flow_outbox not in case.body.dump()


@pytest.mark.parametrize("policy", [b"fp", b"id"])
def test_deleted_parent_is_not_recreated(case: Case, policy: bytes) -> None:
    seed = case.seed().active(J1, 3, expires=1, parent=PARENT, parent_policy=policy)
    case.given(seed)
    case.assert_step(retry_call(case, J1, 3), Dead(J1), seed.copy().dead(J1, last_error=b"boom", died_at=0).failed(1))


def test_non_final_retry_does_not_notify_parent(case: Case) -> None:
    seed = case.seed().awaiting_children(PARENT, 2).active(J1, 1, expires=1, parent=PARENT)
    case.given(seed)
    case.assert_step(retry_call(case), Scheduled(J1), seed.copy().scheduled(J1, due=2, last_error=b"boom"))


def test_corrupt_row_raises_with_job_id(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).corrupt_row(J1))
    case.assert_wrong_type(retry_call(case), match=str(J1))


def test_handles_largest_allowed_max_attempts(case: Case) -> None:
    case.body.run_exact(enqueue(case.keys, J1, b"p", max_attempts=MAX_ATTEMPTS_LIMIT))
    case.body.run_exact(claim(case.keys, lease_ms=HOUR))
    verdict = case.body.run_exact(retry(case.keys, J1, Token(1), delay_ms=HOUR, max_attempts=1, error="e"))
    assert verdict == Scheduled(J1)
    with pytest.raises(ValidationError):
        enqueue(case.keys, J1, b"p", max_attempts=MAX_ATTEMPTS_LIMIT + 1)
