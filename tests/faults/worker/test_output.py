"""Following the output of running jobs, through crashes, lost connections and lost data."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobHandle, Worker
from echomq.app import state_of
from echomq.engine.tasks.chunk import Chunk
from echomq.errors import OutcomeUnknownError
from echomq.features.output import reader as job_output
from echomq.features.output.writer import OutputWriter
from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys
from echomq.protocol.retention.calls import measure_records
from tests.faults.worker import output_tasks
from tests.faults.worker.output_tasks import TOKENS
from tests.support.output import shown
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker

KEYS = QueueKeys("default")


@pytest.fixture(autouse=True)
def _disable_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_output, "_SUBSCRIBED_POLL_INTERVAL_S", 3_600.0)


@pytest.fixture
def own() -> Iterator[RealServer]:
    with valkey_server(exclusive=True) as server:
        yield server


@pytest.fixture
def pause(tmp_path: Path) -> Iterator[Path]:
    (path := tmp_path / "pause").touch()
    yield path
    resume(path)


def resume(pause: Path) -> None:
    pause.unlink(missing_ok=True)


async def enqueue(app: EchoMQ, kind: str, pause: Path) -> JobHandle[Any]:
    return await app.task(name=kind)(output_tasks.app.registry.get(kind).definition.function).aenqueue(str(pause))


async def read(output: AsyncIterator[Chunk], *, until: object = "the end") -> list[Chunk]:
    chunks = []
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        async for chunk in output:
            chunks.append(chunk)
            if chunk.value == until:
                break
    return chunks


@pytest.mark.parametrize("kind", ["thread", "coroutine"])
async def test_readers_follow_through_lost_connections(own: RealServer, kind: str, pause: Path) -> None:
    async with EchoMQ(own.url) as app:
        job = await enqueue(app, kind, pause)
        output, sync_output = job.aoutput(), job.output()
        assert (await anext(job.aoutput(keepalive=0.001))).type == "idle"
        assert next(job.output(keepalive=0.001)).type == "idle"
        sync_chunks = asyncio.ensure_future(asyncio.to_thread(list, sync_output))
        async with running_worker(Worker(app, options=fast_options())):
            chunks = await read(output, until=299)
            for kind_of_client in ("pubsub", "normal"):
                own.execute("CLIENT", "KILL", "TYPE", kind_of_client)
            resume(pause)
            chunks += await read(output)
        assert [chunk.value for chunk in chunks] == TOKENS
        assert await asyncio.wait_for(sync_chunks, WAIT_TIMEOUT_S) == chunks


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["process", pytest.param("timed", marks=pytest.mark.extended), "coroutine"])
async def test_reader_has_each_token_once_after_a_kill(own: RealServer, kind: str, pause: Path) -> None:
    async def start_worker() -> asyncio.subprocess.Process:
        command = ["-m", "echomq", "worker", f"{output_tasks.__name__}:app", "--lease", "1"]
        environment = {**os.environ, "ECHOMQ_URL": own.url}
        return await asyncio.create_subprocess_exec(sys.executable, *command, env=environment, start_new_session=True)

    async with EchoMQ(own.url) as app:
        job, chunks = await enqueue(app, kind, pause), list[Chunk]()
        for until in (299, "the end"):
            worker = await start_worker()
            try:
                chunks += await read(job.aoutput(after=chunks[-1].cursor if chunks else None), until=until)
            finally:
                os.killpg(worker.pid, signal.SIGKILL)
                await worker.wait()
            resume(pause)
        assert shown(chunks) == shown(await read(job.aoutput())) == TOKENS
        assert [chunk.value for chunk in chunks].count(199) == (2 if kind == "coroutine" else 1)


async def test_lost_replies_duplicate_nothing(own: RealServer, pause: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    confirm, lost = OutputWriter._confirm, set[object]()

    def lose_first_reply(writer: OutputWriter, end: int, verdict: object) -> None:
        if len(lost) < 2:
            lost.add(object())
            raise OutcomeUnknownError("append_output", idempotent=True, reason="lost")
        confirm(writer, end, verdict)

    monkeypatch.setattr(OutputWriter, "_confirm", lose_first_reply)
    resume(pause)
    async with EchoMQ(own.url) as app:
        job = await enqueue(app, "thread", pause)
        async with running_worker(Worker(app, options=fast_options())):
            assert [chunk.value for chunk in await read(job.aoutput())] == TOKENS


@pytest.mark.slow
async def test_job_does_not_complete_without_output_that_an_outage_has_held_up(
    own: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    next_call = OutputWriter._next_call

    def fail_first_attempt(writer: OutputWriter) -> object:
        if writer._token == 1:
            writer._lease.deadline_ms = 0
            raise OutcomeUnknownError("append_output", idempotent=True, reason="lost")
        return next_call(writer)

    async def task(ctx: Context) -> None:
        await ctx.aemit("answer")

    monkeypatch.setattr(OutputWriter, "_next_call", fail_first_attempt)
    monkeypatch.setattr(OutputWriter, "_start_sender", lambda _: None)  # The acknowledgement meets the outage first.
    async with EchoMQ(own.url) as app:
        job = await app.task(name="task")(task).aenqueue()
        async with running_worker(Worker(app, options=fast_options(lease=1))):
            assert shown(await read(job.aoutput())) == ["answer"]


@pytest.mark.parametrize("is_long", [False, True])
async def test_full_buffer_waits_out_an_outage_or_leaves_a_gap(
    own: RealServer, monkeypatch: pytest.MonkeyPatch, is_long: bool
) -> None:
    next_call, failures = OutputWriter._next_call, list[int]()

    def fail_while_full(writer: OutputWriter) -> object:
        if writer._first == 1 and len(failures) < 2:
            if writer.is_full:  # Only then does the task stop adding chunks.
                failures.append(len(writer._chunks))
            raise OutcomeUnknownError("append_output", idempotent=True, reason="lost")
        return next_call(writer)

    def task(ctx: Context) -> None:
        for number in range(1_500):
            ctx.emit(number)

    monkeypatch.setattr(OutputWriter, "_next_call", fail_while_full)
    monkeypatch.setattr("echomq.features.output.writer._MAX_OUTAGE_S", 0 if is_long else 3_600)
    async with EchoMQ(own.url) as app:
        job = await app.task(name="task")(task).aenqueue()
        async with running_worker(worker := Worker(app, options=fast_options())):
            values = shown(await read(job.aoutput()))
    assert values == ([..., *range(1_000, 1_500)] if is_long else list(range(1_500)))
    assert worker.stats.dropped_updates == 1_000 * is_long
    assert is_long or set(failures) == {1_000}


@pytest.mark.parametrize("last", [[], ["d"]])
async def test_rollback_restarts_readers_and_leaves_a_gap(own: RealServer, last: list[str]) -> None:
    proceed = asyncio.Semaphore(0)

    async def task(ctx: Context) -> None:
        for values in (["a"], ["b", "c"], last):
            await proceed.acquire()
            for value in values:
                await ctx.aemit(value)

    async with EchoMQ(own.url) as app:
        job = await app.task(name="task")(task).aenqueue()
        keys, output = [KEYS.job(job.job_id), KEYS.job_output(job.job_id)], job.aoutput()
        async with running_worker(Worker(app, options=fast_options())):
            proceed.release()
            chunks = await read(output, until="a")
            for key in keys:
                await state_of(app).session.aio.command("COPY", key, key + b":saved")
            proceed.release()
            chunks += await read(output, until="c")
            for key in keys:
                await state_of(app).session.aio.command("RENAME", key + b":saved", key)
            proceed.release()
            chunks += await read(output)
        assert shown(chunks) == shown(await read(job.aoutput())) == ["a", *last, ...]


async def test_jobs_that_emit_nothing_send_nothing(own: RealServer, monkeypatch: pytest.MonkeyPatch) -> None:
    def task(ctx: Context) -> None:
        ctx.step("a", int)
        ctx.checkpoint(1)
        ctx.sleep("nap", 0.001)

    sent: list[Call[Any]] = []
    monkeypatch.setattr("echomq.features.output.writer.append_output", lambda *call, **_: sent.append(call))
    async with EchoMQ(own.url) as app:
        job = await app.task(name="task")(task).aenqueue()
        async with running_worker(Worker(app, options=fast_options())):
            await job.aresult(WAIT_TIMEOUT_S)
    assert not sent


@pytest.mark.parametrize(("rule", "counted"), [("+copy", 600), ("-copy", 5_000)])
async def test_log_lines_take_about_the_memory_that_is_counted(own: RealServer, rule: str, counted: int) -> None:
    async def task(ctx: Context) -> None:
        ctx.log("first")
        await ctx.astep("flush", int)
        ctx.log("second")

    own.execute("ACL", "SETUSER", "default", rule)
    async with EchoMQ(own.url) as app:
        job = await app.task(name="task")(task).aenqueue()
        async with running_worker(Worker(app, options=fast_options())):
            await job.aresult(WAIT_TIMEOUT_S)
        assert [chunk.value for chunk in await read(job.aoutput())] == ["first", "second"]
        size = (await state_of(app).session.aio.run(measure_records(KEYS))).sizes["output"]
        usage = await state_of(app).session.aio.command("MEMORY", "USAGE", KEYS.job_output(job.job_id))
    assert int(str(usage)) < 2 * size  # Redis 7.0 overstates it.
    assert counted < size < counted + 100


@pytest.mark.slow
async def test_thousand_readers_share_their_connections(own: RealServer) -> None:
    proceed = asyncio.Event()

    async def task(ctx: Context) -> None:
        await proceed.wait()
        await ctx.aemit(ctx.job_id)

    async with EchoMQ(own.url) as app, EchoMQ(f"{own.url}?client_name=web") as web:
        jobs = await app.task(name="task")(task).aenqueue_many([()] * 500)
        handles = [web.task_by_name("task").handle(job.job_id) for job in jobs * 2]
        readers = asyncio.gather(*(read(handle.aoutput()) for handle in handles))
        while str(await state_of(app).session.aio.command("PUBSUB", "CHANNELS")).count(":done:JOB") < 500:
            assert not readers.done()
        assert 0 < str(own.execute("CLIENT", "LIST")).count("name=web") <= 4
        proceed.set()
        async with running_worker(Worker(app, options=fast_options())):
            assert [shown(chunks) for chunks in await readers] == [[job.job_id] for job in handles]


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru"])
async def test_running_jobs_leave_room_for_new_ones(own: RealServer, policy: str) -> None:
    finished, proceed = list[str](), asyncio.Event()

    async def task(ctx: Context) -> None:
        for _ in range(100):
            await ctx.aemit("x" * 10_000)
        await ctx.aemit("last")
        finished.append(ctx.job_id)
        await proceed.wait()

    own.execute("CONFIG", "SET", "maxmemory", str(25 * 2**20), "maxmemory-policy", policy)
    async with EchoMQ(own.url) as app:
        jobs = await app.task(name="task")(task).aenqueue_many([()] * 60)
        async with running_worker(worker := Worker(app, options=fast_options(concurrency=60))):
            while len(finished) < 60:
                await app.ajobs("other").enqueue(b"x" * 1000)
            proceed.set()
            await asyncio.gather(*(job.aresult(WAIT_TIMEOUT_S) for job in jobs))
        assert (worker.stats.completed, worker.stats.dropped_updates) == (60, 0)
        assert "evicted_keys:0" in str(own.execute("INFO", "stats"))
        assert ... in shown(await read(jobs[0].aoutput()))
