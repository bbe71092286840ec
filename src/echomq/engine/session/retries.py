"""Bookkeeping for enqueues that are sent again, shared by the async and sync code.

`producer/backpressure_aio.py` uses `CapacityWait` and `UnsentJobs` while a queue is at its `max_backlog`.
`retry_aio.py` uses `Presence` and `PendingEnqueue` after a connection error, when a job may or may not be stored.
"""

from collections import deque
from collections.abc import Sequence
from enum import Enum, auto
from itertools import islice
from typing import Any, Final

from msgspec import Struct

from echomq._utils.backoff import ExponentialBackoff
from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq.engine.tasks.message import Message, ordered_limiter
from echomq.errors import EchoMQError, OutcomeUnknownError
from echomq.protocol.call import Call

_INITIAL_DELAY_MS: Final = 10
_MAX_DELAY_MS: Final = 250


class CapacityWait:
    """The growing delays between the tries of an enqueue into a full queue, until `wait_for_capacity` is over."""

    def __init__(self, timeout_ms: int) -> None:
        self.backoff = ExponentialBackoff(SYSTEM_RANDOM, initial_ms=_INITIAL_DELAY_MS, max_ms=_MAX_DELAY_MS)
        self._remaining_s = timeout_ms / 1000
        self._deadline = SYSTEM_CLOCK.monotonic() + self._remaining_s

    def next_delay_s(self) -> float | None:
        """Return the next delay, or None if the time is up. A delay counts in full even if a test skips it."""
        self._remaining_s = min(self._remaining_s, self._deadline - SYSTEM_CLOCK.monotonic())
        if self._remaining_s <= 0:
            return None
        delay_s = min(self.backoff.next_delay_ms() / 1000, self._remaining_s)
        self._remaining_s -= delay_s
        return delay_s


class UnsentJobs:
    """The jobs of an `enqueue_many` that a full queue has rejected, as positions in its list of messages.

    Lanes take turns to be resent, so that a full one blocks no other. Jobs that share an ordered limit are treated as
    one lane, which keeps them in order.
    """

    def __init__(self, messages: Sequence[Message[Any]]) -> None:
        self._lane_of = [
            (message.definition.queue, ordered_limiter(message) or message.options.lane) for message in messages
        ]
        self._lanes: dict[tuple[str, str | None], deque[int]] = {}

    def put_back(self, positions: Sequence[int]) -> None:
        """Return positions to the front of their lanes."""
        for position in reversed(positions):
            self._lanes.setdefault(self._lane_of[position], deque()).appendleft(position)

    def take(self, count: int) -> list[int]:
        """Remove and return up to `count` positions."""
        taken: list[int] = []
        lanes = list(islice(self._lanes, count))
        for lane in lanes:
            positions = self._lanes.pop(lane)
            taken += [positions.popleft() for _ in range(min(count // len(lanes), len(positions)))]
            if positions:
                self._lanes[lane] = positions
        return taken


class Presence(Enum):
    """What a lookup finds under a job's id after the reply to its enqueue was lost."""

    MISSING = auto()
    SAME_JOB = auto()  # The same payload, or a finished job, whose payload cannot be compared.
    OTHER_JOB = auto()


class PendingEnqueue(Struct):
    """An enqueue call and its latest verdict or error. `unconfirmed` is the error of the last try that may have run."""

    call: Call[Any]
    result: object
    unconfirmed: OutcomeUnknownError | None = None

    def outcome(self) -> Any:
        """Return the verdict or the final error, which is `OutcomeUnknownError` if any try may have run."""
        error = self.result
        if (
            self.unconfirmed is not None
            and isinstance(error, EchoMQError)
            and not isinstance(error, OutcomeUnknownError)
        ):
            reason = f"{self.unconfirmed.reason}, and the last retry failed ({str(error).rstrip('.')})"
            error = OutcomeUnknownError(self.call.description, idempotent=True, reason=reason)
            error.__cause__ = self.result if isinstance(self.result, EchoMQError) else None
        elif isinstance(error, OutcomeUnknownError) and error.operation != self.call.description:  # From a lookup.
            error = OutcomeUnknownError(self.call.description, idempotent=True, reason=error.reason)
        if isinstance(error, OutcomeUnknownError) and not self.call.transition.more_args:
            error.job_id = str(self.call.subject)
        return error
