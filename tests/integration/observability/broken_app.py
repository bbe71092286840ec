"""An application for `opentelemetry-instrument`, whose tracer, log exporter and error tracker all raise exceptions."""

import logging
import os
from typing import Any
from unittest import mock

import sentry_sdk
from opentelemetry.instrumentation.logging.handler import LoggingHandler
from opentelemetry.sdk.trace import Span

from echomq import BatchItem, EchoMQ, Fail
from echomq.contrib.sentry import SentryMiddleware
from echomq.observability.opentelemetry import OpenTelemetryMiddleware
from tests.faults.runtime.pinning import pin_default_jobs


def export_and_fail(_handler: Any, record: logging.LogRecord) -> None:
    os.write(1, f"Exported {record.msg}\n".encode())
    raise OSError("broken log exporter")


sentry_sdk.init("https://key@sentry.invalid/1", default_integrations=False)
for name in ("get_traceparent", "continue_trace", "capture_event", "flush"):
    mock.patch.object(sentry_sdk, name, side_effect=OSError("broken error tracker")).start()
mock.patch.object(Span, "end", side_effect=OSError("broken tracer")).start()
mock.patch.object(LoggingHandler, "emit", export_and_fail).start()

if log_format := os.environ["APP_LOG_FORMAT"]:
    logging.basicConfig(format=log_format)
log = logging.getLogger("shop")
log.info("Imported by %d", os.getpid())

app = EchoMQ()
app.add_middleware(OpenTelemetryMiddleware())
app.add_middleware(SentryMiddleware())


@app.task(name="process", executor="process")
def process() -> None:
    log.info("Ran process")
    thread.enqueue()


@app.task(name="thread", executor="thread")
def thread() -> None:
    log.info("Ran thread")
    coroutine.enqueue()


@app.task(name="coroutine")
async def coroutine() -> None:
    log.info("Ran coroutine")
    await batch.aenqueue(1)


@app.batch_task(name="batch", max_size=2, max_wait=0.01)
def batch(_items: list[BatchItem[int, None]]) -> None:
    log.info("Ran batch")
    refused.enqueue()


@app.task(name="refused", executor="process")
def refused() -> None:
    log.info("Ran refused")
    raise Fail("sold out")


pin_default_jobs(app)
