"""Both connectors against servers that disconnect, stop replying or send invalid data."""

import threading

import pytest

from echomq._utils.errors import ConnectTimeoutError
from echomq.errors import DisconnectedError, HandshakeError, OutcomeUnknownError, ServerError
from echomq.protocol import Duplicate, Enqueued
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from tests.faults.connector.scripted_server import HELLO, SHA1, VERSION, ScriptedConnection, scripted_server
from tests.integration.connector.adapters import ConnectorFactory, open_connector
from tests.support.errors import raises
from tests.support.subprocesses import WAIT_TIMEOUT_S

KEYS = QueueKeys("faults")
JOBS = [JobId.from_snowflake(number) for number in range(1, 6)]
CALLS: list[Call[Enqueued | Duplicate]] = [enqueue(KEYS, job, b"x") for job in JOBS]


def serve(conn: ScriptedConnection) -> None:
    conn.serve()


class TestDisconnects:
    @pytest.mark.parametrize("tcp", [False, True])
    async def test_disconnect_before_write_is_retried(self, factory: ConnectorFactory, tcp: bool) -> None:
        seen: list[bytes] = []

        def close_idle(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.expect(b"PING")
            conn.send(b"+PONG\r\n")

        def count(conn: ScriptedConnection) -> None:
            conn.handshake()
            while True:
                seen.append(conn.read_command()[0])
                conn.send(b"+PONG\r\n")

        with scripted_server(close_idle, count, tcp=tcp) as peer:
            async with open_connector(factory, peer.url) as client:
                await client.command("PING")
                peer.wait_first_closed()  # Blocks the loop, so the connector has not seen the EOF yet.
                assert await client.command("ONCE") == b"PONG"
        assert seen == [b"ONCE"]

    @pytest.mark.parametrize("partial_reply", [b"", b":", b":1\r"])
    async def test_disconnect_after_write_has_unknown_outcome(
        self, factory: ConnectorFactory, partial_reply: bytes
    ) -> None:
        def disconnect(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.accept_script_load()
            conn.expect(b"EVALSHA")
            conn.send(partial_reply)

        with scripted_server(disconnect, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError) as caught:
                    await client.run(CALLS[0])
                assert caught.value.idempotent
                assert caught.value.operation == f"enqueue of {JOBS[0]}"
                assert "Timed out" not in caught.value.reason
                assert await client.run(CALLS[0]) == Enqueued(JOBS[0])

    async def test_raw_command_is_not_idempotent(self, factory: ConnectorFactory) -> None:
        def disconnect(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.expect(b"INCR")

        with scripted_server(disconnect, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError) as caught:
                    await client.command("INCR", "a")
        assert not caught.value.idempotent

    async def test_disconnect_in_batch_keeps_earlier_verdicts(self, factory: ConnectorFactory) -> None:
        def disconnect(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.accept_script_load()
            conn.expect(*[b"EVALSHA"] * 5)
            conn.send(b":1\r\n:0\r\n$3\r\nab")

        with scripted_server(disconnect, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                results = await client.run_all(CALLS)
        assert results[:2] == [Enqueued(JOBS[0]), Duplicate(JOBS[1])]
        assert [type(verdict) for verdict in results[2:]] == [OutcomeUnknownError] * 3

    async def test_tcp_reset_has_unknown_outcome(self, factory: ConnectorFactory) -> None:
        def reset(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.accept_script_load()
            conn.expect(b"EVALSHA")
            conn.reset()

        with scripted_server(reset, serve, tcp=True) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError):
                    await client.run(CALLS[0])
                assert await client.run(CALLS[0]) == Enqueued(JOBS[0])

    async def test_recovers_from_repeated_resets(self, factory: ConnectorFactory) -> None:
        def reset(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.reset()

        with scripted_server(*[reset] * 5, serve, tcp=True) as peer:
            async with open_connector(factory, peer.url) as client:
                while isinstance(verdict := (await client.run_all(CALLS[:1]))[0], OutcomeUnknownError):
                    assert verdict.idempotent
                assert verdict == Enqueued(JOBS[0])
            assert peer.connections == 6

    @pytest.mark.parametrize("steps", [0, 1, 2])
    async def test_disconnect_during_handshake_is_retried(self, factory: ConnectorFactory, steps: int) -> None:
        def disconnect(conn: ScriptedConnection) -> None:
            for name, reply in [(b"HELLO", HELLO), (b"GET", VERSION[:5])][:steps]:
                conn.expect(name)
                conn.send(reply)

        with scripted_server(disconnect, disconnect, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                assert await client.command("PING") == b"PONG"
            assert peer.connections == 3


class TestTimeouts:
    async def test_reconnects_after_reply_timeout(self, factory: ConnectorFactory) -> None:
        def stop_replying(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.expect(b"PING")
            conn.send(b"+PONG\r\n")
            conn.wait_closed()

        with scripted_server(stop_replying, serve) as peer:
            async with open_connector(factory, peer.url, reply_timeout=0.05) as client:
                await client.command("PING", reply_timeout_ms=10_000)
                with pytest.raises(OutcomeUnknownError, match="Timed out") as caught:
                    await client.run(CALLS[0])
                assert caught.value.idempotent
                assert await client.run(CALLS[0], reply_timeout_ms=10_000) == Enqueued(JOBS[0])

    async def test_times_out_if_server_stops_reading(self, factory: ConnectorFactory) -> None:
        gave_up = threading.Event()

        def stop_reading(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.expect(b"PING")
            conn.send(b"+PONG\r\n")
            gave_up.wait(WAIT_TIMEOUT_S)

        with scripted_server(stop_reading, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                await client.command("PING")
                try:
                    with pytest.raises(OutcomeUnknownError, match="Timed out"):
                        await client.command("ECHO", b"x" * 2**22, reply_timeout_ms=50)
                finally:
                    gave_up.set()

    @pytest.mark.slow
    async def test_timeout_in_batch_keeps_earlier_verdicts(self, factory: ConnectorFactory) -> None:
        def stop_replying(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.accept_script_load()
            conn.expect(*[b"EVALSHA"] * 5)
            conn.send(b":1\r\n:1\r\n")
            conn.wait_closed()

        with scripted_server(stop_replying, serve) as peer:
            async with open_connector(factory, peer.url, reply_timeout=1) as client:
                results = await client.run_all(CALLS)
        assert results[:2] == [Enqueued(JOBS[0]), Enqueued(JOBS[1])]
        assert [type(verdict) for verdict in results[2:]] == [OutcomeUnknownError] * 3
        assert all("Timed out" in str(verdict) for verdict in results[2:])

    async def test_handshake_is_retried_until_reply_timeout(self, factory: ConnectorFactory) -> None:
        def never_reply(conn: ScriptedConnection) -> None:
            conn.wait_closed()

        with scripted_server(never_reply) as peer:
            async with open_connector(factory, peer.url, reply_timeout=0.4, connect_timeout=0.02) as client:
                with pytest.raises(DisconnectedError) as caught:
                    await client.command("PING")
        assert isinstance(caught.value.__cause__, ConnectTimeoutError)


class TestProtocolErrors:
    async def test_reconnects_after_malformed_reply(self, factory: ConnectorFactory) -> None:
        def send_garbage(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.accept_script_load()
            conn.expect(*[b"EVALSHA"] * 5)
            conn.send(b":1\r\n?what\r\n:1\r\n")
            conn.wait_closed()

        with scripted_server(send_garbage, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                results = await client.run_all(CALLS)
                assert results[0] == Enqueued(JOBS[0])
                assert [type(verdict) for verdict in results[1:]] == [OutcomeUnknownError] * 4
                assert await client.run(CALLS[0]) == Enqueued(JOBS[0])

    async def test_reconnects_after_unsolicited_reply(self, factory: ConnectorFactory) -> None:
        def reply_twice(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.expect(b"PING")
            conn.send(b"+PONG\r\n+PONG\r\n")
            conn.wait_closed()

        with scripted_server(reply_twice, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                assert await client.command("PING") == b"PONG"
                assert await client.command("ECHO", "mine") == b"mine", "the extra reply must not reach this call"
            assert peer.connections == 2

    async def test_reconnects_after_wrong_script_digest(self, factory: ConnectorFactory) -> None:
        def send_wrong_digest(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.expect(b"SCRIPT")
            conn.send(b"$40\r\n%b\r\n" % SHA1[::-1])
            conn.wait_closed()

        with scripted_server(send_wrong_digest, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError, match="digest"):
                    await client.run(CALLS[0])
                assert await client.run(CALLS[0]) == Enqueued(JOBS[0])

    async def test_non_resp_server_is_fatal(self, factory: ConnectorFactory) -> None:
        def reply_with_http(conn: ScriptedConnection) -> None:
            conn.expect(b"HELLO")
            conn.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        with scripted_server(reply_with_http) as peer:
            async with open_connector(factory, peer.url) as client:
                with raises(HandshakeError, match="HTTP", step="hello"):
                    await client.command("PING")


class TestServerStates:
    async def test_noscript_resends_only_the_affected_call(self, factory: ConnectorFactory) -> None:
        resent: list[list[bytes]] = []

        def noscript_once(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.accept_script_load()
            conn.expect(*[b"EVALSHA"] * 5)
            conn.send(b":1\r\n:0\r\n-NOSCRIPT No matching script.\r\n-EMQKIND no\r\n:1\r\n")
            resent.append(conn.read_command())
            conn.send(b":0\r\n")
            conn.reply_until_closed()

        with scripted_server(noscript_once) as peer:
            async with open_connector(factory, peer.url) as client:
                results = await client.run_all(CALLS)
        assert results[:3] == [Enqueued(JOBS[0]), Duplicate(JOBS[1]), Duplicate(JOBS[2])]
        assert isinstance(results[3], ServerError)
        assert results[4] == Enqueued(JOBS[4])
        ((command, _, _, key, *_),) = resent
        assert (command, key) == (b"EVAL", KEYS.job(JOBS[2]))

    async def test_disconnect_after_eval_fallback_has_unknown_outcome(self, factory: ConnectorFactory) -> None:
        def noscript_then_disconnect(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.accept_script_load()
            conn.expect(b"EVALSHA")
            conn.send(b"-NOSCRIPT No matching script.\r\n")
            conn.expect(b"EVAL")

        with scripted_server(noscript_then_disconnect) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError):
                    await client.run(CALLS[0])

    async def test_ignores_pushes_between_replies(self, factory: ConnectorFactory) -> None:
        push = b">2\r\n+invalidate\r\n*1\r\n+key\r\n"

        def interleave_pushes(conn: ScriptedConnection) -> None:
            conn.expect(b"HELLO")
            conn.send(push + HELLO)
            conn.expect(b"GET", b"GET")
            conn.send(VERSION + push)
            conn.accept_script_load()
            conn.expect(*[b"EVALSHA"] * 5)
            conn.send(push + (b":1\r\n" + push) * 5)
            conn.reply_until_closed()

        with scripted_server(interleave_pushes) as peer:
            async with open_connector(factory, peer.url) as client:
                assert await client.run_all(CALLS) == [Enqueued(job) for job in JOBS]
                assert await client.command("ECHO", "a") == b"a"

    async def test_loading_during_handshake_is_retried(self, factory: ConnectorFactory) -> None:
        def load(conn: ScriptedConnection) -> None:
            conn.expect(b"HELLO")
            conn.send(HELLO)
            conn.expect(b"GET", b"GET")
            conn.send(b"-LOADING Valkey is loading the dataset in memory\r\n" * 2)
            conn.wait_closed()

        with scripted_server(load, load, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                assert await client.command("PING") == b"PONG"
            assert peer.connections == 3

    async def test_reconnects_after_loading_error(self, factory: ConnectorFactory) -> None:
        def load(conn: ScriptedConnection) -> None:
            conn.handshake()
            conn.expect(b"PING")
            conn.send(b"-LOADING Valkey is loading the dataset in memory\r\n")
            conn.wait_closed()

        with scripted_server(load, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                with raises(ServerError, code="LOADING"):
                    await client.command("PING")
                assert await client.command("PING") == b"PONG"
            assert peer.connections == 2

    async def test_authentication_failure_is_not_retried(self, factory: ConnectorFactory) -> None:
        def reject(conn: ScriptedConnection) -> None:
            conn.expect(b"HELLO")
            conn.send(b"-WRONGPASS invalid username-password pair\r\n")

        with scripted_server(reject) as peer:
            async with open_connector(factory, peer.url) as client:
                with raises(HandshakeError, step="auth"):
                    await client.command("PING")
            assert peer.connections == 1
