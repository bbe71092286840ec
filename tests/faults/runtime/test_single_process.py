"""A worker with one process: signals, the exit report, exit codes and logs."""

import json
import signal
from pathlib import Path
from types import ModuleType

import pytest

from echomq import JobCancelledError
from echomq.protocol import StoredState
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, children_of, parse_report, start_worker
from tests.support.server_probe import open_probe
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

JSON_LOGS = ("--log-format", "json")
LONG_TIMEOUTS = ("--shutdown-timeout", "3600", "--lease", "300")


async def test_releases_unfinished_jobs_after_shutdown_timeout(server: RealServer, shop: ModuleType) -> None:
    waiting = await shop.wait.aenqueue()
    async with start_worker(server.url, *JSON_LOGS, "--shutdown-timeout", "0.1") as worker:
        await worker.wait_for_output("waiting")
        worker.signal(signal.SIGTERM)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert report["jobs"]["released"] == [str(waiting.job_id)]
    assert report["reason"] == "signal received"
    assert await shop.app.ajobs("mail").get_state(waiting.job_id) is StoredState.PENDING


async def test_job_can_be_cancelled_during_graceful_shutdown(server: RealServer, shop: ModuleType) -> None:
    waiting = await shop.wait.aenqueue()
    async with start_worker(server.url, *JSON_LOGS, *LONG_TIMEOUTS) as worker, open_probe(server) as probe:
        await worker.wait_for_output("waiting")
        await probe.wait_for_blocked(1)
        worker.signal(signal.SIGTERM)
        await probe.wait_for_blocked(0)
        await waiting.acancel("not wanted")
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert report["jobs"]["released"] == []
    with pytest.raises(JobCancelledError, match="not wanted"):
        await waiting.aresult(timeout=WAIT_TIMEOUT_S)


async def test_second_ctrl_c_stops_immediately(server: RealServer, shop: ModuleType) -> None:
    waiting = await shop.wait.aenqueue()
    async with start_worker(server.url, *LONG_TIMEOUTS) as worker:
        await worker.wait_for_output("waiting")
        worker.signal(signal.SIGINT)
        assert "3600s for 1 job" in await worker.wait_for_log("Shutting down")
        await worker.skip_graceful_wait()
        assert str(waiting.job_id) in await worker.wait_for_output("released at shutdown: ")
        assert await worker.exit_code() == 0
    assert await shop.app.ajobs("mail").get_state(waiting.job_id) is StoredState.PENDING


async def test_stuck_sync_task_forces_exit(server: RealServer, shop: ModuleType) -> None:
    stuck = await shop.sleep.aenqueue(3600.0)
    async with start_worker(server.url, *JSON_LOGS, "--shutdown-timeout", "0") as worker:
        await worker.wait_for_output("sleeping")
        worker.signal(signal.SIGTERM)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert str(stuck.job_id) in await worker.wait_for_log("Forcing exit")
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == report["jobs"]["released"] == [str(stuck.job_id)]
    assert await shop.app.ajobs("bills").get_state(stuck.job_id) is StoredState.PENDING


async def test_sigterm_to_forked_child_does_not_stop_worker(server: RealServer, shop: ModuleType) -> None:
    job_id = (await shop.terminate_fork.aenqueue()).job_id
    async with start_worker(server.url) as worker:
        assert await worker.wait_for_output("fork exited with") == "fork exited with -15"
        await worker.wait_for_job_log("Job completed", job_id)
        greeted = await shop.greet.aenqueue("Ada")
        await worker.wait_for_job_log("Job completed", greeted.job_id)
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


async def test_json_logs_identify_job(server: RealServer, shop: ModuleType) -> None:
    greeted, failed, threaded = (
        await shop.greet.aenqueue("Ada"),
        await shop.fail.aenqueue(),
        await shop.sleep.aenqueue(0.0),
    )
    async with start_worker(server.url, *JSON_LOGS) as worker:
        for job_id in (greeted.job_id, threaded.job_id):
            await worker.wait_for_job_log("Job completed", job_id)
        await worker.wait_for_job_log("Job failed", failed.job_id)
        (pid,) = children_of(worker.pid)
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    lines = [json.loads(line) for line in worker.log]
    (record,) = [line for line in lines if line["message"] == "hello Ada"]
    assert {
        "name": "shop",
        "levelname": "INFO",
        "customer": "Ada",
        "job_id": str(greeted.job_id),
    }.items() <= record.items()
    assert {"task": "greet", "queue": "mail", "attempt": 1, "process": pid}.items() <= record.items()
    (in_thread,) = [line for line in lines if line["message"] == "sleeping"]
    assert {"job_id": str(threaded.job_id), "task": "sleep", "queue": "bills"}.items() <= in_thread.items()
    outcomes = {
        line["job_id"]: line["levelname"]
        for line in lines
        if line["name"].startswith("echomq.worker") and "job_id" in line
    }
    assert outcomes == {str(greeted.job_id): "INFO", str(failed.job_id): "ERROR", str(threaded.job_id): "INFO"}
    assert all("job_id" not in line for line in lines if "Worker started" in line["message"])


