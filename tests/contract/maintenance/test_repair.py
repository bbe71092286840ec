"""`repair`: restore jobs whose row exists but whose id is in no set."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.ids import JobId
from echomq.protocol.maintenance.calls import repair
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, J4, J5, J6, PARENT, RED
from tests.support.state import Seed, make_job_id


def repair_all(case: Case, *, budget: int = 1000) -> set[JobId]:
    """Run `repair` to completion and return the restored ids."""
    found: set[JobId] = set()
    cursor: str | None = None
    for _ in range(10_000):
        batch = case.body.run(repair(case.keys, cursor=cursor, budget=budget))
        found.update(batch.job_ids)
        cursor = batch.cursor
        if cursor is None:
            return found
    raise AssertionError("pagination did not terminate")


def one_job_per_state(case: Case) -> Seed:
    seed = case.seed().pending(J1).active(J2, 1, expires=-1).scheduled(J3, due=1).dead(J4)
    return seed.pending(J5, group=RED.encode()).row(PARENT, state=b"awaiting_children")


def test_consistent_queue_is_unchanged(case: Case) -> None:
    seed = one_job_per_state(case)
    case.given(seed)
    assert repair_all(case) == set()
    case.assert_state(seed)


@pytest.mark.parametrize("state", ["pending", "active", "scheduled"])
def test_orphaned_job_is_made_ready(case: Case, state: str) -> None:
    seed = one_job_per_state(case)
    case.given(seed.copy().row(J6, state=state.encode(), attempts=2))
    assert repair_all(case) == {J6}
    case.assert_state(seed.copy().pending(J6, 2).queued_wakeups(1))


def test_orphaned_dead_job_returns_to_dead(case: Case) -> None:
    case.given(case.seed().row(J6, state=b"dead", attempts=2, died_at=-1))
    assert repair_all(case) == {J6}
    case.assert_state(case.seed().dead(J6, 2, died_at=-1))


def test_job_returns_to_its_lane(case: Case) -> None:
    case.given(case.seed().row(J6, state=b"active", attempts=1, group=RED.encode()))
    assert repair_all(case) == {J6}
    case.assert_state(case.seed().pending(J6, 1, group=RED.encode()).queued_wakeups(1))


def test_ignores_partial_rows_subkeys_and_corrupt_rows(case: Case) -> None:
    seed = case.seed().fields(case.keys.job(J1), state=b"pending").string(case.keys.job(J2), b"foreign data")
    seed.fields(case.keys.job_result(J3), result=b"r", attempts=1, completed_at=0).list_items(
        case.keys.job_logs(J4), b"a"
    )
    case.given(seed)
    assert repair_all(case) == set()
    case.assert_state(seed)


def test_small_batches_find_every_job(case: Case) -> None:
    seed, after = case.seed(), case.seed()
    for number in range(1, 61):
        seed.row(make_job_id(number), state=b"active", attempts=1)
        after.pending(make_job_id(number), 1)
    case.given(seed)
    assert repair_all(case, budget=5) == {make_job_id(number) for number in range(1, 61)}
    case.body.delete([case.keys.wake])  # The token's count depends on the scan order.
    case.assert_state(after)


@pytest.mark.parametrize("budget", [0, 1001])
def test_rejects_budget_out_of_range(case: Case, budget: int) -> None:
    with pytest.raises(ValidationError):
        repair(case.keys, budget=budget)


@pytest.mark.parametrize("body", ["lua"], indirect=True)  # Other clients can send any cursor.
@pytest.mark.parametrize("cursor", [b"abc", b"-1", b"1.5", b"9" * 25])
def test_invalid_cursor_is_rejected_before_writing(case: Case, cursor: bytes) -> None:
    case.given(case.seed().row(J6, state=b"active", attempts=1))
    case.assert_error_code(with_args(repair(case.keys), cursor, 1000), "ERR")
