"""`purge`: delete old dead jobs."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.ids import JobId
from echomq.protocol.maintenance.calls import purge
from echomq.protocol.maintenance.records import Purged
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4
from tests.support.state import HOUR


def minted(case: Case, hours_ago: int) -> JobId:
    return JobId.smallest_at(case.body.start_ms - hours_ago * HOUR)


def test_deletes_old_jobs_and_subkeys(case: Case) -> None:
    row = case.keys.job(J1)
    seed = case.seed().dead(J1, died_at=-5).dead(J2, died_at=-1).pending(J3)
    case.given(seed.copy().list_items(row + b":logs", b"a").remaining_children(J1, 0))
    case.assert_step(purge(case.keys, age_ms=3 * HOUR), Purged(1, None), seed.copy().delete_job(J1))


def test_job_becomes_eligible_as_time_passes(case: Case) -> None:
    seed = case.seed().dead(J1, died_at=0)
    case.given(seed)
    case.body.advance(2)
    case.assert_no_change(purge(case.keys, age_ms=3 * HOUR), Purged(0, None))
    case.body.advance(1)
    case.assert_step(purge(case.keys, age_ms=3 * HOUR), Purged(1, None), case.seed())


def test_falls_back_to_id_timestamp_without_died_at(case: Case) -> None:
    old, young = minted(case, 5), minted(case, 1)
    seed = case.seed().dead(old).dead(young)
    case.given(seed)
    case.assert_step(purge(case.keys, age_ms=3 * HOUR), Purged(1, None), case.seed().dead(young))


def test_stops_at_first_id_after_cutoff(case: Case) -> None:
    young = minted(case, 1)
    seed = case.seed().dead(young, died_at=-9)
    case.given(seed)
    case.assert_no_change(purge(case.keys, age_ms=3 * HOUR), Purged(0, None))
    case.assert_no_change(purge(case.keys, age_ms=3 * HOUR, limit=1), Purged(0, None))


def test_processes_batches_in_id_order(case: Case) -> None:
    seed = case.seed().dead(J1, died_at=-5).dead(J2, died_at=0).dead(J3, died_at=-5).dead(J4, died_at=-5)
    case.given(seed)
    case.assert_step(purge(case.keys, age_ms=3 * HOUR, limit=2), Purged(1, J2), seed.delete_job(J1))
    case.assert_step(
        purge(case.keys, age_ms=3 * HOUR, limit=2, after=J2), Purged(2, J4), seed.delete_job(J3).delete_job(J4)
    )
    case.assert_no_change(purge(case.keys, age_ms=3 * HOUR, limit=2, after=J4), Purged(0, None))


def test_ghosts_and_corrupt_rows_use_id_timestamp(case: Case) -> None:
    young = minted(case, 1)
    seed = case.seed().dead(J2).corrupt_row(J2).member(case.keys.dead, J1, 0).dead(young).corrupt_row(young)
    case.given(seed)
    after = case.seed().dead(young).corrupt_row(young)
    case.assert_step(purge(case.keys, age_ms=3 * HOUR), Purged(2, None), after)


def test_keeps_live_job_with_stale_dead_entry(case: Case) -> None:
    seed = case.seed().dead(J1, died_at=-5).pending(J2).member(case.keys.dead, J2, 0)
    case.given(seed)
    after = case.seed().pending(J2).member(case.keys.dead, J2, 0)
    case.assert_step(purge(case.keys, age_ms=0), Purged(1, None), after)


def test_age_zero_deletes_all_dead_jobs(case: Case) -> None:
    case.given(case.seed().dead(J1, died_at=0).dead(minted(case, 1)))
    case.assert_step(purge(case.keys, age_ms=0), Purged(2, None), case.seed())


def test_raw_reply(case: Case) -> None:
    case.given(case.seed().dead(J1).dead(J2).dead(J3))
    case.assert_reply(purge(case.keys, age_ms=0, limit=2), [b"purged", 2, J2])
    case.assert_reply(purge(case.keys, age_ms=0, limit=2, after=J2), [b"purged", 1, b""])


@pytest.mark.parametrize("limit", [0, 1001])
def test_rejects_limit_out_of_range(case: Case, limit: int) -> None:
    with pytest.raises(ValidationError):
        purge(case.keys, age_ms=0, limit=limit)
