"""Helpers for enqueueing tasks on a test's own queue and waiting for their outcome."""

from collections.abc import Callable
from typing import Any

from echomq import EchoMQ, JobId, Task
from echomq.protocol import Failed, Finished, Gone, Waiting
from tests.support.workers import eventually


async def enqueue(app: EchoMQ, queue: str, task: Task[..., Any], *args: object) -> JobId:
    """Enqueue a task on `queue`, regardless of the queue that it was declared with."""
    return (await app.ajobs(queue).enqueue(task.message(*args).payload())).job_id


async def wait_for_result(app: EchoMQ, queue: str, job_id: JobId) -> Finished | Failed | Gone:
    jobs = app.ajobs(queue)

    async def is_finished() -> bool:
        return not isinstance(await jobs.get_result(job_id), Waiting)

    await eventually(is_finished)
    result = await jobs.get_result(job_id)
    assert not isinstance(result, Waiting)
    return result


async def poll_until(condition: Callable[[], bool]) -> None:
    """Like `eventually`, for a synchronous condition."""

    async def check() -> bool:
        return condition()

    await eventually(check)
