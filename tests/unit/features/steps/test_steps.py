"""Durable steps, sleeps, signals and iterations, run by the worker's executor against the in-memory server."""

import asyncio
import contextlib
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from operator import itemgetter
from typing import Any

import pytest

from echomq import BatchItem, Context, EchoMQ, Fail, JobHandle, JobState, Limit, Signal, Snooze
from echomq.engine.tasks.handle import DeferredHandle
from echomq.errors import DisconnectedError, InvalidNameError, InvalidOptionError, InvalidTaskError, WorkflowFailedError
from echomq.features.audit.entries import Actor, acting_as
from echomq.features.history.record import stored_steps
from echomq.features.steps.timeline import describe_journal
from echomq.features.workflows.queue_sync import Workflows
from echomq.protocol import Duplicate, Gone
from echomq.protocol.steps.calls import load_journal
from echomq.protocol.steps.records import SignalSent
from echomq.testing import FakeJob, MemoryApp, memory_app
from tests.support.durable import DAY, each_join, enqueue, read_all


@dataclass
class Payment:
    amount: Decimal
    at: datetime


PAYMENT = Payment(Decimal("1.50"), datetime(2030, 1, 1, tzinfo=UTC))


def pay() -> Payment:
    return PAYMENT


def fail_once(ctx: Context) -> None:
    if ctx.retries == 0:
        raise OSError


def test_later_attempts_get_the_typed_result_and_the_same_key(jobs: MemoryApp) -> None:
    calls, seen = [], []

    def body(ctx: Context) -> None:
        ctx.step("log", lambda: calls.append("log"))
        seen.append((ctx.step("pay", pay), ctx.step("plain", lambda: {1: (PAYMENT.at,)}), ctx.idempotency_key("pay")))
        assert ctx.idempotency_key("pay") not in (ctx.idempotency_key("log"), FakeJob().context.idempotency_key("pay"))
        ctx.step("flaky", fail_once, ctx)

    job = enqueue(jobs, body, max_attempts=2)
    jobs.drain(raise_errors=False)
    assert (job.status().state, calls) == (JobState.COMPLETED, ["log"])
    assert seen == [(PAYMENT, {1: (PAYMENT.at,)}, seen[0][2])] * 2


def test_steps_are_matched_by_name_after_a_deploy(jobs: MemoryApp) -> None:
    names, calls = ["a", "b", "removed"], []

    def run(name: str) -> str:
        calls.append(name)
        return name

    def body(ctx: Context) -> list[str]:
        with ThreadPoolExecutor(3) as pool:
            results = list(pool.map(lambda name: ctx.step(name, run, name), names))
        ctx.sleep("deploy", 1)
        return results

    job = enqueue(jobs, body)
    jobs.drain()
    names = ["new", "b", "a"]
    jobs.run_for(1)
    assert (job.result(0), sorted(calls)) == (names, ["a", "b", "new", "removed"])


def test_step_can_enqueue_jobs_and_workflows(jobs: MemoryApp) -> None:
    calls = []

    @jobs.app.task
    def double(number: int) -> int:
        calls.append(number)
        return number * 2

    def annotated() -> JobHandle[int]:
        return double.options(queue="other").enqueue(4)

    def body(ctx: Context) -> list[object]:
        handles: list[Any] = [
            ctx.step("one", double.enqueue, 1),
            *ctx.step("many", double.enqueue_many, [(2,), (3,)]),
            ctx.step("annotated", annotated),
            ctx.step("lambda", lambda: {"job": double.enqueue(5)})["job"],
            ctx.step("workflow", double.node(6).enqueue),
            ctx.step("deferred", lambda: DeferredHandle.expecting(double.enqueue(7))),
        ]
        ctx.sleep("nap", 1)
        return [handles[0].is_new, *(handle.result(0) for handle in handles)]

    async def coroutine(ctx: Context) -> str:
        return (await ctx.astep("one", double.aenqueue, 8)).queue

    job, async_job = enqueue(jobs, body), jobs.app.task(coroutine).enqueue()
    jobs.run_for(1)
    assert (job.result(0), async_job.result(0)) == ([True, 2, 4, 6, 8, 10, 12, 14], "default")
    assert sorted(calls) == [*range(1, 9)]


def unserializable() -> ThreadPoolExecutor:
    pytest.fail("The annotation is checked before the call.")


