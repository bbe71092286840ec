"""An application whose hooks print what they receive, as JSON. Its tasks name no executor."""

import asyncio
import json
import os
import signal
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

from echomq import BatchItem, Context, EchoMQ, Middleware
from echomq.features.task_processes import reservation
from echomq.tasks import DiscardedJob

reservation.MIN_HOOK_TIMEOUT_S = float(os.environ.get("HOOK_TIMEOUT", reservation.MIN_HOOK_TIMEOUT_S))
reserve = reservation.Reservation.wait_for


def announce_reservation(self: reservation.Reservation, jobs: Any) -> None:
    reserve(self, jobs)
    os.write(1, b"reserved\n")


reservation.Reservation.wait_for = announce_reservation  # type: ignore[method-assign]

app = EchoMQ(queue="observed", max_payload_bytes=10_000)


class Response:
    """It can be neither pickled nor encoded."""

    def __init__(self, status: int) -> None:
        self.status, self.lock = status, threading.Lock()


class HttpError(Exception):
    def __init__(self, status: int) -> None:
        super().__init__(f"status {status}")
        self.response = Response(status)


class Client:
    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()


@app.lifespan
async def client() -> AsyncIterator[Client]:
    yield Client()


def report(hook: str, ctx: Context, value: object, **more: object) -> None:
    response = getattr(value, "response", value)
    fields = {
        "hook": hook,
        "task": ctx.task,
        "value": response.status if isinstance(response, Response) else type(value).__name__,
        "state": sorted(ctx.state),
        "in_task_process": ctx.state.get("around") == os.getpid(),
    }
    os.write(1, json.dumps(fields | more).encode() + b"\n")


class Hooks(Middleware):
    @contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        ctx.state["around"] = os.getpid()
        yield

    def on_success(self, ctx: Context, result: Any) -> None:
        ctx.log("from the hook")
        report("on_success", ctx, result)
        if ctx.task == "hang_in_hook":
            time.sleep(600)
        if ctx.task == "crash_in_hook":
            os.kill(os.getpid(), signal.SIGKILL)
        if ctx.task == "slow_hook":
            while not ctx.stopping:
                time.sleep(0.01)
            time.sleep(0.3)
            report("finished", ctx, result)

    async def on_retry(self, ctx: Context, error: BaseException) -> None:
        report("on_retry", ctx, error, on_loop=ctx.get(Client).loop is asyncio.get_running_loop())
        raise SystemExit

    def on_failure(self, ctx: Context, error: BaseException) -> None:
        job = app.inspector().job(ctx.job_id, queue="observed")
        report("on_failure", ctx, error, is_dead=job is not None and job.status.state == "dead")

    def on_discard(self, job: DiscardedJob) -> None:
        assert job.ctx is not None
        report("on_discard", job.ctx, None)


app.add_middleware(Hooks())


@app.task(name="fail", max_attempts=2, backoff=0)
def fail(ctx: Context) -> None:
    ctx.state["task"] = threading.Lock()
    raise HttpError(500 + ctx.attempt)


def succeed() -> Any:
    return Response(200)


for name in ("succeed", "hang_in_hook", "crash_in_hook", "slow_hook"):
    app.task(name=name, result_ttl=None)(succeed)


@app.task(name="too_large", max_attempts=1)
def too_large() -> str:
    return "x" * 20_000


@app.task(name="time_out", max_attempts=1, timeout=0.05)
def time_out() -> None:
    time.sleep(600)


@app.task(name="crash", max_attempts=1)
def crash() -> None:
    os._exit(1)


@app.task(name="snooze")
def snooze(ctx: Context) -> None:
    ctx.sleep("pause", 600)


@app.task(name="wait")
def wait(ctx: Context) -> None:
    os.write(1, b"waiting %d\n" % os.getpid())
    while not (ctx.cancelled or os.path.exists(os.environ.get("GO", ""))):  # noqa: PTH110
        time.sleep(0.01)


@app.batch_task(name="batch", max_size=2, max_wait=600, max_attempts=1, result_ttl=None)
def batch(items: list[BatchItem[int, Any]]) -> None:
    for item in items:
        if item.value == 200:
            item.complete(Response(item.value))
        else:
            item.set_exception(HttpError(item.value))
