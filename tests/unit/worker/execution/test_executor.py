"""Every way in which a task can end, in the loop and in a thread, as an outcome."""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

from echomq.client._async.jobs import AsyncJobs
from echomq.errors import DisconnectedError
from echomq.tasks import Context, Fail, Middleware, Retry
from echomq.worker import outcome as judge
from echomq.worker.execution.thread_pool import ThreadPool
from echomq.worker.outcome import Answered, Buried, Failed, Postponed
from tests.unit.worker.execution import cpu_tasks
from tests.unit.worker.execution.harness import ExecutorHarness, payload_for


async def test_a_value_is_kept_as_long_as_the_task_says(bench: ExecutorHarness) -> None:
    @bench.app.task(result_ttl=3)
    async def add(a: int, b: int) -> int:
        return a + b

    assert await bench.outcome(payload_for(add, 1, 2)) == Answered(b"3", 3_000)


async def test_a_plain_function_runs_in_a_thread(bench: ExecutorHarness) -> None:
    @bench.app.task(result_ttl=3)
    def add(a: int, b: int) -> int:
        return a + b

    assert await bench.outcome(payload_for(add, 1, 2)) == Answered(b"3", 3_000)


async def test_nothing_is_kept_for_a_task_that_returns_nothing(bench: ExecutorHarness) -> None:
    @bench.app.task
    async def send() -> None: ...

    assert await bench.outcome(payload_for(send)) == Answered(None, None)


async def test_what_is_raised_is_a_failure_with_the_tasks_wait_and_cap(bench: ExecutorHarness) -> None:
    @bench.app.task(max_attempts=5, backoff=2)
    async def fail() -> None:
        raise ValueError("boom")

    outcome = await bench.outcome(payload_for(fail))
    assert isinstance(outcome, Failed)
    assert outcome.error.startswith("ValueError: boom")
    assert (outcome.delay_ms, outcome.max_attempts) == (2_000, 5)


async def test_what_must_not_be_retried_is_dead_at_once(bench: ExecutorHarness) -> None:
    @bench.app.task(never_retry=(KeyError,))
    async def fail() -> None:
        raise KeyError("x")

    outcome = await bench.outcome(payload_for(fail))
    assert isinstance(outcome, Buried)
    assert outcome.error.splitlines()[0] == "KeyError: 'x' (not retried: never_retry names KeyError)"


async def test_a_failure_that_decide_gives_up_says_what_it_was_and_why(bench: ExecutorHarness) -> None:
    @bench.app.task(retry_strategy=lambda *_: Fail("the card is gone"))
    async def fail() -> None:
        raise ValueError("no money")

    outcome = await bench.outcome(payload_for(fail))
    assert isinstance(outcome, Buried)
    assert outcome.error.splitlines()[0] == "ValueError: no money (the card is gone)"


def declared(bench: ExecutorHarness, kind: str, run: Callable[[Context], object], *, hooked: bool) -> Any:
    """Declare a task of a kind that does this, inside hooks or without."""

    class Around(Middleware):
        @contextlib.contextmanager
        def around(self, ctx: Context) -> Iterator[None]:
            yield

    async def coroutine(ctx: Context) -> None:
        run(ctx)

    async def generator(ctx: Context) -> AsyncIterator[None]:
        run(ctx)
        yield

    def thread(ctx: Context) -> None:
        run(ctx)

    if hooked:
        bench.app.add_middleware(Around())
    functions: dict[str, Any] = {"coroutine": coroutine, "generator": generator, "thread": thread}
    return bench.app.task(functions[kind])