MISTAKES: dict[str, Callable[[Context], object]] = {
    "duplicate name": lambda ctx: [ctx.step("a", int), ctx.sleep("a", 0)],
    "unserializable result": lambda ctx: ctx.step("a", lambda: object()),  # noqa: PLW0108 - a class is an annotation
    "unserializable annotation": lambda ctx: ctx.step("a", unserializable),
    "too large": lambda ctx: ctx.step("a", lambda: "x" * 2**20),
    "nested options": lambda ctx: ctx.step("outer", ctx.options(max_attempts=2).step, "a", int),
    "async function": lambda ctx: ctx.step("a", asyncio.sleep, 0),
    "nested wait": lambda ctx: ctx.step("outer", ctx.sleep, "a", 1),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_is_fatal_even_if_the_task_catches_it(jobs: MemoryApp, mistake: str) -> None:
    def body(ctx: Context) -> str:
        with contextlib.suppress(Fail):
            MISTAKES[mistake](ctx)
        return "wrong"

    job = enqueue(jobs, body, max_attempts=5)
    assert len(jobs.drain()) == 1
    assert job.status().state is JobState.DEAD
    assert "'a'" in (job.status().error or "")


def test_calling_the_function_of_a_step_is_not_retried(jobs: MemoryApp) -> None:
    result: Any = "payment-7"
    job = enqueue(jobs, lambda ctx: ctx.step("charge", result), max_attempts=5)
    jobs.drain()
    assert job.status().state is JobState.DEAD
    assert "a name and a function, but got str" in (job.status().error or "")


@pytest.mark.parametrize("changed", [lambda ctx: ctx.step("a", pay), lambda ctx: ctx.sleep("a", 0)])
def test_incompatible_deploy_is_fatal_until_it_is_reverted(
    jobs: MemoryApp, changed: Callable[[Context], object]
) -> None:
    def original(ctx: Context) -> object:
        return [ctx.step("a", lambda: ctx.attempt), ctx.sleep("deploy", 1)]

    version: Callable[[Context], object] = original
    job = enqueue(jobs, lambda ctx: version(ctx), max_attempts=5)  # noqa: PLW0108 - the version changes
    jobs.drain()
    version = changed
    jobs.run_for(1)
    assert job.status().state is JobState.DEAD
    version = original
    jobs.app.jobs("default").reprocess(job.job_id)
    jobs.drain()
    assert job.result(0) == [1, None]


def test_sleep_uses_no_attempt_and_is_not_shortened_by_running_the_job(jobs: MemoryApp) -> None:
    job = enqueue(jobs, lambda ctx: ctx.sleep("nap", timedelta(days=3)))
    jobs.run_for(DAY)
    due_at_ms = job.status().due_at_ms
    jobs.app.jobs("default").promote_now(job.job_id)
    jobs.run_for(2 * DAY - 1)
    status = job.status()
    assert (status.waiting_step, status.due_at_ms, status.reasons[0].code) == ("nap", due_at_ms, "sleeping")
    jobs.run_for(1)
    assert job.status().state is JobState.COMPLETED


def test_job_that_sleeps_after_a_failure_is_not_retrying(jobs: MemoryApp) -> None:
    enqueue(jobs, lambda ctx: [ctx.step("a", fail_once, ctx), ctx.sleep("nap", DAY)], max_attempts=2, backoff=1)
    inspector = jobs.app.inspector()
    jobs.drain(raise_errors=False)
    assert inspector.count("state:retrying") == 1
    jobs.run_for(1)
    assert (inspector.count("state:retrying"), inspector.count("state:sleeping")) == (0, 1)


def test_sleep_whose_time_has_passed_does_not_suspend(jobs: MemoryApp) -> None:
    def body(ctx: Context) -> None:
        ctx.sleep("zero", 0)
        ctx.sleep("past", jobs.clock.now - timedelta(seconds=1))
        if ctx.attempt == 2:
            ctx.step("slow", jobs.clock.advance, DAY)
        ctx.sleep("nap", DAY)

    job = enqueue(jobs, body)
    assert len(jobs.drain()) == 1
    jobs.app.jobs("default").promote_now(job.job_id)
    assert len(jobs.drain()) == 1
    assert job.status().state is JobState.COMPLETED


@pytest.mark.parametrize("caught", [Exception, BaseException])
def test_suspension_cannot_be_swallowed(jobs: MemoryApp, caught: type[BaseException]) -> None:
    attempts = []

    def body(ctx: Context) -> int:
        with contextlib.suppress(caught):
            try:
                ctx.sleep("nap", 1)
            finally:
                ctx.step("clean up", lambda: attempts.append(ctx.attempt))
        return ctx.attempt

    job = enqueue(jobs, body)
    jobs.run_for(1)
    assert (job.result(0), attempts) == (2, [2])


@each_join
def test_concurrent_steps_finish_before_a_suspension(jobs: MemoryApp, join: Any) -> None:
    calls = []

    async def body(ctx: Context) -> None:
        async def slow() -> None:
            calls.append("slow")
            while (await jobs.app.ajobs("default")._router.run_for_job(load_journal, ctx.job_id)).steps == ():  # noqa: ASYNC110
                await asyncio.sleep(0)
            for _ in range(100):  # Long enough for an attempt that did not wait to end.
                await asyncio.sleep(0)
            await ctx.astep("nested", calls.append, "nested")

        await join(ctx.astep("slow", slow), ctx.astep("flaky", fail_once, ctx))

    job = enqueue(jobs, body, max_attempts=2, backoff=60)
    jobs.drain(raise_errors=False)
    assert job.status().waiting_step == "flaky"
    jobs.run_for(60)
    assert (job.status().state, calls) == (JobState.COMPLETED, ["slow", "nested"])


@pytest.mark.parametrize("moment", ["early", "during the attempt", "while waiting"])
def test_signal_is_received_once(jobs: MemoryApp, moment: str) -> None:
    verdicts: list[type] = []
    received: list[object] = []

    def send(now: str) -> None:
        if now == moment:
            verdicts.extend(type(job.signal("rejected", PAYMENT, key="event 1")) for _ in range(2))

    def body(ctx: Context) -> None:
        ctx.step("work", send, "during the attempt")
        first = ctx.wait_for_signal("first", ["approved", "rejected"], timeout=DAY, value_type=Payment)
        verdicts.append(type(job.signal("rejected", PAYMENT, key="event 1")))
        received.append((first, ctx.wait_for_signal("second", ["rejected"], timeout=DAY)))

    job = enqueue(jobs, body)
    send("early")
    jobs.drain()
    send("while waiting")
    jobs.run_for(DAY)
    assert received == [(Signal("rejected", PAYMENT), None)]
    assert verdicts == [SignalSent, Duplicate, Duplicate, Duplicate]
    assert job.signal("rejected") == Gone(job.job_id)


def test_signals_are_received_in_order_and_invalid_ones_are_ignored(jobs: MemoryApp) -> None:
    async def body(ctx: Context) -> list[object]:
        signals = [await ctx.await_for_signal(f"bid {n}", ["bid"], timeout=DAY, value_type=int) for n in range(3)]
        return [signal and signal.value for signal in signals]

    job = enqueue(jobs, body)
    for value in (30, "typo", 10):
        job.signal("bid", value)
    jobs.drain()
    status = job.status()
    assert (status.waiting_step, status.awaited_signals) == ("bid 2", ("bid",))
    assert status.reasons[0].code == "awaiting_signal"
    job.signal("bid", 20)
    jobs.drain()
    assert job.result(0) == [30, 10, 20]


def test_misspelled_and_mistyped_signals_are_reported(jobs: MemoryApp) -> None:
    job = enqueue(jobs, lambda ctx: ctx.wait_for_signal("bid", timeout=DAY, value_type=int) is not None)
    assert job.signal("early") == SignalSent(job.job_id)
    jobs.drain()
    assert job.signal("bdi", 1) == SignalSent(job.job_id, awaited_instead=("bid",))
    assert job.signal("bid", "one") == SignalSent(job.job_id)
    jobs.drain()
    reasons = {reason.code: reason.message for reason in job.status().reasons}
    assert list(reasons) == ["awaiting_signal", "rejected_signals", "undelivered_signals"]
    assert reasons["rejected_signals"].endswith(": bid")
    assert reasons["undelivered_signals"].endswith(": early, bdi")
    [rejected] = [entry for entry in describe_journal(job.status(), None)[0] if entry.error]
    assert (rejected.kind, rejected.name, rejected.value) == ("signal", "bid", "one")
    job.signal("bid", 1)
    jobs.drain()
    assert job.result(0) is True


@pytest.mark.parametrize(("sent_after", "is_received"), [(2, True), (4, False)])
def test_deadline_holds_while_no_worker_runs(jobs: MemoryApp, sent_after: int, is_received: bool) -> None:
    def body(ctx: Context) -> bool:
        deadlines = [ctx.enqueued_at + timedelta(days=days) for days in (1, 3)]
        return any(ctx.wait_for_signal(f"day {at.day}", ["go"], timeout=at) for at in deadlines)

    job = enqueue(jobs, body)
    jobs.drain()
    jobs.clock.advance(timedelta(days=sent_after))
    job.signal("go")
    jobs.clock.advance(timedelta(days=5))
    jobs.drain()
    assert job.result(0) is is_received


def test_signal_after_the_timeout_is_kept_for_a_later_wait(jobs: MemoryApp) -> None:
    job = enqueue(jobs, lambda ctx: [bool(ctx.wait_for_signal(name, ["go"], timeout=1)) for name in "ab"])
    jobs.drain()
    jobs.clock.advance(2)
    job.signal("go")
    jobs.drain()
    assert job.result(0) == [False, True]


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ("abcd", "abcd"),
        ("abxcd", "abxcd"),
        ("cd", "abcd"),
        ("xabcd", "abxcd"),
        ("", "ab"),
        ("dba", "abd"),
        ("aab", "aba"),
    ],
    ids=["same", "insertion ahead", "finished items removed", "insertion behind", "empty", "reordered", "equal keys"],
)
def test_iteration_neither_skips_nor_repeats_items_of_a_changed_sequence(
    jobs: MemoryApp, second: str, expected: str
) -> None:
    seen = []

    def body(ctx: Context) -> None:
        for item in ctx.iterate("letters", list(second if ctx.retries else "abcd")):
            if item == "c" and ctx.attempt == 1:
                raise OSError
            seen.append(item)

    enqueue(jobs, body, max_attempts=2)
    jobs.drain(raise_errors=False)
    assert "".join(seen) == expected


