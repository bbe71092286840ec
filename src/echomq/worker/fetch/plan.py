"""Decides what the fetch loop does after a reply. No I/O."""

from enum import Enum, auto

from echomq.protocol import Taken


class Step(Enum):
    """What comes before the next fetch."""

    FETCH = auto()  # Nothing, because more jobs may be pending.
    BACK_OFF = auto()  # The server reports pending jobs without returning any.
    MAINTAIN = auto()  # Reap, promote and fire one batch.
    LINGER = auto()  # Sleep briefly, which is cheaper than being woken.
    WAIT = auto()  # Long poll, or else park.


def next_step(verdict: Taken, size: int, *, is_streaming: bool, expects_job: bool) -> Step:
    """Return the step that follows a fetch of up to `size` jobs.

    Args:
        verdict: The reply.
        size: How many jobs were requested.
        is_streaming: Whether jobs arrive in quick succession.
        expects_job: Whether the fetch was for the next node of a chain. If that has arrived, another may follow.
    """
    if verdict.more or len(verdict.jobs) >= size:
        return Step.FETCH if verdict.jobs or verdict.corrupt else Step.BACK_OFF
    if verdict.due:
        return Step.MAINTAIN
    return Step.LINGER if is_streaming or (expects_job and verdict.jobs) else Step.WAIT
