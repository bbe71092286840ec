"""The steps of a move, and the actions that require a state."""

import re

import pytest

from echomq.protocol import Cancelled, Locked, Stale
from echomq.protocol.ack.calls import complete
from echomq.protocol.claim.calls import claim
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel, cancel_in_state, remove, remove_in_state
from echomq.protocol.jobs.records import Removed, StateChanged
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import list_features, repair
from echomq.protocol.moves.calls import MOVABLE, accept_move, begin_move, finish_move, list_move_targets, read_move
from echomq.protocol.moves.records import JobCopy
from echomq.protocol.queries.calls import get_state
from echomq.protocol.records import Token
from echomq.protocol.states import StoredState
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, PARENT, RED
from tests.support.state import HOUR, Seed

TARGET = QueueKeys("target")
MOVABLE_STATES = [StoredState.PENDING, StoredState.SCHEDULED, StoredState.DEAD]


def with_job(seed: Seed, state: StoredState, lane: str | None) -> Seed:
    seed.row(
        J1, attempts=2, payload=b"\0\xff", priority=5, last_error=b"e", **({"group": lane.encode()} if lane else {})
    )
    seed.list_items(seed.keys.job_logs(J1), b"first", b"second")
    if state is StoredState.PENDING:
        return seed.pending(J1)
    return seed.dead(J1) if state is StoredState.DEAD else seed.scheduled(J1, due=3)


def begin(case: Case, state: StoredState, *job_ids: JobId) -> list[JobCopy]:
    entries = case.body.run(begin_move(case.keys, "t", TARGET, state, job_ids))
    return [entry for entry in entries if isinstance(entry, JobCopy)]


def assert_jobs(case: Case, *seeds: Seed) -> None:
    """Compare everything except wake-up tokens and what finished moves leave behind."""
    found = {key: entry for key, entry in case.body.dump().items() if not re.search(b":(moved_|wake|expiries)", key)}
    assert found == {key: entry for seed in seeds for key, entry in seed.state().items()}


@pytest.mark.parametrize("lane", [None, RED])
@pytest.mark.parametrize("state", MOVABLE_STATES)
def test_job_arrives_unchanged(case: Case, state: StoredState, lane: str | None) -> None:
    case.given(with_job(case.seed(), state, lane))
    accepted = case.body.run(accept_move(TARGET, "t", begin(case, state, J1)))
    assert case.body.run(finish_move(case.keys, "t", accepted)) == 1
    assert_jobs(case, with_job(Seed(TARGET), state, lane))
    assert [keys.base for keys in case.body.run(list_move_targets(case.keys))] == [TARGET.base]


@pytest.mark.parametrize("state", MOVABLE_STATES)
def test_job_whose_id_is_taken_is_put_back(case: Case, state: StoredState) -> None:
    source, target = with_job(case.seed(), state, RED), Seed(TARGET).pending(J1, payload=b"another job")
    case.given(source)
    case.body.load(target.state())
    assert case.body.run(accept_move(TARGET, "t", begin(case, state, J1))) == ()
    assert case.body.run(finish_move(case.keys, "t", ())) == 0
    assert_jobs(case, source, target)


def test_detached_job_cannot_run_or_change(case: Case) -> None:
    case.given(case.seed().pending(J1, 1))
    begin(case, StoredState.PENDING, J1)
    assert case.body.run(get_state(case.keys, J1)) is StoredState.MOVING
    assert case.body.run(list_features(case.keys)) == ("moves",)
    assert case.body.run(repair(case.keys)).job_ids == ()
    assert case.keys.pending not in case.body.dump()
    case.assert_no_change(complete(case.keys, J1, Token(1)), Stale(J1))
    case.assert_no_change(cancel(case.keys, J1), Locked(J1))
    case.assert_no_change(remove(case.keys, J1), Locked(J1))


def test_repeated_delivery_does_not_revive_a_completed_job(case: Case) -> None:
    case.given(case.seed().pending(J1))
    copies = begin(case, StoredState.PENDING, J1)
    case.body.run(accept_move(TARGET, "t", copies))
    case.body.run(claim(TARGET, lease_ms=HOUR))
    case.body.run(complete(TARGET, J1, Token(1)))
    assert TARGET.job(J1) not in case.body.dump()
    case.assert_no_change(accept_move(TARGET, "t", copies), (J1,))


def test_interrupted_move_can_be_read_or_begun_again(case: Case) -> None:
    case.given(with_job(case.seed(), StoredState.SCHEDULED, RED).scheduled(J2, due=1))
    copies = begin(case, StoredState.SCHEDULED, J1)
    move = case.body.run(read_move(case.keys))
    assert move is not None
    assert move.target is not None
    assert (move.move_id, move.target.base, list(move.jobs)) == ("t", TARGET.base, copies)
    assert case.body.run(read_move(case.keys, after="t")) is None
    case.assert_no_change(begin_move(case.keys, "t", TARGET, StoredState.SCHEDULED, [J1, J2]), (*copies, "changed"))


@pytest.mark.parametrize(
    ("field", "reason"),
    [
        ("parent", "workflow"),
        ("awaited", "workflow"),
        ("unique", "unique"),
        ("schedule", "schedule"),
        ("gate", "limited"),
    ],
)
def test_job_that_is_tied_to_its_queue_stays(case: Case, field: str, reason: str) -> None:
    case.given(case.seed().pending(J1, **{field: b"x"}))
    case.assert_no_change(begin_move(case.keys, "t", TARGET, StoredState.PENDING, [J1]), (reason,))


def test_only_intact_jobs_in_the_expected_state_are_detached(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).pending(J2).corrupt_row(J2).pending(PARENT)
    case.given(seed.string(case.keys.job_lock(PARENT), b"1"))
    call = begin_move(case.keys, "t", TARGET, StoredState.PENDING, [J1, J2, J3, PARENT])
    case.assert_no_change(call, ("changed", "corrupt", "gone", "locked"))


@pytest.mark.parametrize("due", [b"1.5", b"1e+20", b"inf", b"-inf"])
def test_any_due_time_of_another_client_is_accepted(case: Case, due: bytes) -> None:
    copy = JobCopy(J1, b"scheduled", due, (b"attempts", b"0"), ())
    assert case.body.run(accept_move(TARGET, "t", [copy])) == (J1,)


def test_check_changes_nothing(case: Case) -> None:
    case.given(case.seed().dead(J1))
    case.assert_no_change(begin_move(case.keys, "", TARGET, StoredState.DEAD, [J1]), (MOVABLE,))


def test_large_jobs_end_the_batch_early(case: Case) -> None:
    case.given(case.seed().pending(J1, payload=b"x" * 2**22).pending(J2))
    assert [copy.job_id for copy in begin(case, StoredState.PENDING, J1, J2)] == [J1]
    assert case.body.run(get_state(case.keys, J2)) is StoredState.PENDING


def test_actions_leave_a_job_that_has_changed_its_state(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).fields(case.keys.job_result(J2), result=b"r")
    case.given(seed.copy().pending(J3).dead(PARENT))
    case.assert_no_change(cancel_in_state(case.keys, J1, StoredState.PENDING), StateChanged(J1))
    case.assert_no_change(remove_in_state(case.keys, J1, StoredState.DEAD), StateChanged(J1))
    case.assert_no_change(remove_in_state(case.keys, J2, StoredState.DEAD), StateChanged(J2))
    assert case.body.run(cancel_in_state(case.keys, J3, StoredState.PENDING)) == Cancelled(J3)
    case.assert_step(remove_in_state(case.keys, PARENT, StoredState.DEAD), Removed(PARENT), seed)
