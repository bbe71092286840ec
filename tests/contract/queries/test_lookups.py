"""Simple lookups (`counts`, `get_job`, `get_state`, `get_result`, `metrics`) and the pause flag."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Absent, Failed, Finished, Gone, Paused, Waiting
from echomq.protocol.queries.calls import counts, get_job, get_state, metrics
from echomq.protocol.queries.records import Counts, Metrics, StoredJob
from echomq.protocol.queues.calls import pause, resume
from echomq.protocol.queues.records import Resumed
from echomq.protocol.results.calls import get_result
from echomq.protocol.states import CountName, StoredState
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5, J6, PARENT, RED
from tests.support.state import Seed


def one_job_per_state(case: Case) -> Seed:
    seed = case.seed().pending(J1).active(J2, 1, expires=1).scheduled(J3, due=1).dead(J4, 3)
    seed.pending(J5, 2, group=RED.encode()).row(PARENT, state=b"awaiting_children").completed(7).failed(2)
    return seed


def test_counts_returns_set_sizes_and_metrics(case: Case) -> None:
    case.given(one_job_per_state(case))
    found = dict.fromkeys(("pending", "active", "schedule", "dead"), 1) | {"completed": 7, "failed": 2}
    case.assert_no_change(counts(case.keys), Counts({CountName(name): n for name, n in found.items()}))
    case.assert_no_change(counts(case.keys, ["failed", "dead"]), Counts({CountName.FAILED: 2, CountName.DEAD: 1}))


def test_counts_are_zero_for_empty_queue(case: Case) -> None:
    case.assert_no_change(counts(case.keys), Counts(dict.fromkeys(CountName, 0)))


def test_counts_rejects_unknown_name(case: Case) -> None:
    with pytest.raises(ValidationError, match="asleep"):
        counts(case.keys, ["pending", "asleep"])


def test_counts_accepts_scheduled_as_alias(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=1))
    case.assert_no_change(counts(case.keys, ["scheduled"]), Counts({CountName.SCHEDULE: 1}))


def test_get_job_returns_all_fields(case: Case) -> None:
    fields: dict[str, bytes | int] = {
        "last_error": b"e",
        "progress": b"\xff",
        "max_attempts": 9,
        "unspent": 2,
        "died_at": -3,
        "other": b"\x00",
    }
    case.given(case.seed().dead(J1, 4, payload=b"\x01", group=RED.encode(), **fields).pending(J2))
    stored = StoredJob(
        job_id=J1,
        state=StoredState.DEAD,
        attempts=4,
        payload=b"\x01",
        lane=RED,
        last_error="e",
        progress=b"\xff",
        max_attempts=9,
        uncounted=2,
        died_at_ms=-3,
        extra={b"other": b"\x00"},
    )
    case.assert_no_change(get_job(case.keys, J1), stored)
    minimal = StoredJob(job_id=J2, state=StoredState.PENDING, attempts=0, payload=b"p")
    case.assert_no_change(get_job(case.keys, J2), minimal)


def test_missing_or_partial_row_is_absent(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J2), lock=b"1"))
    case.assert_no_change(get_job(case.keys, J1), Absent(J1))
    case.assert_no_change(get_job(case.keys, J2), Absent(J2))


def test_get_job_tolerates_invalid_utf8_error(case: Case) -> None:
    case.given(case.seed().dead(J1, 1, last_error=b"\xff\xfe"))
    stored = case.body.run(get_job(case.keys, J1))
    assert isinstance(stored, StoredJob)
    assert stored.last_error


def test_state_follows_set_membership(case: Case) -> None:
    case.given(one_job_per_state(case))
    states = {J1: StoredState.PENDING, J2: StoredState.ACTIVE, J3: StoredState.SCHEDULED, J4: StoredState.DEAD}
    for job, state in states.items():
        case.assert_no_change(get_state(case.keys, job), state)
    case.assert_no_change(get_state(case.keys, PARENT), StoredState.AWAITING_CHILDREN)
    case.assert_no_change(get_state(case.keys, J6), StoredState.ABSENT)


def test_job_waiting_in_lane_is_pending(case: Case) -> None:
    case.given(one_job_per_state(case))
    case.assert_no_change(get_state(case.keys, J5), StoredState.PENDING)


def test_row_in_no_set_is_unknown(case: Case) -> None:
    case.given(case.seed().row(J1, state=b"active", attempts=1))
    case.assert_no_change(get_state(case.keys, J1), StoredState.UNKNOWN)


def test_get_state_raw_replies(case: Case) -> None:
    case.given(one_job_per_state(case))
    for job, state in {J1: b"pending", J2: b"active", J3: b"scheduled", J4: b"dead", J6: b"absent"}.items():
        case.assert_reply(get_state(case.keys, job), state)


def test_metrics_returns_count_and_series_length(case: Case) -> None:
    seed = one_job_per_state(case).list_items(case.keys.metrics_failed_data, b"1", b"2")
    case.given(seed)
    case.assert_no_change(metrics(case.keys, CountName.COMPLETED), Metrics(7, 0))
    case.assert_no_change(metrics(case.keys, CountName.FAILED), Metrics(2, 2))
    case.given(case.seed())
    case.assert_no_change(metrics(case.keys, CountName.FAILED), Metrics(0, 0))
    with pytest.raises(ValidationError):
        metrics(case.keys, CountName.PENDING)


def test_pause_and_resume_do_not_move_jobs(case: Case) -> None:
    seed = case.seed().pending(J1).fields(case.keys.meta, concurrency=2)
    case.given(seed)
    case.assert_step(pause(case.keys), Paused(), seed.copy().paused())
    case.assert_no_change(pause(case.keys), Paused())
    case.assert_step(resume(case.keys), Resumed(), seed.queued_wakeups(1))
    case.assert_no_change(resume(case.keys), Resumed())
    case.assert_reply(pause(case.keys), 1)
    case.assert_reply(resume(case.keys), 1)


def test_get_result_in_every_state(case: Case) -> None:
    seed = one_job_per_state(case).fields(case.keys.job_result(J6), result=b"\x00r", attempts=2, completed_at=-1)
    seed.ttls[case.keys.job_result(J6)] = 2
    case.given(seed.row(J4, last_error=b"boom"))
    case.assert_no_change(get_result(case.keys, J6), Finished(J6, b"\x00r", 2, -1))
    case.assert_no_change(get_result(case.keys, J4), Failed(J4, "boom", 3))
    case.assert_no_change(get_result(case.keys, J1), Waiting(J1, StoredState.PENDING, 0))
    case.assert_no_change(get_result(case.keys, J2), Waiting(J2, StoredState.ACTIVE, 1))
    case.assert_no_change(get_result(case.keys, J3), Waiting(J3, StoredState.SCHEDULED, 0))
    case.assert_no_change(get_result(case.keys, J5), Waiting(J5, StoredState.PENDING, 2))
    case.assert_no_change(get_result(case.keys, PARENT), Waiting(PARENT, StoredState.AWAITING_CHILDREN, 0))
    case.body.advance(2)
    case.assert_no_change(get_result(case.keys, J6), Gone(J6))


def test_missing_error_reads_as_empty(case: Case) -> None:
    case.given(case.seed().dead(J1, 1))
    case.assert_no_change(get_result(case.keys, J1), Failed(J1, "", 1))


def test_partial_row_has_no_result(case: Case) -> None:
    case.given(case.seed().fields(case.keys.job(J1), lock=b"1"))
    case.assert_no_change(get_result(case.keys, J1), Gone(J1))
