"""Faults specific to pipelining many tasks over one connection."""

import asyncio
import threading
import time

import pytest

from echomq._utils.errors import OverloadedError
from echomq.connector.aio.connection import AsyncConnection
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.options import ConnectionOptions
from echomq.errors import ClosedError, DisconnectedError, OutcomeUnknownError, ServerError
from tests.faults.connector.scripted_server import ScriptedConnection, scripted_server
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S


def options(url: str, **overrides: float) -> ConnectionOptions:
    return ConnectionOptions(url=url, reconnect_delay=0.001, max_reconnect_delay=0.02, **overrides)  # type: ignore[arg-type]


async def outcome(task: "asyncio.Future[object]") -> object:
    """Return the task's result or exception."""
    try:
        return await task
    except Exception as error:
        return error


async def test_cancelled_calls_do_not_shift_other_replies(server: RealServer) -> None:
    async with await AsyncConnector.connect(options(server.url)) as client:
        tasks = [asyncio.create_task(client.command("ECHO", str(number))) for number in range(100)]
        await asyncio.sleep(0)
        for task in tasks[::3]:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        for number, result in enumerate(outcomes):
            if number % 3:
                assert result == b"%d" % number
            else:
                assert isinstance(result, asyncio.CancelledError)
        assert await client.command("ECHO", "after") == b"after"


async def test_cancelled_blocking_command_does_not_shift_other_replies(server: RealServer) -> None:
    async with await AsyncConnector.connect(options(server.url)) as client:
        blocked = asyncio.create_task(client.command("BLPOP", "cancel", "0.05"))
        await asyncio.sleep(0)
        blocked.cancel()
        assert await client.command("ECHO", "after") == b"after"


async def test_call_can_be_cancelled_while_connecting() -> None:
    async with AsyncConnector(options("unix:///nowhere")) as client:
        task = asyncio.create_task(client.command("PING"))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


async def test_connect_cancelled_during_handshake_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    greeted = threading.Event()

    def ignore_hello(conn: ScriptedConnection) -> None:
        conn.expect(b"HELLO")
        greeted.set()
        conn.wait_closed()

    with scripted_server(ignore_hello) as peer:
        task = asyncio.create_task(AsyncConnector.connect(options(peer.url, connect_timeout=WAIT_TIMEOUT_S)))
        assert await asyncio.to_thread(greeted.wait, WAIT_TIMEOUT_S)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await asyncio.to_thread(peer.wait_first_closed)
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_calls_in_one_loop_iteration_share_one_write() -> None:
    sizes: list[int] = []

    def measure(conn: ScriptedConnection) -> None:
        conn.handshake()
        command = conn.read_command()
        sizes.append(len(command))
        conn.send(b"+OK\r\n" * 100)
        for _ in range(99):
            conn.expect(b"ECHO")
        conn.reply_until_closed()

    with scripted_server(measure) as peer:
        async with await AsyncConnector.connect(options(peer.url)) as client:
            writes = 0
            connection = next(iter(client._nodes.values())).connection
            assert connection is not None
            assert connection.transport is not None
            original_write = connection.transport.write

            def count(data: bytes) -> None:
                nonlocal writes
                writes += 1
                original_write(data)

            connection.transport.write = count  # type: ignore[method-assign, assignment]
            await asyncio.gather(*(client.command("ECHO", str(number)) for number in range(100)))
            assert writes == 1


async def test_timeout_fails_all_in_flight_calls() -> None:
    with scripted_server(ScriptedConnection.stop_replying) as peer:
        async with await AsyncConnector.connect(options(peer.url, reply_timeout=0.1)) as client:
            slow = [asyncio.create_task(client.command("BLPOP", "a", reply_timeout_ms=60_000))]
            await asyncio.sleep(0)
            first = [asyncio.create_task(client.command("PING")) for _ in range(50)]
            results = await asyncio.gather(*first, return_exceptions=True)
            for error in (*results, await outcome(slow[0])):  # The deadline of the slow call has not passed.
                assert isinstance(error, OutcomeUnknownError)
                assert error.reason.startswith("Timed out")


