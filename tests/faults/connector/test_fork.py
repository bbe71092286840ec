"""A forked child opens its own connections and does not disturb those of its parent."""

import asyncio
import os
import traceback
from collections.abc import Callable, Iterator

import pytest

from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol import Enqueued
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from tests.support.servers import RealServer, valkey_server

KEYS = QueueKeys("fork")
CHILDREN = 4
CALLS = 1000


@pytest.fixture
def server() -> Iterator[RealServer]:
    with valkey_server() as running:
        yield running


def in_child(work: Callable[[], object]) -> int:
    """Run `work` in a forked child and return its pid. The child exits with 0 on success."""
    child = os.fork()
    if child:
        return child
    code = 1
    try:
        work()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def all_succeeded(children: list[int]) -> bool:
    return [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children] == [0] * len(children)


def job_ids_for(child: int) -> list[JobId]:
    return [JobId.from_snowflake(child * 1_000_000 + number) for number in range(CALLS)]


@pytest.mark.slow
def test_sync_connector_works_in_forked_children(server: RealServer) -> None:
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        parent_client_id = client.command("CLIENT", "ID")

        def work(number: int) -> None:
            assert client.command("CLIENT", "ID") != parent_client_id
            for job in job_ids_for(number):
                assert client.run(enqueue(KEYS, job, job.encode())) == Enqueued(job)
                assert client.command("HGET", KEYS.job(job), "payload") == job.encode()
            client.close()

        children = [in_child(lambda number=number: work(number)) for number in range(1, CHILDREN + 1)]  # type: ignore[misc]
        for number in range(CALLS):
            assert client.command("ECHO", str(number)) == b"%d" % number
        assert all_succeeded(children)
        assert client.command("CLIENT", "ID") == parent_client_id, "the parent's connection is untouched"
        assert client.command("ZCARD", KEYS.pending) == CHILDREN * CALLS


def test_child_does_not_inherit_held_lock(server: RealServer) -> None:
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        client.command("PING")
        (node,) = client._nodes.values()
        with node.lock:
            child = in_child(lambda: client.command("PING", reply_timeout_ms=5_000))
            assert all_succeeded([child])


@pytest.mark.slow
def test_async_connector_works_in_forked_children(server: RealServer) -> None:
    async def parent() -> None:
        async with await AsyncConnector.connect(ConnectionOptions(url=server.url)) as client:
            parent_client_id = await client.command("CLIENT", "ID")

            async def work(number: int) -> None:
                assert await client.command("CLIENT", "ID") != parent_client_id
                results = await client.run_all([enqueue(KEYS, job, job.encode()) for job in job_ids_for(number)])
                assert results == [Enqueued(job) for job in job_ids_for(number)]
                for job in job_ids_for(number)[::100]:
                    assert await client.command("HGET", KEYS.job(job), "payload") == job.encode()
                await client.close()

            def child(number: int) -> None:
                # The child inherits the parent's running loop and must clear it to start its own.
                asyncio.events._set_running_loop(None)
                asyncio.run(work(number))

            children = [in_child(lambda number=number: child(number)) for number in range(1, CHILDREN + 1)]  # type: ignore[misc]
            for number in range(CALLS):
                assert await client.command("ECHO", str(number)) == b"%d" % number
            assert await asyncio.to_thread(all_succeeded, children)
            assert await client.command("CLIENT", "ID") == parent_client_id, "the parent's connection is untouched"
            assert await client.command("ZCARD", KEYS.pending) == CHILDREN * CALLS

    asyncio.run(parent())


def test_idle_child_does_not_affect_parent(server: RealServer) -> None:
    async def parent() -> None:
        async with await AsyncConnector.connect(ConnectionOptions(url=server.url)) as client:
            parent_client_id = await client.command("CLIENT", "ID")
            assert await asyncio.to_thread(all_succeeded, [in_child(lambda: None)])
            assert await client.command("CLIENT", "ID") == parent_client_id

    asyncio.run(parent())


def test_child_releases_inherited_socket(server: RealServer) -> None:
    """Otherwise the server would keep the parent's connection until the child exits."""
    ready, done = os.pipe(), os.pipe()

    async def parent() -> int:
        client = await AsyncConnector.connect(ConnectionOptions(url=server.url))
        parent_client_id = await client.command("CLIENT", "ID")

        def child() -> None:
            asyncio.events._set_running_loop(None)
            asyncio.run(client.command("PING"))
            os.write(ready[1], b"x")
            os.read(done[0], 1)

        pid = in_child(child)
        os.read(ready[0], 1)
        await client.close()
        async with await AsyncConnector.connect(ConnectionOptions(url=server.url)) as other:
            while f"id={parent_client_id} " in str(await other.command("CLIENT", "LIST")):
                pass
        os.write(done[1], b"x")
        return pid

    try:
        assert all_succeeded([asyncio.run(asyncio.wait_for(parent(), 20))])
    finally:
        for descriptor in (*ready, *done):
            os.close(descriptor)
