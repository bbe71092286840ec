"""`enqueue_unique`, `sweep_unique`, and the transitions that release a unique key."""

from collections.abc import Callable
from typing import Any

import pytest

from echomq.errors import QueueFullError
from echomq.protocol import Duplicate, Enqueued, Scheduled, UniqueKey, UniqueRule
from echomq.protocol.ack.calls import bury, complete, release
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import enqueue_unique, sweep_unique
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel, promote_now, remove, reprocess, reschedule
from echomq.protocol.jobs.records import Reprocessed
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import gdrain
from echomq.protocol.maintenance.calls import promote, purge
from echomq.protocol.queries.calls import get_state
from echomq.protocol.queues.calls import drain
from echomq.protocol.records import Token
from echomq.protocol.schedules.calls import fire_schedule, run_schedule
from echomq.protocol.schedules.records import OccurrenceOutcome, ScheduleFired
from echomq.protocol.states import StoredState
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, RED
from tests.support.state import HOUR, Seed

FINISHED = UniqueKey("k")
STARTED = UniqueKey("k", UniqueRule.STARTED)
DEBOUNCED = UniqueKey("k", UniqueRule.DEBOUNCE)
PERIODIC = UniqueKey("k", period_ms=2 * HOUR)
LANE = RED.encode()


def with_key(seed: Seed, job: JobId, *, check_at: int = 0, period: int | None = None) -> Seed:
    seed.string(seed.keys.dedup("k"), job.encode()).member(seed.keys.unique, b"k", check_at)
    return (
        seed
        if period is None
        else seed.string(seed.keys.dedup("k") + b":period", f"{job} {abs(period) * HOUR} {period}".encode())
    )


def test_new_job_acquires_the_key(case: Case) -> None:
    after = (
        case.seed().pending(J1, payload=b"x", max_attempts=3, unique=b"k", unique_rule=b"finished").queued_wakeups(1)
    )
    case.assert_step(enqueue_unique(case.keys, J1, b"x", FINISHED, max_attempts=3), Enqueued(J1), with_key(after, J1))


def test_new_job_joins_its_lane_at_its_priority(case: Case) -> None:
    after = case.seed().pending(J1, group=LANE, priority=5, unique=b"k", unique_rule=b"finished").queued_wakeups(1)
    with_key(after.member(case.keys.lane(RED), J1, -5), J1, check_at=2, period=2)
    case.assert_step(enqueue_unique(case.keys, J1, b"p", PERIODIC, lane=RED, priority=5), Enqueued(J1), after)


HOLDERS: dict[str, tuple[Callable[[Seed], Seed], bool, bool]] = {  # The state, and whether each rule holds the key.
    "pending": (lambda seed: seed.pending(J1), True, True),
    "in a lane": (lambda seed: seed.pending(J1, group=LANE), True, True),
    "delayed": (lambda seed: seed.scheduled(J1, due=5), True, True),
    "active": (lambda seed: seed.active(J1, 1, expires=1), True, False),
    "lease expired": (lambda seed: seed.active(J1, 1, expires=-1), True, False),
    "waiting for a retry": (lambda seed: seed.scheduled(J1, 1, due=5), True, False),
    "awaiting children": (lambda seed: seed.awaiting_children(J1, 1, attempts=1), True, False),
    "dead": (lambda seed: seed.dead(J1), False, False),
    "gone": (lambda seed: seed, False, False),
    "ghost": (lambda seed: seed.member(seed.keys.pending, J1, 0), False, False),
    "orphan": (lambda seed: seed.row(J1, state=b"pending"), False, False),
    "corrupt": (lambda seed: seed.pending(J1).corrupt_row(J1), False, False),
}


