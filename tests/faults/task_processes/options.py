"""Tasks that report what the options of their jobs have done. Each has a `def` and an `async def` version."""

import os
import signal
from collections.abc import Callable
from typing import Any

from echomq import Context, EchoMQ
from echomq.tasks import Task

KINDS = ("def", "async")
LARGE = "x" * 1_500_000

app = EchoMQ()


def register(name: str, function: Callable[[Context], Any], **options: Any) -> list[Task[..., Any]]:
    def run(ctx: Context) -> Any:
        return function(ctx)

    async def arun(ctx: Context) -> Any:
        return function(ctx)

    return [app.task(name=f"{name}-{kind}", **options)(each) for kind, each in zip(KINDS, (run, arun), strict=True)]


def report_third_attempt(ctx: Context) -> list[object]:
    if ctx.attempt < 3:
        raise OSError
    return [ctx.scheduled_at and ctx.scheduled_at.isoformat(), ctx.timeout, ctx.is_last_attempt]


def raise_large_error(ctx: Context) -> None:
    raise OSError(LARGE)


def save_large_step(ctx: Context) -> None:
    ctx.step("large", lambda: LARGE)


async def asave_large_step(ctx: Context) -> None:
    await ctx.astep("large", lambda: LARGE)


async def asave_large_checkpoint(ctx: Context) -> None:
    await ctx.acheckpoint(LARGE)


def save_large_checkpoint(ctx: Context) -> None:
    ctx.checkpoint(LARGE)


reports = register("report", report_third_attempt, backoff=[0.01, 0.02], timeout=60, hard_timeout=90)


@app.task(backoff=[0.01, 0.02])
async def kill_worker_in_second_attempt(ctx: Context) -> list[object]:
    if ctx.attempt == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    return report_third_attempt(ctx)


RETRIED_ONCE: dict[str, Any] = {"max_attempts": 2, "backoff": 0}
failing = [
    *register("large-result", lambda ctx: LARGE, **RETRIED_ONCE),
    *register("unserializable", lambda ctx: object(), **RETRIED_ONCE),
    *register("large-error", raise_large_error, **RETRIED_ONCE),
    *(
        app.task(**RETRIED_ONCE)(function)
        for function in (save_large_step, asave_large_step, save_large_checkpoint, asave_large_checkpoint)
    ),
]
