"""The demo's simulated shop as a subprocess: its workload and its cleanup."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest

from echomq import EchoMQ
from echomq.workflows import WorkflowState
from tests.support.search import find_jobs
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def start_demo(temporary: Path, *arguments: str) -> Iterator["subprocess.Popen[str]"]:
    command = [sys.executable, "-m", "examples.demo.shop", "--port", "0", "--json", *arguments]
    environ = {**os.environ, "TMPDIR": str(temporary), "ECHOMQ_URL": "unix:///unused", "ECHOMQ_NAMESPACE": "unused"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environ) as process:
        try:
            yield process
        finally:
            process.kill()


def read_urls(process: "subprocess.Popen[str]") -> dict[str, str]:
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, process.communicate()[1]
    urls: dict[str, str] = json.loads(line)
    return urls


def count_processes(temporary: Path) -> int:
    """Count the demo's descendants, including detached ones. The server overwrites its environment."""
    return sum(
        (process.info["environ"] or {}).get("TMPDIR") == str(temporary)
        or (process.info["cwd"] or "").startswith(str(temporary))
        for process in psutil.process_iter(["environ", "cwd"])
    )


def test_runs_workload_until_interrupted_and_leaves_nothing_behind(tmp_path: Path) -> None:
    with start_demo(tmp_path) as process:
        urls = read_urls(process)
        with EchoMQ(urls["server_url"]) as app:
            wait_until(
                lambda: all(
                    find_jobs(app, f"queue:{queue} state:completed", limit=1)
                    for queue in ("orders", "emails", "webhooks")
                )
            )
            wait_until(lambda: find_jobs(app, "queue:emails state:dead"))
            assert "in send_receipt" in str(find_jobs(app, "queue:emails state:dead")[0].error)
            wait_until(lambda: app.jobs("reports").counts(["active"])["active"] == 2)
            wait_until(lambda: any(minute.completed for minute in app.inspector().series()))
            wait_until(lambda: app.workflows("media").list(state=WorkflowState.FAILED).workflows)
            assert app.lanes("webhooks").get("megamart").limit == 2
            tasks = {"orders.charge_card", "orders.reserve_stock", "emails.send_receipt"}
            wait_until(lambda: tasks <= {job.task for job in find_jobs(app, "order_id=48210")})
        assert httpx.get(urls["url"], timeout=WAIT_TIMEOUT_S, trust_env=False).status_code == 200

        process.send_signal(signal.SIGINT)
        _, err = process.communicate(timeout=WAIT_TIMEOUT_S)

    assert process.returncode == 0, err
    assert len(err.splitlines()) == 1, err
    wait_until(lambda: count_processes(tmp_path) == 0)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.extended
def test_workers_and_server_exit_when_demo_is_killed(tmp_path: Path) -> None:
    with start_demo(tmp_path) as process:
        read_urls(process)
        wait_until(lambda: count_processes(tmp_path) >= 5)  # The demo, the server, its daemon and two workers.
        process.kill()
        wait_until(lambda: count_processes(tmp_path) == 0)


def test_rejects_explicit_server(tmp_path: Path) -> None:
    with start_demo(tmp_path, "--url", "valkey://production") as process:
        _, err = process.communicate(timeout=WAIT_TIMEOUT_S)
    assert process.returncode == 2
    assert "--url" in err