@pytest.mark.parametrize("key", [None, itemgetter("id", "shop")], ids=["id", "function"])
def test_iteration_continues_after_finished_rows_have_changed_or_left(jobs: MemoryApp, key: Any) -> None:
    rows = [{"id": number, "shop": 1, "mails": 0} for number in range(900)]
    seen: list[int] = []

    async def body(ctx: Context) -> None:
        async for row in ctx.aiterate("rows", rows, key=key):
            if len(seen) == 256 * ctx.attempt + ctx.attempt // 2:
                del rows[5]
                raise OSError
            row["mails"] += 1
            seen.append(row["id"])

    enqueue(jobs, body, max_attempts=2)
    assert len(jobs.drain(raise_errors=False)) == 4
    assert seen == [*range(900)]


@pytest.mark.parametrize("items", [range(1, 9, 2), range(9, 1, -2)], ids=str)
def test_range_continues_after_its_last_finished_number(jobs: MemoryApp, items: range) -> None:
    seen: list[int] = []

    def body(ctx: Context) -> None:
        for number in ctx.iterate("numbers", items):
            if len(seen) == ctx.attempt:
                raise Snooze(0)
            seen.append(number)

    enqueue(jobs, body)
    jobs.drain()
    assert seen == [*items]


async def test_equal_signals_are_each_delivered(jobs: MemoryApp) -> None:
    def body(ctx: Context) -> list[bool]:
        return [bool(ctx.wait_for_signal(f"round {n}", ["approved"], timeout=DAY)) for n in range(2)]

    job = await asyncio.to_thread(enqueue, jobs, body)
    for send in (job.asignal("approved", "yes"), asyncio.to_thread(job.signal, "approved", "yes")):
        await jobs.adrain()
        assert await send == SignalSent(job.job_id)
    await jobs.adrain()
    assert await job.aresult(0) == [True, True]


