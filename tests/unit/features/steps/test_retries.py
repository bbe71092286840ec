"""A step has attempts of its own, and its last failure is final."""

import asyncio
import json
import re
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Any
from urllib.error import HTTPError

import pytest

from echomq import Backoff, Context, Fail, JobHandle, JobState, Middleware, Retry
from echomq.errors import StepFailedError
from echomq.features.steps.exceptions import FailedCalls
from echomq.protocol import Compensated
from echomq.serialization.durable import codec_for
from echomq.serialization.tags import TypeRegistry
from echomq.testing import MemoryApp
from tests.support.durable import DAY, Service, Start, enqueue
from tests.unit.engine.worker.execution.hostile_tasks import NamelessError


class DeclinedError(ValueError):
    def __init__(self, *, amount: Decimal) -> None:
        super().__init__(f"declined {amount}")
        self.amount, self.response = amount, object()


async def order(service: Service, ctx: Context) -> None:
    await service.step(ctx, "charge")
    try:
        await service.step(ctx, "ship")
    except Exception:
        await service.step(ctx, "refund")
        raise


def retry(jobs: MemoryApp, job: JobHandle[Any]) -> None:
    jobs.app.jobs("default").reprocess(job.job_id)
    jobs.drain(raise_errors=False)


@pytest.mark.parametrize(
    ("failures", "last", "state"),
    [
        ({"charge": 2, "ship": 2}, "ship", JobState.COMPLETED),
        ({"ship": 3}, "refund", JobState.DEAD),
        ({"ship": 3, "refund": 2}, "refund", JobState.DEAD),
    ],
)
def test_order_is_either_shipped_or_refunded(
    jobs: MemoryApp, start: Start, failures: dict[str, int], last: str, state: JobState
) -> None:
    service = Service(**failures)
    job = start(partial(order, service), max_attempts=3)
    jobs.drain(raise_errors=False)
    assert (service.done, job.status().state) == (["charge", last], state)


def test_compensated_job_only_continues_on_request(jobs: MemoryApp, start: Start) -> None:
    service = Service(ship=1)
    job = start(partial(order, service))
    jobs.drain(raise_errors=False)
    assert jobs.app.jobs("default").reprocess(job.job_id) == Compensated(job.job_id)
    for selection in ("state:dead", "state:dead error:ConnectionError", job.job_id):
        assert jobs.app.bulk().retry(selection).skipped == {"compensated": 1}
    jobs.app.bulk().retry("state:dead", force=True)
    jobs.drain()
    assert service.done == ["charge", "refund", "ship"]


def test_retry_after_a_failed_compensation_completes_that(jobs: MemoryApp, start: Start) -> None:
    service = Service(ship=2, refund=3)
    job = start(partial(order, service), max_attempts=2)
    jobs.drain(raise_errors=False)
    assert service.done == ["charge"]
    retry(jobs, job)
    assert (service.done, job.status().state) == (["charge", "refund"], JobState.DEAD)


def test_first_run_and_replay_get_the_same_exception(jobs: MemoryApp, start: Start) -> None:
    seen = []

    def charge() -> None:
        raise DeclinedError(amount=Decimal(2)) from OSError()

    async def program(ctx: Context) -> None:
        try:
            await ctx.astep("charge", charge)
        except DeclinedError as error:
            seen.append((str(error), error.amount, hasattr(error, "response"), error.__notes__, error.__cause__))
            await ctx.asleep("grace period", DAY)

    start(program)
    jobs.run_for(DAY)
    first, replayed = seen
    assert first == replayed


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_error_of_the_job_shows_where_the_step_has_raised(jobs: MemoryApp, start: Start, is_wrapped: bool) -> None:
    async def program(ctx: Context) -> None:
        try:
            await Service(a=1).step(ctx, "a")
        except ConnectionError as error:
            if is_wrapped:
                raise ValueError from error
            raise

    job = start(program)
    [attempt] = jobs.drain(raise_errors=False)
    for text in (job.status().error or "", "".join(traceback.format_exception(attempt.error))):
        assert "raise ConnectionError(name)" in text


@pytest.mark.slow
def test_step_is_not_blamed_for_the_time_that_earlier_steps_took(jobs: MemoryApp) -> None:
    async def program(ctx: Context) -> None:
        await ctx.astep("charge", int)
        await ctx.options(max_attempts=1).astep("ship", asyncio.sleep, DAY if ctx.attempt == 1 else 0)

    job = enqueue(jobs, program, timeout=1, max_attempts=2)
    jobs.drain()
    assert job.status().state is JobState.COMPLETED


def test_each_step_starts_with_the_first_backoff(jobs: MemoryApp, start: Start) -> None:
    service = Service(**{str(number): 1 for number in range(0, 100, 5)})

    async def program(ctx: Context) -> None:
        for number in range(100):
            await service.step(ctx, str(number))

    job = start(program, max_attempts=2, backoff=Backoff(jitter=0))
    attempts = jobs.run_for(20, raise_errors=False)
    assert [attempt.retry_in_ms for attempt in attempts] == [1000] * 20 + [None]
    assert job.status().state is JobState.COMPLETED


