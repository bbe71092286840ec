"""Counter-based fake lanes for testing the rotation without a keyspace."""

from dataclasses import dataclass, field

from tests.module.policy.rotation_oracle import SCAN_MARGIN, LaneName, ReadBudget, Rotation, rotate

__all__ = ["FakeLane", "FakeQueue"]


@dataclass
class FakeLane:
    """A `LaneCursor` backed by counters. Each served job costs one row of the read budget."""

    waiting: int
    weight: int = 1
    limit: int | None = None
    is_corrupt: bool = False
    served: int = 0
    log: list[LaneName] = field(default_factory=list)
    name: LaneName = None

    @property
    def servable(self) -> int:
        return self.waiting if self.limit is None else max(min(self.waiting, self.limit - self.served), 0)

    def serve(self, maximum: int, budget: ReadBudget) -> int:
        count = min(maximum, self.servable, budget.left)
        budget.left -= count
        self.waiting -= count
        self.served += count
        self.log += [self.name] * count
        return count


class FakeQueue:
    """A set of fake lanes and their rotation. The lane named None is the flat set."""

    def __init__(self, lanes: dict[LaneName, FakeLane], *, ring: list[bytes] | None = None) -> None:
        self.lanes = lanes
        self.starts: list[LaneName] = []
        """The lane of each served job, in order."""
        for name, lane in lanes.items():
            lane.name, lane.log = name, self.starts
        names = [name for name in lanes if name is not None] if ring is None else ring
        self.rotation = Rotation(tuple(names), len(names) if None in lanes else None)
        self.visited: tuple[bytes, ...] = ()

    def take(self, capacity: int) -> list[LaneName]:
        """Serve up to `capacity` jobs and return their lanes."""
        before = len(self.starts)
        budget = ReadBudget(capacity + SCAN_MARGIN)
        result = rotate(self.rotation, lambda name: self.lanes[name], capacity=capacity, budget=budget)
        self.rotation, self.visited = result.rotation, result.visited
        return self.starts[before:]

    def take_all(self, size: int, starts: int) -> list[LaneName]:
        """Take batches of `size` until `starts` jobs were served, and return their lanes."""
        while len(self.starts) < starts and self.take(min(size, starts - len(self.starts))):
            pass
        return self.starts
