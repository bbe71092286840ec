"""Probes of real processes: green while all is well, red when the server is away, and no more than that."""

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
from collections.abc import AsyncIterator
from types import ModuleType
from typing import Any

import pytest

from tests.faults.runtime.helpers import PATIENCE_S, WorkerCommand, start_worker
from tests.support.servers import RealServer, valkey_server

PORT = ("--health-port", "0", "--grace", "0.1")


async def get(port: int, path: str) -> tuple[int, dict[str, Any]]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    async with asyncio.timeout(PATIENCE_S):
        response = await reader.read()
    writer.close()
    head, _, body = response.partition(b"\r\n\r\n")
    return int(head.split()[1]), json.loads(body)


async def port_of(worker: WorkerCommand) -> int:
    found = re.search(r"http://127\.0\.0\.1:(\d+)", await worker.wait_for_log("health is told"))
    assert found is not None
    return int(found[1])


async def until(port: int, path: str, status: int) -> dict[str, Any]:
    """Ask until the answer is this: a probe gets no signal either."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            found, said = await get(port, path)
            if found == status:
                return said
            await asyncio.sleep(0.05)


@pytest.fixture
async def own_server() -> AsyncIterator[RealServer]:
    with valkey_server() as started:
        yield started


@pytest.mark.parametrize("processes", ["1", "2"])
async def test_a_port_that_is_in_use_is_named_with_its_flag(server: RealServer, processes: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        async with start_worker(server.url, "--health-port", port, "--processes", processes) as worker:
            assert await worker.exit_code() == 1
    assert len(worker.log) == 1
    assert worker.log[0].startswith(f"echomq: this machine refused (--health-port {port} cannot be had: ")
    assert worker.log[0].endswith("address already in use)")


@pytest.mark.parametrize("processes", ["1", "2"])
async def test_a_server_that_is_away_makes_it_unready_and_not_dead(own_server: RealServer, processes: str) -> None:
    async with start_worker(own_server.url, *PORT, "--processes", processes) as worker:
        port = await port_of(worker)
        async with asyncio.timeout(PATIENCE_S):  # one that is ready is enough for a probe, and all are meant here
            said = await until(port, "/ready", 200)
            while [each["why_unready"] for each in said["processes"]] != [""] * int(processes):
                said = await until(port, "/ready", 200)
        assert said["why"] == []
        own_server.kill()
        said = await until(port, "/ready", 503)
        assert set(said["why"]) == {"there is no connection to the server"}
        assert (await get(port, "/live"))[0] == 200
        own_server.start()
        await until(port, "/ready", 200)
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


async def test_the_counts_are_told_and_a_busy_worker_is_well(server: RealServer, shop: ModuleType) -> None:
    await shop.wait.enqueue()
    async with start_worker(server.url, *PORT, "--concurrency", "1", "--queues", "mail") as worker:
        port = await port_of(worker)
        await worker.wait_for_output("waits")
        assert (await get(port, "/ready"))[0] == 200
        status, said = await get(port, "/live")
        assert (status, said["ok"], said["running"], said["counts"]["claimed"]) == (200, True, 1, 1)
        assert [each["pid"] for each in said["processes"]] == [worker.pid]
        assert said["processes"][0]["rss_bytes"] > 1024**2


async def test_a_process_whose_loop_stands_still_is_dead(server: RealServer, shop: ModuleType) -> None:
    await shop.block.enqueue(60.0)
    async with start_worker(server.url, *PORT, "--processes", "2", "--queues", "mail") as worker:
        port = await port_of(worker)
        await worker.wait_for_output("blocks")
        said = await until(port, "/live", 503)
        assert "does not answer" in said["why"][0]
        for each in said["processes"]:
            os.kill(each["pid"], signal.SIGKILL)


async def test_no_more_than_a_question_is_heard(server: RealServer, shop: ModuleType) -> None:
    async with start_worker(server.url, *PORT) as worker:
        port = await port_of(worker)
        for flood in (b"x" * 100_000, b"\r\n\r\n" * 3, b"GET"):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(flood)
            if flood == b"GET":
                writer.write_eof()
            async with asyncio.timeout(PATIENCE_S):
                with contextlib.suppress(ConnectionResetError):
                    assert b"200" not in await reader.read()
            writer.close()
        assert (await until(port, "/live", 200))["ok"]
