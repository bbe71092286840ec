"""An application needs no thread of the event loop's own pool, which the program may have filled."""

import asyncio
import threading
from typing import Any

import pytest

from echomq import ConnectionOptions, EchoMQ
from echomq._utils.aio import run_in_thread
from echomq.client.connections import AsyncConnectionManager
from echomq.errors import DisconnectedError
from echomq.protocol.records import Enqueued
from tests.support.executor import saturated_executor
from tests.support.servers import RealServer, valkey_server


async def test_a_loop_makes_its_first_call_and_closes(server: RealServer) -> None:
    async with saturated_executor():
        app = EchoMQ(server.url)
        assert isinstance(await app.jobs("busy").enqueue(b"x"), Enqueued)
        await app.aclose()


async def test_what_plain_code_opened_is_closed_from_a_loop(server: RealServer) -> None:
    app = EchoMQ(server.url)
    app.jobs_sync("busy").enqueue(b"x")
    async with saturated_executor():
        await app.aclose()


async def test_a_host_is_found_by_its_name() -> None:
    with valkey_server(tcp=True) as server:
        async with saturated_executor(), EchoMQ(f"valkey://localhost:{server.port}") as app:
            assert isinstance(await app.jobs("busy").enqueue(b"x"), Enqueued)


async def test_a_call_without_a_server_ends_in_its_time() -> None:
    app = EchoMQ("unix:///nowhere", connection=ConnectionOptions(reply_timeout=0.05))
    async with saturated_executor():
        for call in (app.jobs("busy").counts(), app.jobs("busy").enqueue(b"x")):
            with pytest.raises(DisconnectedError):
                await call
        await app.aclose()


async def test_calls_that_find_the_server_gone_see_to_it_one_at_a_time() -> None:
    class Gone:
        """A client without a server, and the address that is asked for another."""

        asking = most = 0

        async def client(self, **_: object) -> "Gone":
            return self

        async def command(self, *_: object) -> None:
            raise DisconnectedError("gone")

        async def revived(self) -> bool:
            self.asking += 1
            self.most = max(self.most, self.asking)
            await asyncio.sleep(0)
            self.asking -= 1
            return False

    gone: Any = Gone()
    link = AsyncConnectionManager(gone, ConnectionOptions())
    with link.replaced(gone):
        answers = await asyncio.gather(*[link.command("PING") for _ in range(20)], return_exceptions=True)
    assert [type(answer) for answer in answers] == [DisconnectedError] * 20
    assert gone.most == 1


async def test_what_is_done_aside_leaves_no_thread() -> None:
    before = threading.enumerate()
    assert await run_in_thread(threading.get_ident) not in {each.ident for each in before}
    with pytest.raises(KeyError):
        await run_in_thread({}.popitem)
    assert threading.enumerate() == before


async def test_what_is_done_aside_is_done_here_where_no_thread_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert await run_in_thread(threading.get_ident) == threading.get_ident()
