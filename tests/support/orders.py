"""Durable jobs: one that waits for a signal, with secrets and markup, and one that owes an undo."""

from contextlib import suppress
from datetime import timedelta

from echomq import Context, EchoMQ, Fail, JobHandle, Worker
from tests.support.subprocesses import wait_until
from tests.support.workers import fast_options

__all__ = ["SECRET", "owe_refund", "waiting_order"]

SECRET = "hunter2"


def connect(retries: int) -> str:
    if retries == 0:
        raise ConnectionError(f"https://ada:{SECRET}@example.com refused the connection")
    return SECRET


def waiting_order(app: EchoMQ, note: str = "fragile") -> JobHandle[str]:
    """Run the job until it waits for `approved` or `rejected`. Its result is that signal's name and value."""

    @app.task(name="shop.fulfil", queue="orders", backoff=0)
    def fulfil(ctx: Context) -> str:
        ctx.step(f"reserve {note}", lambda: {"note": note, "api_key": SECRET})
        ctx.step("token", lambda: connect(ctx.retries))
        with suppress(ConnectionError):
            ctx.options(max_attempts=1).step("notify", connect, 0)
        ctx.sleep("settle", 0)
        step = f"review https://ada:{SECRET}@example.com"
        review = ctx.wait_for_signal(step, ["approved", "rejected"], timeout=timedelta(days=2), value_type=str | dict)
        return "timed out" if review is None else f"{review.name} {review.value}"

    job = fulfil.enqueue()
    job.signal("comment", {"password": SECRET, "note": note})
    job.signal("approved", 5)
    with Worker(app, "orders", options=fast_options()):
        wait_until(lambda: bool(job.status().awaited_signals))
    return job


def owe_refund(app: EchoMQ, *, is_async: bool = False, lane: str | None = None, sleep_s: int = 0) -> JobHandle[None]:
    """Enqueue a job that charges, sleeps, fails, and then fails to refund."""

    def refund(_charge: str) -> None:
        raise Fail("the bank is closed")

    def order(ctx: Context) -> None:
        ctx.options(undo=refund).step("charge", lambda: "ch_1")
        if sleep_s:
            ctx.sleep("wait", sleep_s)
        raise Fail("out of stock")

    async def aorder(ctx: Context) -> None:
        await ctx.options(undo=refund).astep("charge", lambda: "ch_1")
        raise Fail("out of stock")

    task = app.task(aorder) if is_async else app.task(order)
    return task.options(lane=lane).enqueue()
