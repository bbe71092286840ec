"""Values and rolling deployments, from the producer through a real server to the worker and back."""

import math
import threading
from dataclasses import make_dataclass
from fractions import Fraction
from typing import Any

import pytest

from echomq import EchoMQ, JobState
from echomq.errors import DecodeError
from echomq.protocol import Finished
from echomq.worker import Worker
from tests.integration.engine.worker import serialization_tasks as samples
from tests.integration.engine.worker.helpers import enqueue, wait_for_result
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


async def test_untyped_result_arrives_unchanged(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    def summarize(years: Any) -> dict[str, Any]:
        return {"mean": math.nan, "by_year": dict.fromkeys(years, 1), "raw": b"abc"}

    async with running_worker(Worker(app, queue, options=fast_options())):
        result = await (await summarize.aenqueue({2030})).aresult(timeout=WAIT_TIMEOUT_S)
    assert repr(result) == repr({"mean": math.nan, "by_year": {2030: 1}, "raw": b"abc"})


async def test_unannotated_task_completes_although_its_result_cannot_be_stored(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    def notify():  # type: ignore[no-untyped-def]
        return {"lock": threading.Lock()}

    worker = Worker(app, queue, options=fast_options())
    async with running_worker(worker):
        handle = await notify.aenqueue()
        with pytest.raises(DecodeError, match=r"\$\['lock'\]"):
            await handle.aresult(timeout=WAIT_TIMEOUT_S)
        assert (await handle.astatus()).state is JobState.COMPLETED
    assert worker.stats.completed == 1


@pytest.mark.slow
async def test_old_worker_leaves_a_new_argument_for_a_new_worker(app: EchoMQ, queue: str) -> None:
    def old(n: int) -> str:
        return f"old {n}"

    def new(n: int, *, fast: bool = False) -> str:
        return f"new {n} {fast}"

    async with EchoMQ(app.server) as old_app:
        old_app.task(name="job", queue=queue)(old)
        handle = await app.task(name="job", queue=queue, max_attempts=1)(new).aenqueue(1, fast=True)
        await Worker(old_app, queue, options=fast_options(), max_jobs=1).arun()
    assert (await handle.astatus()).unknown_task_count == 1

    async with running_worker(Worker(app, queue, options=fast_options())):
        assert await handle.aresult(timeout=WAIT_TIMEOUT_S) == "new 1 True"


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
async def test_old_worker_leaves_a_used_field_for_a_new_worker(app: EchoMQ, queue: str, *, is_async: bool) -> None:
    def declare(owner: EchoMQ, *fields: Any) -> tuple[Any, Any]:
        def run(refund: Any) -> str:
            return repr(refund)

        async def run_async(refund: Any) -> str:
            return repr(refund)

        function, cls = run_async if is_async else run, make_dataclass("Refund", [("order", int), *fields])
        function.__annotations__["refund"] = cls
        return owner.task(name="job", queue=queue, max_attempts=1)(function), cls

    task, refund = declare(app, ("amount", int | None, None))
    async with EchoMQ(app.server) as old_app:
        declare(old_app)
        partial, whole = await task.aenqueue(refund(7, amount=5)), await task.aenqueue(refund(8))
        await Worker(old_app, queue, options=fast_options(), max_jobs=2).arun()
    assert (await partial.astatus()).unknown_task_count == 1
    assert await whole.aresult(timeout=WAIT_TIMEOUT_S) == "Refund(order=8)"

    async with running_worker(Worker(app, queue, options=fast_options())):
        assert await partial.aresult(timeout=WAIT_TIMEOUT_S) == "Refund(order=7, amount=5)"


@pytest.mark.slow
async def test_registered_type_works_in_a_task_process(app: EchoMQ, queue: str) -> None:
    app._registry.add(samples.scale)
    async with running_worker(Worker(app, queue, options=fast_options(lease=300, process_pool_size=1))):
        job_id = await enqueue(app, queue, samples.scale, Fraction(1, 3), [Fraction(1, 2)])
        outcome = await wait_for_result(app, queue, job_id)
    assert isinstance(outcome, Finished)
    assert outcome.result is not None
    assert samples.scale.definition.schema.results.decode(outcome.result) == {Fraction(1, 2): Fraction(1, 6)}
