"""When failing writes make a worker unready, and when they no longer do."""

from echomq.engine.worker.write_failures import WriteFailures, WriteKind
from echomq.errors import EchoMQError, ServerError
from tests.support.fakes import FakeClock

ERROR = ServerError("NOREPLICAS Not enough good replicas to write.", operation="take")


class Harness:
    def __init__(self) -> None:
        self._clock = FakeClock()
        self.writes = WriteFailures(self._clock)

    def is_ready_after(self, seconds: int, *failing: WriteKind, probe: EchoMQError | None = None) -> bool:
        for _ in range(seconds):
            self._clock.now_ms += 1_000
            for kind in failing:
                self.writes.record_failure(kind, ERROR)
            self.writes.record_probe(probe)
        return self.writes.describe("mail") is None


def test_outages_within_the_limit_do_not_add_up() -> None:
    worker = Harness()
    for _ in range(3):
        assert worker.is_ready_after(21, "claims", probe=ERROR)
        assert worker.is_ready_after(1)
        assert not worker.writes.needs_probe.is_set()


def test_failure_that_is_not_repeated_lasts_until_a_test_write_succeeds() -> None:
    worker = Harness()
    assert worker.is_ready_after(1, "claims", probe=ERROR)
    assert not worker.is_ready_after(21, probe=ERROR)
    assert worker.is_ready_after(1)


def test_success_only_ends_failures_of_the_same_kind() -> None:
    worker = Harness()
    assert not worker.is_ready_after(22, "acknowledgements")
    worker.writes.record_success("lease renewals")
    assert not worker.is_ready_after(1)
    worker.writes.record_success("acknowledgements")
    assert worker.is_ready_after(0)


def test_failure_that_test_writes_miss_ends_when_it_stops_recurring() -> None:
    worker = Harness()
    assert not worker.is_ready_after(22, "claims")
    assert not worker.is_ready_after(10)
    assert worker.is_ready_after(1)
    assert not worker.writes.needs_probe.is_set()
