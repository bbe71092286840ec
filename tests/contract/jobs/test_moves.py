"""The steps of a move, and the actions that require a state."""

import re

import pytest

from echomq.errors import ServerError
from echomq.protocol import Cancelled, Locked, Stale, Waiting
from echomq.protocol.ack.calls import complete, retry
from echomq.protocol.claim.calls import claim
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel, cancel_in_state, remove, remove_in_state, reprocess
from echomq.protocol.jobs.records import Removed, StateChanged
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import purge, repair, sweep_expired
from echomq.protocol.moves.calls import JobCopy, Movable, accept_move, begin_move, finish_move, get_move, list_moves
from echomq.protocol.output.calls import read_output
from echomq.protocol.queries.calls import get_state
from echomq.protocol.records import Token
from echomq.protocol.results.calls import get_result
from echomq.protocol.states import StoredState
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, PARENT, RED
from tests.support.state import HOUR, Seed

TARGET = QueueKeys("target")
MOVABLE_STATES = [StoredState.PENDING, StoredState.SCHEDULED, StoredState.DEAD]


def with_job(seed: Seed, job_id: JobId, state: StoredState, lane: str | None) -> Seed:
    seed.row(
        job_id, attempts=2, payload=b"\0\xff", priority=5, last_error=b"e", **({"group": lane.encode()} if lane else {})
    )
    if state is StoredState.PENDING:
        return seed.pending(job_id)
    return seed.dead(job_id) if state is StoredState.DEAD else seed.scheduled(job_id, due=3)


def begin(case: Case, state: StoredState = StoredState.PENDING, copy_id: JobId = J2) -> JobCopy:
    copy = case.body.run(begin_move(case.keys, J1, state, (TARGET, copy_id)))
    assert isinstance(copy, JobCopy)
    return copy


def assert_jobs(case: Case, *seeds: Seed) -> None:
    """Compare everything except wake-ups and what finished moves leave behind."""
    found = {key: entry for key, entry in case.body.dump().items() if not re.search(b":(moved_|wake|expiries)", key)}
    assert found == {key: entry for seed in seeds for key, entry in seed.state().items()}


@pytest.mark.parametrize("lane", [None, RED])
@pytest.mark.parametrize("state", MOVABLE_STATES)
def test_copy_differs_only_in_its_id(case: Case, state: StoredState, lane: str | None) -> None:
    case.given(with_job(case.seed(), J1, state, lane))
    assert case.body.run(accept_move(begin(case, state))) == 1
    assert case.body.run(finish_move(case.keys, J1, J2)) == 1
    assert_jobs(case, with_job(Seed(TARGET), J2, state, lane))
    copy = case.body.run(get_move(case.keys, J1))
    assert copy is not None
    assert (copy.target.base, copy.job_id) == (TARGET.base, J2)


def test_copy_does_not_replace_another_job(case: Case) -> None:
    case.given(case.seed().pending(J1))
    case.body.load(Seed(TARGET).pending(J2, payload=b"another job").state())
    copy, before = begin(case), case.body.dump()
    with pytest.raises(ServerError):
        case.body.run(accept_move(copy))
    assert case.body.dump() == before


def test_original_cannot_run_or_change(case: Case) -> None:
    case.given(case.seed().pending(J1, 1))
    begin(case)
    assert case.body.run(get_state(case.keys, J1)) is StoredState.DEAD
    assert isinstance(case.body.run(get_result(case.keys, J1)), Waiting)
    assert case.body.run(repair(case.keys)).job_ids == ()
    assert case.body.run(purge(case.keys, age_ms=0)).count == 0
    assert case.keys.pending not in case.body.dump()
    case.assert_no_change(complete(case.keys, J1, Token(1)), Stale(J1))
    case.assert_no_change(retry(case.keys, J1, Token(1), delay_ms=0, max_attempts=9, error="e"), Stale(J1))
    case.assert_no_change(cancel(case.keys, J1), Locked(J1))
    case.assert_no_change(remove(case.keys, J1), Locked(J1))
    case.assert_no_change(reprocess(case.keys, J1, force=True), Locked(J1))
    case.assert_no_change(finish_move(case.keys, J1, J3), 0)


def test_repeated_delivery_does_not_revive_a_completed_job(case: Case) -> None:
    case.given(case.seed().pending(J1))
    copy = begin(case)
    case.body.run(accept_move(copy))
    case.body.run(claim(TARGET, lease_ms=HOUR))
    case.body.run(complete(TARGET, J2, Token(1)))
    assert TARGET.job(J2) not in case.body.dump()
    case.assert_no_change(accept_move(copy), 0)


def test_receipt_is_shared_and_kept_for_30_days(case: Case) -> None:
    copies = [
        JobCopy(TARGET, JobId.parse(J1[:-2] + end), b"dead", b"0", (b"attempts", b"0")) for end in ("ab", "ba", "bb")
    ]
    assert [case.body.run(accept_move(copy)) for copy in copies] == [1, 1, 1]
    case.body.advance(29 * 24)
    assert case.body.run(sweep_expired(TARGET, limit=10)) == 0
    assert [case.body.run(accept_move(copy)) for copy in copies] == [0, 0, 0]
    case.body.advance(2 * 24)
    assert case.body.run(sweep_expired(TARGET, limit=10)) == 1


