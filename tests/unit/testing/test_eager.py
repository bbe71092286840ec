"""Eager mode, used as tests that were written for Huey's immediate mode would use it."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import flask
import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from echomq import Context, EchoMQ, Limit
from echomq.contrib.sqlalchemy import install
from echomq.errors import JobFailedError, JobTimeoutError, ResultTimeoutError
from echomq.testing import MemoryApp, memory_app
from echomq.workflows import chain
from tests.support.encryption_stages import STAGES

app = EchoMQ(task_defaults={"max_attempts": 1}, shards={"wide": 2})
seen: list[int] = []


@app.task(backoff=10)
def divide(number: int) -> int:
    seen.append(number)
    return 12 // number


@app.task(queue="wide")
async def note(number: int) -> int:
    await asyncio.sleep(0)
    seen.append(number)
    return id(asyncio.get_running_loop())


@app.task
def count_down(number: int) -> None:
    if number:
        count_down.enqueue(number - 1)
    seen.append(number)


@app.task
def ask(number: int, delay: int = 0) -> int:
    return divide.options(delay=delay).enqueue(number).result()


@app.task
async def ask_async(number: int) -> int:
    return await (await ask.aenqueue(number)).aresult()


@app.task
def approve(ctx: Context) -> None:
    ctx.options(undo=lambda _: seen.append(-1)).step("first", lambda: 1)
    ctx.wait_for_signal("go", timeout=60)
    ctx.step("second", divide.enqueue, 2)


@app.task
def read_flask_context() -> str:
    return f"{flask.current_app.name} {flask.g.get('user')}"


@pytest.fixture(autouse=True)
def test() -> Iterator[MemoryApp]:
    seen.clear()
    with memory_app(app, eager=True) as test:
        yield test


def test_jobs_and_workflows_have_run_when_the_call_returns() -> None:
    note.enqueue(1)
    assert seen == [1]
    divide.enqueue_many([(2,), (3,)])
    assert seen == [1, 2, 3]
    workflow = chain(divide.node(2), divide.node()).enqueue()
    assert seen == [1, 2, 3, 2, 6]
    assert workflow.result() == 2


def test_nested_jobs_run_after_their_parent() -> None:
    count_down.enqueue(2)
    assert seen == [2, 1, 0]


def test_task_can_wait_for_another() -> None:
    assert ask_async.enqueue(4).result() == 3
    assert ask.enqueue(4, delay=5).status().state == "dead"


def test_failure_is_reported_but_not_raised(test: MemoryApp, caplog: pytest.LogCaptureFixture) -> None:
    failed, _ = divide.enqueue_many([(0,), (1,)])
    assert seen == [0, 1]
    assert [type(error) for error in test.eager_report.errors] == [ZeroDivisionError]
    assert caplog.text.count("Traceback") == 1
    with pytest.raises(JobFailedError):
        failed.result()


def test_raise_errors_passes_a_failure_to_the_caller(test: MemoryApp) -> None:
    test.raise_errors = True
    with pytest.raises(ZeroDivisionError):
        divide.enqueue_many([(0,), (1,)])
    assert test.eager_report.outcomes == {"dead": 1, "completed": 1}
    with pytest.raises(ZeroDivisionError):
        asyncio.run(ask_async.aenqueue(0))
    assert divide.enqueue(2).result() == 6


@pytest.mark.parametrize("outcome", [pytest.fail.Exception, pytest.skip.Exception])
def test_outcome_of_the_test_is_always_raised(outcome: type[BaseException]) -> None:
    with mock.patch(f"{__name__}.seen") as broken:
        broken.append.side_effect = outcome
        for task in (divide, note, ask):
            with pytest.raises(outcome):
                task.enqueue(1)
        broken.append.side_effect = BaseExceptionGroup("tasks", [ValueError(), outcome()])
        with pytest.raises(BaseExceptionGroup):
            asyncio.run(note.aenqueue(1))


@pytest.mark.parametrize("error", [SystemExit(1), JobTimeoutError(1)])
def test_exit_or_timeout_only_fails_the_job(error: BaseException) -> None:
    with mock.patch(f"{__name__}.seen") as broken:
        broken.append.side_effect = error
        assert divide.enqueue(1).status().state == "dead"


def test_delays_and_retries_wait_for_the_clock(test: MemoryApp) -> None:
    for job in (divide.options(max_attempts=2).enqueue(0), divide.options(delay=60).enqueue(1)):
        with pytest.raises(ResultTimeoutError, match="run_for"):
            job.result()
    assert seen == [0]
    test.run_for(60, raise_errors=False)
    assert seen == [0, 0, 1]


def test_signal_and_cancellation_resume_a_job() -> None:
    approve.enqueue().signal("go")
    assert seen == [2]
    approve.enqueue().cancel()
    assert seen == [2, -1]


@pytest.mark.parametrize("scope", ["queue", "lane", "task", "quota"])
def test_rate_limits_only_apply_once_it_is_turned_off(scope: str) -> None:
    other = EchoMQ()
    if scope == "queue":
        other.limits("default", rate="1/h")
    elif scope == "lane":
        other.limits("default", lane_rate="1/h")

    @other.task(name="send", limit={"task": Limit(rate="1/h"), "quota": Limit(quota="1/h")}.get(scope))
    def send(number: int) -> None:
        seen.append(number)

    with memory_app(other, eager=True) as test:
        send.options(lane="bucket").enqueue_many([(1,), (2,), (3,)])
        send.options(lane="bucket").enqueue(4)
        assert seen == [1, 2, 3, 4]
        test.eager = False
        send.options(lane="bucket").enqueue_many([(5,), (6,)])
        assert len(test.drain()) == 1


def test_assertions_see_each_job_once_whether_or_not_it_has_run(test: MemoryApp) -> None:
    note.options(lane=7).enqueue(1)
    divide.options(max_attempts=2).enqueue(0)
    chain(divide.node(2), divide.node()).enqueue()
    test.assert_enqueued_once(note.options(lane=7), 1)
    for number in (0, 2, 6):
        test.assert_enqueued_once(divide, number)
    with pytest.raises(AssertionError):
        test.assert_not_enqueued(note)
    assert len(test.enqueued(queue="wide")) == 1
    test.eager = False
    test.assert_not_enqueued(note)


def test_workflow_runs_again_when_it_is_retried() -> None:
    assert divide.node(0).enqueue().retry()
    assert seen == [0, 0]


async def test_encrypted_jobs_run_and_are_seen_by_assertions() -> None:
    other = EchoMQ(encryption_keys=STAGES["on"])

    @other.task(name="double")
    def double(ctx: Context, number: int) -> int:
        seen.append(ctx.step("double", lambda: 2 * number))
        return seen[-1]

    @other.task(name="listen")
    def listen(ctx: Context) -> None:
        if signal := ctx.wait_for_signal("number", timeout=60):
            seen.append(signal.value)

    with memory_app(other, eager=True) as test:
        job = await double.aenqueue(1)
        workflow = await chain(double.node(3), double.node()).aenqueue()
        await (await listen.aenqueue()).asignal("number", 7)
        assert seen == [2, 6, 12, 7]
        assert (await job.aresult(), await workflow.aresult()) == (2, 12)
        for number in (1, 3, 6):
            test.assert_enqueued_once(double, number)


def test_can_be_turned_off(test: MemoryApp) -> None:
    with memory_app(app):
        divide.enqueue(1)
    test.eager = False
    divide.enqueue(1)
    assert seen == []


def test_threads_get_their_results() -> None:
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(lambda number: divide.enqueue(number).result(), (1, 2, 3))) == [12, 6, 4]


async def test_concurrent_calls_run_their_jobs_on_the_callers_loop() -> None:
    async def call(number: int) -> int:
        job = await note.aenqueue(number)
        assert number in seen
        return await job.aresult()

    assert set(await asyncio.gather(*map(call, range(3)))) == {id(asyncio.get_running_loop())}


async def test_sync_call_works_on_an_event_loop() -> None:
    note.enqueue(1)
    assert seen == [1]


async def test_async_commit_runs_jobs_on_the_callers_loop() -> None:
    other, engine, loops = EchoMQ(), create_async_engine("sqlite+aiosqlite://"), []
    install(other, engine, outbox=False)

    @other.task(name="record")
    async def record() -> None:
        loops.append(asyncio.get_running_loop())

    with memory_app(other, eager=True):
        async with AsyncSession(engine) as session, session.begin():
            await record.aenqueue()
            assert not loops
    await engine.dispose()
    assert loops == [asyncio.get_running_loop()]


def test_job_has_its_own_context_of_the_callers_flask_application() -> None:
    with flask.Flask("shop").app_context():
        flask.g.user = "ada"
        assert read_flask_context.enqueue().result() == "shop None"
