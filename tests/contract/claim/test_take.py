"""`take`: claiming from the lanes and the flat set. No time is reported here, so all jobs count as equally long."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Claimed, Paused, Taken
from echomq.protocol.claim.calls import take
from echomq.protocol.queries.calls import browse
from echomq.protocol.records import Token
from echomq.protocol.states import SetName
from tests.contract.claim.helpers import mark_leased, run_take, take_jobs, taken_ids
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, J6, RED
from tests.support.state import HOUR, Seed, make_job_id

ONE = Token(1)
red, blue = RED.encode(), BLUE.encode()
GREEN = "green"


def two_lanes_and_a_flat_job(case: Case) -> Seed:
    seed = case.seed().pending(J1, group=red).pending(J3, group=red)
    return seed.pending(J2, group=blue).pending(J4, group=blue).pending(J5)


def fill_lane(seed: Seed, group: str, first: int, count: int, attempts: int = 0) -> Seed:
    for number in range(first, first + count):
        seed.pending(make_job_id(number), attempts, group=group.encode())
    return seed


def lanes_served(case: Case, size: int) -> str:
    """Return the initial of each job's lane, in claim order; `-` is the flat set."""
    names = [(claimed.lane or "-") for claimed in run_take(case, size).jobs]
    return "".join({RED: "r", BLUE: "b"}.get(name, name[0]) for name in names)


# --- replies ----------------------------------------------------------------------------------------------------------


def test_raw_replies(case: Case) -> None:
    call = take(case.keys, lease_ms=HOUR, size=2)
    case.given(case.seed().pending(J1, group=red, payload=b"x").pending(J2))
    case.assert_reply(call, [b"taken", 0, 0, 0, [], [[J1, b"x", 1, red], [J2, b"p", 1, b""]]])
    case.given(case.seed())
    case.assert_reply(call, [b"empty", 0, 0, 1000, [], []])
    case.given(case.seed().concurrency(1).active(J1, 1, expires=20).pending(J2))
    case.assert_reply(call, [b"full", 0, 0, 1000, [], []])
    case.given(case.seed().paused().pending(J1))
    case.assert_reply(call, [b"paused"])


def test_paused_queue_is_unchanged(case: Case) -> None:
    case.given(two_lanes_and_a_flat_job(case).paused().queued_wakeups(1).ring(BLUE, "stale", RED))
    call = take(case.keys, lease_ms=HOUR, size=5, wakeups=b"beat", timekeeper="me")
    case.assert_no_change(call, Paused())


def test_batch_shares_one_deadline(case: Case) -> None:
    case.given(two_lanes_and_a_flat_job(case))
    assert len(take_jobs(case, 5)) == 5
    assert len({job.at_ms for job in case.body.run_exact(browse(case.keys, SetName.ACTIVE)).jobs}) == 1


@pytest.mark.parametrize("size", [0, 1001])
def test_rejects_size_out_of_range(case: Case, size: int) -> None:
    with pytest.raises(ValidationError):
        take(case.keys, lease_ms=HOUR, size=size)


# --- order ------------------------------------------------------------------------------------------------------------


def test_serves_lanes_and_flat_set_in_turn(case: Case) -> None:
    seed = two_lanes_and_a_flat_job(case)
    case.given(seed)
    verdict = run_take(case, 5)
    assert taken_ids(verdict) == [J1, J2, J5, J3, J4]
    assert (verdict.more, verdict.full, verdict.due, verdict.corrupt) == (False, False, False, ())
    case.assert_state(mark_leased(seed.copy(), verdict.jobs))


def test_order_continues_across_calls(case: Case) -> None:
    seed = two_lanes_and_a_flat_job(case)
    case.given(seed)
    verdict = case.body.run(take(case.keys, lease_ms=HOUR, size=1))
    assert isinstance(verdict, Taken)
    assert verdict.jobs == (Claimed(J1, b"p", ONE, RED),)
    assert verdict.more
    case.assert_state_except_share(mark_leased(seed.copy(), verdict.jobs))
    assert [take_jobs(case, 1) for _ in range(5)] == [[J2], [J5], [J3], [J4], []]
    case.assert_state(
        mark_leased(seed.copy(), (*verdict.jobs, *(Claimed(j, b"p", ONE, BLUE) for j in (J2, J4))))
        .delete_job(J5)
        .delete_job(J3)
        .active(J5, 1, expires=1)
        .active(J3, 1, expires=1, group=red)
        .in_flight(RED, 2)
    )


