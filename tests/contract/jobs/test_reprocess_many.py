"""`reprocess_many`: requeue dead jobs in batches."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol import ReprocessedMany
from echomq.protocol.jobs.calls import reprocess_many
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5, RED


def test_requeues_all_dead_jobs(case: Case) -> None:
    seed = case.seed().dead(J1, 3, last_error=b"e", died_at=-1).dead(J2, 2, group=RED.encode()).pending(J3)
    case.given(seed)
    after = seed.copy().ready(J1).ready(J2).wake_tokens(1, 1)
    after.without(case.keys.job(J1), b"last_error", b"died_at")
    case.assert_step(reprocess_many(case.keys), ReprocessedMany(2, None), after)


def test_can_reset_attempt_count(case: Case) -> None:
    seed = case.seed().dead(J1, 3, stalled=1)
    case.given(seed)
    after = seed.copy().ready(J1, unspent=3).without(case.keys.job(J1), b"stalled").wake_tokens(1)
    case.assert_step(reprocess_many(case.keys, reset_attempts=True), ReprocessedMany(1, None), after)


def test_processes_batches_in_id_order(case: Case) -> None:
    seed = case.seed().dead(J1).dead(J2).dead(J3)
    case.given(seed)
    case.assert_step(
        reprocess_many(case.keys, limit=2), ReprocessedMany(2, J2), seed.ready(J1).ready(J2).wake_tokens(2)
    )
    verdict = case.body.run(reprocess_many(case.keys, limit=2, after=J2))
    assert verdict == ReprocessedMany(1, None)
    case.assert_state(seed.ready(J3))


def test_resumes_after_cursor_even_if_job_is_gone(case: Case) -> None:
    seed = case.seed().dead(J1).dead(J3)
    case.given(seed)
    case.assert_step(
        reprocess_many(case.keys, after=J2), ReprocessedMany(1, None), seed.copy().ready(J3).wake_tokens(1)
    )


def test_skips_jobs_with_excluded_error_prefix(case: Case) -> None:
    seed = case.seed().dead(J1, last_error=b"cancelled: by the customer").dead(J2, last_error=b"expired: too late")
    seed.dead(J3, last_error=b"cancelled by the bank").dead(J4).dead(J5, last_error=b"cancelled")
    case.given(seed)
    after = seed.copy().ready(J3).ready(J4).wake_tokens(2).without(case.keys.job(J3), b"last_error")
    case.assert_step(reprocess_many(case.keys, skip_reasons=("cancelled", "expired")), ReprocessedMany(2, None), after)
    after.ready(J2).row(J2, started=0).without(case.keys.job(J2), b"last_error")  # So that it does not expire again.
    case.assert_step(reprocess_many(case.keys, skip_reasons=["cancelled"]), ReprocessedMany(1, None), after)


def test_drops_ghosts_and_keeps_corrupt_rows(case: Case) -> None:
    seed = case.seed().dead(J1).corrupt_row(J1).dead(J3)
    case.given(seed.copy().member(case.keys.dead, J2, 0))
    case.assert_step(reprocess_many(case.keys), ReprocessedMany(1, None), seed.copy().ready(J3).wake_tokens(1))


def test_cursor_advances_past_corrupt_rows(case: Case) -> None:
    seed = case.seed().dead(J1).corrupt_row(J1).dead(J2).corrupt_row(J2).dead(J3)
    case.given(seed)
    case.assert_step(reprocess_many(case.keys, limit=2), ReprocessedMany(0, J2), seed)
    case.assert_step(
        reprocess_many(case.keys, limit=2, after=J2), ReprocessedMany(1, None), seed.copy().ready(J3).wake_tokens(1)
    )


def test_raw_reply(case: Case) -> None:
    case.given(case.seed().dead(J1).dead(J2).dead(J4))
    case.assert_reply(reprocess_many(case.keys, limit=2), [b"reprocessed", 2, J2])
    case.assert_reply(reprocess_many(case.keys, limit=2, after=J2), [b"reprocessed", 1, b""])
    case.assert_reply(reprocess_many(case.keys, limit=2, after=J5), [b"reprocessed", 0, b""])


@pytest.mark.parametrize("limit", [0, 1001])
def test_rejects_limit_out_of_range(case: Case, limit: int) -> None:
    with pytest.raises(ValidationError):
        reprocess_many(case.keys, limit=limit)
