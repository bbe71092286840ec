"""The health endpoints of real worker processes."""

import asyncio
import contextlib
import os
import signal
import socket
from collections.abc import AsyncIterator
from types import ModuleType

import pytest

from echomq.protocol import StoredState
from tests.faults.runtime.helpers import (
    WAIT_TIMEOUT_S,
    children_of,
    get,
    health_port,
    start_default_worker,
    wait_for_status,
)
from tests.support.servers import RealServer, valkey_server

pytestmark = pytest.mark.slow

HEALTH_FLAGS = ("--health-port", "0", "--shutdown-timeout", "0.1")


@pytest.fixture
async def private_server() -> AsyncIterator[RealServer]:
    with valkey_server() as started:
        yield started


async def test_reports_port_in_use(server: RealServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = str(listener.getsockname()[1])
        async with start_default_worker(server.url, "--health-port", port) as worker:
            assert await worker.exit_code() == 1
    assert len(worker.log) == 1
    assert worker.log[0].startswith(f"echomq: cannot bind --health-port {port}: ")
    assert worker.log[0].endswith("address already in use")


@pytest.mark.parametrize("processes", ["1", "2"])
async def test_server_outage_fails_readiness_but_not_liveness(private_server: RealServer, processes: str) -> None:
    async with start_default_worker(private_server.url, *HEALTH_FLAGS, "--processes", processes) as worker:
        port = await health_port(worker)
        async with asyncio.timeout(WAIT_TIMEOUT_S):  # The probe passes with one ready process; wait for all of them.
            body = await wait_for_status(port, "/ready", 200)
            while [process["readiness_error"] for process in body["processes"]] != [None] * int(processes):
                body = await wait_for_status(port, "/ready", 200)
        assert body["errors"] == []
        private_server.kill()
        body = await wait_for_status(port, "/ready", 503)
        assert set(body["errors"]) == {"not connected to the server"}
        assert (await get(port, "/live"))[0] == 200
        private_server.start()
        await wait_for_status(port, "/ready", 200)
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


async def test_busy_worker_is_healthy_and_reports_statistics(server: RealServer, shop: ModuleType) -> None:
    await shop.wait.aenqueue()
    async with start_default_worker(server.url, *HEALTH_FLAGS, "--concurrency", "1", "--queues", "mail") as worker:
        port = await health_port(worker)
        await worker.wait_for_output("waiting")
        assert (await get(port, "/ready"))[0] == 200
        status, body = await get(port, "/live")
        assert (status, body["ok"], body["running"], body["counts"]["claimed"]) == (200, True, 1, 1)
        assert [process["pid"] for process in body["processes"]] == children_of(worker.pid)
        assert body["processes"][0]["rss_bytes"] > 1024**2
        assert {status for status, _ in await asyncio.gather(*(get(port, "/live") for _ in range(40)))} == {200}


async def test_blocked_event_loop_fails_liveness(server: RealServer, shop: ModuleType) -> None:
    await shop.block.aenqueue(60.0)
    async with start_default_worker(server.url, *HEALTH_FLAGS, "--processes", "2", "--queues", "mail") as worker:
        port = await health_port(worker)
        await worker.wait_for_output("blocking")
        body = await wait_for_status(port, "/live", 503)
        assert "not responding" in body["errors"][0]
        for process in body["processes"]:
            os.kill(process["pid"], signal.SIGKILL)


@pytest.mark.smoke
async def test_survives_malformed_requests(server: RealServer, shop: ModuleType) -> None:
    async with start_default_worker(server.url, *HEALTH_FLAGS) as worker:
        port = await health_port(worker)
        for request in (b"x" * 100_000, b"\r\n\r\n" * 3, b"GET"):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(request)
            if request == b"GET":
                writer.write_eof()
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                with contextlib.suppress(ConnectionResetError):
                    assert b"200" not in await reader.read()
            writer.close()
        assert (await wait_for_status(port, "/live", 200))["ok"]


async def test_worker_starts_while_server_is_down_and_becomes_ready_later() -> None:
    with valkey_server() as server:
        server.stop()
        async with start_default_worker(server.url, *HEALTH_FLAGS) as worker:
            port = await health_port(worker)
            await worker.wait_for_log("will connect later")
            await wait_for_status(port, "/live", 200)
            assert (await get(port, "/ready"))[0] == 503
            server.start()
            await wait_for_status(port, "/ready", 200)


@pytest.mark.parametrize("processes", ["1", pytest.param("2", marks=pytest.mark.extended)])
async def test_unlimited_shutdown_stays_alive_and_renews_leases_until_a_second_ctrl_c(
    server: RealServer, shop: ModuleType, processes: str
) -> None:
    job, jobs = await shop.wait.aenqueue(), shop.app.ajobs("mail")
    flags = ("--health-port", "0", "--health-stall", "5", "--lease", "6", "--processes", processes)
    async with start_default_worker(server.url, *flags, "--shutdown-timeout", "none") as worker:
        port = await health_port(worker)
        await worker.wait_for_output("waiting")
        worker.signal_tree(signal.SIGTERM)
        await worker.wait_for_log("waiting without a time limit")
        await wait_for_status(port, "/ready", 503)
        lease_deadlines: set[bytes] = set()
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while len(lease_deadlines) < 5:  # Four renewals outlast the lease and the stall limit.
                lease_deadlines.add(server.execute("ZSCORE", jobs.keys.active.decode(), str(job.job_id)))
                assert (await get(port, "/live"))[0] == 200
                await asyncio.sleep(0.2)
        await worker.skip_graceful_wait()
        assert await worker.exit_code() == 0
    assert await jobs.get_state(job.job_id) is StoredState.PENDING
    assert not any("Traceback" in line for line in worker.log)
