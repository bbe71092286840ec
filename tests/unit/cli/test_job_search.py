"""Finding one order's job and seeing retrying jobs with `echomq job list`, `count` and `errors`."""

from collections.abc import Iterator
from typing import Any

import pytest

from echomq.cli.exit_codes import ExitCode
from echomq.client import Inspector
from echomq.features.admin.search.results import JobScan
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.protocol import Claimed
from tests.support.cli import cli
from tests.unit.cli.helpers import column

pytestmark = pytest.mark.usefixtures("app")


def add_order(jobs: Jobs, order: int) -> str:
    payload = b'{"$tags":"order:%d","task":"charge","args":{"order_id":%d,"api_key":"hunter2"}}' % (order, order)
    return str(jobs.enqueue(payload).job_id)


@pytest.mark.parametrize("condition", ["order_id=12345", "tag:order:12345"])
def test_one_command_finds_the_job_of_an_order(jobs: Jobs, condition: str) -> None:
    _, wanted, _ = (add_order(jobs, order) for order in (1234, 12345, 123456))

    (row,) = cli(f"job list {condition} --json").data["jobs"]

    assert (row["job_id"], row["queue"], row["state"], row["tags"]) == (wanted, "mail", "pending", ["order:12345"])
    assert row["arguments"] == {"order_id": 12345, "api_key": "[redacted]"}
    assert "order_id=12345, api_key='[redacted]'" in cli(f"job list {condition}").stdout
    assert cli(f"job show {wanted} --json").data["tags"] == ["order:12345"]


def test_retrying_jobs_are_counted_and_grouped(jobs: Jobs) -> None:
    for order in range(3):
        add_order(jobs, order)
        job = jobs.consumer.claim(lease_ms=1000)
        assert isinstance(job, Claimed)
        error = f"OSError: order {order} at https://bob:hunter2@bank.test"
        jobs.consumer.retry(job.job_id, job.token, delay_ms=60_000, max_attempts=5, error=error)
    jobs.enqueue_in(b"x", delay_ms=60_000)

    (group,) = cli("job errors --json").data["groups"]
    listed = cli(f"job list group:{group['group']} --json")

    assert (group["state"], group["jobs"]) == ("retrying", 3)
    assert column(listed.data["jobs"], "state") == ["retrying"] * 3
    assert "hunter2" not in listed.stdout + cli("job list").stdout + cli("job errors").stdout
    assert (
        cli("job list --count mail retrying").stdout,
        cli("job list --count state:delayed --json").data["count"],
    ) == ("3\n", 1)


def test_interrupted_search_prints_what_it_has_found(jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    found, scan = str(jobs.enqueue_in(b"x", delay_ms=60_000).job_id), Inspector.scan
    add_order(jobs, 1)

    def interrupt_second_batch(*args: Any, **options: Any) -> Iterator[JobScan]:
        yield next(scan(*args, **options))
        raise KeyboardInterrupt

    monkeypatch.setattr(Inspector, "scan", interrupt_second_batch)
    data = cli("job list --json", code=ExitCode.INTERRUPTED).data
    assert (column(data["jobs"], "job_id"), data["is_complete"]) == ([found], False)


def test_state_in_place_of_the_queue_gets_a_hint() -> None:
    assert "state:retrying" in cli("job errors retrying").notices[-1]
