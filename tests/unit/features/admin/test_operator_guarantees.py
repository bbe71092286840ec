"""Moving a job keeps its idempotency keys, and deleting jobs keeps the undos that they owe."""

from collections.abc import Iterator
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobState
from echomq.protocol import Locked
from echomq.testing import MemoryApp, memory_app
from tests.support.orders import owe_refund
from tests.unit.engine.session.test_encryption import HASH, KEY


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ()) as test:
        yield test


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("settings", "options"),
    [({}, {}), ({}, {"encoding": "msgpack", "tags": ["a"]}), ({"encryption_keys": [KEY, HASH]}, {})],
    ids=["json", "msgpack", "encrypted"],
)
def test_idempotency_key_survives_moves_but_not_a_rerun(is_async: bool, settings: Any, options: Any) -> None:
    keys: list[str] = []

    def charge(ctx: Context) -> None:
        keys.append(ctx.idempotency_key("charge"))
        if len(keys) < 3:
            raise ConnectionError

    async def acharge(ctx: Context) -> None:
        charge(ctx)

    app = EchoMQ(**settings)
    function: Any = acharge if is_async else charge
    task = app.task(backoff=60, **options)(function)
    with memory_app(app) as test:
        task.enqueue()
        test.drain(raise_errors=False)
        for source, target in (("default", "slow"), ("slow", "default")):
            assert app.bulk().move(f"queue:{source} state:retrying", to=target).changed == 1
            app.bulk().run_now(f"queue:{target}")
            test.drain(target, raise_errors=False)
        assert app.bulk().rerun("queue:default").changed == 1
        test.drain()
    assert [key == keys[0] for key in keys] == [True, True, True, False]


@pytest.mark.parametrize("is_async", [False, True])
def test_remove_skips_a_dead_job_that_owes_an_undo(test: MemoryApp, is_async: bool) -> None:
    job, bulk = owe_refund(test.app, is_async=is_async), test.app.bulk()
    test.drain(raise_errors=False)
    assert (job.status().error or "").startswith("undo incomplete:")
    for dry_run in (True, False):
        result = bulk.remove("queue:default state:dead", dry_run=dry_run)
        assert (result.selected, result.skipped) == (0, {"has_undos": 1})
    assert isinstance(test.app.jobs("default").remove(job.job_id), Locked)
    assert bulk.remove("queue:default state:dead", force=True).changed == 1


@pytest.mark.parametrize("lane", [None, "acme"])
def test_purge_keeps_a_job_that_was_retried_to_run_its_undos(test: MemoryApp, lane: str | None) -> None:
    job, jobs = owe_refund(test.app, lane=lane), test.app.jobs("default")
    test.drain(raise_errors=False)
    jobs.reprocess(job.job_id)
    test.app.task_by_name("other").options(lane=lane).enqueue()
    assert jobs.purge(scheduled=True) == 1
    assert test.app.lanes("default").purge("acme") == 0
    assert job.status().state is JobState.PENDING


def test_sleeping_job_with_an_undo_is_only_deleted_by_force(test: MemoryApp) -> None:
    job, jobs = owe_refund(test.app, sleep_s=60), test.app.jobs("default")
    test.drain()
    result = test.app.bulk().remove("state:sleeping")
    assert (result.changed, result.skipped) == (0, {"has_undos": 1})
    assert jobs.purge(scheduled=True) == 0
    jobs.remove(job.job_id, force=True)
    assert job.status().state is JobState.ABSENT
