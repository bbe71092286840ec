"""How the processes in the registry add up to workers."""

from datetime import UTC, datetime
from typing import Any

import pytest

from echomq.features.admin.workers.activity import WorkerInfo
from echomq.features.admin.workers.control import ControlOutcome
from echomq.features.admin.workers.grouping import count_workers, describe_outcomes, merge_processes, with_siblings


def process(pid: int, control_id: str = "a", *, active: int = 0, **fields: Any) -> WorkerInfo:
    now = datetime.fromtimestamp(pid, UTC)
    defaults: dict[str, Any] = dict.fromkeys(["host", "version", "python"], "")
    defaults |= dict.fromkeys(["queues", "tasks", "jobs"], ()) | dict.fromkeys(["rss_bytes", "completed", "failed"], 0)
    defaults |= {"state": "running", "started_at": now, "last_seen_at": now, "publishes_events": False}
    defaults |= {"concurrency": 10, "capped_queues": (("bulk", active, 8),)}
    return WorkerInfo(id=str(pid), pid=pid, control_id=control_id, active=active, **defaults | fields)


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        pytest.param(process(2, active=3), ("running", 7, 7), id="serving"),
        pytest.param(process(2, active=7), ("running", 10, 8), id="slots have moved between the reports"),
        pytest.param(process(2, active=3, state="stopping"), ("running", 4, 4), id="replaced"),
        pytest.param(process(2, active=3, state="unresponsive"), ("running", 7, 7), id="blocked"),
        pytest.param(process(2, state="paused"), ("paused", 4, 4), id="later report"),
    ],
)
def test_processes_are_merged(other: WorkerInfo, expected: tuple[str, int, int]) -> None:
    (worker,) = merge_processes([process(1, active=4), other])
    assert (worker.state, worker.active, worker.capped_queues[0][1]) == expected
    assert worker.concurrency == 10


def test_processes_with_one_control_id_are_one_worker() -> None:
    running = [process(1, "c"), process(2, "d"), process(3), process(4), process(5, "b")]
    assert count_workers(running) == "4 workers (5 processes)"
    assert [each.pid for each in with_siblings([running[0], running[3]], running)] == [1, 4, 3]


def test_worker_confirms_when_all_of_its_processes_have() -> None:
    outcomes = {"1": ControlOutcome.APPLIED, "2": ControlOutcome.PENDING, "3": ControlOutcome.APPLIED}
    message = describe_outcomes([process(1), process(2), process(3, "b")], outcomes)
    assert message.startswith("Confirmed by 1 worker. Not yet confirmed by 1 worker (2 processes):")
