"""`FakeJob`, which provides a `Context` for calling a task directly."""

import pytest

from echomq import Context
from echomq.errors import InvalidOptionError
from echomq.testing import FakeJob


class Pool:
    pass


class CustomPool(Pool):
    pass


async def test_records_progress_logs_and_checkpoints() -> None:
    initial: object = [1]
    job = FakeJob(checkpoint=initial)
    ctx = job.context
    assert ctx.checkpoint_value == [1], job
    await ctx.aprogress(0.5, "half")
    ctx.progress(message="more")
    await ctx.alog("one")
    ctx.log("two")
    await ctx.acheckpoint({"row": (1, 2)})
    assert job.progress_updates == [(0.5, "half"), (None, "more")]
    assert job.logs == ["one", "two"]
    saved: object = ctx.checkpoint_value
    assert saved == {"row": [1, 2]}, "checkpoints are converted to JSON values"
    ctx.checkpoint(3)
    assert job.checkpoint == 3


def test_context_reflects_job_attributes() -> None:
    job = FakeJob(task_name="mail", queue="q", lane="acme", attempt=3, headers={"a": "b"}, timeout=5)
    ctx = job.context
    assert (ctx.task, ctx.queue, ctx.lane, ctx.attempt, dict(ctx.headers), ctx.timeout) == (
        "mail",
        "q",
        "acme",
        3,
        {"a": "b"},
        5,
    )
    assert (ctx.job_id, ctx.cancelled, ctx.stopping) == (job.job_id, None, False)
    job.cancelled, job.stopping = "timed out", True
    assert (ctx.cancelled, ctx.stopping) == ("timed out", True)
    assert repr(ctx).startswith("Context(task='mail', job_id=JOB")


def test_provides_lifespan_resources() -> None:
    pool = CustomPool()
    assert FakeJob(resources=(pool, 7)).context.get(Pool) is pool
    with pytest.raises(InvalidOptionError, match="Pool"):
        FakeJob().context.get(Pool)


def test_validates_checkpoints_like_a_worker() -> None:
    ctx = FakeJob().context
    with pytest.raises(InvalidOptionError, match="JSON"):
        ctx.checkpoint(object())


def test_instances_are_independent() -> None:
    one, other = FakeJob(), FakeJob()
    one.context.log("line")
    assert other.logs == []
    assert isinstance(one.context, Context)