def test_flat_set_gets_one_turn_per_round(case: Case) -> None:
    seed = fill_lane(fill_lane(case.seed(), RED, 1, 9), BLUE, 11, 9)
    for number in range(21, 30):
        seed.pending(make_job_id(number))
    case.given(seed)
    order = "".join(lanes_served(case, 1) for _ in range(9))
    assert order == "rb-" * 3
    assert "".join(lanes_served(case, 4) for _ in range(3)) == "rb-" * 4


def test_flat_set_gets_all_turns_without_lanes(case: Case) -> None:
    seed = case.seed().pending(J1).pending(J2).pending(J3)
    case.given(seed)
    verdict = run_take(case, 2)
    assert taken_ids(verdict) == [J1, J2]
    assert verdict.more
    case.assert_state(mark_leased(seed.copy(), verdict.jobs))


def test_lanes_get_all_turns_without_flat_jobs(case: Case) -> None:
    seed = fill_lane(fill_lane(case.seed(), RED, 1, 4), BLUE, 11, 2)
    case.given(seed)
    verdict = run_take(case, 10)
    assert taken_ids(verdict) == [make_job_id(number) for number in (1, 11, 2, 12, 3, 4)]
    case.assert_state(mark_leased(seed.copy(), verdict.jobs))


def test_long_lane_gets_the_turns_that_short_lanes_leave(case: Case) -> None:
    seed = fill_lane(fill_lane(fill_lane(case.seed(), RED, 1, 9), BLUE, 11, 1), GREEN, 21, 1)
    case.given(seed)
    verdict = run_take(case, 6)
    assert taken_ids(verdict) == [make_job_id(number) for number in (1, 11, 21, 2, 3, 4)]
    case.assert_state_except_share(mark_leased(seed.copy(), verdict.jobs))


def test_new_lane_is_served_within_one_round(case: Case) -> None:
    case.given(fill_lane(fill_lane(case.seed(), RED, 1, 9), BLUE, 11, 9))
    assert lanes_served(case, 3) == "rbr"
    fill_lane(case.seed(), GREEN, 31, 1)
    case.body.load({**case.body.dump(), **_with_green(case).state()})
    assert "g" in lanes_served(case, 3)


def _with_green(case: Case) -> Seed:
    seed = case.seed().pending(make_job_id(31), group=GREEN.encode())
    state = case.body.dump()
    ring = [name.decode() for name in state[case.keys.ring].value if isinstance(name, bytes)]
    return seed.ring(*ring, GREEN).live_lanes(RED, BLUE, GREEN)


# --- weights ----------------------------------------------------------------------------------------------------------


def test_weight_divides_the_charge(case: Case) -> None:
    seed = fill_lane(fill_lane(case.seed(), RED, 1, 9), BLUE, 11, 9).weight(RED, 3).pending(make_job_id(21))
    case.given(seed)
    assert lanes_served(case, 9) == "rb-rrrbrr"


def test_weight_is_clamped_to_1000(case: Case) -> None:
    seed = fill_lane(fill_lane(case.seed(), RED, 1, 3), BLUE, 11, 3).weight(BLUE, 1000)
    case.given(seed.fields(case.keys.group_weight, **{RED: b"900000000000000"}))
    assert lanes_served(case, 4) == "rbrb"


@pytest.mark.parametrize("invalid", [b"0", b"-1", b"many", b"1.5", b""], ids=str)
def test_invalid_weight_defaults_to_one(case: Case, invalid: bytes) -> None:
    seed = fill_lane(fill_lane(case.seed(), RED, 1, 3), BLUE, 11, 3).fields(case.keys.group_weight, **{RED: invalid})
    case.given(seed)
    assert lanes_served(case, 4) == "rbrb"


# --- concurrency limits -----------------------------------------------------------------------------------------------


def test_lane_limit_holds_across_turns(case: Case) -> None:
    seed = fill_lane(fill_lane(case.seed(), RED, 1, 9), BLUE, 11, 3).limit(RED, 3).in_flight(RED, 1)
    case.given(seed)
    verdict = run_take(case, 20)
    assert "".join("r" if claimed.lane == RED else "b" for claimed in verdict.jobs) == "rbrbb"
    assert not verdict.more
    case.assert_state(mark_leased(seed.copy(), verdict.jobs))


def test_queue_limit_reduces_batch(case: Case) -> None:
    seed = two_lanes_and_a_flat_job(case).concurrency(3).active(J6, 1, expires=2)
    case.given(seed)
    verdict = run_take(case, 5)
    assert taken_ids(verdict) == [J1, J2]
    assert (verdict.more, verdict.full) == (False, False)
    case.assert_state_except_share(mark_leased(seed.copy(), verdict.jobs))


