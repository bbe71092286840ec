"""Tests for what `echomq worker` reports about failed jobs, given the application's logging and Sentry set-up."""

import json
import signal
from pathlib import Path

import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

PIN = "correct-horse-battery"


async def fail_jobs(
    server: RealServer, tasks: list[str], *arguments: str, **environ: str
) -> tuple[list[str], list[str]]:
    """Run one job per task until it is dead, and return the job ids and the log."""
    server.execute("FLUSHALL")
    environ["POOLED"] = "1"
    async with EchoMQ(server.url) as app:
        payloads = [
            json.dumps({"task": task, "args": {"order": PIN if task == "secret" else order}}).encode()
            for order, task in enumerate(tasks)
        ]
        verdicts = await app.ajobs("logged").enqueue_many(payloads)
    async with start_worker(server.url, *arguments, app="tests.faults.runtime.logged:app", **environ) as worker:  # type: ignore[arg-type]
        await worker.wait_for_log("no attempts left", times=len(tasks))
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    return [str(verdict.job_id) for verdict in verdicts], worker.log


@pytest.mark.parametrize(
    ("setup", "task", "formats_worker_lines", "formats_own_lines"),
    [
        ("basic", "process", True, True),
        pytest.param("root", "thread", True, True, marks=pytest.mark.extended),
        ("own logger", "default", False, True),
        pytest.param("own logger", "thread", False, True, marks=pytest.mark.extended),
        pytest.param("echomq logger", "thread", True, False, marks=pytest.mark.extended),
        ("django", "default", False, True),
        pytest.param("implicit", "process", False, False, marks=pytest.mark.extended),
    ],
)
async def test_failures_are_logged_once_with_the_applications_setup(
    server: RealServer, setup: str, task: str, formats_worker_lines: bool, formats_own_lines: bool
) -> None:
    _, log = await fail_jobs(server, [task], LOGGING_SETUP=setup)
    for text in ("Job failed, retrying", "no attempts left"):
        assert [line.startswith("APP ") for line in log if text in line] == [formats_worker_lines]
    assert [line.startswith("APP ") for line in log if "Charging order 0" in line] == [formats_own_lines] * 2
    assert sum(line.endswith("in charge_card") for line in log) == 2
    assert any("Worker started" in line for line in log) == (setup != "basic")


async def test_loguru_replaces_the_console_and_finds_the_task_that_logs(server: RealServer) -> None:
    _, log = await fail_jobs(server, ["default"], LOGGING_SETUP="loguru")
    assert [line.startswith("APP ") for line in log if "no attempts left" in line] == [True]
    assert [line for line in log if "Charging" in line] == ["APP charge_card Charging order 0"] * 2


async def test_task_process_logs_json_with_job_fields_and_without_secrets(server: RealServer) -> None:
    (job_id,), log = await fail_jobs(server, ["secret"], "--log-format", "json")
    own, dead = (record for record in map(json.loads, log) if record.get("job_id") == job_id)
    assert own["process"] != dead["process"]
    assert (own["message"], own["card"]) == ("Charging order [redacted]", "[redacted]")
    assert (own["task"], own["queue"], own["attempt"]) == ("secret", "logged", 1)
    assert "raise ValueError" in dead["exc_info"]
    assert PIN not in "".join(log)


@pytest.mark.parametrize("middleware", ["", "1"], ids=["sdk only", "middleware"])
async def test_sentry_receives_one_event_per_dead_job(server: RealServer, tmp_path: Path, middleware: str) -> None:
    path, tasks = tmp_path / "events", ["thread", "process", "coroutine", "default"]
    job_ids, _ = await fail_jobs(server, tasks, SENTRY_EVENTS=str(path), SENTRY_MIDDLEWARE=middleware)
    reported = []
    for event in map(json.loads, path.read_text().splitlines()):
        (exception,) = event["exception"]["values"]
        frame = exception["stacktrace"]["frames"][-1]
        assert (exception["type"], frame["function"]) == ("ValueError", "charge_card")
        assert "raise ValueError" in frame["context_line"]
        reported.append((exception["value"], event["tags"]["echomq.task"], event["tags"]["echomq.job_id"]))
    assert sorted(reported) == [(f"order {n} was declined", tasks[n], job_ids[n]) for n in range(4)]
