"""A manually advanced clock and a constant random source."""

__all__ = ["FakeClock", "FixedRandom"]


class FixedRandom:
    def __init__(self, value: float) -> None:
        self.value = value

    def fraction(self) -> float:
        return self.value


class FakeClock:
    """Serves as both the wall clock and the monotonic clock."""

    def __init__(self, now_ms: int = 1_000_000) -> None:
        self.now_ms = now_ms

    def unix_ms(self) -> int:
        return self.now_ms

    def monotonic_ms(self) -> int:
        return self.now_ms
