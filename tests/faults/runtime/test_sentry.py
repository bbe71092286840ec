"""Tests for the events that `echomq worker` sends if the application only calls `sentry_sdk.init`."""

import json
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = "tests.faults.runtime.tracked:app"
PIN = "correct-horse-battery"


@pytest.fixture(autouse=True)
def empty_server(server: RealServer) -> None:
    server.execute("FLUSHALL")


async def enqueue(app: EchoMQ, task: str, customer: str, **args: str) -> str:
    payload = json.dumps({"task": task, "args": args, "headers": {"customer": customer}}).encode()
    return str((await app.ajobs("tracked").enqueue(payload)).job_id)


def read_events(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def has_local_variables(event: Any) -> bool:
    return '"vars"' in json.dumps(event["exception"])


def customers_in(event: Any) -> set[str]:
    """Return the customers that an event's scope names. Local variables are not part of the scope."""
    scope = [event.get(name) for name in ("user", "tags", "contexts", "breadcrumbs", "extra")]
    return set(re.findall(r"customer-\w+", json.dumps(scope)))


@pytest.mark.parametrize(
    ("setup", "flags"),
    [
        ("before app", ()),
        ("after app", ("--preload",)),
        ("process hook", ()),
        ("sync lifespan", ()),
        ("async lifespan", ()),
    ],
)
async def test_each_dead_job_has_one_event_with_only_its_own_data(
    server: RealServer, tmp_path: Path, setup: str, flags: tuple[str, ...]
) -> None:
    path, tasks = tmp_path / "events", ["batch"] * 2 + ["thread", "coroutine", "process", "single", "default"] * 2
    customers = [f"customer-{number}" for number in range(len(tasks))]
    environ = {"SENTRY_SETUP": setup, "SENTRY_EVENTS": str(path), "POOLED": "1"}
    async with EchoMQ(server.url) as app, start_worker(server.url, *flags, app=APP, **environ) as worker:  # type: ignore[arg-type]
        await enqueue(app, "succeed", "customer-earlier")
        await worker.wait_for_log("Working for customer-earlier", times=3)
        scheduled = await app.ajobs("tracked").enqueue_in(b'{"task": "succeed"}', delay_ms=3_600_000)
        await app.ajobs("tracked").cancel(scheduled.job_id)
        await worker.wait_for_log("Discard hook ran")
        # A batch that waits behind other jobs may be released, and its jobs may then run separately.
        job_ids = [await enqueue(app, "batch", customer, value=customer) for customer in customers[:2]]
        await worker.wait_for_log("echomq.worker.dead", times=2)
        job_ids += [
            await enqueue(app, task, customer, **({"value": customer} if task == "single" else {}))
            for task, customer in zip(tasks[2:], customers[2:], strict=True)
        ]
        await worker.wait_for_log("echomq.worker.dead", times=len(tasks))
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0

    events = read_events(path)
    assert [sorted(names) for names in map(customers_in, events) if len(names) > 1] == []
    errors = [event for event in events if "message" not in event]
    assert sorted(event["tags"]["echomq.job_id"] for event in errors) == sorted(job_ids)
    places_by_task = {
        "thread": {"dependency", "attempt3", "step", "on_failure"},  # Its sleep has ended attempt 1.
        "default": {"dependency", "attempt3", "step", "on_failure"},
        "coroutine": {"dependency", "task", "on_failure"},
        "single": {"task", "on_failure"},
        "process": {"dependency", "task", "on_failure"},
        "batch": {"on_failure"},  # What the task has set may belong to the other job of the batch.
    }
    for event in errors:
        index = job_ids.index(event["tags"]["echomq.job_id"])
        task, customer = tasks[index], customers[index]
        assert customers_in(event) == {customer}
        assert {tag.partition(".")[0] for tag in event["tags"] if customer in tag} == places_by_task[task]
        assert event.get("user") == (None if task == "batch" else {"id": customer})
        assert (event["tags"]["echomq.task"], event["tags"]["region"]) == (task, "north")
        assert has_local_variables(event) == (task != "batch")
        assert event["exception"]["values"][-1]["mechanism"]["handled"] is False
        assert set(re.findall(r"JOB\w+", json.dumps(event["breadcrumbs"]))) <= {job_ids[index]}
    assert len({event["contexts"]["trace"]["trace_id"] for event in errors}) == len(errors)

    # Both process jobs have run in one task process.
    messages = {event["message"]: event for event in events if "message" in event}
    expected = [customers[4], customers[9]]
    assert sorted(messages) == [f"Message for {customer}" for customer in expected]
    for customer in expected:
        event = messages[f"Message for {customer}"]
        assert (customers_in(event), event["user"], event["tags"]["region"]) == ({customer}, {"id": customer}, "north")


async def run_until_dead(server: RealServer, path: Path, tasks: list[str], **args: str) -> list[Any]:
    """Run one job of each task, and return the events."""
    async with EchoMQ(server.url) as app:
        for task in tasks:
            await enqueue(app, task, "customer-0", **args)
    async with start_worker(
        server.url,
        "--burst",
        app=APP,
        SENTRY_SETUP="after app",
        SENTRY_EVENTS=str(path),
        POOLED="1",
        SENTRY_NEEDS_FLUSH="1",
    ) as worker:
        await worker.exit_code()
    return read_events(path)


async def test_events_hide_declared_secrets(server: RealServer, tmp_path: Path) -> None:
    events = await run_until_dead(server, tmp_path / "events", ["secret", "secret_process"], pin=PIN)
    assert PIN not in json.dumps(events)
    assert [event["message"] for event in events if "message" in event] == ["Trying [redacted]"] * 2
    errors = {event["tags"]["echomq.task"]: event for event in events if "message" not in event}
    assert (len(events), sorted(errors)) == (4, ["secret", "secret_process"])
    (exception,) = errors["secret"]["exception"]["values"]
    assert exception["value"] == "wrong pin [redacted]"
    assert not has_local_variables(errors["secret"])  # One of them could be an encoded form of the secret.
    assert "Trying [redacted]" in [crumb["message"] for crumb in errors["secret"]["breadcrumbs"]["values"]]


async def test_exception_that_the_task_has_reported_is_not_sent_again(server: RealServer, tmp_path: Path) -> None:
    (event,) = await run_until_dead(server, tmp_path / "events", ["logs_error"])
    assert (event["logger"], event["tags"]["echomq.task"]) == ("shop", "logs_error")


async def test_exception_that_a_batch_has_reported_is_not_sent_again(server: RealServer, tmp_path: Path) -> None:
    (event,) = await run_until_dead(server, tmp_path / "events", ["batch_logs_error"] * 3, value="x")
    assert event["logger"] == "shop"


async def test_event_is_sent_before_the_next_job_can_kill_the_process(server: RealServer, tmp_path: Path) -> None:
    events = await run_until_dead(server, tmp_path / "events", ["renamed", "crash"])
    assert [event["exception"]["values"][-1]["type"] for event in events] == ["ValueError", "TaskProcessExitedError"]


async def test_event_keeps_the_transaction_name_that_the_task_has_set(server: RealServer, tmp_path: Path) -> None:
    (event,) = await run_until_dead(server, tmp_path / "events", ["renamed"])
    assert event["transaction"] == "checkout"


async def test_exception_that_jobs_share_is_sent_without_local_variables(server: RealServer, tmp_path: Path) -> None:
    events = await run_until_dead(server, tmp_path / "events", ["shares_load"] * 3)
    assert [has_local_variables(event) for event in events] == [False] * 3
