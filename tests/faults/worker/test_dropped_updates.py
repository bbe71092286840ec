"""Tests for progress and log lines while the server cannot store them."""

import asyncio
import json
import time
from pathlib import Path

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.protocol import Finished
from tests.integration.engine.worker.helpers import enqueue, poll_until, wait_for_result
from tests.support.servers import valkey_server
from tests.support.workers import fast_options, running_worker

tasks = EchoMQ("valkey://127.0.0.1:1")


def hand_over(directory: str, step: str) -> None:
    Path(directory, step).touch()
    while Path(directory, step).exists():
        time.sleep(0.01)


def report(ctx: Context, directory: str) -> str:
    hand_over(directory, "started")
    ctx.log("working")
    ctx.progress(0.5)
    hand_over(directory, "reported")
    return "done"


@tasks.task(name="thread", max_attempts=1)
def thread(ctx: Context, directory: str) -> str:
    return report(ctx, directory)


@tasks.task(name="process", max_attempts=1, executor="process")
def process(ctx: Context, directory: str) -> str:
    return report(ctx, directory)


@tasks.task(name="coroutine", max_attempts=1)
async def coroutine(ctx: Context, directory: str) -> str:
    await asyncio.to_thread(hand_over, directory, "started")
    await ctx.alog("working")
    await ctx.aprogress(0.5)
    await asyncio.to_thread(hand_over, directory, "reported")
    return "done"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["coroutine", "thread", "process"])
@pytest.mark.parametrize("outage", ["out of memory", pytest.param("stopped", marks=pytest.mark.extended)])
async def test_progress_is_dropped_and_output_is_kept_or_missed(kind: str, outage: str, tmp_path: Path) -> None:
    with valkey_server(persistent=True, exclusive=True) as server:
        async with EchoMQ(server.url) as app:
            app._registry.add(task := tasks.registry.get(kind))
            worker = Worker(app, "q", options=fast_options(lease=600))
            job_id = await enqueue(app, "q", task, str(tmp_path))
            async with running_worker(worker):
                await poll_until((tmp_path / "started").exists)
                if outage == "stopped":
                    server.stop()
                else:
                    server.execute("CONFIG", "SET", "maxmemory", "1")
                (tmp_path / "started").unlink()
                await poll_until((tmp_path / "reported").exists)
                await poll_until(lambda: worker.stats.dropped_updates == (1 if outage == "stopped" else 2))
                if outage == "stopped":
                    server.start()
                (tmp_path / "reported").unlink()
                await poll_until(lambda: worker.stats.completed + worker.stats.dead > 0)
                result = await wait_for_result(app, "q", job_id)
                output = [chunk.type async for chunk in app.task_by_name(kind, queue="q").handle(job_id).aoutput()]
    assert isinstance(result, Finished)
    assert json.loads(result.result) == "done"
    assert result.progress == b'{"fraction":0.5}'  # The completion has stored the dropped report.
    assert (worker.stats.dropped_updates, output) == ((1, ["log"]) if outage == "stopped" else (2, ["gap"]))
