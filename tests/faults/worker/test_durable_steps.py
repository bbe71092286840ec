"""Durable steps in each executor, while the server is full, down or refuses writes, and while the worker stops."""

import asyncio
import contextlib
import os
import re
import shlex
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from signal import SIGKILL
from typing import Any

import pytest

from echomq import Context, Durability, EchoMQ, Worker
from echomq.errors import DurabilityError
from echomq.protocol import Claimed, Finished
from echomq.protocol.steps.calls import save_step
from echomq.protocol.steps.records import NewRecord, RecordKind
from tests.integration.engine.worker.helpers import enqueue, poll_until, wait_for_result
from tests.support.durable import as_sync
from tests.support.errors import raises
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import wait_until
from tests.support.workers import fast_options, running_worker, wait_for_counts

tasks = EchoMQ("valkey://127.0.0.1:1")
KINDS = ["coroutine", "thread", pytest.param("process", marks=pytest.mark.slow)]


def act(directory: str, name: str) -> str:
    """Record a side effect. If the test has created a file of this name, wait until it deletes that."""
    with Path(directory, "effects").open("a") as file:
        file.write(name)
    while Path(directory, name).exists():
        time.sleep(0.01)
    return name


def run(ctx: Context, directory: str) -> str:
    first = ctx.step("first", act, directory, "a")
    for item in ctx.iterate("items", "xy"):
        act(directory, item)
    signal = ctx.wait_for_signal("go", timeout=600, value_type=str)
    ctx.sleep("nap", 0.001)
    return f"{first} {signal and signal.value}"


tasks.task(name="thread", max_attempts=1)(run)


@tasks.task(name="process", max_attempts=1, executor="process")
def process(ctx: Context, directory: str) -> str:
    return run(ctx, directory)


@tasks.task(name="coroutine", max_attempts=1)
async def coroutine(ctx: Context, directory: str) -> str:
    first = await ctx.astep("first", asyncio.to_thread, act, directory, "a")
    async for item in ctx.aiterate("items", "xy"):
        await asyncio.to_thread(act, directory, item)
    signal = await ctx.await_for_signal("go", timeout=600, value_type=str)
    await ctx.asleep("nap", 0.001)
    return f"{first} {signal and signal.value}"


def charge(directory: str, name: str) -> None:
    if Path(directory, "effects").read_text().count(act(directory, name)) == 0:
        raise FileNotFoundError(name)


