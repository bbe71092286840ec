"""The parking link: tokens, time-outs, links that are cut, refusals, and leaving without losing a token."""

import asyncio
import os
import threading
import traceback
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from echomq.connector.aio import long_poll
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.connector.options import ConnectionOptions
from echomq.errors import ClosedError, NoPermissionError, UnexpectedReplyError, WrongTypeError
from tests.faults.connector.scripted_server import ScriptedConnection, scripted_server
from tests.faults.connector.waiting import wait_for_blocked_clients
from tests.support.servers import RealServer, valkey_server
from tests.support.tls import make_certificates, tls_proxy

HOUR_MS = 3_600_000
KEY = b"emq:{q}:wake"


@pytest.fixture(autouse=True)
async def _in_time() -> AsyncIterator[None]:
    async with asyncio.timeout(60):
        yield


@pytest.fixture
def patient_goodbye(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a silent server costs the whole wait, so a slow machine may have it."""
    monkeypatch.setattr(long_poll, "_CLOSE_TIMEOUT_S", 50.0)


async def parked(
    client: AsyncConnector, parking: LongPollConnection, wait_ms: float = HOUR_MS
) -> "asyncio.Task[bytes | None]":
    waiting = asyncio.ensure_future(parking.park(wait_ms))
    await wait_for_blocked_clients(client, 1)
    return waiting


async def leave_one_behind(parking: LongPollConnection, is_asked: threading.Event) -> None:
    """Park until the server has a BLPOP that outlives the wait."""
    while not is_asked.is_set():
        assert await parking.park(20) is None


async def test_a_token_ends_the_wait_with_its_text(client: AsyncConnector) -> None:
    parking = client.long_poll(KEY)
    waiting = await parked(client, parking)
    await client.command("LPUSH", KEY, "17")
    assert await waiting == b"17"
    await client.command("LPUSH", KEY, "5")  # one that lies there already
    assert await parking.park(HOUR_MS) == b"5"
    assert await client.command("EXISTS", KEY) == 0


async def test_the_time_is_kept_although_the_server_looks_at_it_less_often(client: AsyncConnector) -> None:
    parking = client.long_poll(KEY)
    assert await parking.park(1) is None
    loop = asyncio.get_running_loop()
    shortest_s = 1.0
    for _ in range(20):  # the server alone would take 100 ms for each
        began_s = loop.time()
        assert await parking.park(5) is None
        shortest_s = min(shortest_s, loop.time() - began_s)
    assert 0.005 <= shortest_s < 0.05


async def test_a_wait_goes_on_with_what_an_earlier_one_left_on_the_server() -> None:
    is_asked, parked_again = threading.Event(), threading.Event()

    def slow(talk: ScriptedConnection) -> None:
        talk.handshake()
        talk.expect(b"BLPOP")
        is_asked.set()
        parked_again.wait(60)
        talk.send(b"*2\r\n$1\r\nk\r\n$1\r\n3\r\n")
        with pytest.raises(EOFError):
            talk.read_command()

    with scripted_server(slow) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            parking = client.long_poll(KEY)
            await leave_one_behind(parking, is_asked)
            waiting = asyncio.ensure_future(parking.park(HOUR_MS))
            await asyncio.sleep(0)
            parked_again.set()
            assert await waiting == b"3"


async def test_a_wake_ends_the_wait_at_once_and_its_token_is_held_and_told(client: AsyncConnector) -> None:
    parking = client.long_poll(KEY)
    held = asyncio.Event()
    parking.set_token_callback(held.set)
    waiting = await parked(client, parking)
    parking.wake()
    assert await waiting is None
    assert not parking.has_token
    await client.command("LPUSH", KEY, "4")
    await held.wait()
    assert parking.take_token() == b"4"
    assert not parking.has_token
    parking.wake()  # nobody is parked: nothing happens


async def test_a_wake_ends_the_wait_for_a_link_too() -> None:
    async with AsyncConnector(ConnectionOptions(url="unix:///nowhere/at.all")) as client:
        parking = client.long_poll(KEY)
        waiting = asyncio.ensure_future(parking.park(HOUR_MS))
        await asyncio.sleep(0)
        parking.wake()
        assert await waiting is None
        assert await parking.park(1) is None


async def test_a_cut_link_is_a_time_out_and_the_next_wait_has_a_new_one(client: AsyncConnector) -> None:
    parking = client.long_poll(KEY)
    for _ in range(3):
        waiting = await parked(client, parking)
        await client.command("CLIENT", "KILL", "TYPE", "normal")  # but the one that asks
        assert await waiting is None
    waiting = await parked(client, parking)
    await client.command("LPUSH", KEY, "2")
    assert await waiting == b"2"


async def test_a_server_that_restarts_is_parked_at_again() -> None:
    with valkey_server() as server:
        async with AsyncConnector(ConnectionOptions(url=server.url, reconnect_delay=0.001)) as client:
            parking = client.long_poll(KEY)
            waiting = await parked(client, parking)
            await asyncio.to_thread(server.stop)
            assert await waiting is None
            waiting = asyncio.ensure_future(parking.park(HOUR_MS))
            await asyncio.to_thread(server.start)
            await client.command("LPUSH", KEY, "1")
            assert await waiting == b"1"


async def test_a_silent_server_is_given_up_after_the_wait_and_the_patience() -> None:
    is_asked = threading.Event()

    def silent(talk: ScriptedConnection) -> None:
        talk.handshake()
        talk.expect(b"BLPOP")
        is_asked.set()
        talk.wait_closed()

    def at_hand(talk: ScriptedConnection) -> None:
        talk.handshake()
        talk.expect(b"BLPOP")
        talk.send(b"*2\r\n$1\r\nk\r\n$1\r\n3\r\n")
        talk.wait_closed()

    with scripted_server(silent, at_hand) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url, reply_timeout=0.5, reconnect_delay=0.001)) as client:
            parking = client.long_poll(KEY)
            await leave_one_behind(parking, is_asked)
            assert await parking.park(HOUR_MS) is None  # the BLPOP of the first wait is never answered
            assert await parking.park(HOUR_MS) == b"3"


async def test_what_the_server_refuses_is_raised_and_the_link_goes_on(client: AsyncConnector) -> None:
    parking = client.long_poll(KEY)
    await client.command("SET", KEY, "no list")
    with pytest.raises(WrongTypeError):
        await parking.park(HOUR_MS)
    await client.command("DEL", KEY)
    await client.command("ACL", "SETUSER", "default", "-blpop")
    try:
        with pytest.raises(NoPermissionError):
            await parking.park(HOUR_MS)
    finally:
        await client.command("ACL", "SETUSER", "default", "+blpop")
    await client.command("LPUSH", KEY, "1")
    assert await parking.park(HOUR_MS) == b"1"


async def test_an_operator_who_unblocks_it_does_not_end_the_wait(client: AsyncConnector) -> None:
    parking = client.long_poll(KEY)
    waiting = await parked(client, parking)
    listed = await client.command("CLIENT", "LIST")
    assert isinstance(listed, bytes)
    (link,) = [line.split()[0].removeprefix(b"id=") for line in listed.splitlines() if b"cmd=blpop" in line]
    assert await client.command("CLIENT", "UNBLOCK", link, "ERROR") == 1
    await client.command("LPUSH", KEY, "1")
    assert await waiting == b"1"


async def test_an_answer_that_is_none_is_raised() -> None:
    def confused(talk: ScriptedConnection) -> None:
        talk.handshake()
        talk.expect(b"BLPOP")
        talk.send(b"+OK\r\n")
        talk.wait_closed()

    with scripted_server(confused) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            with pytest.raises(UnexpectedReplyError):
                await client.long_poll(KEY).park(HOUR_MS)


@pytest.mark.usefixtures("patient_goodbye")
async def test_closing_is_quick_and_after_it_the_server_gives_it_no_token(client: AsyncConnector) -> None:
    for _ in range(50):
        parking = client.long_poll(KEY)
        waiting = await parked(client, parking)
        assert await parking.close() is None
        with pytest.raises(ClosedError):
            await waiting
        assert await parking.close() is None
        with pytest.raises(ClosedError):
            await parking.park(1)
        await client.command("LPUSH", KEY, "1")
        assert await client.command("LPOP", KEY) == b"1"


@pytest.mark.usefixtures("patient_goodbye")
async def test_a_token_that_comes_as_it_closes_is_returned() -> None:
    is_asked = threading.Event()

    def late(talk: ScriptedConnection) -> None:
        talk.handshake()
        talk.expect(b"BLPOP")
        is_asked.set()
        talk.wait_closed()
        talk.send(b"*2\r\n$1\r\nk\r\n$2\r\n12\r\n")

    with scripted_server(late) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            parking = client.long_poll(KEY)
            await leave_one_behind(parking, is_asked)
            assert await parking.close() == b"12"
            assert await parking.close() is None


@pytest.mark.usefixtures("patient_goodbye")
async def test_a_wait_that_was_just_begun_as_it_closes_is_not_sent_after_the_goodbye() -> None:
    complaints: list[str] = []
    ends_too = threading.Event()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: complaints.append(str(context)))

    def waits(talk: ScriptedConnection) -> None:
        talk.handshake()
        talk.expect(b"BLPOP")
        talk.send(b"*2\r\n$1\r\nk\r\n$1\r\n1\r\n")
        talk.wait_closed()  # nothing more is sent
        ends_too.wait()

    with scripted_server(waits) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            parking = client.long_poll(KEY)
            assert await parking.park(HOUR_MS) == b"1"
            waiting = asyncio.ensure_future(parking.park(HOUR_MS))
            closing = asyncio.ensure_future(parking.close())  # in the turn at whose end the wait would be written
            for _ in range(10):
                await asyncio.sleep(0)
            ends_too.set()
            assert await closing is None
            with pytest.raises(ClosedError):
                await waiting
    assert complaints == []


async def test_closing_the_client_closes_it(server: RealServer) -> None:
    client = AsyncConnector(ConnectionOptions(url=server.url))
    waiting = await parked(client, client.long_poll(KEY))
    await client.close()
    with pytest.raises(ClosedError):
        await waiting
    with pytest.raises(ClosedError):
        client.long_poll(KEY)


async def test_a_frozen_server_does_not_hold_up_the_closing() -> None:
    with valkey_server() as server:
        async with AsyncConnector(ConnectionOptions(url=server.url)) as client:
            parking = client.long_poll(KEY)
            waiting = await parked(client, parking)
            server.freeze()
            try:
                async with asyncio.timeout(20):
                    assert await parking.close() is None
            finally:
                server.thaw()
            with pytest.raises(ClosedError):
                await waiting


async def test_over_tls_a_token_ends_the_wait_and_closing_is_quick(server: RealServer, tmp_path: Path) -> None:
    certificates = make_certificates(tmp_path)
    with tls_proxy(server.unix_path, certificates) as port:
        url = f"valkeys://localhost:{port}?ca_file={certificates.ca}"
        async with AsyncConnector(ConnectionOptions(url=url)) as client:
            parking = client.long_poll(KEY)
            waiting = await parked(client, parking)
            await client.command("LPUSH", KEY, "9")
            assert await waiting == b"9"
            waiting = await parked(client, parking)
            assert await parking.close() is None
            with pytest.raises(ClosedError):
                await waiting
            await wait_for_blocked_clients(client, 0)


async def test_a_forked_child_leaves_the_link_alone(client: AsyncConnector) -> None:
    parking = client.long_poll(KEY)
    waiting = await parked(client, parking)

    async def in_child() -> None:
        with pytest.raises(ClosedError):
            await parking.park(1)
        assert await parking.close() is None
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


async def test_a_forked_child_lets_go_of_the_socket(client: AsyncConnector) -> None:
    """Else the server would go on giving it tokens after the end of the parent."""
    parking = client.long_poll(KEY)
    waiting = await parked(client, parking)
    links = list(parking._node._open_connections)
    child = os.fork()
    if child == 0:
        try:
            asyncio.events._set_running_loop(None)
            asyncio.run(client.command("PING"))
            nowhere = os.fstat(os.open(os.devnull, os.O_RDWR))
            sockets = [link.transport.get_extra_info("socket") for link in links if link.transport is not None]
            os._exit(0 if [os.fstat(each.fileno()).st_rdev for each in sockets] == [nowhere.st_rdev] else 1)
        finally:
            os._exit(2)
    assert await asyncio.to_thread(os.waitpid, child, 0) == (child, 0)
    await client.command("LPUSH", KEY, "6")
    assert await waiting == b"6"
