"""The metrics endpoint of real worker processes."""

import json
import os
import signal
import socket
import urllib.error
from pathlib import Path
from types import ModuleType

import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import children_of, start_worker
from tests.support.metrics import Scrape, metrics_url, scrape, scrape_until
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

METRICS = ("--metrics-port", "0", "--shutdown-timeout", "0.1")
MEASURED = "tests.faults.runtime.measured:app"
COUNTED = "tests.faults.runtime.counted:app"


async def start_and_stop(server: RealServer, temporary: Path) -> None:
    async with start_worker(server.url, *METRICS, TMPDIR=str(temporary)) as worker:
        await worker.wait_for_log(") started")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


async def test_counters_add_up_over_recycled_and_killed_processes(
    shop: ModuleType, server: RealServer, tmp_path: Path
) -> None:
    arguments = (*METRICS, "--processes", "2", "--max-jobs", "8", "--concurrency", "3", "--shutdown-timeout", "60")
    async with start_worker(server.url, *arguments, TMPDIR=str(tmp_path)) as worker:
        url = await metrics_url(worker)
        idle = await scrape_until(url, lambda s: s.get("worker_processes") == 2)
        assert idle.get("worker_slots") == 3
        assert idle.by("outcome", "worker_attempts_total", task="greet") == {"completed": 0, "failed": 0}

        await shop.fail.aenqueue()
        for number in range(16):  # More than the first two processes can run.
            await shop.greet.aenqueue(str(number))
        done = await scrape_until(
            url,
            lambda s: (
                s.get("worker_attempts_total") == 17
                and s.get("worker_process_exits_total", reason="recycled")
                and s.get("worker_processes") == 2
            ),
            since=idle,
        )
        assert done.get("worker_attempts_total", queue="mail", task="greet", outcome="completed") == 16
        assert done.get("worker_attempts_total", task=shop.fail.name, outcome="failed") == 1
        assert done.get("worker_dead_lettered_total") == done.get("worker_events_total", event="dead") == 1
        assert done.get("worker_run_seconds_count") == done.get("worker_run_seconds_bucket", le="3600.0") == 17
        assert done.get("worker_wait_seconds_count", task="greet")

        for pid in children_of(worker.pid):
            os.kill(pid, signal.SIGKILL)
        killed = await scrape_until(
            url, lambda s: s.get("worker_process_exits_total", reason="crashed") == 2, since=done
        )
        assert killed.get("worker_attempts_total") == 17
        in_use = os.listdir(tmp_path)  # noqa: PTH208
        await start_and_stop(server, tmp_path)
        assert os.listdir(tmp_path) == in_use  # noqa: PTH208
    await start_and_stop(server, tmp_path)  # It deletes the directory of the supervisor that was killed.
    assert os.listdir(tmp_path) == []  # noqa: PTH208


async def test_serves_application_metrics_and_a_blocked_process(server: RealServer, tmp_path: Path) -> None:
    async with start_worker(server.url, *METRICS, app=MEASURED, PROMETHEUS_MULTIPROC_DIR=str(tmp_path)) as worker:
        url = await metrics_url(worker)
        await worker.wait_for_output("blocking")
        blocked = await scrape_until(url, lambda s: s.get("worker_processes") == 1)
        assert [s.value for s in blocked.samples if s.name == "shop_orders_total"] == [1]

        (tmp_path / "counter_1.db").write_bytes(b"x")
        assert (await scrape(url)).get("worker_processes") == 1
        await worker.wait_for_log("Cannot read the metrics in PROMETHEUS_MULTIPROC_DIR")

        with pytest.raises(urllib.error.HTTPError, match="404") as error:
            await scrape(url.removesuffix("metrics"))
        error.value.close()


async def enqueue_orders(server: RealServer, *orders: dict[str, int]) -> None:
    async with EchoMQ(server.url) as app:
        for arguments in orders:
            await app.ajobs("counted").enqueue(json.dumps({"task": "order", "args": arguments}).encode())


def values_of(metrics: Scrape, name: str) -> list[float]:
    return [sample.value for sample in metrics.samples if sample.name == name]


async def test_application_metrics_outlast_task_processes(server: RealServer, tmp_path: Path) -> None:
    server.execute("FLUSHALL")
    flags = (*METRICS, "--max-jobs-per-child", "50")
    async with start_worker(server.url, *flags, app=COUNTED, POOLED="1", TMPDIR=str(tmp_path)) as worker:
        url = await metrics_url(worker)
        first = await scrape(url)
        await enqueue_orders(server, *[{"amount": 1}] * 119, {"amount": 500, "crashes": True})
        await scrape_until(url, lambda s: s.get("worker_dead_lettered_total") == 1, since=first)
        # The gauges of the three processes that have run jobs are gone.
        last = await scrape_until(url, lambda s: not any(values_of(s, "shop_latest")), since=first)
        assert values_of(last, "shop_orders_total") == [120]
        assert values_of(last, "shop_imports_total") == [1]  # The task processes are forks.
        assert (values_of(last, "shop_amounts_bucket"), values_of(last, "shop_amounts_sum")) == ([119, 120], [619])
        assert (values_of(last, "shop_largest"), values_of(last, "shop_busy")) == ([500], [0])
        # That leaves the archive, the worker process and at most one task process.
        assert 2 <= len(list(tmp_path.glob("*/counter_*.db"))) <= 3  # noqa: ASYNC240
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert os.listdir(tmp_path) == []  # noqa: PTH208


async def test_application_that_serves_its_own_metrics_counts_every_job(server: RealServer) -> None:
    server.execute("FLUSHALL")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    await enqueue_orders(server, *[{"amount": 1}] * 120)
    async with start_worker(server.url, app=COUNTED, POOLED="1", OWN_PORT=str(port)) as worker:
        await worker.wait_for_log("Job completed", times=120)
        assert values_of(await scrape(f"http://127.0.0.1:{port}/metrics"), "shop_orders_total") == [120]


@pytest.mark.extended
async def test_counts_a_process_that_is_replaced_for_a_stuck_job(shop: ModuleType, server: RealServer) -> None:
    await shop.sleep.options(timeout=0.1, max_attempts=1).aenqueue(600)
    async with start_worker(server.url, *METRICS) as worker:
        url = await metrics_url(worker)
        replaced = await scrape_until(url, lambda s: s.get("worker_dead_lettered_total", task="sleep") == 1)
        assert replaced.by("reason", "worker_process_exits_total") == {"stuck": 1, "crashed": 0, "recycled": 0}


@pytest.mark.extended
async def test_reports_port_in_use(server: RealServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = str(listener.getsockname()[1])
        async with start_worker(server.url, "--metrics-port", port) as worker:
            assert await worker.exit_code() == 1
    (line,) = worker.log
    assert line.startswith(f"echomq: cannot bind --metrics-port {port}: ")