@pytest.mark.parametrize("state", HOLDERS)
def test_state_of_the_named_job_decides_whether_the_key_is_held(case: Case, state: str) -> None:
    build, *holds = HOLDERS[state]
    for key, is_held in zip((FINISHED, STARTED), holds, strict=True):
        seed = with_key(build(case.seed()), J1)
        case.given(seed)
        call = enqueue_unique(case.keys, J2, b"x", key, delay_ms=9 * HOUR if state == "delayed" else None)
        if is_held:
            case.assert_step(call, Duplicate(J1), seed.row(J1, duplicates=1))
        else:
            assert case.body.run(call) == Enqueued(J2)
            assert case.body.dump()[case.keys.dedup("k")].value == J2.encode()


@pytest.mark.parametrize("delay_ms", [None, HOUR])
def test_full_lane_rejects_a_new_job_but_not_a_duplicate(case: Case, delay_ms: int | None) -> None:
    case.given(with_key(case.seed().pending(J1, group=LANE).fields(case.keys.backlog, lane_max=1), J1))
    assert case.body.run(enqueue_unique(case.keys, J2, b"x", FINISHED, lane=RED, delay_ms=delay_ms)) == Duplicate(J1)
    other = enqueue_unique(case.keys, J2, b"x", UniqueKey("other"), lane=RED, delay_ms=delay_ms)
    case.assert_raises(other, QueueFullError)


def test_existing_id_changes_nothing(case: Case) -> None:
    case.given(with_key(case.seed().scheduled(J1, due=1), J1))
    case.assert_no_change(enqueue_unique(case.keys, J1, b"x", DEBOUNCED, delay_ms=2 * HOUR), Duplicate(J1))


def test_period_outlasts_completion_and_sweeps(case: Case) -> None:
    case.given(with_key(case.seed().active(J1, 1, expires=1, unique=b"k"), J1, period=2))
    case.body.run(complete(case.keys, J1, Token(1)))
    assert case.body.run(sweep_unique(case.keys, recheck_ms=HOUR)) == 1
    case.assert_no_change(enqueue_unique(case.keys, J2, b"x", PERIODIC), Duplicate(J1))
    case.body.advance(3)
    assert case.body.run(enqueue_unique(case.keys, J2, b"x", PERIODIC)) == Enqueued(J2)


def test_dead_job_does_not_hold_its_period(case: Case) -> None:
    case.given(with_key(case.seed().dead(J1, 1), J1, period=2))
    assert case.body.run(enqueue_unique(case.keys, J2, b"x", PERIODIC)) == Enqueued(J2)


DELETIONS: dict[str, tuple[Callable[[Seed], Seed], Callable[[QueueKeys], Call[object]]]] = {
    "cancel": (lambda seed: seed.pending(J1), lambda keys: cancel(keys, J1, reason="")),
    "remove": (lambda seed: seed.active(J1, 1, expires=-1), lambda keys: remove(keys, J1)),
    "drain": (lambda seed: seed.pending(J1), drain),
    "drain scheduled": (lambda seed: seed.scheduled(J1, due=1), lambda keys: drain(keys, schedule=True)),
    "gdrain": (lambda seed: seed.pending(J1, group=LANE), lambda keys: gdrain(keys, RED)),
    "purge": (lambda seed: seed.dead(J1), lambda keys: purge(keys, age_ms=0)),
}


@pytest.mark.parametrize("deletion", DELETIONS)
def test_deleting_a_job_releases_only_its_own_key(case: Case, deletion: str) -> None:
    build, delete = DELETIONS[deletion]
    for holder, after in ((J1, case.seed()), (J2, with_key(case.seed(), J2, period=2))):
        case.given(with_key(build(case.seed()).row(J1, unique=b"k"), holder, period=2))
        case.body.run(delete(case.keys))
        case.assert_state(after.tombstone(J1) if deletion == "cancel" else after)


