"""The spans of `OpenTelemetryMiddleware`, with the real SDK and the in-memory server."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any
from unittest import mock

import pytest
from opentelemetry import baggage, context
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.sdk.trace import Span, Tracer, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import NoOpTracerProvider, SpanKind, StatusCode

from echomq import Context, EchoMQ, EnqueueRequest, Fail, Middleware, Retry, Secret, Snooze
from echomq.errors import ConnectionFailedError, InvalidOptionError, JobFailedError
from echomq.observability.opentelemetry import OpenTelemetryMiddleware, _guard
from echomq.testing import memory_app


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise RuntimeError


class Traced:
    """An application with its own tracer provider."""

    def __init__(self, url: str | None = None, **options: Any) -> None:
        self.exporter = InMemorySpanExporter()
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.span = provider.get_tracer("test").start_as_current_span
        self.app = app = EchoMQ(url, queue="mail")
        app.add_middleware(OpenTelemetryMiddleware(**{"tracer_provider": provider, **options}))

        @app.task(name="send", max_attempts=2, backoff=1)
        async def send(ctx: Context, behavior: str = "") -> dict[str, Any]:
            errors = {"raise": KeyError("k"), "retry": Retry(), "fail": Fail("no"), "unprintable": UnprintableError()}
            if behavior in errors:
                raise errors[behavior]
            if behavior == "snooze":
                raise Snooze(3600)
            if behavior == "cancel":
                await app.ajobs("mail").cancel(ctx.job_id)
            if behavior:
                await asyncio.Event().wait()
            return {"baggage": dict(baggage.get_all()), "headers": dict(ctx.headers)}

        self.send = send

    def spans(self, operation: str) -> list[Any]:
        return [span for span in self.exporter.get_finished_spans() if span.name.startswith(operation)]

    def drain(self) -> None:
        """Run the jobs and their retries."""
        for _ in range(2):
            self.memory.drain(raise_errors=False)
            self.memory.clock.advance(60)

    def start(self, stack: ExitStack) -> "Traced":
        self.memory = stack.enter_context(memory_app(self.app))
        return self


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as entered:
        yield entered


@pytest.fixture
def traced(stack: ExitStack) -> Traced:
    return Traced().start(stack)


def set_baggage(stack: ExitStack) -> None:
    stack.callback(context.detach, context.attach(baggage.set_baggage("tenant", "acme")))


def test_spans_follow_the_messaging_conventions(traced: Traced) -> None:
    with traced.span("request") as request:
        job = traced.send.options(lane="acme").enqueue()
    traced.drain()
    (send,), (process,) = traced.spans("send"), traced.spans("process")
    common = {
        "messaging.system": "echomq",
        "messaging.destination.name": "mail",
        "messaging.message.id": str(job.job_id),
        "echomq.task": "send",
        "echomq.lane": "acme",
    }
    assert (send.name, send.kind, send.parent) == ("send mail", SpanKind.PRODUCER, request.get_span_context())
    assert send.attributes == {**common, "messaging.operation.name": "send", "messaging.operation.type": "send"}
    assert (process.name, process.kind) == ("process mail", SpanKind.CONSUMER)
    assert process.attributes == {
        **common,
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "echomq.attempt": 1,
    }
    assert [process.parent.span_id] == [link.context.span_id for link in process.links] == [send.context.span_id]


@pytest.mark.parametrize(
    ("behavior", "error_types"),
    [
        ("raise", ["KeyError", "KeyError"]),
        ("unprintable", [f"{__name__}.UnprintableError"] * 2),
        ("retry", [None, "echomq.engine.tasks.retry.Retry"]),
        ("fail", ["echomq.engine.tasks.retry.Fail"]),
        ("snooze", [None]),
        ("cancel", [None]),
        ("hang", ["echomq.errors.JobTimeoutError"] * 2),
    ],
)
def test_each_attempt_has_one_span_and_only_failures_are_errors(
    traced: Traced, behavior: str, error_types: list[str | None]
) -> None:
    traced.send.options(timeout=0.01 if behavior == "hang" else 600).enqueue(behavior)
    traced.drain()
    (send,), attempts = traced.spans("send"), traced.spans("process")
    assert [span.attributes.get("error.type") for span in attempts] == error_types
    assert [span.status.status_code is StatusCode.ERROR for span in attempts] == list(map(bool, error_types))
    assert {span.parent.span_id for span in attempts} == {send.context.span_id}


def test_undoing_a_cancelled_job_is_not_an_error(traced: Traced) -> None:
    @traced.app.task(name="book")
    def book(ctx: Context) -> None:
        ctx.options(undo=lambda _: None).step("reserve", int)
        ctx.sleep("wait", 3600)

    job = book.enqueue()
    traced.drain()
    job.cancel()
    traced.drain()
    assert [span.attributes.get("echomq.outcome") for span in traced.spans("process")] == ["snoozed", "cancelled"]


def test_job_that_never_reaches_its_task_has_an_error_span(traced: Traced) -> None:
    traced.app.task_by_name("send").enqueue(["not", "a", "string"])
    traced.drain()
    (send,), (process,) = traced.spans("send"), traced.spans("process")
    assert process.attributes["error.type"] == "echomq.errors.DecodeError"
    assert process.parent.span_id == send.context.span_id


@pytest.mark.parametrize(("other_queue", "name"), [("mail", "send mail"), ("sms", "send")])
def test_batch_has_one_producer_span(traced: Traced, other_queue: str, name: str) -> None:
    task = traced.send
    task.enqueue_many([task.message(), task.options(queue=other_queue).message()])
    task.enqueue_many([])
    traced.drain()
    (send,) = traced.spans("send")
    assert (send.name, send.attributes["messaging.batch.message_count"]) == (name, 2)
    assert "messaging.message.id" not in send.attributes
    assert [span.parent.span_id for span in traced.spans("process")] == [send.context.span_id] * 2


def test_deferred_job_is_traced_when_it_is_sent_under_the_span_that_enqueued_it(traced: Traced) -> None:
    sends: list[Callable[[], None]] = []

    class OnCommit(Middleware):
        def on_enqueue(self, request: EnqueueRequest) -> None:
            request.defer(sends.append)

    traced.app.add_middleware(OnCommit())
    with traced.span("request"):
        with traced.span("place order") as caller:
            job = traced.send.enqueue()
            traced.send.enqueue()  # Rolled back.
        assert traced.spans("send") == []
        sends[0]()
    traced.drain()
    (send,), (process,) = traced.spans("send"), traced.spans("process")
    assert (send.parent, send.attributes["messaging.message.id"]) == (caller.get_span_context(), str(job.job_id))
    assert process.parent.span_id == send.context.span_id


def test_each_tick_of_a_schedule_starts_a_trace(traced: Traced) -> None:
    traced.app.schedule("beat", traced.send.message(), every=60)
    with traced.span("worker"):
        traced.memory.run_for(120)
    sends, attempts = traced.spans("send"), traced.spans("process")
    assert [send.parent for send in sends] == [None, None]
    assert [attempt.parent.span_id for attempt in attempts] == [send.context.span_id for send in sends]


async def test_failed_enqueue_is_an_error_of_the_producer_span() -> None:
    traced = Traced("unix:///nonexistent/server.sock?socket_timeout=0.05")
    async with traced.app:
        with pytest.raises(ConnectionFailedError) as caught:
            await traced.send.aenqueue()
    (send,) = traced.spans("send")
    assert send.status.status_code is StatusCode.ERROR
    assert send.attributes["error.type"] == f"{caught.type.__module__}.{caught.type.__name__}"


def test_link_option_starts_a_new_trace_and_keeps_baggage(stack: ExitStack) -> None:
    traced = Traced(propagation="link", span_names="task").start(stack)
    with ExitStack() as request:
        set_baggage(request)
        job = traced.send.enqueue()
    with traced.span("test"):
        traced.drain()
    (send,), (process,) = traced.spans("send"), traced.spans("process")
    assert (send.name, process.name, process.parent) == ("send send", "process send", None)
    assert [link.context.span_id for link in process.links] == [send.context.span_id]
    assert job.result()["baggage"] == {"tenant": "acme"}


def test_untraced_job_does_not_inherit_the_context_of_its_worker(traced: Traced, stack: ExitStack) -> None:
    job_id = traced.app.jobs("mail").enqueue(traced.send.message().payload()).job_id
    set_baggage(stack)
    with traced.span("worker"):
        traced.drain()
    assert [span.parent for span in traced.spans("process")] == [None]
    assert traced.send.handle(job_id).result()["baggage"] == {}


def test_baggage_of_other_middleware_is_kept(traced: Traced, stack: ExitStack) -> None:
    set_baggage(stack)
    job = traced.send.options(headers={"baggage": "sentry-release=1"}).enqueue()
    traced.drain()
    assert job.result()["baggage"] == {"tenant": "acme", "sentry-release": "1"}


def test_trace_context_set_by_the_caller_is_kept(traced: Traced) -> None:
    traced.send.options(headers={"traceparent": f"00-{7:032x}-{9:016x}-01"}).enqueue()
    traced.drain()
    (send,), (process,) = traced.spans("send"), traced.spans("process")
    assert (process.parent.trace_id, process.parent.span_id) == (7, 9)
    assert (send.kind, [link.context.span_id for link in send.links]) == (SpanKind.CLIENT, [9])


def test_jobs_get_no_headers_without_an_sdk(stack: ExitStack) -> None:
    traced = Traced(tracer_provider=NoOpTracerProvider()).start(stack)
    job = traced.send.enqueue()
    traced.drain()
    assert job.result()["headers"] == {}


@pytest.mark.parametrize("option", ["propagation", "span_names"])
def test_invalid_option_is_rejected(option: str) -> None:
    with pytest.raises(InvalidOptionError):
        Traced(**{option: "other"})


def test_span_hides_a_declared_secret(traced: Traced) -> None:
    @traced.app.task(name="unlock", max_attempts=1)
    def unlock(code: Secret[str]) -> None:
        raise ValueError(code)

    unlock.enqueue("TopSecret")
    traced.drain()
    (span,) = traced.spans("process")
    assert (span.status.description, "TopSecret" in span.to_json()) == ("[redacted]", False)


@pytest.mark.parametrize(
    ("owner", "method"),
    [
        (Tracer, "start_span"),
        (Span, "end"),
        (Span, "set_attribute"),
        (Span, "record_exception"),
        (CompositePropagator, "inject"),
        (CompositePropagator, "extract"),
    ],
)
def test_broken_sdk_changes_no_outcome_and_is_logged_once(
    traced: Traced, caplog: pytest.LogCaptureFixture, owner: type, method: str
) -> None:
    runs: list[str] = []

    @traced.app.task(name="book", backoff=1)
    def book(ctx: Context, name: str) -> int:
        runs.append(name)
        if name == "refused":
            raise Fail("sold out")
        if name == "sleeper":
            ctx.sleep("wait", 1)
        return ctx.step("reserve", lambda: ctx.retries)

    _guard._throttles.clear()
    with mock.patch.object(owner, method, side_effect=OSError("broken")):
        refused = book.enqueue("refused")
        jobs = book.enqueue_many([book.message("plain"), book.message("sleeper")])
        traced.app.task_by_name("book").enqueue(["not", "a", "string"])
        traced.app.schedule("beat", book.message("tick"), every=60)
        traced.memory.run_for(60, raise_errors=False)
    assert sorted(runs) == ["plain", "refused", "sleeper", "sleeper", "tick"]
    assert [job.result() for job in jobs] == [0, 0]
    with pytest.raises(JobFailedError, match="sold out"):
        refused.result()
    assert sum(bool(record.exc_info and record.exc_info[0] is OSError) for record in caplog.records) == 1


def test_invalid_header_of_a_propagator_is_left_out(traced: Traced) -> None:
    with mock.patch.object(CompositePropagator, "inject", side_effect=lambda headers: headers.update(sampled=1)):
        job = traced.send.enqueue()
    traced.drain()
    assert job.result()["headers"] == {}


def test_log_of_a_broken_sdk_hides_a_declared_secret(traced: Traced, caplog: pytest.LogCaptureFixture) -> None:
    @traced.app.task(name="unlock", max_attempts=1)
    def unlock(code: Secret[str]) -> None:
        raise ValueError(code)

    unlock.enqueue("TopSecret")
    _guard._throttles.clear()
    with mock.patch.object(Span, "end", side_effect=OSError("broken")):
        traced.drain()
    assert ("OSError: broken" in caplog.text, "TopSecret" in caplog.text) == (True, False)
