"""`gclaim`, `gwclaim` and `gbclaim`: serve one turn of the next lane."""

from collections.abc import Callable

import pytest

from echomq.protocol import Claimed, Empty, Paused
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import gbclaim, gclaim, gwclaim
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from tests.support.base_protocol import without_extensions
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, J6, RED
from tests.support.state import HOUR, Seed, make_job_id

ONE = Token(1)
red, blue = RED.encode(), BLUE.encode()

ClaimFactory = Callable[[QueueKeys], Call[object]]


def claim_one(keys: QueueKeys) -> Call[object]:
    return gclaim(keys, lease_ms=HOUR)


def claim_weighted(keys: QueueKeys) -> Call[object]:
    return gwclaim(keys, lease_ms=HOUR)


def claim_lane(keys: QueueKeys) -> Call[object]:
    return gbclaim(keys, lease_ms=HOUR)


all_claims = pytest.mark.parametrize(
    "make_call", [claim_one, claim_weighted, claim_lane], ids=["gclaim", "gwclaim", "gbclaim"]
)


def served(verdict: object) -> tuple[Claimed, ...]:
    match verdict:
        case Claimed():
            return (verdict,)
        case Empty():
            return ()
        case tuple():
            return verdict
    raise AssertionError(verdict)


def assert_claims(case: Case, make_call: ClaimFactory, *claimed: Claimed) -> None:
    assert served(case.body.run(make_call(case.keys))) == claimed


# --- gclaim -----------------------------------------------------------------------------------------------------------


def test_serves_oldest_job_and_rotates_ring(case: Case) -> None:
    seed = case.seed().pending(J2, group=red, payload=b"2").pending(J3, 4, group=red).pending(J1, group=blue)
    case.given(seed)
    after = seed.copy().active(J2, 1, expires=2).in_flight(RED, 1).ring(BLUE, RED)
    case.assert_step(gclaim(case.keys, lease_ms=2 * HOUR), Claimed(J2, b"2", ONE, RED), after)
    after.active(J1, 1, expires=1).in_flight(BLUE, 1).ring(RED)
    case.assert_step(gclaim(case.keys, lease_ms=HOUR), Claimed(J1, b"p", ONE, BLUE), after)
    after.active(J3, 5, expires=1).in_flight(RED, 2).ring()
    case.assert_step(gclaim(case.keys, lease_ms=HOUR), Claimed(J3, b"p", Token(5), RED), after)
    case.assert_no_change(gclaim(case.keys, lease_ms=HOUR), Empty())


def test_raw_replies(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red, payload=b"x"))
    case.assert_reply(gclaim(case.keys, lease_ms=HOUR), [J1, b"x", 1, red])
    case.assert_reply(gclaim(case.keys, lease_ms=HOUR), [])
    case.given(case.seed().pending(J1, group=red, payload=b"x").pending(J2, group=red))
    case.assert_reply(gbclaim(case.keys, lease_ms=HOUR), [[J1, b"x", 1, red], [J2, b"p", 1, red]])
    case.assert_reply(gbclaim(case.keys, lease_ms=HOUR), [])
    case.given(case.seed().paused().pending(J1, group=red))
    for make_call in (claim_one, claim_weighted, claim_lane):
        case.assert_reply(make_call(case.keys), [b"paused"])


def test_missing_payload_is_null(case: Case) -> None:
    seed = case.seed().pending(J1, group=red)
    case.given(seed.without(case.keys.job(J1), b"payload"))
    case.assert_reply(gclaim(case.keys, lease_ms=HOUR), [J1, None, 1, red])


# --- all three claims -------------------------------------------------------------------------------------------------


@all_claims
def test_base_protocol_form(case: Case, make_call: ClaimFactory) -> None:
    seed = case.seed().pending(J1, group=red).pending(J2, group=blue)
    case.given(seed)
    reply = case.body.reply(without_extensions(make_call(case.keys), case.keys))
    assert reply == ([J1.encode(), b"p", 1, red] if make_call is claim_one else [[J1.encode(), b"p", 1, red]])
    case.assert_state(seed.copy().active(J1, 1, expires=1).in_flight(RED, 1).ring(BLUE))