def test_reads_no_sets_at_queue_limit(case: Case) -> None:
    seed = two_lanes_and_a_flat_job(case).concurrency(1).active(J6, 1, expires=2).ring("stale", RED, BLUE)
    case.given(seed)
    verdict = run_take(case, 5, park_ms=HOUR)
    assert (verdict.jobs, verdict.more, verdict.full) == ((), False, True)
    case.assert_state(seed)
    for key in (case.keys.pending, case.keys.ring):
        corrupted = seed.copy().delete_key(key).string(key, b"foreign data")
        case.given(corrupted)
        assert run_take(case, 5, park_ms=HOUR).full
        case.assert_state(corrupted)


@pytest.mark.parametrize("concurrency", [b"many", b"", b"1.5"])
def test_concurrency_limit_that_is_no_integer_fails_the_claim(case: Case, concurrency: bytes) -> None:
    case.given(case.seed().pending(J1).fields(case.keys.meta, concurrency=concurrency))
    case.assert_names_corrupt_key(take(case.keys, lease_ms=HOUR, size=1), case.keys.meta)


@pytest.mark.parametrize("concurrency", [b"0", b"-1"])
def test_concurrency_limit_below_one_is_ignored(case: Case, concurrency: bytes) -> None:
    case.given(two_lanes_and_a_flat_job(case).fields(case.keys.meta, concurrency=concurrency))
    assert len(take_jobs(case, 5)) == 5


# --- stale entries and corruption -------------------------------------------------------------------------------------


@pytest.mark.parametrize("reason", ["stale", "paused", "limited", "ghosts", "second"])
def test_drops_unserviceable_ring_entry(case: Case, reason: str) -> None:
    seed = case.seed()
    ring = [RED, BLUE]
    match reason:
        case "paused":
            seed.pending(J2, group=red).paused_lanes(RED)
        case "limited":
            seed.pending(J2, group=red).limit(RED, 1).in_flight(RED, 1)
        case "ghosts":
            seed.member(case.keys.lane(RED), J2, 0).member(case.keys.lane(RED), J3, 0)
        case "second":
            ring = [BLUE, BLUE]
    seed.pending(J1, group=blue).pending(J4, group=blue)
    case.given(seed.copy().ring(*ring))
    after = seed.copy().active(J1, 1, expires=1).in_flight(BLUE, 1).ring(BLUE)
    if reason == "ghosts":
        after.delete_key(case.keys.lane(RED))
    verdict = run_take(case, 1)
    assert taken_ids(verdict) == [J1]
    if reason == "second":  # The duplicate is dropped once the lane has left.
        assert [take_jobs(case, 5) for _ in range(2)] == [[J4], []]
        assert case.keys.ring not in case.body.dump()
    else:
        case.assert_state_except_share(after)


def test_duplicate_ring_entry_gets_no_extra_turn(case: Case) -> None:
    seed = fill_lane(fill_lane(case.seed(), RED, 1, 3), BLUE, 11, 3)
    case.given(seed.copy().ring(RED, RED, BLUE, RED))
    assert lanes_served(case, 4) == "rbrb"


def test_examines_at_most_size_plus_100_ring_entries(case: Case) -> None:
    stale = [f"s{number}" for number in range(150)]
    seed = case.seed().pending(J1, group=red)
    case.given(seed.copy().ring(*stale, RED))
    verdict = run_take(case, 1)
    assert verdict.jobs == ()
    assert verdict.more
    assert case.body.dump()[case.keys.ring].value == (*(name.encode() for name in stale[101:]), red)
    assert take_jobs(case, 1) == [J1]


def test_reads_at_most_size_plus_100_rows(case: Case) -> None:
    seed = case.seed().pending(make_job_id(9000), group=red)
    ghosts = seed.copy()
    for number in range(1, 301):
        ghosts.member(case.keys.lane(RED), make_job_id(number), 0)
    case.given(ghosts)
    for left in (199, 98):
        verdict = run_take(case, 1)
        assert (verdict.jobs, verdict.more) == ((), True)
        state = case.body.dump()
        assert state[case.keys.ring].value == (red,)
        assert len(state[case.keys.lane(RED)].value) == left + 1, "one call reads 101 rows"
    assert take_jobs(case, 1) == [make_job_id(9000)]
    case.assert_state(case.seed().active(make_job_id(9000), 1, expires=1, group=red).in_flight(RED, 1))


def test_drops_ghosts_and_partial_rows(case: Case) -> None:
    lane, flat = case.keys.lane(RED), case.keys.pending
    seed = case.seed().fields(case.keys.job(J2), state=b"pending").pending(J3, group=red).pending(J6)
    case.given(seed.copy().member(lane, J1, 0).member(lane, J2, 0).member(flat, J4, 0).member(flat, J5, 0))
    verdict = run_take(case, 5)
    assert taken_ids(verdict) == [J3, J6]
    case.assert_state(mark_leased(seed.copy(), verdict.jobs))