def test_debounce_replaces_the_payload_and_postpones_up_to_the_limit(case: Case) -> None:
    key = UniqueKey("k", UniqueRule.DEBOUNCE, max_delay_ms=4 * HOUR)
    after = case.seed().scheduled(J1, due=2, max_attempts=2, unique=b"k", unique_rule=b"debounce", debounce_until=4)
    with_key(after, J1, check_at=2).queued_wakeups(1)
    case.assert_step(enqueue_unique(case.keys, J1, b"p", key, delay_ms=2 * HOUR, max_attempts=2), Scheduled(J1), after)
    after.without(case.keys.job(J1), b"max_attempts")
    for count, (advance, due) in enumerate([(1, 3), (2, 4)], start=1):
        case.body.advance(advance)
        after.scheduled(J1, due=due, payload=b"%d" % count, duplicates=count)
        case.assert_step(enqueue_unique(case.keys, J2, b"%d" % count, key, delay_ms=2 * HOUR), Duplicate(J1), after)


def test_debounce_to_an_earlier_time_wakes_a_worker(case: Case) -> None:
    seed = with_key(case.seed().scheduled(J1, due=5), J1)
    case.given(seed)
    seed.scheduled(J1, due=1, duplicates=1).queued_wakeups(1)
    case.assert_step(enqueue_unique(case.keys, J2, b"p", DEBOUNCED, delay_ms=HOUR), Duplicate(J1), seed)


def test_debounce_leaves_a_ready_job_in_place(case: Case) -> None:
    seed = with_key(case.seed().pending(J1), J1)
    case.given(seed)
    seed.row(J1, payload=b"x", max_attempts=4, duplicates=1)
    case.assert_step(enqueue_unique(case.keys, J2, b"x", DEBOUNCED, delay_ms=HOUR, max_attempts=4), Duplicate(J1), seed)


def test_debounce_after_the_start_creates_another_job(case: Case) -> None:
    seed = with_key(case.seed().active(J1, 1, expires=1), J1)
    case.given(seed)
    with_key(seed.scheduled(J2, due=1, payload=b"x", unique=b"k", unique_rule=b"debounce"), J2, check_at=1)
    seed.row(J2, wait=b"0 follow " + J1.encode())
    case.assert_step(
        enqueue_unique(case.keys, J2, b"x", DEBOUNCED, delay_ms=HOUR), Scheduled(J2), seed.queued_wakeups(1)
    )


def test_earlier_duplicate_brings_a_delayed_job_forward(case: Case) -> None:
    seed = with_key(case.seed().scheduled(J1, due=5), J1)
    case.given(seed)
    seed.scheduled(J1, due=1, duplicates=1, priority=3).queued_wakeups(1)
    case.assert_step(enqueue_unique(case.keys, J2, b"x", FINISHED, delay_ms=HOUR, priority=3), Duplicate(J1), seed)


def test_duplicate_does_not_release_a_held_tick(case: Case) -> None:
    seed = with_key(case.seed().scheduled(J1, due=5, tick=1, wait=b"0 hooks"), J1)
    case.given(seed)
    case.assert_step(enqueue_unique(case.keys, J2, b"x", FINISHED), Duplicate(J1), seed.row(J1, duplicates=1))


@pytest.mark.parametrize("lane", [None, RED])
@pytest.mark.parametrize("end", [complete, release])
def test_debounced_job_waits_for_the_running_one_and_replaces_its_next_attempt(
    case: Case, end: Callable[[QueueKeys, JobId, Token], Call[object]], lane: str | None
) -> None:
    run, keys = case.body.run, case.keys
    seed = case.seed().active(J1, 1, expires=9, group=LANE) if lane else case.seed().active(J1, 1, expires=9)
    case.given(with_key(seed, J1))
    run(enqueue_unique(keys, J2, b"x", DEBOUNCED, lane=lane))
    run(promote(keys))
    assert run(get_state(keys, J2)) is StoredState.SCHEDULED
    run(end(keys, J1, Token(1)))
    case.body.advance(1)
    run(promote(keys))
    after = case.body.dump()
    assert run(get_state(keys, J2)) is StoredState.PENDING
    assert keys.job(J1) not in after


