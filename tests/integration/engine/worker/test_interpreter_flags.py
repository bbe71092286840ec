"""Threads that inherit context variables, as in free-threaded Python, can make a worker confuse jobs."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from echomq import EchoMQ
from echomq.worker import Worker
from tests.support.servers import valkey_server
from tests.support.workers import fast_options

TASKS = """
import sys
from concurrent.futures import ThreadPoolExecutor
from echomq import Context, EchoMQ, Middleware

app, pools = EchoMQ(), {kind: ThreadPoolExecutor(1) for kind in ("process", "thread", "async")}

@app.task
def child(ctx: Context, label: str) -> None:
    print(f"{label} -> {ctx.lane}\\n", end="", flush=True)

def start(kind, lane):
    pools[kind].submit(child.enqueue, f"{kind} {lane}").result()

@app.task
def process(ctx: Context) -> None:
    start("process", ctx.lane)
    sys.exit(0)

@app.task(executor="thread")
def thread(ctx: Context) -> None:
    start("thread", ctx.lane)

@app.task
async def coroutine(ctx: Context) -> None:
    start("async", ctx.lane)

class Hooks(Middleware):
    def on_success(self, ctx, result):
        if ctx.task != "tasks.child":
            child.enqueue(f"hook {ctx.lane}")
            if ctx.lane == "a":
                app.task_by_name(ctx.task).options(lane="b").enqueue()

class AsyncHooks(Middleware):
    async def on_success(self, ctx, result):
        if ctx.task != "tasks.child":
            await child.aenqueue(f"hook {ctx.lane}")

app.add_middleware(Hooks())
app.add_middleware(AsyncHooks())
"""


@pytest.mark.parametrize("inherits", [False, True])
async def test_warns_if_threads_inherit_context(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, inherits: bool
) -> None:
    flags = SimpleNamespace(thread_inherit_context=inherits)
    monkeypatch.setattr("echomq.wiring.worker.sys", SimpleNamespace(**vars(sys) | {"flags": flags}))
    worker = Worker(app, queue, options=fast_options())
    worker.stop()
    await worker.arun()
    assert ("PYTHON_THREAD_INHERIT_CONTEXT=0" in caplog.text) == inherits


@pytest.mark.slow
def test_shared_thread_pool_does_not_keep_the_lane_of_a_finished_job(tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(TASKS)
    with valkey_server() as server, EchoMQ(server.url) as app:
        for name in ("process", "thread", "coroutine"):
            app.task_by_name(f"tasks.{name}").options(lane="a").enqueue()
        environ = os.environ | {"ECHOMQ_URL": server.url, "PYTHON_THREAD_INHERIT_CONTEXT": "1"}
        command = [sys.executable, "-m", "echomq", "worker", "tasks:app", "--burst", "--concurrency=1"]
        output = subprocess.check_output(command, cwd=tmp_path, env=environ, text=True, timeout=120)

    expected = [f"{kind} {lanes}" for kind in ("process", "thread", "async") for lanes in ("a -> a", "b -> None")]
    assert sorted(output.splitlines()[:-1]) == sorted([*expected, *["hook a -> a", "hook b -> b"] * 6])
