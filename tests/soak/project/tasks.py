"""The tasks that the soak adds to the shop, and the middleware that records every attempt."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from echomq import Context, EnqueueRequest, Fail, Middleware, MisfirePolicy
from echomq.contrib.django import app, task
from tests.soak import workload
from tests.soak.events import DIRECTORY_VARIABLE, Ended, Started, Stepped, StepReturned, Ticked, event_file

EVENTS = event_file(Path(os.environ[DIRECTORY_VARIABLE]))
ORDER = ContextVar("order", default=0)


class PlannedError(Exception):
    pass


class Recorder(Middleware):
    def on_enqueue(self, request: EnqueueRequest) -> None:
        # The shop enqueues the receipt before its caller learns the order's id.
        request.headers["order"] = str(request.arguments.get("order_id", ORDER.get()))

    @contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        attempt = str(ctx.job_id), int(ctx.token), os.getpid()
        order = int(ctx.headers.get("order", 0))
        EVENTS.append(Started(*attempt, ctx.task.rpartition(".")[2], order, at=time.time()))
        try:
            yield
        except BaseException as error:
            EVENTS.append(Ended(*attempt, type(error).__name__, at=time.time()))
            raise
        EVENTS.append(Ended(*attempt, "returned", at=time.time()))


app.add_middleware(Recorder())
app.limits("mail", lane_concurrency=2, lane_rate="60/m")


@task(queue="mail")
def notify(ctx: Context, order: int) -> None:
    if workload.is_retried(order) and ctx.attempt == 1:
        raise PlannedError
    time.sleep(0.5)


@task
def price(order: int, item: int) -> int:
    time.sleep(2)
    return order + item


@task(queue="mail")
def invoice(prices: list[int], order: int) -> int:
    if prices != [order + item for item in range(workload.ITEMS)]:
        raise Fail(f"order {order} got the prices {prices}")
    return sum(prices)


@task
def fulfil(ctx: Context, order: int) -> None:
    ctx.options(undo=_refund).step("charge", _perform, order, "charge")
    EVENTS.append(StepReturned(order, "charge", at=time.time()))
    ctx.sleep("review", 10)
    if workload.is_declined(order):
        raise Fail("the order is meant to be declined")
    for step in ("pack", "ship"):
        ctx.step(step, _perform, order, step)
        EVENTS.append(StepReturned(order, step, at=time.time()))


@task
def export(order: int) -> None:
    """Outlast both a lease and the shutdown timeout."""
    for _ in range(40):
        time.sleep(1)


@app.every(workload.TICK_S, name="tick", offset=0, misfire=MisfirePolicy.all())
@task
def tick(ctx: Context) -> None:
    tick_ms = getattr(app.jobs(ctx.queue).get_job(ctx.job_id), "tick_ms", None)
    EVENTS.append(Ticked(str(ctx.job_id), tick_ms and tick_ms // 1000, at=time.time()))


def _perform(order: int, step: str) -> int:
    EVENTS.append(Stepped(order, step, os.getpid(), at=time.time()))
    time.sleep(3)
    return order


def _refund(order: int) -> None:
    _perform(order, "refund")