@pytest.mark.parametrize(("fields", "is_kept"), [({"crashes": 1}, True), ({"undo": b"1"}, True), ({}, False)])
def test_debounced_job_waits_for_the_retry_of_one_that_was_killed_or_has_undos(
    case: Case, fields: dict[str, Any], is_kept: bool
) -> None:
    run, keys = case.body.run, case.keys
    seed = case.seed().scheduled(J1, due=5).row(J1, attempts=1, last_error=b"killed", steps=b"0 0", **fields)
    case.given(with_key(seed, J1))
    run(enqueue_unique(keys, J2, b"x", DEBOUNCED))
    run(promote(keys))
    assert run(get_state(keys, J2)) is (StoredState.SCHEDULED if is_kept else StoredState.PENDING)
    assert (keys.job(J1) in case.body.dump()) is is_kept


def test_job_that_is_being_cancelled_is_followed_instead_of_absorbing_a_duplicate(case: Case) -> None:
    run, keys = case.body.run, case.keys
    case.given(with_key(case.seed().active(J1, 1, expires=9, cancel=b""), J1))
    assert run(enqueue_unique(keys, J2, b"x", FINISHED)) == Enqueued(J2)
    assert run(enqueue_unique(keys, J3, b"x", FINISHED)) == Duplicate(J2)
    run(promote(keys))
    assert run(get_state(keys, J2)) is StoredState.SCHEDULED
    run(bury(keys, J1, Token(1), error="cancelled"))
    case.body.advance(1)
    run(promote(keys))
    assert [run(get_state(keys, job)) for job in (J1, J2)] == [StoredState.DEAD, StoredState.PENDING]


ACTIONS_ON_FOLLOWER: dict[str, Callable[[QueueKeys], Call[object]]] = {
    "cancel": lambda keys: cancel(keys, J2),
    "remove": lambda keys: remove(keys, J2),
    "drain": lambda keys: drain(keys, schedule=True),
    "run now": lambda keys: promote_now(keys, J2),
    "reschedule": lambda keys: reschedule(keys, J2, delay_ms=0),
    "expire": lambda keys: sweep_unique(keys, recheck_ms=HOUR),
}


@pytest.mark.parametrize("rule", [UniqueRule.DEBOUNCE, UniqueRule.FINISHED])
@pytest.mark.parametrize("action", ACTIONS_ON_FOLLOWER)
def test_third_job_does_not_start_beside_the_first(case: Case, action: str, rule: UniqueRule) -> None:
    run, keys = case.body.run, case.keys
    case.given(with_key(case.seed().active(J1, 1, expires=9, unique=b"k"), J1))
    if rule is UniqueRule.FINISHED:
        run(cancel(keys, J1))
    run(enqueue_unique(keys, J2, b"2", UniqueKey("k", rule, expires_at_ms=1 if action == "expire" else None)))
    run(ACTIONS_ON_FOLLOWER[action](keys))
    newest = run(enqueue_unique(keys, J3, b"3", UniqueKey("k", rule))).job_id
    run(promote(keys))
    assert run(get_state(keys, newest)) is StoredState.SCHEDULED
    run(release(keys, J1, Token(1)))
    case.body.advance(1)
    run(promote(keys))
    assert [run(get_state(keys, job)) for job in (J1, newest)] == [StoredState.ABSENT, StoredState.PENDING]


def test_running_a_debounced_job_by_hand_supersedes_the_retry_of_an_older_one(case: Case) -> None:
    run, keys = case.body.run, case.keys
    case.given(with_key(case.seed().scheduled(J1, 1, due=5, last_error=b"e", unique=b"k"), J1))
    run(enqueue_unique(keys, J2, b"2", DEBOUNCED, delay_ms=HOUR))
    run(cancel(keys, J2))
    run(enqueue_unique(keys, J3, b"3", DEBOUNCED, delay_ms=HOUR))
    run(promote_now(keys, J3))
    assert [run(get_state(keys, job)) for job in (J1, J3)] == [StoredState.ABSENT, StoredState.PENDING]