@pytest.mark.parametrize("hooked", [False, True])
@pytest.mark.parametrize("kind", ["coroutine", "generator", "thread"])
async def test_a_traceback_begins_with_the_tasks_own_lines_and_keeps_all_that_follow(
    bench: ExecutorHarness, kind: str, hooked: bool
) -> None:
    def run(ctx: Context) -> None:
        ctx.progress_sync(7)  # which raises in echomq

    outcome = await bench.outcome(payload_for(declared(bench, kind, run, hooked=hooked)))
    assert isinstance(outcome, Failed)
    frames = [line for line in outcome.error.splitlines() if line.startswith("  File ")]
    assert [frame.rpartition(" ")[2] for frame in frames[:2]] == [kind, "run"]
    assert frames[-1].endswith("in progress_bytes")


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
async def test_a_line_of_the_log_that_is_no_text_is_refused_with_a_sentence(bench: ExecutorHarness, kind: str) -> None:
    def run(ctx: Context) -> None:
        ctx.log_sync({"total": 1})  # type: ignore[arg-type]  # the mistake under test

    outcome = await bench.outcome(payload_for(declared(bench, kind, run, hooked=False)))
    assert isinstance(outcome, Failed)
    assert "line={'total': 1} is not possible: allowed is a str" in outcome.error


async def test_a_traceback_from_a_process_begins_with_the_tasks_own_lines(bench: ExecutorHarness) -> None:
    bench.app.registry.add(cpu_tasks.misbehave)
    outcome = await bench.outcome(payload_for(cpu_tasks.misbehave, "raise"))
    assert isinstance(outcome, Failed)
    frames = [line for line in outcome.error.splitlines() if line.startswith("  File ")]
    assert len(frames) == 1
    assert frames[0].endswith("in misbehave")


async def test_a_handler_decides_by_its_context(bench: ExecutorHarness) -> None:
    @bench.app.task
    async def snooze(ctx: Context) -> None:
        ctx.snooze(3)

    @bench.app.task
    def give_up(ctx: Context) -> None:
        ctx.fail("no such account")

    assert await bench.outcome(payload_for(snooze)) == Postponed(3_000)
    bench.endings.clear()
    outcome = await bench.outcome(payload_for(give_up))
    assert isinstance(outcome, Buried)
    assert outcome.error.splitlines()[0] == "no such account"