@all_claims
def test_paused_queue_serves_nothing(case: Case, make_call: ClaimFactory) -> None:
    case.given(case.seed().paused().pending(J1, group=red).ring(BLUE, RED))
    case.assert_no_change(make_call(case.keys), Paused())


@all_claims
def test_base_protocol_form_does_not_check_pause(case: Case, make_call: ClaimFactory) -> None:
    seed = case.seed().paused().pending(J1, group=red)
    case.given(seed)
    case.body.reply(without_extensions(make_call(case.keys), case.keys))
    case.assert_state(seed.active(J1, 1, expires=1).in_flight(RED, 1))


@all_claims
def test_ignores_flat_set(case: Case, make_call: ClaimFactory) -> None:
    case.given(case.seed().pending(J1))
    case.assert_no_change(make_call(case.keys), Empty() if make_call is claim_one else ())


@all_claims
@pytest.mark.parametrize("reason", ["stale", "paused", "limited", "ghosts"])
def test_drops_unserviceable_entry_and_tries_next(case: Case, make_call: ClaimFactory, reason: str) -> None:
    seed = case.seed()
    match reason:
        case "paused":
            seed.pending(J2, group=red).paused_lanes(RED)
        case "limited":
            seed.pending(J2, group=red).limit(RED, 1).in_flight(RED, 1)
        case "ghosts":
            seed.member(case.keys.lane(RED), J2, 0).member(case.keys.lane(RED), J3, 0)
    seed.pending(J1, group=blue)
    case.given(seed.copy().ring(RED, BLUE))
    after = seed.copy().active(J1, 1, expires=1).in_flight(BLUE, 1)
    if reason == "ghosts":
        after.delete_key(case.keys.lane(RED))
    assert_claims(case, make_call, Claimed(J1, b"p", ONE, BLUE))
    case.assert_state(after)


@all_claims
def test_duplicate_ring_entries_serve_each_job_once(case: Case, make_call: ClaimFactory) -> None:
    seed = case.seed().pending(J1, group=red).pending(J2, group=red).pending(J3, group=blue).ring(RED, RED, BLUE, RED)
    case.given(seed)
    found: list[Claimed] = []
    while new := served(case.body.run(make_call(case.keys))):
        found += new
    assert sorted(claimed.job_id for claimed in found) == [J1, J2, J3]
    after = case.seed().active(J1, 1, expires=1, group=red).active(J2, 1, expires=1, group=red)
    case.assert_state(after.active(J3, 1, expires=1, group=blue).in_flight(RED, 2).in_flight(BLUE, 1))


@all_claims
def test_tries_at_most_100_ring_entries(case: Case, make_call: ClaimFactory) -> None:
    seed = case.seed().pending(J1, group=blue)
    stale = [f"s{number}" for number in range(100)]
    case.given(seed.copy().ring(*stale, BLUE))
    assert_claims(case, make_call)
    case.assert_state(seed)
    assert_claims(case, make_call, Claimed(J1, b"p", ONE, BLUE))


@all_claims
def test_skips_ghosts_and_partial_rows(case: Case, make_call: ClaimFactory) -> None:
    lane = case.keys.lane(RED)
    seed = case.seed().fields(case.keys.job(J2), state=b"pending")
    case.given(seed.copy().member(lane, J1, 0).member(lane, J2, 0).pending(J3, group=red))
    assert_claims(case, make_call, Claimed(J3, b"p", ONE, RED))
    case.assert_state(seed.active(J3, 1, expires=1, group=red).in_flight(RED, 1))


