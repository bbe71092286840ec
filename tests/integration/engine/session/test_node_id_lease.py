"""Job ids stay unique across real processes, threads and forks."""

import asyncio
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from echomq import EchoMQ
from echomq.app import state_of
from echomq.protocol import Enqueued, Scheduled
from echomq.protocol.ids import JobId
from tests.support.servers import RealServer, valkey_server

pytestmark = pytest.mark.slow

MINT = """
import sys
from echomq import EchoMQ
url, count, path = sys.argv[1], int(sys.argv[2]), sys.argv[3]
with EchoMQ(url) as app, open(path, "wb") as out:
    jobs = app.jobs("mint")
    print("ready", flush=True)
    sys.stdin.readline()
    for _ in range(count):
        out.write(jobs.mint().encode())
"""


@pytest.mark.parametrize(("processes", "count"), [(3, 5_000), pytest.param(40, 25_000, marks=pytest.mark.extended)])
def test_concurrent_processes_mint_unique_ids(server: RealServer, tmp_path: Path, processes: int, count: int) -> None:
    running = [
        subprocess.Popen(
            [sys.executable, "-c", MINT, server.url, str(count), str(tmp_path / f"{n}.ids")],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        for n in range(processes)
    ]
    try:
        for process in running:
            assert process.stdout is not None
            assert process.stdout.readline() == b"ready\n"
        for process in running:  # Start them together.
            assert process.stdin is not None
            process.stdin.write(b"go\n")
            process.stdin.flush()
        for process in running:
            process.communicate(timeout=120)
            assert process.returncode == 0
    finally:
        for process in running:
            process.kill()
            process.wait()
    ids: set[bytes] = set()
    nodes: set[int] = set()
    for n in range(processes):
        raw = (tmp_path / f"{n}.ids").read_bytes()
        minted = [raw[offset : offset + 14] for offset in range(0, len(raw), 14)]
        assert len(minted) == count
        assert minted == sorted(minted)
        nodes.add(JobId.parse(minted[0]).node)
        ids.update(minted)
    assert len(ids) == processes * count
    assert len(nodes) == processes


FORK = """
import os, sys
from echomq import EchoMQ
with EchoMQ(sys.argv[1]) as app:
    jobs = app.jobs("fork")
    parent = [jobs.mint() for _ in range(100)]
    read, write = os.pipe()
    if os.fork() == 0:
        os.write(write, "".join(jobs.mint() for _ in range(100)).encode())
        os._exit(0)
    parent += [jobs.mint() for _ in range(100)]
    os.wait()
    raw = os.read(read, 1400).decode()
    child = [raw[at:at + 14] for at in range(0, 1400, 14)]
    assert len(set(parent) | set(child)) == 300, "a child minted its parent's ids"
"""


def test_forked_child_leases_its_own_node_id(server: RealServer) -> None:
    done = subprocess.run([sys.executable, "-c", FORK, server.url], check=False, capture_output=True, timeout=60)
    assert done.returncode == 0, done.stderr.decode()


FORK_WHILE_MINTING = """
import os, signal, sys, threading
from echomq import EchoMQ
with EchoMQ(sys.argv[1]) as app:
    jobs = app.jobs("fork")
    stop = threading.Event()
    def busy():
        while not stop.is_set():
            jobs.mint()
    threads = [threading.Thread(target=busy) for _ in range(3)]
    for thread in threads: thread.start()
    jobs.mint()
    for _ in range(int(sys.argv[2])):
        pid = os.fork()
        if pid == 0:
            signal.alarm(20)  # Kill a hung child so that the parent sees a failure.
            jobs.mint()
            os._exit(0)
        assert os.waitpid(pid, 0)[1] == 0, "a forked child hung or failed"
    stop.set()
    for thread in threads: thread.join()
"""


@pytest.mark.parametrize("forks", ["8", pytest.param("60", marks=pytest.mark.extended)])
def test_fork_while_other_threads_mint_does_not_deadlock(server: RealServer, forks: str) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK_WHILE_MINTING, server.url, forks]
    done = subprocess.run(command, check=False, capture_output=True, timeout=120)
    assert done.returncode == 0, done.stderr.decode()


def test_concurrent_first_mints_lease_one_node_id() -> None:
    with valkey_server() as server:

        async def enqueue_concurrently() -> None:
            async with EchoMQ(server.url) as app:
                await asyncio.gather(*(app.ajobs("q").enqueue(b"x") for _ in range(1500)))

        asyncio.run(enqueue_concurrently())
        with EchoMQ(server.url) as app:
            jobs = app.jobs("q")
            threads = [threading.Thread(target=jobs.mint) for _ in range(50)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            assert jobs.counts()["pending"] == 1500
        assert server.execute("ZCARD", "{emq}:nodes") == b":2\r\n"


@pytest.mark.smoke
def test_no_job_is_lost_when_server_loses_node_leases() -> None:
    with valkey_server() as server, EchoMQ(server.url) as first, EchoMQ(server.url) as second:
        first.jobs("q").mint()
        server.execute("FLUSHALL")
        # Give the second producer the node id that the first is still using.
        node_id = state_of(first).session.node_id_lease.node_id
        assert node_id is not None
        state_of(second).session.node_id_lease._state._preferred_id = node_id
        first_jobs, second_jobs = first.jobs("q"), second.jobs("q")
        results: list[object] = []
        for _ in range(40):
            results += first_jobs.enqueue_many([b"x"] * 50)
            results += second_jobs.enqueue_many([b"x"] * 50)
            results += [
                first_jobs.enqueue(b"x"),
                second_jobs.enqueue(b"x"),
                first_jobs.enqueue_in(b"x", delay_ms=60_000),
            ]
        assert {type(verdict) for verdict in results} == {Enqueued, Scheduled}
        assert len(results) == first_jobs.counts()["pending"] + first_jobs.counts()["schedule"]