@pytest.mark.parametrize(("max_bytes", "state"), [(2**20, JobState.DEAD), (2**21, JobState.COMPLETED)])
def test_size_of_the_results_is_configurable(max_bytes: int, state: JobState) -> None:
    with memory_app(EchoMQ(max_payload_bytes=max_bytes)) as jobs:
        job = enqueue(jobs, lambda ctx: len([ctx.step(f"page {n}", lambda: "x" * 60_000) for n in range(20)]))
        jobs.drain()
        assert job.status().state is state


def test_ordered_limit_keeps_its_key_across_waits(jobs: MemoryApp) -> None:
    calls: list[str] = []

    @jobs.app.task(limit=Limit(ordered=True, key="account"))
    def adjust(ctx: Context, account: int) -> None:
        ctx.step("read", calls.append, "read")
        ctx.sleep("nap", 60)
        ctx.step("write", calls.append, "write")

    adjust.enqueue_many([(1,), (1,)])
    jobs.run_for(120)
    assert calls == ["read", "write"] * 2


def test_suspended_jobs_are_listed_and_counted_by_what_they_wait_for(jobs: MemoryApp) -> None:
    child = jobs.app.task(pay).options(delay=DAY)
    bodies: dict[str, Callable[[Context], object]] = {
        "retrying": lambda ctx: ctx.options(max_attempts=2, backoff=DAY).step("a", fail_once, ctx),
        "sleeping": lambda ctx: ctx.sleep("a", DAY),
        "awaiting_signal": lambda ctx: ctx.wait_for_signal("a", timeout=DAY),
        "awaiting_children": lambda ctx: ctx.wait_for("a", child.node()),
    }
    ids = {state: enqueue(jobs, body, name=state).job_id for state, body in bodies.items()}
    jobs.drain(raise_errors=False)
    inspector = jobs.app.inspector()
    for state, job_id in ids.items():
        listed = [
            (job.record.job_id, job.record.state) for scan in inspector.scan(f"state:{state}") for job in scan.jobs
        ]
        assert listed == [(job_id, state)]
        details = inspector.job(job_id)
        assert details is not None
        assert (details.status.state, details.due_at is not None) == (state, True)
    info = inspector.queue_info("default")
    assert (info.delayed, info.retrying, info.sleeping, info.awaiting_signal, info.awaiting_children) == (1, 1, 1, 1, 1)
    assert [inspector.count(f"state:{states}") for states in ("delayed", "sleeping,delayed", "scheduled")] == [1, 2, 5]
    assert jobs.app.bulk().cancel(list(ids.values())).changed == len(ids)


