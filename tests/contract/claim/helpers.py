"""How the contract tests of `take` ask, and what they compare."""

from collections.abc import Iterable

from echomq.protocol.records import Claimed, Taken, Token
from echomq.protocol.transitions.claim import take
from tests.support.case import Case
from tests.support.state import HOUR, Seed

__all__ = ["mark_leased", "run_take", "take_jobs", "taken_ids"]


def run_take(case: Case, size: int, **more: object) -> Taken:
    """Take up to so many and return the answer; the queue is not paused."""
    answer = case.body.run(take(case.keys, lease_ms=HOUR, size=size, **more))  # type: ignore[arg-type]  # as named
    assert isinstance(answer, Taken), answer
    return answer


def taken_ids(answer: Taken) -> list[bytes]:
    return [bytes(claimed.job_id) for claimed in answer.jobs]


def take_jobs(case: Case, size: int, **more: object) -> list[bytes]:
    """Take up to so many and return the ids in the order in which they were served."""
    return taken_ids(run_take(case, size, **more))


def mark_leased(seed: Seed, claimed: Iterable[Claimed], *, expires: int = 1) -> Seed:
    """The seed, with these jobs leased from where they were, and their lanes' counts raised."""
    for one in claimed:
        seed.active(one.job_id, Token(one.token), expires=expires)
        if one.lane is not None:
            held = seed.hashes.get(seed.keys.group_active, {}).get(one.lane.encode(), b"0")
            seed.in_flight(one.lane, int(held) + 1)
    return seed