@pytest.mark.parametrize(
    ("advance", "attempts"),
    [
        (lambda ctx: ctx.step(str(ctx.attempt), int), 5),
        (lambda ctx: ctx.checkpoint(ctx.attempt), 5),
        (lambda ctx: ctx.step("same", int), 2),
        (lambda ctx: ctx.checkpoint("same"), 2),
    ],
)
def test_progress_restores_the_attempts_of_the_job(
    jobs: MemoryApp, advance: Callable[[Context], object], attempts: int
) -> None:
    service = Service(outside=4)
    enqueue(jobs, lambda ctx: [advance(ctx), service.call("outside")], max_attempts=2, backoff=Backoff(jitter=0))
    assert len(jobs.run_for(4, raise_errors=False)) == attempts


def test_options_of_a_step_replace_those_of_the_task(jobs: MemoryApp, start: Start) -> None:
    service, seen, reported = Service(a=2), [], []

    class Hooks(Middleware):
        def on_retry(self, _ctx: Context, error: BaseException) -> None:
            reported.append(type(error))

    async def program(ctx: Context) -> None:
        def call() -> None:
            seen.append((ctx.retries, ctx.is_last_attempt))
            service.call("a")

        await ctx.options(max_attempts=3).options(backoff=60).astep("a", call)

    jobs.app.add_middleware(Hooks())
    job = start(program)
    jobs.run_for(119, raise_errors=False)
    assert (job.status().state, job.status().waiting_step) == (JobState.RETRYING, "a")
    jobs.app.bulk().retry("state:retrying")  # An operator can cut a backoff short.
    jobs.drain()
    assert (seen, reported) == ([(0, False), (1, False), (2, True)], [ConnectionError] * 2)


def test_handled_failure_stays_final_through_sleeps_errors_and_explicit_retries(jobs: MemoryApp, start: Start) -> None:
    service = Service(outside=1, later=2)

    def charge() -> str:
        service.call("charge")
        raise DeclinedError(amount=Decimal(2))

    async def program(ctx: Context) -> object:
        try:
            return await ctx.options(never_retry=DeclinedError).astep("charge", charge)
        except DeclinedError as error:
            await ctx.asleep("grace period", DAY)
            service.call("outside")
            await service.step(ctx, "later")
            return error.amount

    job = start(program, max_attempts=2)
    jobs.run_for(DAY, raise_errors=False)
    assert job.status().state is JobState.DEAD
    retry(jobs, job)
    assert (job.result(0), service.done.count("charge")) == (2, 1)


@pytest.mark.parametrize("ending", ["raise another", "fail"])
def test_explicit_retry_runs_a_step_whose_error_was_replaced(jobs: MemoryApp, start: Start, ending: str) -> None:
    service = Service(a=1)

    async def program(ctx: Context) -> str:
        try:
            return await service.step(ctx, "a")
        except ConnectionError:
            raise Fail("no") if ending == "fail" else OSError from None

    job = start(program)
    jobs.drain(raise_errors=False)
    retry(jobs, job)
    assert job.result(0) == "a"


@pytest.mark.parametrize(("decision", "attempts"), [(Fail, 1), (Retry, 3)])
def test_control_flow_in_a_step_fails_that_step(
    jobs: MemoryApp, start: Start, decision: type[Fail | Retry], attempts: int
) -> None:
    def reserve() -> None:
        raise decision(reason="no stock")

    async def program(ctx: Context) -> object:
        with pytest.raises(StepFailedError) as raised:
            await ctx.astep("a", reserve)
        return [raised.value.reason, ctx.attempt]

    job = start(program, max_attempts=3)
    jobs.drain()
    assert job.result(0) == ["no stock", attempts]


def test_step_that_keeps_timing_out_fails(jobs: MemoryApp) -> None:
    calls: list[int] = []

    async def program(ctx: Context) -> None:
        async def hang() -> None:
            calls.append(ctx.retries)
            await asyncio.Event().wait()

        with pytest.raises(StepFailedError, match="timed out"):
            await ctx.options(max_attempts=2).astep("ship", hang)

    job = enqueue(jobs, program, max_attempts=20, timeout=0.1)
    jobs.drain(raise_errors=False)
    assert (calls, job.status().state) == ([0, 1], JobState.COMPLETED)


def test_nested_steps_keep_their_results_when_the_outer_one_is_retried(jobs: MemoryApp) -> None:
    service = Service(b=1)
    job = enqueue(
        jobs, lambda ctx: ctx.step("outer", lambda: [ctx.step(n, service.call, n) for n in "ab"]), max_attempts=2
    )
    jobs.drain(raise_errors=False)
    assert job.result(0) == service.done == ["a", "b"]