@pytest.mark.parametrize("options", [{}, {"history": "metadata"}, {"result_ttl": None}], ids=str)
def test_history_keeps_steps_durations_and_signals(jobs: MemoryApp, options: dict[str, object]) -> None:
    def body(ctx: Context) -> None:
        ctx.step("small", lambda: 7)
        ctx.step("large", lambda: "x" * 5000)
        ctx.wait_for_signal("approved", timeout=DAY, value_type=Payment | None)

    job = enqueue(jobs, body, **options)
    jobs.run_for(60)
    assert describe_journal(job.status(), None)[0][-1].expects == '{"amount": Decimal, "at": datetime} | null'
    with acting_as(Actor("dashboard", "ada", None)):
        job.signal("approved")
    jobs.drain()
    details = jobs.app.inspector().job(job.job_id)
    assert details is not None
    small, large, signal, wait = describe_journal(details.status, None)[0]
    assert (small.value, large.value) == (None if options else 7, None)
    assert (signal.sender, wait.summary, wait.duration) == ("ada (dashboard)", "received approved", 60)


def test_history_keeps_the_latest_steps_that_fit() -> None:
    with memory_app(EchoMQ(retention={"*": {"history_bytes": 64 * 1024}})) as jobs:
        job = enqueue(jobs, lambda ctx: len([ctx.step(str(n), secrets.token_hex, 400) for n in range(50)]))
        jobs.drain()
        details = jobs.app.inspector().job(job.job_id)
    assert details is not None
    assert len(stored_steps(details.record) or b"") <= 8 * 1024
    assert details.status.journal.steps[-1].name == "49"


