"""The application's text is never read as something that echomq has written."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from echomq import Context, EchoMQ, Fail, JobState, Retry
from echomq.engine.tasks.retry import LaneDeadlock, RetryPolicy, decide_retry
from echomq.engine.worker.tracebacks import format_error
from echomq.errors import JobFailedError
from echomq.features.limits.options import BY_NAME_ERROR
from echomq.testing import memory_app
from echomq.workflows import NodeFailure

LOOKALIKES = (
    "expired: the card",
    " expired : the card",
    "expired",
    "compensated: the customer",
    "undo incomplete: sorry",
    "unfinished move: sorry",
    BY_NAME_ERROR,
    "os.system: down",
    "KeyError: 1",
)
CIPHERTEXT = 'bad input: {"$echomq":"encrypted","value":"0123abcd:AAAA"}'


@pytest.mark.parametrize("to_error", [Fail, lambda text: Retry(reason=text)], ids=["Fail", "Retry"])
def test_reason_is_not_read_as_a_cause_or_a_class(to_error: Callable[[str], BaseException]) -> None:
    app = EchoMQ()

    @app.task(max_attempts=1)
    def charge(text: str) -> None:
        raise to_error(text)

    with memory_app(app) as test:
        jobs = {text: charge.enqueue(text) for text in LOOKALIKES}
        test.drain(raise_errors=False)
        for text, job in jobs.items():
            details = app.inspector().job(job.job_id)
            assert details is not None
            assert text in (details.record.error or "")
            assert details.record.error_type is None
            assert (details.reasons[0].code, details.reasons[0].hint) == (
                "dead",
                f"run it again with `echomq job retry {job.job_id}`",
            )
        assert app.bulk().retry("state:dead").changed == len(jobs)


def test_retry_keeps_the_deadline_of_a_job_whose_reason_looks_like_an_expiry() -> None:
    app, calls = EchoMQ(), list[int]()

    @app.task(expires_in=60)
    def charge() -> None:
        calls.append(1)
        raise Fail("expired: the card")

    with memory_app(app) as test:
        job = charge.enqueue()
        test.drain(raise_errors=False)
        test.clock.advance(61)
        assert app.bulk().retry([job.job_id]).changed == 1
        test.drain(raise_errors=False)
    assert calls == [1]


def test_reason_is_not_read_as_a_cause_after_the_undos() -> None:
    app = EchoMQ()

    @app.task
    def book(ctx: Context) -> None:
        ctx.options(undo=lambda _: None).step("seat", lambda: 1)
        raise Fail("compensated: the customer")

    with memory_app(app) as test:
        job = book.enqueue()
        test.drain(raise_errors=False)
        assert (job.status().error or "").startswith("compensated: failed: compensated: the customer")


def test_name_of_a_class_is_not_read_as_a_cause() -> None:
    error = type("expired", (Exception,), {"__module__": "__main__"})("the card")
    assert format_error(error) == "failed: expired: the card"


def test_error_of_an_awaited_job_is_not_read_as_a_deadlock() -> None:
    for error in (ValueError(LaneDeadlock().reason), Fail("deadlock: in the database")):
        failure = JobFailedError("JOB0NgWefAEJfs", "child", format_error(error), 1)
        assert isinstance(decide_retry(RetryPolicy(), failure, 1), Retry)


def test_text_is_not_read_as_a_ciphertext() -> None:
    app, errors = EchoMQ(), list[str]()

    @app.task
    def parse() -> None:
        raise Fail(CIPHERTEXT)

    @app.task
    def report(failure: NodeFailure) -> None:
        errors.append(failure.error)

    with memory_app(app) as test:
        parse.node().on_error(report.node()).enqueue()
        test.drain(raise_errors=False)
    assert ["0123abcd:AAAA" in error for error in errors] == [True]


@dataclass
class Quantity:
    count: int

    def __post_init__(self) -> None:
        raise ValueError("Invalid value for count")


def test_validation_error_is_not_read_as_a_type_of_another_release() -> None:
    app = EchoMQ()

    @app.task(name="order")
    def order(quantity: Quantity) -> None: ...

    with memory_app(app) as test:
        job = order.handle(app.jobs("default").enqueue(b'{"task":"order","args":{"quantity":{"count":1}}}').job_id)
        test.drain(raise_errors=False)
        assert job.status().state is JobState.DEAD
