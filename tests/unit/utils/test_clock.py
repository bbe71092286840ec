"""The replaceable sources of time and randomness."""

import random
import time
from datetime import UTC, datetime

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM, use_sources


class VirtualTime:
    def __init__(self) -> None:
        self._elapsed_s = 0.0

    def time_ns(self) -> int:
        return int((86_400 + self._elapsed_s) * 1e9)

    def monotonic(self) -> float:
        return self._elapsed_s

    def sleep(self, seconds: float) -> None:
        self._elapsed_s += seconds


def draw(seed: int) -> tuple[float, int, str]:
    with use_sources(time, random.Random(seed)):
        return SYSTEM_RANDOM.fraction(), SYSTEM_RANDOM.below(2**48), SYSTEM_RANDOM.token_hex(8)


def test_every_reading_follows_the_replaced_time() -> None:
    with use_sources(VirtualTime(), random.Random(1)):
        SYSTEM_CLOCK.sleep(1.5)
        assert (SYSTEM_CLOCK.monotonic(), SYSTEM_CLOCK.monotonic_ms()) == (1.5, 1_500)
        assert (SYSTEM_CLOCK.time(), SYSTEM_CLOCK.unix_ms()) == (86_401.5, 86_401_500)
        assert SYSTEM_CLOCK.now() == datetime(1970, 1, 2, 0, 0, 1, 500_000, tzinfo=UTC)
    assert time.monotonic() <= SYSTEM_CLOCK.monotonic() <= time.monotonic()
    assert SYSTEM_CLOCK.now().year > 1970


def test_seed_decides_every_value() -> None:
    assert draw(1) == draw(1)
    assert set(draw(1)).isdisjoint(draw(2))


def test_identifiers_ignore_earlier_seeds() -> None:
    tokens = set()
    for _ in range(2):
        draw(1)
        random.seed(1)
        tokens.add(SYSTEM_RANDOM.token_hex(8))
    assert len(tokens) == 2