@all_claims
def test_reads_at_most_1000_rows(case: Case, make_call: ClaimFactory) -> None:
    lane = case.keys.lane(RED)
    seed = case.seed()
    for number in range(1, 1002):
        seed.member(lane, make_job_id(number), 0)
    case.given(seed.pending(make_job_id(2000), group=red).ring(RED))
    assert_claims(case, make_call)
    state = case.body.dump()
    assert set(state[lane].value) <= {make_job_id(number).encode() for number in (1000, 1001, 2000)}
    assert state[case.keys.ring].value == (red,), "a non-empty lane stays on the ring"


@all_claims
def test_moves_misplaced_jobs_to_their_own_sets(case: Case, make_call: ClaimFactory) -> None:
    lane = case.keys.lane(RED)
    seed = case.seed().row(J1, state=b"pending", group=blue).row(J2, state=b"pending").pending(J3, group=red)
    case.given(seed.copy().member(lane, J1, 0).member(lane, J2, 0))
    after = seed.copy().pending(J1).pending(J2).active(J3, 1, expires=1).in_flight(RED, 1).queued_wakeups(1, 1)
    assert_claims(case, make_call, Claimed(J3, b"p", ONE, RED))
    case.assert_state(after)


@all_claims
def test_dead_letters_corrupt_row_and_serves_next(case: Case, make_call: ClaimFactory) -> None:
    seed = case.seed().pending(J1, group=red).corrupt_row(J1).pending(J2, group=red)
    case.given(seed)
    assert_claims(case, make_call, Claimed(J2, b"p", ONE, RED))
    after = seed.copy().remove_from_sets(J1).member(case.keys.dead, J1, 0).active(J2, 1, expires=1).in_flight(RED, 1)
    case.assert_state(after)


@all_claims
@pytest.mark.parametrize("value", [b"abc", b"", b"1.5", b"9" * 16])
def test_dead_letters_job_with_invalid_attempts(case: Case, make_call: ClaimFactory, value: bytes) -> None:
    seed = case.seed().pending(J1, value, group=red).pending(J2, group=red)
    case.given(seed)
    assert_claims(case, make_call, Claimed(J2, b"p", ONE, RED))
    text = b"ERR the field attempts of %b is not a valid integer" % case.keys.job(J1)
    after = seed.copy().dead(J1, last_error=text, died_at=0).active(J2, 1, expires=1).in_flight(RED, 1)
    case.assert_state(after)


@all_claims
def test_misplaced_job_with_corrupt_lane_fails_the_claim(case: Case, make_call: ClaimFactory) -> None:
    seed = case.seed().string(case.keys.lane(BLUE), b"foreign data").row(J1, state=b"pending", group=blue)
    case.given(seed.pending(J2, group=red).member(case.keys.lane(RED), J1, 0))
    case.assert_names_corrupt_key(make_call(case.keys), case.keys.lane(BLUE))


@all_claims
def test_wrong_key_type_consumes_nothing(case: Case, make_call: ClaimFactory) -> None:
    for key in (case.keys.ring, case.keys.active, case.keys.meta):
        case.given(case.seed().pending(J1, group=red).delete_key(key).string(key, b"x"))
        case.assert_wrong_type(make_call(case.keys))
    case.given(case.seed().pending(J1, group=red).corrupt_row(J1).pending(J2, group=red).string(case.keys.dead, b"x"))
    before = case.body.dump()
    case.body.reply(make_call(case.keys))
    assert case.body.dump()[case.keys.dead] == before[case.keys.dead]


@all_claims
def test_lane_leaves_ring_at_its_limit(case: Case, make_call: ClaimFactory) -> None:
    seed = case.seed().limit(RED, 2).in_flight(RED, 1).weight(RED, 5)
    for job in (J1, J2, J3):
        seed.pending(job, group=red)
    case.given(seed)
    assert_claims(case, make_call, Claimed(J1, b"p", ONE, RED))
    case.assert_state(seed.copy().active(J1, 1, expires=1).in_flight(RED, 2))
    assert_claims(case, make_call)


