"""Asks that a server keeps: answers, ends that are wanted, links that are cut, refusals, and leaving without a loss."""

import asyncio
import contextlib
import os
import threading
from collections.abc import AsyncIterator, Iterator

import pytest

from echomq.connector.aio import long_poll
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.connector.options import ConnectionOptions
from echomq.errors import ClosedError, DisconnectedError, OutcomeUnknownError, ReplyTimeoutError, WrongTypeError
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import LongPollResult, Paused, Taken
from echomq.protocol.transitions.claim import TAKE_BLOCKING, take_blocking
from echomq.protocol.transitions.enqueue import enqueue
from echomq.protocol.transitions.queues import pause
from tests.faults.connector.scripted_server import ScriptedConnection, scripted_server
from tests.faults.connector.waiting import wait_for_blocked_clients
from tests.support.servers import RealServer, valkey_server

HOUR_MS = 3_600_000
KEYS = QueueKeys("q")
JOBS = [JobId.from_snowflake(number) for number in range(1, 200)]


@pytest.fixture(scope="module")
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module) as started:
        yield started


@pytest.fixture(autouse=True)
async def _in_time(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    monkeypatch.setattr(long_poll, "_CLOSE_TIMEOUT_S", 50.0)  # only a silent server costs it
    async with asyncio.timeout(60):
        yield


def an_ask(block_ms: int = HOUR_MS) -> Call[LongPollResult]:
    return take_blocking(KEYS, lease_ms=60_000, size=1, park_ms=HOUR_MS, block_ms=block_ms)


async def asked(client: AsyncConnector, parking: LongPollConnection) -> "asyncio.Task[LongPollResult | None]":
    """Ask, and return when the server keeps it."""
    assert await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
    asking = asyncio.ensure_future(parking.run_blocking(an_ask(), HOUR_MS))
    await wait_for_blocked_clients(client, 1)
    return asking


def jobs_of(awaited: LongPollResult | None) -> list[JobId]:
    assert awaited is not None
    return [claimed.job_id for claimed in awaited.verdict.jobs] if isinstance(awaited.verdict, Taken) else []


# --- answers --------------------------------------------------------------------------------------------------------


async def test_what_arrives_comes_as_the_answer(client: AsyncConnector) -> None:
    parking = client.long_poll(KEYS.wake)
    for job in JOBS[:3]:
        asking = await asked(client, parking)
        await client.run(enqueue(KEYS, job, b"x"))
        assert jobs_of(await asking) == [job]


async def test_when_its_time_is_over_there_is_no_answer(client: AsyncConnector) -> None:
    parking = client.long_poll(KEYS.wake)
    assert await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
    awaited = await parking.run_blocking(an_ask(20), 20)
    assert awaited is not None
    assert (awaited.verdict, awaited.can_block) == (None, True)
    assert awaited.waited_ms >= 20


async def test_a_paused_queue_is_told_when_the_time_is_over(client: AsyncConnector) -> None:
    await client.run(pause(KEYS))
    parking = client.long_poll(KEYS.wake)
    assert await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
    awaited = await parking.run_blocking(an_ask(20), 20)
    assert awaited is not None
    assert awaited.verdict == Paused()


async def test_a_server_that_lets_nobody_wait_says_so(client: AsyncConnector) -> None:
    await client.command("CONFIG", "SET", "echomq.blocking", "no")
    try:
        parking = client.long_poll(KEYS.wake)
        assert await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
        awaited = await parking.run_blocking(an_ask(), HOUR_MS)
    finally:
        await client.command("CONFIG", "SET", "echomq.blocking", "yes")
    assert awaited is not None
    assert (awaited.waited_ms, awaited.can_block) == (0, False)
    parking.disable_blocking_calls()
    assert not await parking.wait_until_supported(TAKE_BLOCKING, 60_000)


async def test_an_error_is_raised_and_the_link_goes_on(client: AsyncConnector) -> None:
    parking = client.long_poll(KEYS.wake)
    await client.command("SET", KEYS.wake, "no list")
    assert await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
    with pytest.raises(WrongTypeError):
        await parking.run_blocking(an_ask(), HOUR_MS)
    await client.command("DEL", KEYS.wake)
    asking = await asked(client, parking)
    await client.run(enqueue(KEYS, JOBS[0], b"x"))
    assert jobs_of(await asking) == [JOBS[0]]


@pytest.mark.parametrize("how", ["TIMEOUT", "ERROR"])
async def test_an_operator_who_unblocks_it_ends_the_wait(client: AsyncConnector, how: str) -> None:
    parking = client.long_poll(KEYS.wake)
    asking = await asked(client, parking)
    listed = await client.command("CLIENT", "LIST")
    assert isinstance(listed, bytes)
    (link,) = [line.split()[0].removeprefix(b"id=") for line in listed.splitlines() if b"cmd=EMQ.TAKE" in line]
    await client.command("CLIENT", "UNBLOCK", link, how)
    awaited = await asking
    assert awaited is not None
    assert awaited.verdict is None


# --- ends that are wanted -------------------------------------------------------------------------------------------


async def test_a_wake_has_the_server_answer_at_once(client: AsyncConnector) -> None:
    parking = client.long_poll(KEYS.wake)
    asking = await asked(client, parking)
    parking.wake()
    parking.wake()
    assert (awaited := await asking) is not None
    assert awaited.verdict is None
    asking = await asked(client, parking)  # on the same link
    await client.run(enqueue(KEYS, JOBS[0], b"x"))
    assert jobs_of(await asking) == [JOBS[0]]


async def test_a_wake_that_comes_to_the_server_before_the_ask_is_repeated(
    client: AsyncConnector, monkeypatch: pytest.MonkeyPatch
) -> None:
    parking = client.long_poll(KEYS.wake)
    asking = await asked(client, parking)
    unblock, tries = parking._unblock, 0

    async def too_early_at_first(number: int) -> bool:
        nonlocal tries
        tries += 1
        return tries > 2 and await unblock(number)

    monkeypatch.setattr(parking, "_unblock", too_early_at_first)
    parking.wake()
    assert (awaited := await asking) is not None
    assert (awaited.verdict, tries) == (None, 3)


async def test_a_wake_loses_nothing_that_is_served_just_then(client: AsyncConnector, server: RealServer) -> None:
    parking = client.long_poll(KEYS.wake)
    async with AsyncConnector(ConnectionOptions(url=server.url)) as producer:
        for number, job in enumerate(JOBS):
            asking = await asked(client, parking)
            enqueuing = asyncio.ensure_future(producer.run(enqueue(KEYS, job, b"x")))
            for _ in range(number % 5):
                await asyncio.sleep(0)
            parking.wake()
            got = jobs_of(await asking)
            await enqueuing
            assert got == ([] if await client.command("ZREM", KEYS.pending, bytes(job)) == 1 else [job])


async def test_closing_has_the_server_answer_too(client: AsyncConnector) -> None:
    parking = client.long_poll(KEYS.wake)
    asking = await asked(client, parking)
    assert await parking.close() is None
    assert (awaited := await asking) is not None
    assert awaited.verdict is None
    await wait_for_blocked_clients(client, 0)
    with pytest.raises(ClosedError):
        await parking.run_blocking(an_ask(), HOUR_MS)
    with pytest.raises(ClosedError):
        await parking.wait_until_supported(TAKE_BLOCKING, 1)


async def test_who_may_not_end_a_wait_closes_the_link_and_is_given_nothing_after_that(
    client: AsyncConnector, server: RealServer
) -> None:
    await client.command("ACL", "SETUSER", "plain", "on", ">secret", "~*", "&*", "+@all", "-client|unblock")
    url = server.url.replace("unix://", "unix://plain:secret@")
    async with AsyncConnector(ConnectionOptions(url=url)) as plain:
        parking = plain.long_poll(KEYS.wake)
        asking = await asked(client, parking)
        parking.wake()
        with pytest.raises(OutcomeUnknownError, match="the link was lost"):
            await asking
        await wait_for_blocked_clients(client, 0)
        await client.run(enqueue(KEYS, JOBS[0], b"x"))
        assert await client.command("ZCARD", KEYS.pending) == 1


async def test_a_silent_server_does_not_hold_up_the_end(monkeypatch: pytest.MonkeyPatch, module: str) -> None:
    monkeypatch.setattr(long_poll, "_CLOSE_TIMEOUT_S", 0.05)
    with valkey_server("--loadmodule", module) as server:
        async with AsyncConnector(ConnectionOptions(url=server.url)) as client:
            parking = client.long_poll(KEYS.wake)
            asking = await asked(client, parking)
            server.freeze()
            try:
                parking.wake()
                with pytest.raises(OutcomeUnknownError):
                    await asking
            finally:
                server.thaw()


# --- links ----------------------------------------------------------------------------------------------------------


async def test_what_a_cut_link_was_given_is_unknown_and_the_next_one_asks_again(client: AsyncConnector) -> None:
    parking = client.long_poll(KEYS.wake)
    for _ in range(3):
        asking = await asked(client, parking)
        await client.command("CLIENT", "KILL", "TYPE", "normal")  # but the one that asks
        with pytest.raises(OutcomeUnknownError) as caught:
            await asking
        assert not caught.value.idempotent
    asking = await asked(client, parking)
    await client.run(enqueue(KEYS, JOBS[0], b"x"))
    assert jobs_of(await asking) == [JOBS[0]]


async def test_without_a_link_nothing_is_sent() -> None:
    async with AsyncConnector(ConnectionOptions(url="unix:///nowhere/at.all")) as client:
        parking = client.long_poll(KEYS.wake)
        assert not await parking.wait_until_supported(TAKE_BLOCKING, 1)
        waiting = asyncio.ensure_future(parking.wait_until_supported(TAKE_BLOCKING, HOUR_MS))
        await asyncio.sleep(0)
        parking.wake()
        assert not await waiting
        with pytest.raises(DisconnectedError, match="was not sent"):
            await parking.run_blocking(an_ask(), HOUR_MS)


async def test_a_server_without_the_module_is_parked_at() -> None:
    with valkey_server() as server:
        async with AsyncConnector(ConnectionOptions(url=server.url)) as client:
            parking = client.long_poll(KEYS.wake)
            assert not await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
            await client.command("LPUSH", KEYS.wake, "7")
            assert await parking.park(HOUR_MS) == b"7"


async def test_a_user_who_may_not_take_parks_until_the_next_link(client: AsyncConnector) -> None:
    parking = client.long_poll(KEYS.wake)
    await client.command("ACL", "SETUSER", "default", "-emq.take")
    try:
        assert await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
        assert await parking.run_blocking(an_ask(), HOUR_MS) is None
        assert not await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
    finally:
        await client.command("ACL", "SETUSER", "default", "+emq.take")
    assert not await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
    waiting = asyncio.ensure_future(parking.park(HOUR_MS))
    await wait_for_blocked_clients(client, 1)
    await client.command("CLIENT", "KILL", "TYPE", "normal")
    assert await waiting is None
    assert await parking.wait_until_supported(TAKE_BLOCKING, 60_000)


async def test_a_module_that_is_older_than_its_waiting_is_parked_at() -> None:
    def older(talk: ScriptedConnection) -> None:
        talk.handshake(module=True)
        talk.expect(b"EMQ.TAKE")
        talk.send(b"-ERR take takes the keys ring pending and the arguments lease_ms size\r\n")
        talk.expect(b"BLPOP")
        talk.send(b"*2\r\n$1\r\nk\r\n$1\r\n3\r\n")
        talk.wait_closed()

    with scripted_server(older) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            parking = client.long_poll(KEYS.wake)
            assert await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
            assert await parking.run_blocking(an_ask(), HOUR_MS) is None
            assert not await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
            assert await parking.park(HOUR_MS) == b"3"


async def test_while_the_server_has_a_blpop_nothing_is_asked() -> None:
    is_asked, may_end = threading.Event(), threading.Event()

    def slow(talk: ScriptedConnection) -> None:
        talk.handshake(module=True)
        talk.expect(b"BLPOP")
        is_asked.set()
        may_end.wait(60)
        talk.send(b"*-1\r\n")
        talk.wait_closed()

    with scripted_server(slow) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url)) as client:
            parking = client.long_poll(KEYS.wake)
            while not is_asked.is_set():
                assert await parking.park(20) is None
            assert not await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
            may_end.set()
            while not await parking.wait_until_supported(TAKE_BLOCKING, 60_000):  # noqa: ASYNC110 - a link tells nobody of its answers
                await asyncio.sleep(0.001)