@pytest.mark.slow
async def test_call_that_a_blocked_loop_sends_late_still_gets_its_reply(server: RealServer) -> None:
    async with await AsyncConnector.connect(options(server.url, reply_timeout=2)) as client:
        asyncio.get_running_loop().call_soon(time.sleep, 4)  # Runs before the call is written.
        assert await client.command("BLPOP", "late", "0.2") is None


async def test_call_still_times_out_after_a_blocked_loop() -> None:
    with scripted_server(ScriptedConnection.stop_replying) as peer:
        async with await AsyncConnector.connect(options(peer.url, reply_timeout=0.1)) as client:
            asyncio.get_running_loop().call_soon(time.sleep, 0.3)
            with pytest.raises(OutcomeUnknownError):
                await client.command("PING")


@pytest.mark.slow
async def test_calls_held_by_backpressure_fail_as_not_sent() -> None:
    buffer_full, finished = threading.Event(), threading.Event()

    def read_nothing(conn: ScriptedConnection) -> None:
        conn.handshake()
        buffer_full.wait(20)
        conn.reset()

    def stall(conn: ScriptedConnection) -> None:
        finished.wait(20)

    with scripted_server(read_nothing, stall) as peer:
        async with await AsyncConnector.connect(options(peer.url, reply_timeout=1)) as client:
            sent = [asyncio.create_task(client.command("ECHO", b"x" * 1_000_000)) for _ in range(3)]
            connection = next(iter(client._nodes.values())).connection
            assert connection is not None
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert connection._is_paused, "three megabytes fill any socket"
            unsent = [asyncio.create_task(client.command("ECHO", "small")) for _ in range(3)]
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            buffer_full.set()
            assert {type(await outcome(task)) for task in sent} == {OutcomeUnknownError}
            error_types = {type(await outcome(task)) for task in unsent}
            assert OutcomeUnknownError not in error_types
            assert all(issubclass(error_type, DisconnectedError) for error_type in error_types)
            finished.set()


async def test_rejects_only_calls_over_max_in_flight(server: RealServer) -> None:
    async with await AsyncConnector.connect(options(server.url, max_in_flight=10)) as client:
        results = await asyncio.gather(*(client.command("ECHO", "x") for _ in range(12)), return_exceptions=True)
        assert [reply for reply in results if reply == b"x"] == [b"x"] * 10
        assert [type(error) for error in results if error != b"x"] == [OverloadedError] * 2
        assert await client.command("ECHO", "y") == b"y"


async def test_max_in_flight_applies_while_disconnected() -> None:
    async with AsyncConnector(options("unix:///nowhere", max_in_flight=5, reply_timeout=0.1)) as client:
        results = await asyncio.gather(*(client.command("PING") for _ in range(8)), return_exceptions=True)
    assert sorted(type(error).__name__ for error in results) == ["DisconnectedError"] * 5 + ["OverloadedError"] * 3


async def test_connect_does_not_retry() -> None:
    with pytest.raises(DisconnectedError, match="nowhere"):
        await AsyncConnector.connect(options("unix:///nowhere", reply_timeout=60))