def test_finished_iteration_is_not_repeated(jobs: MemoryApp) -> None:
    async def body(ctx: Context) -> list[int]:
        seen = [item async for item in ctx.aiterate("numbers", range(ctx.attempt * 3))]
        await ctx.asleep("nap", 1)
        return seen

    job = enqueue(jobs, body)
    jobs.run_for(1)
    assert job.result(0) == []


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda ctx: ctx.step("", int), InvalidNameError),
        (lambda ctx: ctx.step("a\nb", int), InvalidNameError),
        (lambda ctx: ctx.wait_for_signal("two words", timeout=1), InvalidNameError),
        (lambda ctx: ctx.sleep("a", datetime(2030, 1, 1)), InvalidOptionError),  # noqa: DTZ001 - the mistake
        (lambda ctx: read_all(ctx.iterate("a", {1, 2})), InvalidOptionError),
        (lambda ctx: read_all(ctx.iterate("a", [1], total=-1)), InvalidOptionError),
        (lambda ctx: ctx.options(max_attempts=0), InvalidOptionError),
    ],
)
def test_invalid_call_stores_nothing(
    jobs: MemoryApp, call: Callable[[Context], object], error: type[Exception]
) -> None:
    job = enqueue(jobs, call)
    with pytest.raises(error):
        jobs.drain()
    assert job.status().journal.steps == ()


def test_batch_task_cannot_use_steps(jobs: MemoryApp) -> None:
    @jobs.app.batch_task(max_attempts=1)
    def batch(ctx: Context, _items: list[BatchItem[int]]) -> None:
        ctx.step("a", int)

    batch.enqueue(1)
    with pytest.raises(InvalidTaskError):
        jobs.drain()


def test_task_stops_once_its_result_is_rejected(jobs: MemoryApp) -> None:
    calls: list[str] = []

    def body(ctx: Context) -> None:
        with contextlib.suppress(BaseException):
            ctx.step("a", lambda: bool(jobs.app.jobs("default").remove(ctx.job_id)))
        ctx.step("b", calls.append, "b")

    enqueue(jobs, body)
    assert ([attempt.outcome for attempt in jobs.drain(raise_errors=False)], calls) == (["lost"], [])


def test_task_that_has_seen_a_lost_lease_starts_no_step(jobs: MemoryApp) -> None:
    calls: list[str] = []

    def body(ctx: Context) -> None:
        jobs.app.jobs("default").remove(ctx.job_id)
        ctx.progress(0.5, "rejected")
        assert ctx.cancelled
        with pytest.raises(asyncio.CancelledError):
            ctx.step("a", calls.append, "a")
        calls.append("stopped")

    enqueue(jobs, body)
    jobs.drain()
    assert calls == ["stopped"]


def test_retry_does_not_continue_a_workflow_whose_failure_was_compensated(jobs: MemoryApp) -> None:
    calls = []

    @jobs.app.task
    def ship() -> None:
        calls.append("ship")
        raise Fail("no stock")

    def body(ctx: Context) -> None:
        try:
            ctx.wait_for("ship", ship.node())
        except WorkflowFailedError:
            ctx.step("refund", lambda: calls.append("refund"))
            raise

    job = enqueue(jobs, body)
    jobs.drain(raise_errors=False)
    jobs.app.jobs("default").reprocess(job.job_id)
    jobs.drain(raise_errors=False)
    assert (job.status().state, calls) == (JobState.DEAD, ["ship", "refund"])


def test_wait_for_repeats_a_request_without_using_an_attempt(jobs: MemoryApp, monkeypatch: pytest.MonkeyPatch) -> None:
    def disconnect(*_args: object) -> None:
        monkeypatch.undo()
        raise DisconnectedError("down")

    child = jobs.app.task(pay)
    monkeypatch.setattr(Workflows, "get", disconnect)
    job = enqueue(jobs, lambda ctx: ctx.wait_for("child", child.node()).amount)
    jobs.drain()
    assert job.result(0) == PAYMENT.amount


async def test_fake_job_supplies_steps_and_signals() -> None:
    job = FakeJob(steps={"pay": "earlier"}, signals=[Signal("go", 1)])
    ctx = job.context
    assert [await ctx.astep("pay", pytest.fail), await ctx.astep("new", asyncio.sleep, 0, 2)] == ["earlier", 2]
    assert await ctx.await_for_signal("go", timeout=1) == Signal("go", 1)
    assert await ctx.await_for_signal("again", ["go"], timeout=1) is None
    await ctx.asleep("nap", DAY)
    assert [item async for item in ctx.aiterate("items", [1, 2])] == [1, 2]
    assert (job.steps["new"], job.sleeps) == (2, ["nap"])
    with pytest.raises(Fail):
        ctx.step("nap", int)