@all_claims
def test_serves_arbitrary_lane_names(case: Case, make_call: ClaimFactory) -> None:
    seed = case.seed().pending(J1, group=b"acme@eu+x")
    case.given(seed)
    assert_claims(case, make_call, Claimed(J1, b"p", ONE, "acme@eu+x"))
    case.assert_state(seed.active(J1, 1, expires=1).in_flight("acme@eu+x", 1))


def add_backlog(seed: Seed) -> Seed:
    for job in (J1, J2, J3, J4, J5):
        seed.pending(job, group=red)
    return seed.pending(J6, group=blue)


# --- gwclaim ----------------------------------------------------------------------------------------------------------


def test_gwclaim_serves_lane_weight(case: Case) -> None:
    seed = add_backlog(case.seed()).weight(RED, 3)
    case.given(seed)
    after = seed.copy().in_flight(RED, 3).ring(BLUE, RED)
    for job in (J1, J2, J3):
        after.active(job, 1, expires=1)
    claimed = tuple(Claimed(job, b"p", ONE, RED) for job in (J1, J2, J3))
    case.assert_step(gwclaim(case.keys, lease_ms=HOUR), claimed, after)


def test_gwclaim_is_bounded_by_depth_and_limit(case: Case) -> None:
    seed = add_backlog(case.seed()).weight(RED, 9)
    case.given(seed)
    verdict = case.body.run(gwclaim(case.keys, lease_ms=HOUR))
    assert [claimed.job_id for claimed in served(verdict)] == [J1, J2, J3, J4, J5]
    case.given(seed.limit(RED, 3).in_flight(RED, 1))
    verdict = case.body.run(gwclaim(case.keys, lease_ms=HOUR))
    assert [claimed.job_id for claimed in served(verdict)] == [J1, J2]
    assert case.body.dump()[case.keys.ring].value == (blue,)


def test_huge_weight_counts_as_the_highest(case: Case) -> None:
    case.given(add_backlog(case.seed()).fields(case.keys.group_weight, **{RED: b"9" * 16}))
    assert len(served(case.body.run(gwclaim(case.keys, lease_ms=HOUR)))) == 5


@pytest.mark.parametrize("weight", [b"0", b"-3", b"many", b"", b"1.5"])
def test_invalid_weight_defaults_to_one(case: Case, weight: bytes) -> None:
    case.given(add_backlog(case.seed()).fields(case.keys.group_weight, **{RED: weight}))
    verdict = case.body.run(gwclaim(case.keys, lease_ms=HOUR))
    assert [claimed.job_id for claimed in served(verdict)] == [J1]


# --- gbclaim ----------------------------------------------------------------------------------------------------------


def test_gbclaim_serves_one_entire_lane(case: Case) -> None:
    seed = add_backlog(case.seed())
    case.given(seed)
    after = seed.copy().in_flight(RED, 5)
    for job in (J1, J2, J3, J4, J5):
        after.active(job, 1, expires=1)
    claimed = tuple(Claimed(job, b"p", ONE, RED) for job in (J1, J2, J3, J4, J5))
    case.assert_step(gbclaim(case.keys, lease_ms=HOUR), claimed, after.ring(BLUE))


def test_gbclaim_batch_is_capped(case: Case) -> None:
    seed = add_backlog(case.seed())
    case.given(seed)
    verdict = case.body.run(gbclaim(case.keys, lease_ms=HOUR, size=2))
    assert [claimed.job_id for claimed in served(verdict)] == [J1, J2]
    assert case.body.dump()[case.keys.ring].value == (blue, red)
    many = case.seed()
    for number in range(1, 151):
        many.pending(make_job_id(number), group=red)
    case.given(many)
    assert len(served(case.body.run(gbclaim(case.keys, lease_ms=HOUR)))) == 100
    case.given(many)
    assert len(served(case.body.run(without_extensions(gbclaim(case.keys, lease_ms=HOUR), case.keys)))) == 100