async def test_discards_connection_lost_right_after_handshake(
    server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disconnect happens before the connecting task resumes."""
    original = AsyncConnection._update_readiness
    aborted: list[AsyncConnection] = []

    def abort_first(connection: AsyncConnection) -> None:
        original(connection)
        if connection.ready.done() and not aborted:
            aborted.append(connection)
            connection.abort(DisconnectedError("lost after the handshake"))

    monkeypatch.setattr(AsyncConnection, "_update_readiness", abort_first)
    async with AsyncConnector(options(server.url)) as client:
        assert await client.command("ECHO", "a") == b"a"
    assert len(aborted) == 1


async def test_drains_connection_to_demoted_primary() -> None:
    replaced = threading.Event()

    def demoted(conn: ScriptedConnection) -> None:
        conn.handshake()
        conn.expect(*[b"ECHO"] * 4)
        conn.send(b"-READONLY no\r\n-READONLY no\r\n:")
        replaced.wait(20)
        conn.send(b"1\r\n-READONLY no\r\n")
        conn.wait_closed()

    def promoted(conn: ScriptedConnection) -> None:
        replaced.set()
        conn.serve()

    with scripted_server(demoted, promoted) as peer:
        async with await AsyncConnector.connect(options(peer.url)) as client:
            results = await asyncio.gather(*(client.command("ECHO", "a") for _ in range(4)), return_exceptions=True)
            codes = [reply.code if isinstance(reply, ServerError) else type(reply) for reply in results]
            assert codes == ["READONLY", "READONLY", int, "READONLY"]
            assert await client.command("ECHO", "b") == b"b"


async def test_close_fails_calls_waiting_for_a_connection() -> None:
    client = AsyncConnector(options("unix:///nowhere", reply_timeout=60))
    task = asyncio.create_task(client.command("PING"))
    await asyncio.sleep(0)
    await client.close()
    with pytest.raises(ClosedError):
        await task


async def test_close_times_out_on_unresponsive_server() -> None:
    with scripted_server(ScriptedConnection.stop_replying) as peer:
        client = await AsyncConnector.connect(options(peer.url, reply_timeout=0.1))
        task = asyncio.create_task(client.command("PING"))
        await asyncio.sleep(0)
        await client.close()
        with pytest.raises(OutcomeUnknownError, match="Timed out"):
            await task


async def test_reconnects_while_idle() -> None:
    reconnected = threading.Event()

    def close(conn: ScriptedConnection) -> None:
        conn.handshake()

    def serve(conn: ScriptedConnection) -> None:
        reconnected.set()
        conn.serve()

    with scripted_server(close, serve) as peer:
        async with await AsyncConnector.connect(options(peer.url)):
            assert await asyncio.to_thread(reconnected.wait, 10)


async def test_ping_detects_dead_idle_connection() -> None:
    reconnected = threading.Event()

    def serve(conn: ScriptedConnection) -> None:
        reconnected.set()
        conn.serve()

    with scripted_server(lambda conn: conn.stop_replying(b"PING"), serve) as peer:
        async with await AsyncConnector.connect(options(peer.url, ping_interval=0.02, reply_timeout=0.05)) as client:
            assert await asyncio.to_thread(reconnected.wait, 10)
            assert await client.command("ECHO", "a", reply_timeout_ms=10_000) == b"a"


async def assert_pubsub_works(client: AsyncConnector) -> None:
    payloads = asyncio.Queue[bytes]()
    async with client.pubsub() as pubsub:
        pubsub.add_handler(b"a", payloads.put_nowait)
        await pubsub.subscribe()
        await client.command("PUBLISH", "a", "x")
        assert await payloads.get() == b"x"


def test_cannot_be_reused_on_another_loop(server: RealServer) -> None:
    client = AsyncConnector(options(server.url))

    async def use() -> None:
        await client.command("PING")
        await client.close()

    async def use_again() -> None:
        with pytest.raises(ClosedError):
            await client.command("PING")

    asyncio.run(use())
    asyncio.run(use_again())


def test_works_with_uvloop() -> None:
    uvloop = pytest.importorskip("uvloop")

    async def use(server: RealServer) -> None:
        async with await AsyncConnector.connect(options(server.url)) as client:
            replies = await asyncio.gather(*(client.command("ECHO", str(number)) for number in range(300)))
            assert replies == [b"%d" % number for number in range(300)]
            server.restart()
            assert await client.command("ECHO", "b") == b"b"
            await assert_pubsub_works(client)

    with valkey_server() as server, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(use(server))


def test_no_warnings_in_asyncio_debug_mode(server: RealServer, caplog: pytest.LogCaptureFixture) -> None:
    async def use() -> None:
        async with await AsyncConnector.connect(options(server.url)) as client:
            await asyncio.gather(*(client.command("ECHO", str(number)) for number in range(100)))
            await assert_pubsub_works(client)

    with asyncio.Runner(debug=True) as runner:
        runner.get_loop().slow_callback_duration = 60  # Ignore slowness caused by a busy machine.
        runner.run(use())
    assert [record for record in caplog.records if record.levelname != "DEBUG"] == []
