"""`enqueue`: add a ready job to the flat set."""

import pytest

from echomq.errors import InvalidOptionError, ValidationError
from echomq.protocol import Duplicate, Enqueued
from echomq.protocol.enqueue.calls import enqueue
from tests.support.base_protocol import without_extensions
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2


def test_new_row_has_exactly_three_fields(case: Case) -> None:
    after = case.seed().pending(J1, 0, payload=b"hello").queued_wakeups(1)
    case.assert_step(enqueue(case.keys, J1, b"hello"), Enqueued(J1), after)


def test_stores_max_attempts(case: Case) -> None:
    after = case.seed().pending(J1, 0, payload=b"hello", max_attempts=7).queued_wakeups(1)
    case.assert_step(enqueue(case.keys, J1, b"hello", max_attempts=7), Enqueued(J1), after)


@pytest.mark.parametrize("state", ["pending", "active", "scheduled", "dead"])
def test_duplicate_changes_nothing_in_any_state(case: Case, state: str) -> None:
    seed = case.seed()
    match state:
        case "active":
            seed.active(J1, 1, expires=1)
        case "scheduled":
            seed.scheduled(J1, due=1)
        case _:
            getattr(seed, state)(J1)
    case.given(seed)
    case.assert_no_change(enqueue(case.keys, J1, b"other", max_attempts=3), Duplicate(J1))


def test_rejects_non_job_id(case: Case) -> None:
    non_job_id = b"ORD" + J1.encode()[3:]
    call = enqueue(case.keys, J1, b"x")
    case.given(case.seed())
    case.assert_error_code(with_args(call, non_job_id, b"x"), "EMQKIND")


def test_base_protocol_form(case: Case) -> None:
    call = without_extensions(enqueue(case.keys, J1, b"x", max_attempts=2), case.keys)
    case.assert_reply(call, 1)
    case.assert_state(case.seed().pending(J1, 0, payload=b"x"))
    case.assert_reply(call, 0)


def test_empty_max_attempts_is_not_stored(case: Case) -> None:
    case.assert_reply(with_args(enqueue(case.keys, J1, b"x"), J1, b"x", b""), 1)
    case.assert_state(case.seed().pending(J1, 0, payload=b"x").queued_wakeups(1))


def test_replaces_partial_row(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J1), state=b"pending", parent_policy=b"fp"))
    case.assert_step(
        enqueue(case.keys, J1, b"new"), Enqueued(J1), case.seed().pending(J1, 0, payload=b"new").queued_wakeups(1)
    )


def test_replaces_row_with_only_a_lock(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J1), lock=b"1"))
    case.assert_step(
        enqueue(case.keys, J1, b"new"), Enqueued(J1), case.seed().pending(J1, 0, payload=b"new").queued_wakeups(1)
    )


def test_leaves_other_jobs_unchanged(case: Case) -> None:
    seed = case.seed().pending(J2, payload=b"later")
    case.given(seed)
    after = seed.copy().pending(J1, payload=b"x").queued_wakeups(1)
    case.assert_step(enqueue(case.keys, J1, b"x"), Enqueued(J1), after)


def test_corrupt_row_raises(case: Case) -> None:
    case.given(case.seed().corrupt_row(J1))
    case.assert_wrong_type(enqueue(case.keys, J1, b"x"))


def test_rejects_invalid_arguments(case: Case) -> None:
    with pytest.raises(ValidationError, match="must be bytes"):
        enqueue(case.keys, J1, "text")  # type: ignore[arg-type]  # deliberately invalid
    with pytest.raises(InvalidOptionError):
        enqueue(case.keys, J1, b"x", max_attempts=0)