async def test_report_is_logged_if_stdout_is_closed(server: RealServer, shop: ModuleType) -> None:
    async with start_worker(server.url, wrapper=("/bin/sh", "-c", 'exec "$@" >&-', "sh")) as worker:
        await worker.wait_for_log("Worker started", times=2)
        worker.signal(signal.SIGTERM)
        await worker.wait_for_log("Worker stopped (signal received)")
        assert await worker.exit_code() == 0


async def test_only_consumes_selected_queues(server: RealServer, shop: ModuleType) -> None:
    skipped = await shop.greet.aenqueue("left")
    consumed = await shop.noop.aenqueue()
    async with start_worker(server.url, "--queues", "bills:3") as worker:
        await worker.wait_for_job_log("Job completed", consumed.job_id)
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert await shop.app.ajobs("mail").get_state(skipped.job_id) is StoredState.PENDING


async def test_wrong_password_prints_one_line_error(server: RealServer) -> None:
    async with start_worker(f"{server.url}?username=nobody&password=wrong") as worker:
        assert await worker.exit_code() == 1
    assert len(worker.log) == 1, worker.log
    assert worker.log[0].startswith("echomq: ")


@pytest.mark.parametrize(
    ("app", "queues", "message"),
    [
        ("no.such:app", "mail", "no module named no"),
        ("tests.faults.runtime.shop:ap", "mail", "(did you mean tests.faults.runtime.shop:app?)"),
        ("tests.faults.runtime.shop:app", "mail:0", "weight"),
    ],
)
@pytest.mark.sample(1)
async def test_invalid_arguments_print_one_line_error(app: str, queues: str, message: str, server: RealServer) -> None:
    async with start_worker(server.url, "--queues", queues, app=app) as worker:
        assert await worker.exit_code() == 2
    assert message in worker.log[-1]
    assert len(worker.log) == 1


async def test_sigterm_interrupts_application_import(server: RealServer, tmp_path: Path) -> None:
    (tmp_path / "slow_app.py").write_text("import os, time\nos.write(1, b'imports\\n')\ntime.sleep(3600)\n")
    async with start_worker(server.url, app="slow_app:app", cwd=tmp_path) as worker:
        await worker.wait_for_output("imports")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert worker.log == []


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("raise RuntimeError('the database is down'); yield", "RuntimeError: the database is down"),
        ("open('/no/such/file'); yield", "FileNotFoundError: [Errno 2] No such file or directory: '/no/such/file'"),
        ("yield; raise RuntimeError('the pool was lost')", "RuntimeError: the pool was lost"),
    ],
)
@pytest.mark.parametrize("keyword", ["def", "async def"])
@pytest.mark.sample(2)
async def test_lifespan_failure_shows_user_traceback(
    server: RealServer, tmp_path: Path, keyword: str, body: str, error: str
) -> None:
    module = tmp_path / "down.py"
    module.write_text(
        "from echomq import EchoMQ\napp = EchoMQ()\n@app.task\ndef serve() -> None: ...\n"
        f"@app.lifespan\n{keyword} database():\n    {body}\n"
    )
    async with start_worker(server.url, "--burst", app="down:app", cwd=tmp_path) as worker:
        assert await worker.exit_code() == 1
    start = next(number for number, line in enumerate(worker.log) if "Lifespan database raised" in line)
    assert worker.log[start + 1 : -1] == [
        "Traceback (most recent call last):",
        f'  File "{module}", line 7, in database',
        *(line for line in worker.log if line.startswith("    ")),
        f"  {error}",  # Indented, so that its text cannot pass for another line of the log.
    ]
    assert f"{module}:7" in worker.log[-1]
    assert worker.log[-1].endswith(error)
