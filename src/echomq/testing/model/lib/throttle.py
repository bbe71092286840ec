"""The rate limit and timed pause of a queue or lane. docs/protocol/limits.md describes the token bucket."""

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Self

from echomq.errors import InvalidOptionError
from echomq.protocol.limits.records import RateLimit
from echomq.testing.model.store.base import KeyTypeError, parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["EXPIRY_GRACE_MS", "MAX_TIME_MS", "Throttle", "parse_rate"]

EXPIRY_GRACE_MS: Final = 1000
"""How long a bucket or the set of pauses outlives its last deadline."""

MAX_TIME_MS: Final = 10**15
"""Stored times from here on are invalid."""

_MAX_DEBT: Final = 10**15
_RATE: Final = re.compile(rb"([1-9]\d{0,14}) ([1-9]\d{0,14}) ([1-9]\d{0,14})")
_BUCKET: Final = re.compile(rb"(.*) (\d+) (\d+)")


def parse_rate(text: bytes | None) -> RateLimit | None:
    """Parse a stored rate. Anything invalid, including `unlimited`, means no limit."""
    with suppress(InvalidOptionError):
        if found := _RATE.fullmatch(text or b""):
            return RateLimit(*map(int, found.groups()))
    return None


@dataclass(slots=True)
class Throttle:
    """A rate limit, a timed pause or both, loaded for the duration of a transition.

    Attributes:
        debt: How far the bucket is from full. A job adds `period_ms`, and each millisecond removes `count`.
    """

    space: Keyspace
    key: bytes
    rate: RateLimit | None
    paused_until: int | None
    debt: int = 0

    @classmethod
    def load(cls, space: Keyspace, key: bytes, rate_text: bytes | None, paused_until: int | None) -> Self | None:
        """Load the bucket at `key`. Returns None if there is neither a valid rate nor a current pause."""
        rate = parse_rate(rate_text)
        paused_until = paused_until if paused_until is not None and paused_until > space.now_ms else None
        if rate is None:
            return None if paused_until is None else cls(space, key, None, paused_until)
        debt = 0
        with suppress(KeyTypeError):
            found = _BUCKET.fullmatch(space.string(key).get() or b"")
            rest, full_at = (parse_int(found[2]), parse_int(found[3])) if found else (None, None)
            stored = parse_rate(found[1]) if found else None
            if stored is not None and rest is not None and full_at is not None:
                debt = max((full_at - space.now_ms) * stored.count + rest, 0)
                debt = debt if debt <= _MAX_DEBT else 0
                if stored != rate:  # Keep one token, because this debt only shrinks at the old rate until it is saved.
                    debt = min(-(-debt // stored.period_ms), rate.burst - 1) * rate.period_ms
        return cls(space, key, rate, paused_until, debt)

    @property
    def left(self) -> int:
        """The number of jobs that may start now."""
        if self.rate is None or self.paused_until is not None:
            return 0
        return max((self.rate.burst * self.rate.period_ms - self.debt) // self.rate.period_ms, 0)

    @property
    def startable(self) -> int:
        """The number of jobs that may start within a second, rounded up. It is 1 during a pause."""
        if self.rate is None or self.paused_until is not None:
            return 1
        return self.left + -(-self.rate.count * 1000 // self.rate.period_ms)

    @property
    def refill_at(self) -> int | None:
        """When the bucket next has a token, or None if it has one."""
        if self.rate is None:
            return None
        excess = self.debt - (self.rate.burst - 1) * self.rate.period_ms
        return self.space.now_ms + (excess + self.rate.count - 1) // self.rate.count if excess > 0 else None

    @property
    def opens_at(self) -> int:
        """When the next job may start."""
        return max(self.space.now_ms, self.refill_at or 0, self.paused_until or 0)

    def start(self, jobs: int) -> None:
        """Take a token for each job and store the bucket, which expires once it is full again."""
        assert self.rate is not None, "a paused queue or lane was served"
        self.debt += jobs * self.rate.period_ms
        refill_ms, rest = divmod(self.debt, self.rate.count)
        self.space.delete(self.key)  # A value of any type is replaced.
        bucket = self.space.string(self.key)
        bucket.set(b"%b %d %d" % (self.rate.encode(), rest, self.space.now_ms + refill_ms))
        bucket.expire_in(refill_ms + EXPIRY_GRACE_MS)
