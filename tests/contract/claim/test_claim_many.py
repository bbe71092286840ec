"""`claim_many`: lease a batch from the flat set."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import Claimed, Paused
from echomq.protocol.claim.calls import claim_many
from echomq.protocol.claim.records import ClaimedMany
from echomq.protocol.queries.calls import browse
from echomq.protocol.records import Token
from echomq.protocol.states import SetName
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, RED
from tests.support.state import HOUR, make_job_id

red, blue = RED.encode(), BLUE.encode()


def test_leases_oldest_jobs_in_id_order(case: Case) -> None:
    seed = case.seed().pending(J1, payload=b"1").pending(J2, 3, payload=b"2", unspent=1).pending(J3)
    case.given(seed)
    claimed = ClaimedMany((Claimed(J1, b"1", Token(1)), Claimed(J2, b"2", Token(4))), remaining=1)
    case.assert_step(
        claim_many(case.keys, lease_ms=2 * HOUR, size=2),
        claimed,
        seed.active(J1, 1, expires=2).active(J2, 4, expires=2),
    )


def test_batch_shares_one_deadline(case: Case) -> None:
    case.given(case.seed().pending(J1).pending(J2))
    case.body.run(claim_many(case.keys, lease_ms=HOUR, size=2))
    scores = {job.at_ms for job in case.body.run_exact(browse(case.keys, SetName.ACTIVE)).jobs}
    assert len(scores) == 1


def test_returns_short_batch(case: Case) -> None:
    case.given(case.seed().pending(J1))
    call = claim_many(case.keys, lease_ms=HOUR, size=1000)
    case.assert_step(
        call, ClaimedMany((Claimed(J1, b"p", Token(1)),), remaining=0), case.seed().active(J1, 1, expires=1)
    )
    case.assert_no_change(call, ClaimedMany((), remaining=0))


def test_raw_replies(case: Case) -> None:
    case.given(case.seed().pending(J1, payload=b"x").pending(J2))
    call = claim_many(case.keys, lease_ms=HOUR, size=1)
    case.assert_reply(call, [b"claimed", 1, [], [[J1, b"x", 1]]])
    case.given(case.seed())
    case.assert_reply(call, [b"empty", 0, [], []])
    case.given(case.seed().paused())
    case.assert_reply(call, [b"paused"])


def test_paused_queue_serves_nothing(case: Case) -> None:
    case.given(case.seed().paused().pending(J1).member(case.keys.pending, J2, 0))
    case.assert_no_change(claim_many(case.keys, lease_ms=HOUR, size=5), Paused())


def test_dead_letters_corrupt_row_and_serves_rest(case: Case) -> None:
    seed = case.seed().pending(J1).pending(J2).corrupt_row(J2).pending(J3)
    case.given(seed)
    after = (
        seed.copy().remove_from_sets(J2).active(J1, 1, expires=1).active(J3, 1, expires=1).member(case.keys.dead, J2, 0)
    )
    claimed = ClaimedMany((Claimed(J1, b"p", Token(1)), Claimed(J3, b"p", Token(1))), remaining=0, corrupt=(J2,))
    case.assert_step(claim_many(case.keys, lease_ms=HOUR, size=5), claimed, after)


def test_reports_corrupt_rows_in_empty_batch(case: Case) -> None:
    case.given(case.seed().pending(J1).corrupt_row(J1))
    after = case.seed().corrupt_row(J1).member(case.keys.dead, J1, 0)
    case.assert_step(claim_many(case.keys, lease_ms=HOUR, size=5), ClaimedMany((), remaining=0, corrupt=(J1,)), after)


def test_ghosts_do_not_count_toward_size(case: Case) -> None:
    seed = case.seed().pending(J3).pending(J4)
    case.given(seed.copy().member(case.keys.pending, J1, 0).member(case.keys.pending, J2, 0))
    claimed = ClaimedMany((Claimed(J3, b"p", Token(1)), Claimed(J4, b"p", Token(1))), remaining=0)
    case.assert_step(
        claim_many(case.keys, lease_ms=HOUR, size=2), claimed, seed.active(J3, 1, expires=1).active(J4, 1, expires=1)
    )


def test_examines_at_most_size_plus_100_ids(case: Case) -> None:
    seed = case.seed().pending(make_job_id(500))
    ghosts = seed.copy()
    for number in range(1, 104):
        ghosts.member(case.keys.pending, make_job_id(number), 0)
    case.given(ghosts)
    after = seed.copy().member(case.keys.pending, make_job_id(103), 0)
    case.assert_step(claim_many(case.keys, lease_ms=HOUR, size=2), ClaimedMany((), remaining=2), after)


def test_wrong_key_type_consumes_nothing(case: Case) -> None:
    for key in (case.keys.active, case.keys.pending, case.keys.meta):
        case.given(case.seed().pending(J1).delete_key(key).string(key, b"x"))
        case.assert_wrong_type(claim_many(case.keys, lease_ms=HOUR, size=2))
    case.given(case.seed().pending(J1).corrupt_row(J1).pending(J2).string(case.keys.dead, b"x"))
    case.assert_wrong_type(claim_many(case.keys, lease_ms=HOUR, size=2))


@pytest.mark.parametrize("size", [0, 1001])
def test_rejects_size_out_of_range(case: Case, size: int) -> None:
    with pytest.raises(ValidationError):
        claim_many(case.keys, lease_ms=HOUR, size=size)


# --- lane jobs that another client put in the flat set ----------------------------------------------------------------


def test_moves_misplaced_jobs_to_their_lanes(case: Case) -> None:
    seed = case.seed().row(J1, state=b"pending", group=red).pending(J2).row(J3, state=b"pending", group=blue)
    case.given(seed.copy().member(case.keys.pending, J1, 0).member(case.keys.pending, J3, 0))
    after = seed.copy().pending(J1).pending(J3).active(J2, 1, expires=1).wake_tokens(1, 1)
    case.assert_step(
        claim_many(case.keys, lease_ms=HOUR, size=5), ClaimedMany((Claimed(J2, b"p", Token(1)),), remaining=0), after
    )


def test_dead_letters_misplaced_job_with_corrupt_lane(case: Case) -> None:
    seed = case.seed().row(J1, state=b"pending", group=red).pending(J2).string(case.keys.lane(RED), b"x")
    case.given(seed.copy().member(case.keys.pending, J1, 0))
    text = b"WRONGTYPE the key %b holds a value of another type" % case.keys.lane(RED)
    after = seed.copy().dead(J1, last_error=text, died_at=0).active(J2, 1, expires=1)
    claimed = ClaimedMany((Claimed(J2, b"p", Token(1)),), remaining=0, corrupt=(J1,))
    case.assert_step(claim_many(case.keys, lease_ms=HOUR, size=5), claimed, after)


# --- queue concurrency limit ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("concurrency", "active", "served"), [(3, 1, 2), (3, 3, 0), (3, 5, 0), (9, 1, 4)])
def test_respects_concurrency_limit(case: Case, concurrency: int, active: int, served: int) -> None:
    seed = case.seed().concurrency(concurrency)
    for number in range(active):
        seed.active(make_job_id(100 + number), 1, expires=5)
    jobs = (J1, J2, J3, J4)
    for job in jobs:
        seed.pending(job)
    case.given(seed)
    after = seed.copy()
    for job in jobs[:served]:
        after.active(job, 1, expires=1)
    claimed = tuple(Claimed(job, b"p", Token(1)) for job in jobs[:served])
    case.assert_step(claim_many(case.keys, lease_ms=HOUR, size=9), ClaimedMany(claimed, remaining=4 - served), after)


@pytest.mark.parametrize("concurrency", [b"0", b"-1", b"many", b"", b"1.5"])
def test_invalid_concurrency_limit_is_ignored(case: Case, concurrency: bytes) -> None:
    seed = case.seed().fields(case.keys.meta, concurrency=concurrency).pending(J1).active(J2, 1, expires=1)
    case.given(seed)
    verdict = case.body.run(claim_many(case.keys, lease_ms=HOUR, size=9))
    assert isinstance(verdict, ClaimedMany)
    assert len(verdict.jobs) == 1
