"""A manually advanced clock, a constant random source, and job ids that need no server."""

from echomq.engine.session.node_id_lease import NodeIdLease

__all__ = ["FakeClock", "FixedRandom", "OfflineLease"]


class OfflineLease(NodeIdLease):
    """Mints ids without asking a server for a node id."""

    def __init__(self) -> None:
        super().__init__()
        self.proceed_unleased()

    def prepare(self) -> None:
        self.proceed_unleased()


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