@tasks.task(name="failures", max_attempts=2, backoff=0, executor="process")
def failures(ctx: Context, directory: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        ctx.options(max_attempts=1).step("caught", charge, directory, "c")
    try:
        ctx.step("uncaught", charge, directory, "u")
    finally:
        ctx.step("clean up", lambda: [act(directory, "f"), process.handle(ctx.job_id)])


async def rent(ctx: Context, directory: str, call: Callable[..., Any] = act) -> None:
    await ctx.options(undo=lambda _: call(directory, "c")).astep("first", call, directory, "a")
    await ctx.astep("second", call, directory, "b")


@tasks.task(name="rent-coroutine", retry_on=())
async def rent_in_coroutine(ctx: Context, directory: str) -> None:
    await rent(ctx, directory, lambda *args: asyncio.to_thread(act, *args))


@tasks.task(name="rent-thread", retry_on=())
def rent_in_thread(ctx: Context, directory: str) -> None:
    as_sync(partial(rent, directory=directory))(ctx)


@tasks.task(name="rent-process", retry_on=(), executor="process")
def rent_in_process(ctx: Context, directory: str) -> None:
    as_sync(partial(rent, directory=directory))(ctx)


@tasks.task(name="once-coroutine", max_attempts=1, timeout=5)
async def once_in_coroutine(ctx: Context, directory: str) -> None:
    await rent(ctx, directory, lambda *args: asyncio.to_thread(act, *args))


@tasks.task(name="once-thread", max_attempts=1, timeout=5)
def once_in_thread(ctx: Context, directory: str) -> None:
    as_sync(partial(rent, directory=directory))(ctx)


@tasks.task(name="once-process", max_attempts=1, timeout=5, executor="process")
def once_in_process(ctx: Context, directory: str) -> None:
    as_sync(partial(rent, directory=directory))(ctx)


def decline(directory: str, name: str) -> None:
    if act(directory, name) == "b":
        raise ConnectionError(name)


@tasks.task(name="fail-coroutine", retry_on=())
async def fail_in_coroutine(ctx: Context, directory: str) -> None:
    await rent(ctx, directory, lambda *args: asyncio.to_thread(decline, *args))


@tasks.task(name="fail-thread", retry_on=())
def fail_in_thread(ctx: Context, directory: str) -> None:
    as_sync(partial(rent, directory=directory, call=decline))(ctx)


@tasks.task(name="fail-process", retry_on=(), executor="process")
def fail_in_process(ctx: Context, directory: str) -> None:
    as_sync(partial(rent, directory=directory, call=decline))(ctx)


def kill_once(directory: str, name: str) -> None:
    if Path(directory, "effects").read_text().count(act(directory, name)) == 0:
        os.kill(os.getpid(), SIGKILL)


@tasks.task(name="killed", max_attempts=1, backoff=0, executor="process")
def killed(ctx: Context, directory: str) -> None:
    ctx.options(undo=lambda _: act(directory, "A")).step("first", act, directory, "a")
    ctx.options(undo=lambda _: kill_once(directory, "B")).step("second", kill_once, directory, "b")
    act(directory, "c")


@tasks.task(name="timed", max_attempts=1, timeout=0.5)
def timed(ctx: Context, directory: str) -> None:
    ctx.options(undo=lambda _: act(directory, "A")).step("first", act, directory, "a")
    ctx.options(undo=lambda _: act(directory, "h")).step("second", act, directory, "b")
    act(directory, "h")


def is_retrying(caplog: pytest.LogCaptureFixture) -> bool:
    return any(record.funcName == "_wait_to_repeat" for record in caplog.records)


def is_acknowledging(caplog: pytest.LogCaptureFixture) -> bool:
    """Return whether a task has ended, and the server has refused its acknowledgement or a write before that."""
    return any(record.funcName in ("before_ack", "record_send_failure") for record in caplog.records)


def refuse_writes(server: RealServer, code: str = "MISCONF") -> Callable[[], object]:
    """Make the server answer every write with this error, and return the function that ends the refusal."""
    (server.directory / "dump.rdb").mkdir(exist_ok=True)  # A snapshot fails, because it cannot replace a directory.
    begin, end = {
        "MISCONF": (["CONFIG SET save '3600 1'", "BGSAVE"], "CONFIG SET stop-writes-on-bgsave-error no"),
        "NOREPLICAS": (["CONFIG SET min-replicas-to-write 1"], "CONFIG SET min-replicas-to-write 0"),
        "READONLY": (["REPLICAOF 127.0.0.1 1"], "REPLICAOF NO ONE"),
        "NOPERM": (["ACL SETUSER default -@write"], "ACL SETUSER default +@all"),
    }[code]
    for command in begin:
        server.execute(*shlex.split(command))
    wait_until(lambda: server.execute("DEL", "unused").startswith(b"-" + code.encode()))
    return partial(server.execute, *end.split())


class Scenario:
    def __init__(self, server: RealServer, app: EchoMQ, directory: Path) -> None:
        self.server, self.app, self.directory = server, app, directory
        self.jobs = app.ajobs("q")

    def worker(self, **options: float) -> Worker:
        return Worker(self.app, "q", options=fast_options(**{"lease": 600, "shutdown_timeout": 600, **options}))

    def effects(self) -> str:
        return (self.directory / "effects").read_text()

    async def start(self, kind: str, *, held_at: str) -> None:
        self.app._registry.add(task := tasks.registry.get(kind))
        for name in ("effects", held_at):
            (self.directory / name).touch()
        self.job_id = await enqueue(self.app, "q", task, str(self.directory))

    async def reach(self, effect: str) -> None:
        await poll_until(lambda: effect in self.effects())

    def release(self, effect: str) -> None:
        (self.directory / effect).unlink()

    async def finish(self) -> None:
        await wait_for_counts(self.jobs, scheduled=1, active=0)
        await self.jobs.signal(self.job_id, "go", b'"ada"')
        result = await wait_for_result(self.app, "q", self.job_id)
        assert (getattr(result, "result", result), self.effects()) == (b'"a ada"', "axy")


@pytest.fixture
async def scenario(tmp_path: Path) -> AsyncIterator[Scenario]:
    with valkey_server(persistent=True, exclusive=True) as server:
        async with EchoMQ(server.url) as app:
            yield Scenario(server, app, tmp_path)


@pytest.mark.parametrize("kind", KINDS)
async def test_steps_are_stored_at_maxmemory(scenario: Scenario, kind: str) -> None:
    await scenario.start(kind, held_at="a")
    async with running_worker(worker := scenario.worker()):
        await scenario.reach("a")
        scenario.server.execute("CONFIG", "SET", "maxmemory", "1")
        scenario.release("a")
        await poll_until(lambda: worker.stats.deferred + worker.stats.dead > 0)
        scenario.server.execute("CONFIG", "SET", "maxmemory", "0")
        await scenario.finish()


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["thread", *(pytest.param(k, marks=pytest.mark.extended) for k in ("coroutine", "process"))]
)
async def test_step_waits_out_an_outage(scenario: Scenario, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "echomq.worker")
    await scenario.start(kind, held_at="a")
    async with running_worker(scenario.worker()):
        await scenario.reach("a")
        scenario.server.stop()
        scenario.release("a")
        await poll_until(lambda: is_retrying(caplog))
        scenario.server.start()
        await scenario.reach("y")
        async with EchoMQ(scenario.server.url) as scenario.app:  # The test's own connection may still be down.
            scenario.jobs = scenario.app.ajobs("q")
            await scenario.finish()


