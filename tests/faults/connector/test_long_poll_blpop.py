"""Waiting for wake-ups with `LongPollConnection.park`."""

import asyncio
import os
import threading
import traceback
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from echomq._utils.errors import NoPermissionError, UnexpectedReplyError, WrongTypeError
from echomq.connector.aio import long_poll
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.connector.options import ConnectionOptions
from echomq.errors import ClosedError
from tests.faults.connector.scripted_server import ScriptedConnection, scripted_server
from tests.faults.connector.waiting import wait_for_blocked_clients
from tests.support.servers import RealServer, valkey_server
from tests.support.tls import make_certificates, tls_proxy

HOUR_MS = 3_600_000
KEY = b"emq:{q}:wake"


@pytest.fixture(autouse=True)
async def _timeout() -> AsyncIterator[None]:
    async with asyncio.timeout(60):
        yield


@pytest.fixture
def long_close_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent a busy machine from being mistaken for an unresponsive server."""
    monkeypatch.setattr(long_poll, "_CLOSE_TIMEOUT_S", 50.0)


async def start_parking(
    client: AsyncConnector, poller: LongPollConnection, wait_ms: float = HOUR_MS
) -> "asyncio.Task[bytes | None]":
    waiting = asyncio.ensure_future(poller.park(wait_ms))
    await wait_for_blocked_clients(client, 1)
    return waiting


async def leave_blpop_outstanding(poller: LongPollConnection, blpop_received: threading.Event) -> None:
    """Park until the server holds a BLPOP whose local wait has timed out."""
    while not blpop_received.is_set():
        assert await poller.park(20) is None


async def test_returns_pushed_wakeup(client: AsyncConnector) -> None:
    poller = client.long_poll(KEY)
    waiting = await start_parking(client, poller)
    await client.command("LPUSH", KEY, "17")
    assert await waiting == b"17"
    await client.command("LPUSH", KEY, "5")  # Pushed before the wait starts.
    assert await poller.park(HOUR_MS) == b"5"
    assert await client.command("EXISTS", KEY) == 0


async def test_timeout_is_enforced_without_a_server_reply() -> None:
    with scripted_server(ScriptedConnection.stop_replying) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url, reply_timeout=3_600)) as client:
            poller = client.long_poll(KEY)
            async with asyncio.timeout(60):
                for _ in range(20):
                    assert await poller.park(5) is None


async def test_reuses_outstanding_blpop() -> None:
    blpop_received, parked_again = threading.Event(), threading.Event()

    def slow(conn: ScriptedConnection) -> None:
        conn.handshake()
        conn.expect(b"BLPOP")
        blpop_received.set()
        parked_again.wait(60)
        conn.send(b"*2\r\n$1\r\nk\r\n$1\r\n3\r\n")
        with pytest.raises(EOFError):
            conn.read_command()

    with scripted_server(slow) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            poller = client.long_poll(KEY)
            await leave_blpop_outstanding(poller, blpop_received)
            waiting = asyncio.ensure_future(poller.park(HOUR_MS))
            await asyncio.sleep(0)
            parked_again.set()
            assert await waiting == b"3"


async def test_wakeup_arriving_after_wake_is_buffered(client: AsyncConnector) -> None:
    poller = client.long_poll(KEY)
    buffered = asyncio.Event()
    poller.set_wakeup_callback(buffered.set)
    waiting = await start_parking(client, poller)
    poller.wake()
    assert await waiting is None
    assert poller.take_wakeup() is None
    await client.command("LPUSH", KEY, "4")
    await buffered.wait()
    assert poller.take_wakeup() == b"4"
    assert poller.take_wakeup() is None
    poller.wake()  # A no-op when nothing is waiting.


async def test_wake_interrupts_connecting() -> None:
    async with AsyncConnector(ConnectionOptions(url="unix:///nowhere/at.all")) as client:
        poller = client.long_poll(KEY)
        waiting = asyncio.ensure_future(poller.park(HOUR_MS))
        await asyncio.sleep(0)
        poller.wake()
        assert await waiting is None
        assert await poller.park(1) is None


async def test_returns_none_on_disconnect_and_reconnects(client: AsyncConnector) -> None:
    poller = client.long_poll(KEY)
    for _ in range(3):
        waiting = await start_parking(client, poller)
        await client.command("CLIENT", "KILL", "TYPE", "normal")  # Spares the calling connection.
        assert await waiting is None
    waiting = await start_parking(client, poller)
    await client.command("LPUSH", KEY, "2")
    assert await waiting == b"2"


async def test_reconnects_after_server_restart() -> None:
    with valkey_server() as server:
        async with AsyncConnector(ConnectionOptions(url=server.url, reconnect_delay=0.001)) as client:
            poller = client.long_poll(KEY)
            waiting = await start_parking(client, poller)
            await asyncio.to_thread(server.stop)
            assert await waiting is None
            waiting = asyncio.ensure_future(poller.park(HOUR_MS))
            await asyncio.to_thread(server.start)
            await client.command("LPUSH", KEY, "1")
            assert await waiting == b"1"


@pytest.mark.slow
async def test_reconnects_after_reply_timeout() -> None:
    blpop_received = threading.Event()

    def silent(conn: ScriptedConnection) -> None:
        conn.handshake()
        conn.expect(b"BLPOP")
        blpop_received.set()
        conn.wait_closed()

    def responsive(conn: ScriptedConnection) -> None:
        conn.handshake()
        conn.expect(b"BLPOP")
        conn.send(b"*2\r\n$1\r\nk\r\n$1\r\n3\r\n")
        conn.wait_closed()

    with scripted_server(silent, responsive) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url, reply_timeout=0.5, reconnect_delay=0.001)) as client:
            poller = client.long_poll(KEY)
            await leave_blpop_outstanding(poller, blpop_received)
            assert await poller.park(HOUR_MS) is None  # Ends when the first BLPOP times out.
            assert await poller.park(HOUR_MS) == b"3"


async def test_server_error_is_raised_and_connection_stays_usable(client: AsyncConnector) -> None:
    poller = client.long_poll(KEY)
    await client.command("SET", KEY, "no list")
    with pytest.raises(WrongTypeError):
        await poller.park(HOUR_MS)
    await client.command("DEL", KEY)
    await client.command("ACL", "SETUSER", "default", "-blpop")
    try:
        with pytest.raises(NoPermissionError):
            await poller.park(HOUR_MS)
    finally:
        await client.command("ACL", "SETUSER", "default", "+blpop")
    await client.command("LPUSH", KEY, "1")
    assert await poller.park(HOUR_MS) == b"1"


async def test_keeps_waiting_after_client_unblock(client: AsyncConnector) -> None:
    poller = client.long_poll(KEY)
    waiting = await start_parking(client, poller)
    listed = await client.command("CLIENT", "LIST")
    assert isinstance(listed, bytes)
    (client_id,) = [line.split()[0].removeprefix(b"id=") for line in listed.splitlines() if b"cmd=blpop" in line]
    assert await client.command("CLIENT", "UNBLOCK", client_id, "ERROR") == 1
    await client.command("LPUSH", KEY, "1")
    assert await waiting == b"1"


async def test_unexpected_reply_is_raised() -> None:
    def reply_ok(conn: ScriptedConnection) -> None:
        conn.handshake()
        conn.expect(b"BLPOP")
        conn.send(b"+OK\r\n")
        conn.wait_closed()

    with scripted_server(reply_ok) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            with pytest.raises(UnexpectedReplyError):
                await client.long_poll(KEY).park(HOUR_MS)


@pytest.mark.usefixtures("long_close_timeout")
async def test_no_wakeup_is_consumed_after_close(client: AsyncConnector) -> None:
    for _ in range(50):
        poller = client.long_poll(KEY)
        waiting = await start_parking(client, poller)
        assert await poller.close() is None
        with pytest.raises(ClosedError):
            await waiting
        assert await poller.close() is None
        with pytest.raises(ClosedError):
            await poller.park(1)
        await client.command("LPUSH", KEY, "1")
        assert await client.command("LPOP", KEY) == b"1"


@pytest.mark.usefixtures("long_close_timeout")
async def test_close_returns_wakeup_in_transit() -> None:
    blpop_received = threading.Event()

    def late(conn: ScriptedConnection) -> None:
        conn.handshake()
        conn.expect(b"BLPOP")
        blpop_received.set()
        conn.wait_closed()
        conn.send(b"*2\r\n$1\r\nk\r\n$2\r\n12\r\n")

    with scripted_server(late) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            poller = client.long_poll(KEY)
            await leave_blpop_outstanding(poller, blpop_received)
            assert await poller.close() == b"12"
            assert await poller.close() is None


@pytest.mark.usefixtures("long_close_timeout")
async def test_queued_blpop_is_not_written_after_half_close() -> None:
    loop_errors: list[str] = []
    may_close = threading.Event()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: loop_errors.append(str(context)))

    def script(conn: ScriptedConnection) -> None:
        conn.handshake()
        conn.expect(b"BLPOP")
        conn.send(b"*2\r\n$1\r\nk\r\n$1\r\n1\r\n")
        conn.wait_closed()
        may_close.wait()

    with scripted_server(script) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            poller = client.long_poll(KEY)
            assert await poller.park(HOUR_MS) == b"1"
            waiting = asyncio.ensure_future(poller.park(HOUR_MS))
            closing = asyncio.ensure_future(poller.close())  # Runs before the BLPOP is flushed.
            for _ in range(10):
                await asyncio.sleep(0)
            may_close.set()
            assert await closing is None
            with pytest.raises(ClosedError):
                await waiting
    assert loop_errors == []


async def test_closed_with_connector(server: RealServer) -> None:
    client = AsyncConnector(ConnectionOptions(url=server.url))
    waiting = await start_parking(client, client.long_poll(KEY))
    await client.close()
    with pytest.raises(ClosedError):
        await waiting
    with pytest.raises(ClosedError):
        client.long_poll(KEY)


@pytest.mark.slow
async def test_close_does_not_hang_on_frozen_server() -> None:
    with valkey_server() as server:
        async with AsyncConnector(ConnectionOptions(url=server.url)) as client:
            poller = client.long_poll(KEY)
            waiting = await start_parking(client, poller)
            server.freeze()
            try:
                async with asyncio.timeout(20):
                    assert await poller.close() is None
            finally:
                server.thaw()
            with pytest.raises(ClosedError):
                await waiting


async def test_park_and_close_over_tls(server: RealServer, tmp_path: Path) -> None:
    certificates = make_certificates(tmp_path)
    with tls_proxy(server.unix_path, certificates) as port:
        url = f"valkeys://localhost:{port}?ca_file={certificates.ca}"
        async with AsyncConnector(ConnectionOptions(url=url)) as client:
            poller = client.long_poll(KEY)
            waiting = await start_parking(client, poller)
            await client.command("LPUSH", KEY, "9")
            assert await waiting == b"9"
            waiting = await start_parking(client, poller)
            assert await poller.close() is None
            with pytest.raises(ClosedError):
                await waiting
            await wait_for_blocked_clients(client, 0)


async def test_forked_child_does_not_disturb_parent(client: AsyncConnector) -> None:
    poller = client.long_poll(KEY)
    waiting = await start_parking(client, poller)

    async def in_child() -> None:
        with pytest.raises(ClosedError):
            await poller.park(1)
        assert await poller.close() is None
        await client.command("PING")
        await client.close()

    child = os.fork()
    if child == 0:
        code = 1
        try:
            asyncio.events._set_running_loop(None)
            asyncio.run(in_child())
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    assert await asyncio.to_thread(os.waitpid, child, 0) == (child, 0)
    await client.command("LPUSH", KEY, "6")
    assert await waiting == b"6"


async def test_forked_child_releases_socket(client: AsyncConnector) -> None:
    """Otherwise the connection would keep consuming wake-ups after the parent exits."""
    poller = client.long_poll(KEY)
    waiting = await start_parking(client, poller)
    connections = list(poller._node._open_connections)
    child = os.fork()
    if child == 0:
        try:
            asyncio.events._set_running_loop(None)
            asyncio.run(client.command("PING"))
            devnull = os.fstat(os.open(os.devnull, os.O_RDWR))
            sockets = [
                connection.transport.get_extra_info("socket")
                for connection in connections
                if connection.transport is not None
            ]
            os._exit(0 if [os.fstat(sock.fileno()).st_rdev for sock in sockets] == [devnull.st_rdev] else 1)
        finally:
            os._exit(2)
    assert await asyncio.to_thread(os.waitpid, child, 0) == (child, 0)
    await client.command("LPUSH", KEY, "6")
    assert await waiting == b"6"
