"""Helpers for the `take` contract tests."""

from collections.abc import Iterable

from echomq.protocol import Claimed, Taken
from echomq.protocol.claim.calls import take
from echomq.protocol.ids import JobId
from echomq.protocol.records import Token
from tests.support.case import Case
from tests.support.state import HOUR, Seed

__all__ = ["mark_leased", "run_take", "take_jobs", "taken_ids"]


def run_take(case: Case, size: int, **options: object) -> Taken:
    """Run `take` on an unpaused queue and return its verdict."""
    verdict = case.body.run(take(case.keys, lease_ms=HOUR, size=size, **options))  # type: ignore[arg-type]  # forwarded as is
    assert isinstance(verdict, Taken), verdict
    return verdict


def taken_ids(verdict: Taken) -> list[JobId]:
    return [claimed.job_id for claimed in verdict.jobs]


def take_jobs(case: Case, size: int, **options: object) -> list[JobId]:
    """Run `take` and return the job ids in serving order."""
    return taken_ids(run_take(case, size, **options))


def mark_leased(seed: Seed, claimed: Iterable[Claimed], *, expires: int = 1) -> Seed:
    """Update the seed as if these jobs had been claimed."""
    for item in claimed:
        seed.active(item.job_id, Token(item.token), expires=expires)
        if item.lane is not None:
            in_flight = seed.hashes.get(seed.keys.group_active, {}).get(item.lane.encode(), b"0")
            seed.in_flight(item.lane, int(in_flight) + 1)
    return seed
