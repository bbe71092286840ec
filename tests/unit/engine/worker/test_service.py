"""Tests for the service life cycle and for outage logging."""

import asyncio
import gc
import logging
from unittest.mock import Mock

import pytest

from echomq._utils.errors import ConnectTimeoutError
from echomq.engine.worker.service import BatchResult, OutageLogger, PeriodicService, Service, wait_for_first_crash
from echomq.errors import ClosedError, DisconnectedError, EchoMQError, HandshakeError, OutcomeUnknownError, ServerError
from tests.support.fakes import FakeClock


class SleepingService(Service):
    def __init__(self, name: str = "sleeping") -> None:
        super().__init__(name)
        self.starts = 0
        self.clean_exits = 0

    async def _serve(self) -> None:
        self.starts += 1
        await self._sleep(3_600_000)
        self.clean_exits += 1


class RaisingService(Service):
    async def _serve(self) -> None:
        raise ValueError("a bug")


class ExitingService(Service):
    async def _serve(self) -> None:
        return


class HangingService(Service):
    async def _serve(self) -> None:
        await asyncio.Event().wait()


async def test_runs_until_stopped() -> None:
    service = SleepingService()
    service.start()
    await asyncio.sleep(0)
    service.stop()
    assert await service.join(timeout_ms=60_000)
    assert (service.starts, service.clean_exits) == (1, 1)
    assert await service.wait_for_crash() is None


async def test_start_stop_and_join_are_idempotent() -> None:
    service = SleepingService()
    for _ in range(3):
        service.start()
    await asyncio.sleep(0)
    for _ in range(3):
        service.stop()
        service.start()
        assert await service.join(timeout_ms=60_000)
    assert service.starts == 1


async def test_does_not_start_after_stop() -> None:
    service = SleepingService()
    service.stop()
    service.start()
    assert await service.join(timeout_ms=0)
    assert service.starts == 0


async def test_join_cancels_service_after_timeout() -> None:
    service = HangingService("hanging")
    service.start()
    service.stop()
    assert not await service.join(timeout_ms=1)


@pytest.mark.parametrize(("bad", "message"), [(RaisingService("a"), "a bug"), (ExitingService("b"), "unexpectedly")])
async def test_wait_for_first_crash_returns_error(bad: Service, message: str) -> None:
    good = SleepingService()
    good.start()
    bad.start()
    async with asyncio.timeout(60):
        assert message in str(await wait_for_first_crash([good, bad]))
    good.stop()
    assert await good.join(timeout_ms=60_000)


async def test_external_cancellation_counts_as_crash() -> None:
    service = SleepingService()
    service.start()
    await asyncio.sleep(0)
    assert service._task is not None
    service._task.cancel()
    async with asyncio.timeout(60):
        assert "was cancelled" in str(await wait_for_first_crash([service]))


async def test_stopping_at_any_point_leaks_no_task() -> None:
    before = asyncio.all_tasks()
    for iteration in range(200):
        services = [SleepingService(), SleepingService()]
        for service in services:
            service.start()
        for _ in range(iteration % 5):
            await asyncio.sleep(0)
        for service in services:
            service.stop()
        for service in services:
            assert await service.join(timeout_ms=60_000)
    assert asyncio.all_tasks() == before


def test_is_fatal() -> None:
    assert ClosedError("x").is_fatal
    assert HandshakeError("auth", "x").is_fatal
    assert not DisconnectedError("x").is_fatal
    assert not ServerError("EMQKIND", operation="x").is_fatal


def test_outage_is_logged_once_for_all_services_at_growing_intervals(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "echomq.worker")
    clock = FakeClock()
    outage = OutageLogger(clock)
    logged_at_s = []
    for second in range(200):
        for operation in ("reap", "promote", "fetch"):
            before = len(caplog.records)
            assert outage.report("q", operation, DisconnectedError("not connected"))
            if len(caplog.records) > before:
                logged_at_s.append(second)
        clock.now_ms += 1_000
    assert logged_at_s == [0, 10, 30, 70, 150]
    assert caplog.messages[:2] == [
        "Server unreachable, retrying; reap on queue q failed: not connected",
        "Server unreachable for 10s, retrying; reap on queue q failed: not connected",
    ]
    outage.recovered("q")
    outage.recovered("q")
    assert caplog.messages[5:] == ["Server connection restored after 200000 ms"]
    outage.report("q", "reap", ConnectTimeoutError("not connected"))
    assert len(caplog.records) == 7, "a new outage is logged immediately"


@pytest.mark.parametrize(
    "error",
    [
        ServerError("READONLY", operation="reap"),
        OutcomeUnknownError("take", idempotent=False, reason="connection lost"),
    ],
)
def test_outage_logger_ignores_other_errors(error: EchoMQError, caplog: pytest.LogCaptureFixture) -> None:
    assert not OutageLogger(FakeClock()).report("q", "reap", error)
    assert not caplog.records


def test_outage_lasts_until_every_failing_queue_has_recovered(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "echomq.worker")
    outage = OutageLogger(FakeClock())
    for queue in ("a", "b"):
        outage.report(queue, "fetch", DisconnectedError("not connected"))
        outage.recovered("healthy")
    outage.recovered("a")
    assert [record.levelno for record in caplog.records] == [logging.WARNING]
    outage.recovered("b")
    assert [record.levelno for record in caplog.records] == [logging.WARNING, logging.INFO]


def test_outage_log_interval_is_capped() -> None:
    clock = FakeClock()
    outage = OutageLogger(clock)
    logger = logging.getLogger("echomq.worker")
    with pytest.MonkeyPatch.context() as patch:
        levels: list[int] = []
        patch.setattr(logger, "log", lambda level, *_: levels.append(level))
        for _ in range(24 * 60):
            outage.report("q", "reap", DisconnectedError("not connected"))
            clock.now_ms += 60_000
    assert 24 * 6 <= levels.count(logging.WARNING) <= 24 * 6 + 8, "one warning every ten minutes"


async def test_fatal_error_of_a_periodic_service_is_not_logged_by_asyncio(caplog: pytest.LogCaptureFixture) -> None:
    has_run = asyncio.Event()

    async def step() -> BatchResult:
        has_run.set()
        raise ClosedError

    service = PeriodicService(Mock(), "doomed", step)
    service.start()
    service.trigger()
    await has_run.wait()
    assert await service.join(timeout_ms=60_000)
    del service
    await asyncio.sleep(0)
    gc.collect()
    assert "echomq doomed" not in caplog.text
