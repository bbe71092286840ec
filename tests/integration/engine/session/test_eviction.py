"""Producers refuse a server that can evict jobs, and workers keep draining it."""

import asyncio
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from echomq import Context, EchoMQ, Worker
from echomq._utils.errors import EvictionPolicyError
from echomq.engine.session.connections import find_evicting_policy
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import environ_without_settings, wait_until
from tests.support.workers import WAIT_TIMEOUT_S, eventually

EVICTING = ("--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru")


@pytest.fixture
def cache() -> Iterator[RealServer]:
    with valkey_server(*EVICTING, exclusive=True) as server:
        yield server


def add(x: int = 1) -> int:
    return x + 1


def count_info_calls(server: RealServer) -> int:
    return int(server.execute("INFO", "commandstats").partition(b"cmdstat_info:calls=")[2].partition(b",")[0] or 0)


def test_every_way_to_add_jobs_is_refused_until_the_policy_is_corrected(cache: RealServer) -> None:
    with EchoMQ(cache.url) as app:
        task = app.task(add)
        ways: list[Callable[[], object]] = [
            task.enqueue,
            task.options(delay=60, lane="a").enqueue,
            lambda: asyncio.run(task.aenqueue()),
            lambda: task.enqueue_many([(1,), (2,)]),
            lambda: app.jobs("default").enqueue(b"raw"),
            lambda: task.node(1).enqueue(),
            lambda: app.schedule("nightly", task.message(), cron="0 3 * * *"),
        ]
        for way in ways:
            app.jobs("default").pause()  # Other writes work, and do not open the way for jobs.
            with pytest.raises(EvictionPolicyError, match=r"allkeys-lru.*noeviction.*accept_eviction"):
                way()
        assert not any(app.jobs("default").counts().by_name.values())
        cache.execute("CONFIG", "SET", "maxmemory-policy", "noeviction")
        for way in ways:
            way()
        assert app.jobs("default").counts()["pending"] >= 5


@pytest.mark.parametrize(
    ("command", "query", "is_refused"),
    [
        (("CONFIG", "SET", "maxmemory-policy", "allkeys-random"), "", True),
        (("ACL", "SETUSER", "default", "-config"), "", True),
        (("PING",), "?accept_eviction=false", True),
        (("PING",), "?accept_eviction=true", False),
        (("CONFIG", "SET", "maxmemory", "0"), "", False),
        (("CONFIG", "SET", "maxmemory-policy", "volatile-lru"), "", False),
        (("ACL", "SETUSER", "default", "-info"), "", False),
    ],
)
def test_only_a_known_risk_that_the_url_does_not_accept_is_refused(
    cache: RealServer, command: tuple[str, ...], query: str, is_refused: bool
) -> None:
    cache.execute(*command)
    with EchoMQ(cache.url + query) as app:
        if is_refused:
            with pytest.raises(EvictionPolicyError):
                app.jobs("q").enqueue(b"")
        else:
            app.jobs("q").enqueue(b"")
        assert app.jobs("q").counts()["pending"] == (not is_refused)


def test_server_that_shows_its_policy_and_hides_its_limit_can_evict() -> None:
    assert find_evicting_policy(b"# Memory\r\nused_memory:0\r\nmaxmemory_policy:allkeys-lfu\r\n") == "allkeys-lfu"


async def test_concurrent_enqueues_on_many_queues_share_one_check(cache: RealServer) -> None:
    cache.execute("CONFIG", "SET", "maxmemory-policy", "noeviction")
    async with EchoMQ(cache.url) as app:
        before = count_info_calls(cache)
        await asyncio.gather(*(app.ajobs(f"q{index % 10}").enqueue(b"") for index in range(100)))
        await app.ajobs("other").enqueue(b"")
        assert count_info_calls(cache) - before == 3  # The others are the first count and the search for replicas.


async def test_running_producer_notices_a_new_policy(cache: RealServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("echomq.engine.session.retry_aio._POLICY_INTERVAL_S", 0.05)
    cache.execute("CONFIG", "SET", "maxmemory-policy", "noeviction")
    async with EchoMQ(cache.url) as app:

        async def is_refused() -> bool:
            try:
                await app.ajobs("q").enqueue(b"")
            except EvictionPolicyError:
                return True
            return False

        assert not await is_refused()
        cache.execute("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        await eventually(is_refused)


def test_worker_drains_and_enqueues_while_the_rest_of_its_process_is_refused(cache: RealServer) -> None:
    with EchoMQ(cache.url) as app, closing(EchoMQ(f"{cache.url}?accept_eviction=1")) as accepting:
        child = app.task(executor="thread")(add)

        @app.task(name="parent", executor="thread")
        def parent(ctx: Context) -> list[Any]:
            return [ctx.wait_for("workflow", child.node(1)), child.enqueue(2).result(WAIT_TIMEOUT_S)]

        with Worker(app), ThreadPoolExecutor() as web:
            assert accepting.task_by_name("parent").enqueue().result(WAIT_TIMEOUT_S) == [2, 3]
            assert isinstance(web.submit(child.enqueue).exception(), EvictionPolicyError)
            with pytest.raises(EvictionPolicyError):
                child.enqueue()


TASKS = """
from concurrent.futures import ThreadPoolExecutor
from echomq import EchoMQ

app = EchoMQ()

@app.task(queue="out")
def note(source: str) -> None: ...

def note_in_thread(source: str) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(note.enqueue, source).result()

@app.task(name="thread")
def in_thread() -> None:
    note_in_thread("thread")

@app.task(name="process", executor="process")
def in_process() -> None:
    note_in_thread("process")

@app.every(1, name="tick")
@app.task
def tick() -> None:
    note.options(queue="ticks").enqueue("schedule")
"""


@pytest.mark.slow
def test_worker_command_enqueues_from_threads_processes_and_schedules(cache: RealServer, tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(TASKS)
    command = [sys.executable, "-m", "echomq", "worker", "tasks:app", "--queues=default", "--process-pool-size=1"]
    with (
        EchoMQ(f"{cache.url}?accept_eviction=1") as app,
        subprocess.Popen(command, cwd=tmp_path, env=environ_without_settings() | {"ECHOMQ_URL": cache.url}) as worker,
    ):
        try:
            for name in ("thread", "process"):
                app.task_by_name(name).enqueue()
            wait_until(lambda: app.jobs("out").counts()["pending"] == 2 and app.jobs("ticks").counts()["pending"])
        finally:
            worker.terminate()