async def test_a_result_that_cannot_be_encoded_is_a_failure_that_says_so(bench: ExecutorHarness) -> None:
    @bench.app.task(result_ttl=3)
    async def odd() -> Any:
        return object()

    outcome = await bench.outcome(payload_for(odd))
    assert isinstance(outcome, Buried)
    assert outcome.error.startswith("the task odd returned an object, which cannot be encoded")
    assert "\n" not in outcome.error, "no traceback, which would be one of echomq"


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
@pytest.mark.parametrize("hooked", [False, True])
async def test_a_result_that_does_not_fit_the_hint_is_a_failure_for_good(
    bench: ExecutorHarness, kind: str, hooked: bool
) -> None:
    asked: list[BaseException] = []

    class Around(Middleware):
        def before(self, ctx: Context) -> None: ...

    def plain() -> int:
        return "three"  # type: ignore[return-value]  # the mistake under test

    async def coroutine() -> int:
        return plain()

    def decide(error: BaseException, _attempt: int) -> Retry:
        asked.append(error)
        return Retry(0.005)

    if hooked:
        bench.app.add_middleware(Around())
    function: Any = coroutine if kind == "coroutine" else plain
    task: Any = bench.app.task(name="count", max_attempts=5, retry_strategy=decide)(function)
    outcome = await bench.outcome(payload_for(task))
    assert isinstance(outcome, Buried)
    assert outcome.error.startswith("the task count returned a str, and its hint says int: ")
    assert asked == []


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
async def test_a_value_in_place_of_none_is_dropped_and_told_once(
    bench: ExecutorHarness, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    def plain() -> None:
        return 5  # type: ignore[return-value]  # the mistake under test

    async def coroutine() -> None:
        return plain()

    functions: dict[str, Any] = {"coroutine": coroutine, "thread": plain}
    task: Any = bench.app.task(name="send")(functions[kind])
    bench.begin()
    for _ in range(3):
        assert await bench.next_outcome(payload_for(task)) == Answered(None, None)
    (record,) = caplog.records
    assert "the task send returned a value of the type int, which is dropped" in record.getMessage()


async def test_what_a_task_drops_by_its_own_word_is_not_told(
    bench: ExecutorHarness, caplog: pytest.LogCaptureFixture
) -> None:
    @bench.app.task(result_ttl=None)
    async def send() -> int:
        return "five"  # type: ignore[return-value]  # nobody is given it

    assert await bench.outcome(payload_for(send)) == Answered(None, None)
    assert not caplog.records


async def test_a_yielded_value_that_cannot_be_encoded_is_a_failure_that_says_so(bench: ExecutorHarness) -> None:
    @bench.app.task(encoding="msgpack")
    async def stream() -> AsyncIterator[object]:
        yield object()

    outcome = await bench.outcome(payload_for(stream))
    assert isinstance(outcome, Buried)
    assert outcome.error.startswith("the task stream yielded a value of the type object, which cannot be encoded")


async def test_progress_that_the_link_does_not_carry_is_no_failure(
    bench: ExecutorHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def lost(*_: object, **__: object) -> None:
        raise DisconnectedError("the link is down")

    monkeypatch.setattr(AsyncJobs, "update_progress", lost)

    @bench.app.task
    async def stream() -> AsyncIterator[int]:
        yield 1
        yield 2

    assert isinstance(await bench.outcome(payload_for(stream)), Answered)
    assert bench.counts.errors == 2
    assert "could not be told" in caplog.text


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
async def test_a_decision_that_exits_ends_neither_the_worker_nor_the_other_jobs(
    bench: ExecutorHarness, kind: str
) -> None:
    def leave(_error: BaseException, _attempt: int) -> None:
        raise SystemExit(3)

    async def fail_in_loop() -> None:
        raise ValueError("boom")

    def fail() -> None:
        raise ValueError("boom")

    task: Any = bench.app.task(retry_strategy=leave)(fail_in_loop if kind == "coroutine" else fail)
    outcome = await bench.outcome(payload_for(task))
    assert isinstance(outcome, Failed)
    assert "`decide` raised SystemExit" in outcome.error
    assert isinstance(await bench.next_outcome(payload_for(task)), Failed)


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
async def test_a_failure_that_cannot_be_judged_is_a_failure(
    bench: ExecutorHarness, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_args: object, **_named: object) -> None:
        raise SystemExit(3)

    async def fail_in_loop() -> None:
        raise ValueError("boom")

    def fail() -> None:
        raise ValueError("boom")

    monkeypatch.setattr(judge, "decide_retry", broken)
    task: Any = bench.app.task(max_attempts=4)(fail_in_loop if kind == "coroutine" else fail)
    text = "ValueError: (the failure could not be judged: SystemExit)"
    assert await bench.outcome(payload_for(task)) == Failed(text, 7_000, 4)


@pytest.mark.parametrize("how", ["fail", "give up", "note"])
async def test_a_reason_of_any_length_becomes_text_of_some_kilobytes(bench: ExecutorHarness, how: str) -> None:
    decided: dict[str, Retry | Fail] = {"give up": Fail("y" * 1_000_000), "note": Retry(0.005, reason="y" * 1_000_000)}

    @bench.app.task(retry_strategy=lambda *_: decided.get(how))
    async def end(ctx: Context) -> None:
        if how == "fail":
            ctx.fail("y" * 1_000_000)
        raise ValueError("boom")

    outcome = await bench.outcome(payload_for(end))
    assert isinstance(outcome, Buried | Failed)
    assert len(outcome.error) < 20_000
    assert "y" * 2_000 in outcome.error
    assert "(1000000 characters)" in outcome.error


async def test_a_run_that_cannot_be_placed_is_a_failure_of_its_job(
    bench: ExecutorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    @bench.app.task
    def plain() -> None: ...

    def submit(_threads: ThreadPool, _work: object) -> None:
        raise MemoryError

    monkeypatch.setattr(ThreadPool, "submit", submit)
    outcome = await bench.outcome(payload_for(plain))
    assert isinstance(outcome, Failed)
    assert "MemoryError" in outcome.error
    assert not bench.runner.running