def test_concurrent_failures_are_retried_together_unless_they_were_handled(jobs: MemoryApp) -> None:
    service = Service(first=1, second=1, handled=1)

    async def program(ctx: Context) -> list[str]:
        others_done = asyncio.Event()

        async def first() -> str:
            await others_done.wait()
            return service.call("first")

        async def others() -> str:
            try:
                return await service.step(ctx, "handled")
            except ConnectionError:
                return await service.step(ctx, "notify")
            finally:
                await asyncio.gather(service.step(ctx, "second"), return_exceptions=True)
                others_done.set()

        return list(await asyncio.gather(ctx.astep("first", first), others()))

    job = enqueue(jobs, program)
    jobs.drain(raise_errors=False)
    retry(jobs, job)
    assert (job.result(0), service.done) == (["first", "notify"], ["notify", "second", "first"])


@pytest.mark.parametrize(
    "error",
    [
        FileNotFoundError(2, "missing", "a.txt"),
        KeyError((1, datetime(2030, 1, 1, tzinfo=UTC))),
        ValueError(object()),
        json.JSONDecodeError("bad", "{", 1),
        HTTPError("https://example.com", 402, "Payment Required", None, None),  # type: ignore[arg-type]
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        ExceptionGroup("both (a)", [KeyError("a"), DeclinedError(amount=Decimal(1))]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_exception_keeps_its_class_and_message(error: Exception) -> None:
    codec = codec_for(Any, TypeRegistry())
    copy = FailedCalls.parse(FailedCalls.of(error, codec).encode()).rebuild(codec, note="a")
    assert (type(copy), str(copy)) == (type(error), str(error))
    if isinstance(copy, ExceptionGroup):
        assert [type(member) for member in copy.exceptions] == [KeyError, DeclinedError]


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (b'{"classes":["this.Gone","builtins.KeyError","builtins.LookupError"],"args":["a"]}', KeyError),
        (b'{"classes":["builtins.SystemExit","builtins.dict"],"args":5}', Exception),
        (b"corrupt", Exception),
    ],
)
def test_stored_exception_falls_back_to_a_loaded_base_class(stored: bytes, expected: type) -> None:
    assert (
        type(FailedCalls.parse(b'{"error":%b}' % stored).rebuild(codec_for(Any, TypeRegistry()), note="a")) is expected
    )


def test_class_whose_name_cannot_be_read_is_stored_as_its_base() -> None:
    codec = codec_for(Any, TypeRegistry())
    copy = FailedCalls.of(NamelessError("why"), codec).rebuild(codec, note="a")
    assert (type(copy), str(copy)) == (Exception, "why")


def test_checkpoint_that_keeps_changing_does_not_retry_forever(
    jobs: MemoryApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    def body(ctx: Context) -> None:
        ctx.checkpoint(ctx.attempt)
        raise OSError

    monkeypatch.setattr("echomq.features.steps.replay._MAX_CHECKPOINT_RESETS", 5)
    enqueue(jobs, body, max_attempts=2)
    assert len(jobs.drain(raise_errors=False)) == 6


@pytest.mark.parametrize("branch", [asyncio.gather, asyncio.shield, None], ids=["gather", "shield", "thread"])
def test_clean_up_in_another_branch_ends_the_job(jobs: MemoryApp, branch: Any) -> None:
    service = Service(ship=1)

    async def coroutine(ctx: Context) -> None:
        try:
            await service.step(ctx, "ship")
        except ConnectionError:
            await branch(service.step(ctx, "refund"))
            raise

    def function(ctx: Context) -> None:
        try:
            ctx.step("ship", service.call, "ship")
        except ConnectionError:
            with ThreadPoolExecutor() as pool:
                pool.submit(ctx.step, "refund", service.call, "refund").result()
            raise

    job = enqueue(jobs, coroutine if branch else function)
    jobs.drain(raise_errors=False)
    assert service.done == ["refund"]
    assert str(job.status().error).startswith("compensated:")


def test_step_between_a_failure_and_its_raise_is_a_clean_up(jobs: MemoryApp) -> None:
    service = Service(ship=1)

    async def body(ctx: Context) -> None:
        [outcome] = await asyncio.gather(service.step(ctx, "ship"), return_exceptions=True)
        if isinstance(outcome, Exception):
            await service.step(ctx, "refund")
            raise outcome

    job = enqueue(jobs, body)
    jobs.drain(raise_errors=False)
    assert str(job.status().error).startswith("compensated:")


def test_stored_traceback_begins_in_the_function_of_the_step(jobs: MemoryApp) -> None:
    def decline() -> None:
        raise ValueError("declined")

    def pay(ctx: Context) -> None:
        ctx.step("charge", decline)

    job = enqueue(jobs, pay, max_attempts=1)
    jobs.drain(raise_errors=False)
    assert re.findall(r"line \d+, in (\w+)", job.status().error or "") == ["decline"]