@pytest.mark.slow
@pytest.mark.extended
async def test_wait_for_waits_out_an_outage(scenario: Scenario, caplog: pytest.LogCaptureFixture) -> None:
    @scenario.app.task(name="child", queue="q")
    def child() -> str:
        return "done"

    @scenario.app.task(name="parent", queue="q", max_attempts=1)
    def parent(ctx: Context) -> str:
        if ctx.attempt == 1:
            scenario.server.stop()
        return ctx.wait_for("child", child.node())

    caplog.set_level("DEBUG", "echomq.worker")
    await parent.aenqueue()
    async with running_worker(worker := scenario.worker()):
        await poll_until(lambda: is_retrying(caplog))
        scenario.server.start()
        await poll_until(lambda: worker.stats.completed + worker.stats.dead == 2)
    assert worker.stats.dead == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("prefix", "held_at", "effects"),
    [("", "a", "axy"), ("", "x", "axy"), ("fail-", "b", "abc"), ("fail-", "c", "abc")],
    ids=["step", "item", "failed step", "undo"],
)
async def test_finished_work_is_stored_once_the_disk_works_again(
    scenario: Scenario, kind: str, prefix: str, held_at: str, effects: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "echomq.worker")
    await scenario.start(prefix + kind, held_at=held_at)
    async with running_worker(scenario.worker()):
        await scenario.reach(held_at)
        accept_writes = refuse_writes(scenario.server)
        scenario.release(held_at)
        await poll_until(lambda: is_retrying(caplog))
        accept_writes()
        await (wait_for_counts(scenario.jobs, dead=1) if prefix else scenario.finish())
    assert scenario.effects() == effects


@pytest.mark.slow
@pytest.mark.parametrize("code", ["NOREPLICAS", "READONLY", "NOPERM"])
async def test_step_waits_out_other_refusals(scenario: Scenario, code: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "echomq.worker")
    await scenario.start("thread", held_at="a")
    async with running_worker(scenario.worker()):
        await scenario.reach("a")
        accept_writes = refuse_writes(scenario.server, code)
        scenario.release("a")
        await poll_until(lambda: is_retrying(caplog))
        accept_writes()
        await scenario.reach("y")
        async with EchoMQ(scenario.server.url) as scenario.app:  # The test's own connection may still be down.
            scenario.jobs = scenario.app.ajobs("q")
            await scenario.finish()