def test_move_is_listed_until_it_finishes(case: Case) -> None:
    case.given(case.seed().pending(J1))
    begin(case)
    case.assert_no_change(list_moves(case.keys), [J1])
    case.assert_no_change(list_moves(case.keys, after=J1), [])
    case.body.run(finish_move(case.keys, J1, J2))
    case.assert_no_change(list_moves(case.keys), [])


def test_move_of_a_deleted_job_is_forgotten(case: Case) -> None:
    case.given(case.seed().pending(J1))
    begin(case)
    key = case.keys.base + b"moves"
    index = case.body.dump()[key]
    case.body.flush()
    case.body.load({key: index})
    case.body.run(list_moves(case.keys))
    assert key not in case.body.dump()


def test_second_move_returns_the_first_copy(case: Case) -> None:
    case.given(with_job(case.seed(), J1, StoredState.SCHEDULED, RED))
    first, second = begin(case, StoredState.SCHEDULED), begin(case, StoredState.DEAD, J3)
    assert accept_move(second).args == accept_move(first).args


@pytest.mark.parametrize(
    ("field", "reason"),
    [
        ("parent", "workflow"),
        ("awaited", "workflow"),
        ("unique", "unique"),
        ("schedule", "schedule"),
        ("gate", "limited"),
        ("steps", "steps"),
    ],
)
def test_job_that_is_tied_to_its_queue_stays(case: Case, field: str, reason: str) -> None:
    case.given(case.seed().pending(J1, **{field: b"x"}))
    case.assert_no_change(begin_move(case.keys, J1, StoredState.PENDING, (TARGET, J2)), reason)


def test_only_unlocked_jobs_in_the_expected_state_are_moved(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).pending(PARENT)
    case.given(seed.string(case.keys.job_lock(PARENT), b"1"))
    for job_id, reason in ((J1, "left_state"), (J3, "gone"), (PARENT, "locked")):
        case.assert_no_change(begin_move(case.keys, job_id, StoredState.PENDING, (TARGET, J2)), reason)


@pytest.mark.parametrize("due", [b"1.5", b"1e+20", b"inf", b"-inf"])
def test_any_due_time_of_another_client_is_accepted(case: Case, due: bytes) -> None:
    copy = JobCopy(TARGET, J1, b"scheduled", due, (b"attempts", b"0"))
    assert case.body.run(accept_move(copy)) == 1


def test_output_keeps_its_cursors(case: Case) -> None:
    row, output = (b"attempts", b"1", b"output_end", b"w 2 5-76"), (b"9000", b"5-38", b"gap 0 ", b"5-76", b"gap 0 ")
    case.body.run(accept_move(JobCopy(case.keys, J1, b"dead", b"0", row, output)))
    assert tuple(begin(case, StoredState.DEAD).output) == output
    case.body.run(finish_move(case.keys, J1, J2))
    assert_jobs(case)


def test_dropped_output_is_still_missing_after_the_copy_completes(case: Case) -> None:
    case.given(case.seed().pending(J1, output_end=b"w 1 1-38"))
    case.body.run(accept_move(begin(case)))
    case.body.run(claim(TARGET, lease_ms=HOUR))
    case.body.run(complete(TARGET, J2, Token(1)))
    assert case.body.run(read_output(TARGET, J2, after="0-0")).is_missing
    assert TARGET.base + b"retention" in case.body.dump()


@pytest.mark.parametrize("chunks", [[b"5-38"], [b"x", b"c"], [b"5-38", b"c", b"5-38", b"c"]])
def test_malformed_output_is_refused(case: Case, chunks: list[bytes]) -> None:
    copy = JobCopy(case.keys, J1, b"dead", b"0", (b"attempts", b"1"), [b"9000", *chunks])
    case.assert_error_code(accept_move(copy), "ERR")


def test_check_changes_nothing(case: Case) -> None:
    case.given(case.seed().dead(J1))
    case.assert_no_change(begin_move(case.keys, J1, StoredState.DEAD), Movable())


def test_check_names_the_key_that_encrypts_the_last_error(case: Case) -> None:
    error = b'ValueError: {"$echomq":"encrypted","value":"0123abcd:AAAA"}'
    case.given(case.seed().dead(J1).fields(case.keys.job(J1), last_error=error))
    case.assert_no_change(begin_move(case.keys, J1, StoredState.DEAD), Movable(frozenset({"0123abcd"})))


def test_actions_leave_a_job_that_has_changed_its_state(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).fields(case.keys.job_result(J2), result=b"r")
    case.given(seed.copy().pending(J3).dead(PARENT))
    case.assert_no_change(cancel_in_state(case.keys, J1, StoredState.PENDING), StateChanged(J1))
    case.assert_no_change(remove_in_state(case.keys, J1, StoredState.DEAD), StateChanged(J1))
    case.assert_no_change(remove_in_state(case.keys, J2, StoredState.DEAD), StateChanged(J2))
    assert case.body.run(cancel_in_state(case.keys, J3, StoredState.PENDING)) == Cancelled(J3)
    case.assert_step(remove_in_state(case.keys, PARENT, StoredState.DEAD), Removed(PARENT), seed.tombstone(J3))