def test_moves_misplaced_jobs_to_their_own_sets(case: Case) -> None:
    """A moved job is served by a later call and counted only in its own lane."""
    seed = case.seed().pending(J1, group=red).row(J2, state=b"pending", group=blue).row(J3, state=b"pending")
    seed.pending(J4).row(J5, state=b"pending", group=blue)
    lane = case.keys.lane(RED)
    initial = seed.copy().member(lane, J2, 0).member(lane, J3, 0).member(case.keys.pending, J5, 0)
    case.given(initial)
    found: list[Claimed] = []
    for _ in range(4):
        found += run_take(case, 5).jobs
    assert {claimed.job_id: claimed.lane for claimed in found} == {J1: RED, J2: BLUE, J3: None, J4: None, J5: BLUE}
    case.assert_state(mark_leased(seed.copy(), found))


def test_visited_lanes_enter_ring_before_relocation_targets(case: Case) -> None:
    """RED contains misplaced jobs of GREEN, which is off the ring, and of BLUE, which this call empties."""
    lane = case.keys.lane(RED)
    seed = case.seed().row(J1, state=b"pending", group=GREEN.encode()).row(J2, state=b"pending", group=blue)
    seed.pending(J3, group=red).pending(J4, group=blue)
    case.given(seed.copy().member(lane, J1, 0).member(lane, J2, 0).ring(RED, BLUE))
    verdict = run_take(case, 9)
    assert taken_ids(verdict) == [J3, J4]
    assert verdict.more
    case.assert_state(
        mark_leased(seed.copy().pending(J1).pending(J2), verdict.jobs).ring(BLUE, GREEN).queued_wakeups(1, 1)
    )


def test_visited_foreign_lanes_are_indexed(case: Case) -> None:
    seed = case.seed().pending(J1, group=red).pending(J2, group=red).row(J3, state=b"pending", group=blue)
    seed.pending(J4, group=blue).pending(J5, group=blue)
    case.given(seed.copy().member(case.keys.lane(RED), J3, 0).ring(RED, BLUE).live_lanes())
    verdict = run_take(case, 2)
    assert taken_ids(verdict) == [J1, J4]
    live = case.body.dump()[case.keys.lanes].value
    assert live == {red: 0, blue: 0}


def test_dead_letters_and_reports_corrupt_jobs(case: Case) -> None:
    seed = case.seed().pending(J1, group=red).corrupt_row(J1).pending(J2, b"many", group=red).pending(J3, group=red)
    seed.pending(J4).corrupt_row(J4).pending(J5, b"many").pending(J6)
    case.given(seed)
    verdict = run_take(case, 9)
    assert taken_ids(verdict) == [J3, J6]
    assert sorted(verdict.corrupt) == [J1, J2, J4, J5]
    after = (
        seed.copy()
        .remove_from_sets(J1)
        .member(case.keys.dead, J1, 0)
        .remove_from_sets(J4)
        .member(case.keys.dead, J4, 0)
    )
    for job in (J2, J5):
        text = b"ERR the field attempts of %b is not a valid integer" % case.keys.job(job)
        after.dead(job, last_error=text, died_at=0)
    case.assert_state(mark_leased(after, verdict.jobs))


def test_wrong_key_type_consumes_nothing(case: Case) -> None:
    keys = case.keys
    for key in (keys.ring, keys.active, keys.pending, keys.meta, keys.fresh_next):
        case.given(two_lanes_and_a_flat_job(case).delete_key(key).string(key, b"x"))
        case.assert_wrong_type(take(case.keys, lease_ms=HOUR, size=2))


def test_serves_arbitrary_lane_names(case: Case) -> None:
    seed = case.seed().pending(J1, group=b"acme@eu+x")
    case.given(seed)
    verdict = run_take(case, 1)
    assert verdict.jobs == (Claimed(J1, b"p", ONE, "acme@eu+x"),)
    case.assert_state(mark_leased(seed.copy(), verdict.jobs))


def test_large_batch_stores_only_leases_and_counts(case: Case) -> None:
    """The script converts the encoding of `active` for such a batch, which must leave no trace."""
    seed = case.seed()
    for number in range(1, 31):
        fill_lane(seed, f"lane-{number}", 2 * number, 2)
    case.given(seed)
    taken = run_take(case, 40)
    state, expected = case.body.dump(), mark_leased(case.seed(), taken.jobs).state()
    assert len(taken.jobs) == 40
    assert state[case.keys.group_active] == expected[case.keys.group_active]
    assert set(state[case.keys.active].value) == {job.encode() for job in taken_ids(taken)}