@pytest.mark.slow
@pytest.mark.parametrize("call", ["sleep", "signal", "workflow", "checkpoint", "output", "enqueue"])
async def test_other_calls_of_a_task_wait_for_the_disk(scenario: Scenario, call: str) -> None:
    server, has_started, is_refused = scenario.server, asyncio.Event(), asyncio.Event()

    @scenario.app.task(name="child", queue="q")
    def child() -> None:
        act(str(scenario.directory), "c")

    @scenario.app.task(name="parent", queue="q", max_attempts=1)
    async def parent(ctx: Context) -> None:
        calls: dict[str, Callable[[], Any]] = {
            "sleep": lambda: ctx.asleep("nap", 0.001),
            "signal": lambda: ctx.await_for_signal("go", timeout=0.001),
            "workflow": lambda: ctx.await_for("child", child.node()),
            "checkpoint": lambda: ctx.acheckpoint(1),
            "output": lambda: ctx.astep("write", ctx.aemit, "chunk"),
            "enqueue": lambda: ctx.astep("send", child.aenqueue),
        }
        has_started.set()
        await is_refused.wait()
        await calls[call]()

    def count_refusals() -> int:
        found = re.search(rb"MISCONF:count=(\d+)", server.execute("INFO", "errorstats"))
        return int(found[1]) if found else 0

    job, children = await parent.aenqueue(), int(call in ("workflow", "enqueue"))
    async with running_worker(worker := scenario.worker(concurrency=1)):
        await poll_until(has_started.is_set)
        accept_writes, refusals = refuse_writes(server), count_refusals()
        is_refused.set()
        result = asyncio.create_task(job.aresult(60))  # The caller's wait begins with a write too.
        await poll_until(lambda: count_refusals() > refusals + 5 or result.done())
        accept_writes()
        await result
        await poll_until(lambda: worker.stats.completed == 1 + children)
    assert worker.stats.dropped_updates == 0
    assert not children or scenario.effects() == "c"


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["timeout", "shutdown", "lost lease"])
async def test_refused_step_outlasts_its_task_but_not_its_lease(scenario: Scenario, reason: str) -> None:
    stops: list[str | None] = []
    charges: list[str] = []

    async def charge_and_fill_the_disk(ctx: Context) -> None:
        charges.append("charge")
        if not stops:
            refuse_writes(scenario.server)
        await ctx.aemit("receipt")

    @scenario.app.task(name="task", queue="q", timeout=3 if reason == "timeout" else 600, backoff=0)
    async def task(ctx: Context) -> None:
        try:
            await ctx.astep("charge", charge_and_fill_the_disk, ctx)
        finally:
            stops.append(ctx.cancelled)

    job = await task.aenqueue()
    worker = scenario.worker(shutdown_timeout=0.01, lease=3 if reason == "lost lease" else 600)
    async with running_worker(worker):
        if reason == "shutdown":
            await poll_until(lambda: bool(charges))
            worker.stop()
        await poll_until(lambda: bool(stops))
        scenario.server.execute("CONFIG", "SET", "stop-writes-on-bgsave-error", "no")
    assert stops[0] is not None
    async with running_worker(scenario.worker()):
        await job.aresult(60)
    assert len(charges) == (2 if reason == "lost lease" else 1)
    assert reason == "lost lease" or [chunk.value async for chunk in job.aoutput()] == ["receipt"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_step_that_is_refused_until_the_timeout_is_undone(
    scenario: Scenario, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "echomq.worker")
    await scenario.start(f"once-{kind}", held_at="a")
    async with running_worker(scenario.worker()):
        await scenario.reach("a")
        accept_writes = refuse_writes(scenario.server)
        scenario.release("a")
        await poll_until(lambda: is_acknowledging(caplog))
        accept_writes()
        await wait_for_counts(scenario.jobs, dead=1)
    assert scenario.effects() == "ac"


@pytest.mark.slow
async def test_concurrent_steps_and_items_that_are_refused_until_the_timeout_do_not_repeat(
    scenario: Scenario, caplog: pytest.LogCaptureFixture
) -> None:
    calls: list[str] = []
    is_refused = asyncio.Event()

    async def work(name: str) -> None:
        calls.append(name)
        await is_refused.wait()

    @scenario.app.task(name="task", queue="q", timeout=5, backoff=0)
    async def task(ctx: Context) -> None:
        async def loop() -> None:
            async for item in ctx.aiterate("items", "xy"):
                await work(item)

        await asyncio.gather(ctx.astep("first", work, "a"), ctx.astep("second", work, "b"), loop())

    caplog.set_level("DEBUG", "echomq.worker")
    job = await task.aenqueue()
    async with running_worker(scenario.worker()):
        await poll_until(lambda: len(calls) == 3)
        accept_writes = refuse_writes(scenario.server)
        is_refused.set()
        await poll_until(lambda: is_acknowledging(caplog))
        accept_writes()
        await job.aresult(60)
    assert sorted(calls) == ["a", "b", "x", "y"]


@pytest.mark.slow
async def test_task_process_retries_a_step_before_it_cleans_up(scenario: Scenario) -> None:
    await scenario.start("failures", held_at="nothing")
    async with running_worker(scenario.worker()):
        assert isinstance(await wait_for_result(scenario.app, "q", scenario.job_id), Finished)
    assert scenario.effects() == "cuuf"


@pytest.mark.slow
async def test_undos_survive_a_kill_in_the_step_and_in_its_undo(scenario: Scenario) -> None:
    await scenario.start("killed", held_at="nothing")
    async with running_worker(scenario.worker()):
        await wait_for_counts(scenario.jobs, dead=1)
        assert scenario.effects() == "ab"  # With one attempt, a second call of the step takes a retry.
        await scenario.app.abulk().retry("queue:q state:dead")
        await wait_for_counts(scenario.jobs, dead=1)
    assert scenario.effects() == "abbBBA"


@pytest.mark.slow
async def test_undo_that_times_out_in_a_thread_is_followed_by_the_others(scenario: Scenario) -> None:
    await scenario.start("timed", held_at="h")
    async with running_worker(scenario.worker()):
        await wait_for_counts(scenario.jobs, dead=1)
    assert scenario.effects() == "abhhA"


@pytest.mark.parametrize("kind", KINDS)
async def test_iteration_moves_to_another_worker_at_a_shutdown(scenario: Scenario, kind: str) -> None:
    await scenario.start(kind, held_at="x")
    async with running_worker(worker := scenario.worker()) as running:
        await scenario.reach("x")
        worker.stop()
        await poll_until(lambda: worker.is_stopping)
        scenario.release("x")
        await running
    assert scenario.effects() == "ax"
    async with running_worker(scenario.worker()):
        await scenario.reach("y")
        await scenario.finish()


@pytest.mark.parametrize("kind", KINDS)
async def test_cancelled_task_finishes_its_step_and_cleans_up(
    scenario: Scenario, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "echomq.worker")
    await scenario.start(f"rent-{kind}", held_at="a")
    async with running_worker(scenario.worker(cancel_timeout=0.001)):
        await scenario.reach("a")
        await scenario.jobs.cancel(scenario.job_id)
        await poll_until(lambda: any(record.funcName == "_cancel" for record in caplog.records))
        await asyncio.sleep(0.02)  # The worker's timer, which is on this loop, comes first.
        scenario.release("a")
        await wait_for_counts(scenario.jobs, dead=1)
    details = await scenario.app.ainspector().job(scenario.job_id)
    assert details is not None
    assert [step.name for step in details.status.journal.steps] == ["first\tundo", "first"]
    assert (scenario.effects(), details.reasons[0].code) == ("ac", "cancelled")


@pytest.mark.slow
@pytest.mark.parametrize("kind", [KINDS[0], KINDS[2]])
@pytest.mark.parametrize("is_cancelled_first", [False, True])
async def test_interrupted_step_finishes_before_the_clean_up(
    scenario: Scenario, kind: str, is_cancelled_first: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "echomq.worker")
    await scenario.start(f"rent-{kind}", held_at="a")
    async with running_worker(scenario.worker(shutdown_timeout=0.01)):
        await scenario.reach("a")
        if is_cancelled_first:
            await scenario.jobs.cancel(scenario.job_id)
            await poll_until(lambda: any(record.funcName == "_cancel" for record in caplog.records))
    scenario.release("a")
    await scenario.jobs.cancel(scenario.job_id)
    async with running_worker(scenario.worker()):
        await wait_for_counts(scenario.jobs, dead=1)
    assert scenario.effects() == "aac"


async def test_shutdown_does_not_run_the_clean_up(scenario: Scenario) -> None:
    await scenario.start("rent-coroutine", held_at="a")
    async with running_worker(scenario.worker(shutdown_timeout=0.01)):
        await scenario.reach("a")
    scenario.release("a")
    async with running_worker(scenario.worker()):
        await wait_for_counts(scenario.jobs, completed=1)
    assert scenario.effects() == "aab"


async def test_steps_and_signals_need_the_durability_level(scenario: Scenario) -> None:
    await scenario.jobs.enqueue(b"x")
    job = await scenario.jobs.consumer.claim(lease_ms=600_000)
    assert isinstance(job, Claimed)
    durability = Durability("replicated", timeout=0.01)
    async with EchoMQ(scenario.server.url, durability=durability, enqueue_retry_timeout=0) as app:
        with raises(DurabilityError, is_transient=True):
            await app.ajobs("q")._router.run_for_job(
                save_step, job.job_id, job.token, NewRecord("a", RecordKind.RESULT), 1 << 20
            )
        with raises(DurabilityError, is_transient=True):
            await app.ajobs("q").signal(job.job_id, "go")
