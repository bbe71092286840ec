"""`expires_in` holds for every attempt, until the job has finished a step."""

from collections.abc import Callable, Iterator

import pytest

from echomq import Context, DiscardedJob, EchoMQ, Fail, Middleware, RateLimited, Retry, Snooze
from echomq.errors import JobFailedError
from echomq.testing import MemoryApp, memory_app


class Endings(Middleware):
    def __init__(self) -> None:
        self.seen: list[str] = []

    def on_failure(self, ctx: Context, error: BaseException) -> None:
        self.seen.append("failure")

    def on_discard(self, job: DiscardedJob) -> None:
        self.seen.append("discard")


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ()) as test:
        yield test


def run_for(test: MemoryApp, seconds: int) -> None:
    for _ in range(seconds):
        test.drain(raise_errors=False)
        test.clock.advance(1)


def fail() -> None:
    raise OSError("gateway is down")


@pytest.mark.parametrize(
    ("error", "ending"), [(OSError("down"), "failure"), (Snooze(2), "discard"), (RateLimited(2), "discard")]
)
def test_no_attempt_starts_after_the_expiry(test: MemoryApp, error: BaseException, ending: str) -> None:
    test.app.add_middleware(endings := Endings())
    attempts = []

    @test.app.task(expires_in=5, backoff=2, history=False)
    def send_code(ctx: Context) -> str:
        attempts.append(ctx.attempt)
        raise error

    job = send_code.enqueue()
    run_for(test, 9)
    [reason] = job.status().reasons
    assert (attempts, endings.seen, reason.code) == ([1, 2, 3], [ending], "expired")
    with pytest.raises(JobFailedError) as raised:
        job.result()
    for text in (reason.message, str(raised.value)):
        assert ("OSError: down" in text) == (ending == "failure")


def test_retry_of_a_scheduled_job_expires(test: MemoryApp) -> None:
    attempts = []

    @test.app.every(100, expires_in=5)
    @test.app.task(backoff=2)
    def poll(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        fail()

    test.drain()
    test.clock.advance(100)
    run_for(test, 9)
    assert attempts == [1, 2, 3]


def fail_at(ctx: Context, items: range | list[int], failing: int) -> None:
    for item in ctx.iterate("items", items):
        if item == failing:
            fail()


@pytest.mark.parametrize(
    ("begin", "expires"),
    [
        pytest.param(lambda ctx: ctx.step("a", lambda: 1), False, id="finished step"),
        pytest.param(lambda ctx: fail_at(ctx, range(2), 1), False, id="finished item"),
        pytest.param(lambda ctx: fail_at(ctx, [0, 1], 1), False, id="finished item of a list"),
        pytest.param(lambda ctx: fail_at(ctx, range(2), 0), True, id="failed item"),
        pytest.param(lambda ctx: fail_at(ctx, [0, 1], 0), True, id="failed item of a list"),
        pytest.param(lambda ctx: ctx.step("a", fail), True, id="failed step"),
        pytest.param(lambda ctx: ctx.options(undo=lambda _: None).step("a", fail), True, id="failed step with an undo"),
        pytest.param(lambda ctx: ctx.sleep("a", 1), True, id="sleep"),
        pytest.param(lambda ctx: ctx.wait_for_signal("a", "go", timeout=60), True, id="signal"),
        pytest.param(lambda ctx: ctx.checkpoint(1), True, id="checkpoint"),
    ],
)
def test_only_finished_work_ends_the_expiry(test: MemoryApp, begin: Callable[[Context], object], expires: bool) -> None:
    @test.app.task(expires_in=2, backoff=1)
    def work(ctx: Context) -> None:
        begin(ctx)
        raise Retry(1)

    job = work.enqueue()
    job.signal("go")
    run_for(test, 3)
    status = job.status()
    assert (status.state, status.reasons[0].code == "expired") == ("dead" if expires else "retrying", expires)


def test_manual_retry_only_lifts_the_expiry_of_an_expired_job(test: MemoryApp) -> None:
    outcomes = [Fail("rejected"), Retry(1)]

    @test.app.task(expires_in=1)
    def send_code() -> str:
        if outcomes:
            raise outcomes.pop(0)
        return "sent"

    job = send_code.enqueue()
    run_for(test, 2)
    test.app.jobs("default").reprocess(job.job_id)
    run_for(test, 1)
    assert (job.status().reasons[0].code, len(outcomes)) == ("expired", 1)
    test.app.jobs("default").reprocess(job.job_id)
    run_for(test, 2)
    assert job.result() == "sent"


@pytest.mark.parametrize("error", [OSError("down"), Snooze(600)])
def test_expiry_is_reported_without_waiting_for_a_long_delay(test: MemoryApp, error: BaseException) -> None:
    @test.app.task(expires_in=5, backoff=600)
    def send_code() -> None:
        raise error

    job = send_code.enqueue()
    run_for(test, 7)
    assert (job.status().error or "").startswith("expired: missed the deadline for starting again")


def test_job_with_a_finished_step_keeps_its_backoff(test: MemoryApp) -> None:
    @test.app.task(expires_in=5, backoff=600)
    def order(ctx: Context) -> None:
        ctx.step("charge", int)
        fail()

    job = order.enqueue()
    run_for(test, 7)
    assert (job.status().state, job.status().attempts) == ("retrying", 1)


@pytest.mark.parametrize(
    ("wanted", "force", "state"),
    [("error:expired", False, "dead"), ("", True, "dead"), ("error:expired", True, "pending")],
)
def test_filter_retries_expired_jobs_only_by_force(test: MemoryApp, wanted: str, force: bool, state: str) -> None:
    job = test.app.task(expires_in=1, backoff=2)(fail).enqueue()
    run_for(test, 3)
    test.app.bulk().retry(f"state:dead {wanted}", force=force)
    assert job.status().state == state


@pytest.mark.parametrize("lane", [None, "acme"])
def test_expiry_does_not_shorten_the_pause_that_a_provider_has_asked_for(test: MemoryApp, lane: str | None) -> None:
    calls = []

    @test.app.task
    def call_provider(name: str) -> None:
        calls.append(name)
        if name == "expiring":
            raise RateLimited(20)

    call_provider.options(lane=lane, expires_in=2).enqueue("expiring")
    run_for(test, 1)
    call_provider.options(lane=lane).enqueue("other")
    run_for(test, 18)
    assert calls == ["expiring"]
    run_for(test, 3)
    assert calls == ["expiring", "other"]
