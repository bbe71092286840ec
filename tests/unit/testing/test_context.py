"""A function that is called by a test is given a `Context`, and what it reports is kept."""

import pytest

from echomq import Context
from echomq.errors import InvalidOptionError
from echomq.tasks import Fail, Retry, Snooze
from echomq.testing import FakeJob


class Pool:
    pass


class Special(Pool):
    pass


async def test_what_is_reported_is_kept() -> None:
    before: object = [1]
    run = FakeJob(checkpoint=before)
    ctx = run.context
    assert ctx.checkpoint_value == [1], run
    await ctx.progress(0.5, "half")
    ctx.progress_sync(message="more")
    await ctx.log("one")
    ctx.log_sync("two")
    await ctx.checkpoint({"row": (1, 2)})
    assert run.progress_updates == [(0.5, "half"), (None, "more")]
    assert run.logs == ["one", "two"]
    kept: object = ctx.checkpoint_value
    assert kept == {"row": [1, 2]}, "as plain JSON values"
    ctx.checkpoint_sync(3)
    assert run.checkpoint == 3


def test_the_run_is_what_the_test_says() -> None:
    run = FakeJob(task="mail", queue="q", lane="acme", attempt=3, headers={"a": "b"}, timeout_ms=5)
    ctx = run.context
    assert (ctx.task, ctx.queue, ctx.lane, ctx.attempt, dict(ctx.headers), ctx.timeout_ms) == (
        "mail",
        "q",
        "acme",
        3,
        {"a": "b"},
        5,
    )
    assert (ctx.job_id, ctx.cancelled, ctx.stopping) == (run.job_id, None, False)
    run.cancelled, run.stopping = "its time is over", True
    assert (ctx.cancelled, ctx.stopping) == ("its time is over", True)
    assert repr(ctx).startswith("Context(mail, JOB")


def test_it_gives_what_a_lifespan_would() -> None:
    special = Special()
    assert FakeJob(resources=(special, 7)).context.get(Pool) is special
    with pytest.raises(InvalidOptionError, match="Pool"):
        FakeJob().context.get(Pool)


def test_what_a_worker_refuses_is_refused() -> None:
    ctx = FakeJob().context
    with pytest.raises(InvalidOptionError, match="0 to 1"):
        ctx.progress_sync(2)
    with pytest.raises(InvalidOptionError, match="0 to 1, and words go to `message=`"):
        ctx.progress_sync("half")  # type: ignore[arg-type]  # the mistake under test
    with pytest.raises(InvalidOptionError, match="JSON"):
        ctx.checkpoint_sync(object())
    with pytest.raises(InvalidOptionError, match="a str"):
        ctx.log_sync(5)  # type: ignore[arg-type]  # the mistake under test


@pytest.mark.parametrize(
    ("decide", "signal"),
    [
        (lambda ctx: ctx.snooze(1), Snooze),
        (lambda ctx: ctx.retry(1), Retry),
        (lambda ctx: ctx.fail("no"), Fail),
    ],
)
def test_decisions_are_raised(decide: "object", signal: type[BaseException]) -> None:
    assert callable(decide)
    with pytest.raises(signal):
        decide(FakeJob().context)


def test_two_runs_share_nothing() -> None:
    one, other = FakeJob(), FakeJob()
    one.context.log_sync("line")
    assert other.logs == []
    assert isinstance(one.context, Context)
