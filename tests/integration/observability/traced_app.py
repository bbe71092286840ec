"""An application whose processes append their spans to the file named by SPANS_FILE."""

import json
import os
import signal
import time
from collections.abc import Sequence
from pathlib import Path

from opentelemetry import baggage, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

from echomq import Context, EchoMQ
from echomq.observability.opentelemetry import OpenTelemetryMiddleware
from tests.faults.runtime.pinning import pin_default_jobs


class FileExporter(SpanExporter):
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        with Path(os.environ["SPANS_FILE"]).open("ab", buffering=0) as file:
            for span in spans:
                file.write(json.dumps({**json.loads(span.to_json()), "pid": os.getpid()}).encode() + b"\n")
        return SpanExportResult.SUCCESS


# With no periodic export and no exit handler, only the middleware's flush can export a span.
provider = TracerProvider(shutdown_on_exit=False)
provider.add_span_processor(BatchSpanProcessor(FileExporter(), schedule_delay_millis=3_600_000))
trace.set_tracer_provider(provider)
tracer = trace.get_tracer(__name__)

app = EchoMQ()
app.add_middleware(OpenTelemetryMiddleware())


def work(name: str) -> None:
    with tracer.start_as_current_span(name, attributes={"tenant": str(baggage.get_baggage("tenant"))}):
        pass


@app.task(name="follow_up")
def follow_up(kind: str) -> None:
    work(f"after {kind}")


@app.task(name="coroutine")
async def coroutine() -> None:
    work("in coroutine")
    await follow_up.aenqueue("coroutine")


@app.task(name="thread", executor="thread")
def thread() -> None:
    work("in thread")
    follow_up.enqueue("thread")


@app.task(name="default")
def default() -> None:
    work("in default")
    follow_up.enqueue("default")


@app.task(name="sleeps", timeout=0.3, max_attempts=1)
def sleeps(seconds: float) -> None:
    time.sleep(seconds)


@app.task(name="step_raises", max_attempts=1)
def step_raises(ctx: Context) -> None:
    ctx.step("parse", int, "x")


@app.task(name="process", executor="process")
def process() -> None:
    work("in process")
    follow_up.enqueue("process")


@app.task(name="raises", executor="process", max_attempts=1)
def raises() -> None:
    raise ValueError("in a process")


@app.task(name="crashes", executor="process", max_attempts=1)
def crashes() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


pin_default_jobs(app)