async def test_a_silent_server_is_given_up_after_the_wait_and_the_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_poll, "_SERVER_TIMER_RESOLUTION_MS", 0)

    def silent(talk: ScriptedConnection) -> None:
        talk.handshake(module=True)
        talk.expect(b"EMQ.TAKE")
        talk.wait_closed()

    with scripted_server(silent) as peer:
        async with AsyncConnector(ConnectionOptions(url=peer.url, reply_timeout=0.3)) as client:
            parking = client.long_poll(KEYS.wake)
            assert await parking.wait_until_supported(TAKE_BLOCKING, 60_000)
            loop = asyncio.get_running_loop()
            began_s = loop.time()
            with pytest.raises(ReplyTimeoutError):
                await parking.run_blocking(an_ask(200), 200)
            assert loop.time() - began_s >= 0.5


async def test_a_forked_child_leaves_the_ask_alone(client: AsyncConnector) -> None:
    parking = client.long_poll(KEYS.wake)
    asking = await asked(client, parking)
    child = os.fork()
    if child == 0:
        try:
            asyncio.events._set_running_loop(None)
            with contextlib.suppress(ClosedError):
                asyncio.run(parking.run_blocking(an_ask(), HOUR_MS))
                os._exit(1)
            asyncio.run(parking.close())
            os._exit(0)
        finally:
            os._exit(2)
    assert await asyncio.to_thread(os.waitpid, child, 0) == (child, 0)
    await client.run(enqueue(KEYS, JOBS[0], b"x"))
    assert jobs_of(await asking) == [JOBS[0]]
