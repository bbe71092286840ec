"""An application whose jobs each work for one customer, and tell Sentry so. `SENTRY_SETUP` says where Sentry starts.

It also runs with version 1 of the SDK. To try that, put such a version on `PYTHONPATH`.
"""

import asyncio
import importlib
import json
import logging
import os
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

from echomq import BatchItem, Context, Depends, EchoMQ, Middleware, Secret
from echomq.tasks import DiscardedJob
from tests.faults.runtime.pinning import pin_default_jobs

SETUP = os.environ.get("SENTRY_SETUP")
log = logging.getLogger("shop")


def sdk(submodule: str = "") -> Any:
    """Import the SDK as late as possible, as a lifespan may."""
    return importlib.import_module(f"sentry_sdk{submodule}")


def write(event: Any) -> None:
    with Path(os.environ["SENTRY_EVENTS"]).open("ab", buffering=0) as file:
        file.write(json.dumps(event).encode() + b"\n")


def start_sentry() -> None:
    unsent: list[Any] = []

    class FileTransport(sdk().Transport):  # type: ignore[misc]
        def capture_envelope(self, envelope: Any) -> None:
            if (event := envelope.get_event()) is not None:
                self.capture_event(event)

        def flush(self, *_args: object, **_kwargs: object) -> None:
            while unsent:
                write(unsent.pop(0))

        def capture_event(self, event: Any) -> None:
            (unsent.append if os.environ.get("SENTRY_NEEDS_FLUSH") else write)(event)

    # Before version 3, log records of this level become events by default.
    integrations = [sdk(".integrations.logging").LoggingIntegration(event_level=logging.ERROR)]
    if SETUP == "async lifespan":
        # This integration gives each asyncio task a copy of the scope.
        integrations.append(sdk(".integrations.asyncio").AsyncioIntegration())
    sdk().init(
        "https://key@sentry.invalid/1",
        transport=FileTransport,
        integrations=integrations,
        auto_enabling_integrations=False,
        attach_stacktrace=True,
    )
    sdk().set_tag("region", "north")


def work_for(customer: str, place: str = "task") -> None:
    sdk().set_user({"id": customer})
    sdk().set_tag(f"{place}.{customer}", "yes")
    sdk().set_context(customer, {"place": place})
    log.warning("Working for %s", customer)


class Hooks(Middleware):
    def on_process_start(self) -> None:
        if SETUP == "process hook":
            start_sentry()

    def on_success(self, ctx: Context, result: Any) -> None:
        work_for(ctx.headers["customer"], "on_success")

    async def on_failure(self, ctx: Context, error: BaseException) -> None:
        sdk().set_tag(f"on_failure.{ctx.headers['customer']}", "yes")

    def on_discard(self, job: DiscardedJob) -> None:
        work_for("customer-discarded", "on_discard")
        log.warning("Discard hook ran")


if SETUP == "before app":
    start_sentry()

app = EchoMQ(queue="tracked")
app.add_middleware(Hooks())

if SETUP == "after app":
    start_sentry()


@app.lifespan
def sync_lifespan() -> Iterator[None]:
    if SETUP == "sync lifespan":
        start_sentry()
    yield


@app.lifespan
async def async_lifespan() -> AsyncIterator[None]:
    if SETUP == "async lifespan":
        start_sentry()
    yield


def open_account(ctx: Context) -> str:
    work_for(ctx.headers["customer"], "dependency")
    return ctx.headers["customer"]


Customer = Annotated[str, Depends(open_account)]


@app.task(name="succeed")
def succeed(customer: Customer) -> None:
    work_for(customer)


def charge(customer: str) -> None:
    work_for(customer, "step")
    raise ValueError(customer)


def thread(ctx: Context, customer: Customer) -> None:
    ctx.sleep("pause", 0.01)
    work_for(customer, f"attempt{ctx.attempt}")
    ctx.step("charge", charge, customer)


app.task(name="thread", max_attempts=2, backoff=0, executor="thread")(thread)
app.task(name="default", max_attempts=2, backoff=0)(thread)

both_running = asyncio.Barrier(2)


@app.task(name="coroutine", max_attempts=1)
async def coroutine(customer: Customer) -> None:
    work_for(customer)
    await both_running.wait()
    raise ValueError(customer)


@app.task(name="process", max_attempts=1, executor="process")
def process(customer: Customer) -> None:
    work_for(customer)
    sdk().capture_message(f"Message for {customer}")
    raise ValueError(customer)


@app.batch_task(name="batch", max_size=2, max_wait=600, max_attempts=1)
def batch(items: list[BatchItem[str, None]]) -> None:
    for item in items:
        work_for(item.value)
    raise ValueError("one error for the whole batch")


@app.batch_task(name="single", max_size=1, max_attempts=1)
def single(items: list[BatchItem[str, None]]) -> None:
    work_for(items[0].value)
    raise ValueError(items[0].value)


@app.task(name="logs_error", max_attempts=1)
def logs_error(customer: Customer) -> None:
    log_and_raise(customer)


def log_and_raise(customer: str) -> None:
    try:
        int(customer)
    except ValueError:
        log.exception("Cannot charge")
        raise


@app.batch_task(name="batch_logs_error", max_size=3, max_wait=600, max_attempts=1)
def batch_logs_error(items: list[BatchItem[str, None]]) -> None:
    log_and_raise(items[0].value)


@app.task(name="crash", max_attempts=1)
def crash() -> None:
    os._exit(1)


@app.task(name="renamed", max_attempts=1)
def renamed() -> None:
    sdk().get_isolation_scope().set_transaction_name("checkout")
    raise ValueError


async def load_model() -> None:
    await all_waiting.wait()
    raise OSError("the model is missing")


all_waiting = asyncio.Barrier(4)
loads: list[asyncio.Task[None]] = []


@app.task(name="shares_load", max_attempts=1)
async def shares_load(customer: Customer) -> None:
    if not loads:
        loads.append(asyncio.create_task(load_model()))
    await asyncio.gather(all_waiting.wait(), asyncio.shield(loads[0]))


@dataclass
class Card:
    pin: str

    def __str__(self) -> str:
        return "a card"  # Sentry sends the `repr`.


def leak(pin: str) -> None:
    card = Card(pin)
    log.warning("Trying %s", pin)
    sdk().set_user({"id": pin})
    sdk().set_tag("pin", pin)
    sdk().set_extra("card", card)
    sdk().set_context("card", {"pin": pin})
    sdk().capture_message(f"Trying {pin}")
    raise ValueError(f"wrong pin {pin}")


@app.task(name="secret", max_attempts=1)
def secret(pin: Secret[str]) -> None:
    leak(pin)


@app.task(name="secret_process", max_attempts=1, executor="process")
def secret_process(pin: Secret[str]) -> None:
    leak(pin)


pin_default_jobs(app)
