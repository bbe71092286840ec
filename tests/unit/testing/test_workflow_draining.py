"""Workflows and `wait_for` in `echomq.testing`."""

from typing import Any

import pytest

from echomq import Context, EchoMQ, Fail
from echomq.errors import InvalidOptionError, WorkflowFailedError, WorkflowNotFoundError
from echomq.testing import FakeJob, memory_app
from echomq.workflows import WorkflowState, chain, group

app = EchoMQ(shards={"wide": 4})


@app.task(result_ttl=None)
def add(x: int, y: int) -> int:
    return x + y


@app.task
def refuse() -> None:
    raise Fail("no")


@app.task(queue="wide")
def total(ctx: Context, count: int) -> int:
    try:
        return sum(ctx.wait_for(group(add.options(queue="wide").step(n, 1) for n in range(count))))
    except WorkflowFailedError:
        return -1


def test_drain_runs_a_workflow_across_queues_and_shards() -> None:
    with memory_app(app) as jobs:
        handle = chain(add.step(2, 3), total.step(), add.options(queue="elsewhere").step(100)).enqueue()
        jobs.drain()
        assert handle.result(0) == 115


def test_delayed_step_follows_the_fake_clock() -> None:
    with memory_app(app) as jobs:
        handle = chain(add.step(1, 1), add.options(delay=3600).step(1)).enqueue()
        assert len(jobs.run_for(3599)) == 1
        assert len(jobs.run_for(1)) == 1
        assert handle.result(0) == 3


def test_fake_job_supplies_the_outcomes_of_workflows() -> None:
    job = FakeJob(workflow_results=[[1, 2], WorkflowFailedError("id")])
    assert [total(job.context, 2), total(job.context, 2)] == [3, -1]
    assert len(job.workflows) == 2
    with pytest.raises(InvalidOptionError):
        total(job.context, 2)


def test_only_workflows_with_a_failure_or_a_retention_are_kept_beyond_an_hour() -> None:
    with memory_app(app) as jobs:
        plain, kept = add.step(1, 1).enqueue(), add.step(1, 1).enqueue(retention=86_400)
        failed = refuse.step().enqueue()
        tolerant = chain(refuse.step().optional(), add.step(1, 1)).enqueue()
        jobs.run_for(3599)
        assert plain.result(0) == 2
        jobs.run_for(2)
        with pytest.raises(WorkflowNotFoundError):
            plain.status()
        assert (kept.result(0), tolerant.result(0)) == (2, 2)
        assert failed.status().state is WorkflowState.FAILED


def test_handle_without_a_queue_finds_the_workflow() -> None:
    with memory_app(app) as jobs:
        submitted = add.options(queue="wide").step(1, 1).enqueue()
        handle = app.workflow_handle(str(submitted.workflow_id))
        assert handle.cancel()
        jobs.drain()
        assert handle.status().state is WorkflowState.CANCELLED
        assert handle.retry()
        jobs.drain()
        assert handle.result(0) == 2

        missing = app.workflow_handle(app.jobs("wide").mint())
        assert not missing.cancel()
        with pytest.raises(WorkflowNotFoundError):
            missing.result(0)


def test_assertions_see_the_result_that_a_step_receives() -> None:
    with memory_app(app) as jobs:
        chain(add.step(1, 2), add.options(queue="wide").step(10)).enqueue()
        jobs.drain("default")
        jobs.assert_enqueued_once(add, 3, 10)


def test_celery_names_point_to_their_replacements() -> None:
    options: dict[str, Any] = {"link_error": refuse.step()}
    with pytest.raises(InvalidOptionError, match="on_error"):
        add.options(**options)
    with memory_app(app), pytest.raises(AttributeError, match="result"):
        getattr(add.step(1, 1).enqueue(), "get")  # noqa: B009 - type checkers reject it