@pytest.mark.parametrize("fields", [{"cancel": b""}, {"wait": b"0 hooks"}], ids=["cancelled", "held tick"])
def test_newest_payload_is_not_given_to_a_job_that_would_lose_it(case: Case, fields: dict[str, bytes]) -> None:
    case.given(with_key(case.seed().scheduled(J1, due=5).fields(case.keys.job(J1), **fields), J1))
    assert case.body.run(enqueue_unique(case.keys, J2, b"x", DEBOUNCED, delay_ms=HOUR)) == Scheduled(J2)


@pytest.mark.parametrize("key", [FINISHED, STARTED, DEBOUNCED], ids=lambda key: key.rule)
def test_dead_job_is_not_retried_beside_or_after_its_replacement(case: Case, key: UniqueKey) -> None:
    run, keys = case.body.run, case.keys
    case.given(with_key(case.seed().dead(J1, 1, unique=b"k", unique_rule=key.rule.encode()), J1))
    run(enqueue_unique(keys, J2, b"x", key))
    case.assert_no_change(reprocess(keys, J1), Duplicate(J1))
    run(take(keys, lease_ms=HOUR, size=1))
    run(complete(keys, J2, Token(1)))
    run(sweep_unique(keys, recheck_ms=HOUR))
    assert run(reprocess(keys, J1)) == (Duplicate(J1) if key is DEBOUNCED else Reprocessed(J1))


@pytest.mark.parametrize("rule", [b"finished", b"debounce"])
def test_retried_job_has_its_key_again(case: Case, rule: bytes) -> None:
    run, keys = case.body.run, case.keys
    case.given(with_key(case.seed().dead(J1, 1, unique=b"k", unique_rule=rule), J1))
    run(sweep_unique(keys, recheck_ms=HOUR))
    assert run(reprocess(keys, J1)) == Reprocessed(J1)
    assert run(enqueue_unique(keys, J2, b"x", FINISHED)) == Duplicate(J1)


def test_tick_does_not_start_beside_a_running_debounced_job(case: Case) -> None:
    case.given(with_key(case.seed().schedule("s", due=0, unique=b"k debounce 0").active(J1, 1, expires=9), J1))
    case.assert_no_change(run_schedule(case.keys, "s", J2), Duplicate(J1))


def test_sweep_deletes_free_keys_and_postpones_held_ones(case: Case) -> None:
    keys = case.keys
    after = with_key(case.seed().active(J1, 1, expires=1), J1, check_at=3)
    after.string(keys.dedup("later"), J3.encode()).member(keys.unique, b"later", 1)
    seed = (
        with_key(after.copy(), J1, check_at=-1).string(keys.dedup("free"), J2.encode()).member(keys.unique, b"free", -3)
    )
    case.given(seed.member(keys.unique, b"missing", -2))
    assert case.body.run(sweep_unique(keys, recheck_ms=3 * HOUR, limit=2)) == 2
    case.assert_step(sweep_unique(keys, recheck_ms=3 * HOUR, limit=2), 1, after)


def test_schedule_drops_ticks_while_its_key_is_held_and_then_continues(case: Case) -> None:
    keys = case.keys

    def fire(due: int, *ids: JobId) -> list[OccurrenceOutcome]:
        fired = case.body.run(fire_schedule(keys, "s", due_ms=case.body.at_ms(due), jobs=ids))
        assert isinstance(fired, ScheduleFired)
        return [occurrence.outcome for occurrence in fired.occurrences]

    seed = case.seed().schedule("s", due=0, missed=b"all", unique=b"k finished 0")
    case.given(with_key(seed.active(J1, 1, expires=9), J1))
    case.assert_no_change(run_schedule(keys, "s", J2), Duplicate(J1))
    assert fire(0, J2) == [OccurrenceOutcome.OVERLAP]
    case.body.run(complete(keys, J1, Token(1)))
    case.body.advance(2)
    assert fire(1, J2, J3) == [OccurrenceOutcome.ENQUEUED, OccurrenceOutcome.OVERLAP]
    assert case.body.run(enqueue_unique(keys, J3, b"x", FINISHED)) == Duplicate(J2)
