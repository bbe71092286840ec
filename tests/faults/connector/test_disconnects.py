"""Links that break at a chosen byte, and peers that fall silent or speak nonsense."""

import pytest

from echomq.errors import (
    AuthenticationError,
    ConnectTimeoutError,
    DisconnectedError,
    OutcomeUnknownError,
    ReplyTimeoutError,
    ServerError,
    ServerLoadingError,
    UnexpectedHelloError,
)
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Duplicate, Enqueued
from echomq.protocol.transitions.enqueue import enqueue
from tests.faults.connector.scripted_server import HELLO, SHA1, VERSION, ScriptedConnection, scripted_server
from tests.integration.connector.adapters import ConnectorFactory, open_connector

KEYS = QueueKeys("faults")
JOBS = [JobId.from_snowflake(number) for number in range(1, 6)]
CALLS: list[Call[Enqueued | Duplicate]] = [enqueue(KEYS, job, b"x") for job in JOBS]


def serve(talk: ScriptedConnection) -> None:
    talk.serve()


class TestBreaks:
    @pytest.mark.parametrize("tcp", [False, True])
    async def test_before_the_write_the_call_goes_over_a_new_link(self, factory: ConnectorFactory, tcp: bool) -> None:
        seen: list[bytes] = []

        def close_idle(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.expect(b"PING")
            talk.send(b"+PONG\r\n")

        def count(talk: ScriptedConnection) -> None:
            talk.handshake()
            while True:
                seen.append(talk.read_command()[0])
                talk.send(b"+PONG\r\n")

        with scripted_server(close_idle, count, tcp=tcp) as peer:
            async with open_connector(factory, peer.url) as client:
                await client.command("PING")
                peer.wait_first_closed()  # holds the loop up too, so its driver cannot have read the end yet
                assert await client.command("ONCE") == b"PONG"
        assert seen == [b"ONCE"]

    @pytest.mark.parametrize("answer", [b"", b":", b":1\r"])
    async def test_after_the_write_it_is_unknown_what_happened(self, factory: ConnectorFactory, answer: bytes) -> None:
        def break_off(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.accept_script_load()
            talk.expect(b"EVALSHA")
            talk.send(answer)

        with scripted_server(break_off, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError) as caught:
                    await client.run(CALLS[0])
                assert caught.value.idempotent
                assert caught.value.operation == f"enqueue of {JOBS[0]}"
                assert not isinstance(caught.value, ReplyTimeoutError)
                assert await client.run(CALLS[0]) == Enqueued(JOBS[0])

    async def test_an_unknown_plain_command_is_not_called_repeatable(self, factory: ConnectorFactory) -> None:
        def break_off(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.expect(b"INCR")

        with scripted_server(break_off, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError) as caught:
                    await client.command("INCR", "a")
        assert not caught.value.idempotent

    async def test_inside_a_batch_the_answered_calls_keep_their_answers(self, factory: ConnectorFactory) -> None:
        def break_off(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.accept_script_load()
            talk.expect(*[b"EVALSHA"] * 5)
            talk.send(b":1\r\n:0\r\n$3\r\nab")

        with scripted_server(break_off, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                answers = await client.run_all(CALLS)
        assert answers[:2] == [Enqueued(JOBS[0]), Duplicate(JOBS[1])]
        assert [type(answer) for answer in answers[2:]] == [OutcomeUnknownError] * 3

    async def test_a_reset_is_a_break_like_any_other(self, factory: ConnectorFactory) -> None:
        def reset(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.accept_script_load()
            talk.expect(b"EVALSHA")
            talk.reset()

        with scripted_server(reset, serve, tcp=True) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError):
                    await client.run(CALLS[0])
                assert await client.run(CALLS[0]) == Enqueued(JOBS[0])

    async def test_five_resets_and_then_a_job(self, factory: ConnectorFactory) -> None:
        def reset(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.reset()

        with scripted_server(*[reset] * 5, serve, tcp=True) as peer:
            async with open_connector(factory, peer.url) as client:
                while isinstance(answer := (await client.run_all(CALLS[:1]))[0], OutcomeUnknownError):
                    assert answer.idempotent
                assert answer == Enqueued(JOBS[0])
            assert peer.connections == 6

    @pytest.mark.parametrize("steps", [0, 1, 2])
    async def test_a_break_while_greeting_is_tried_again(self, factory: ConnectorFactory, steps: int) -> None:
        def break_off(talk: ScriptedConnection) -> None:
            for name, reply in [(b"HELLO", HELLO), (b"GET", VERSION[:5])][:steps]:
                talk.expect(name)
                talk.send(reply)

        with scripted_server(break_off, break_off, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                assert await client.command("PING") == b"PONG"
            assert peer.connections == 3


class TestSilence:
    async def test_the_late_call_is_told_so_and_the_next_goes_over_a_new_link(self, factory: ConnectorFactory) -> None:
        def fall_silent(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.expect(b"PING")
            talk.send(b"+PONG\r\n")
            talk.wait_closed()

        with scripted_server(fall_silent, serve) as peer:
            async with open_connector(factory, peer.url, reply_timeout=0.05) as client:
                await client.command("PING", reply_timeout_ms=10_000)
                with pytest.raises(ReplyTimeoutError) as caught:
                    await client.run(CALLS[0])
                assert caught.value.idempotent
                assert await client.run(CALLS[0], reply_timeout_ms=10_000) == Enqueued(JOBS[0])

    async def test_silence_inside_a_batch_leaves_the_answered_calls_answered(self, factory: ConnectorFactory) -> None:
        def fall_silent(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.accept_script_load()
            talk.expect(*[b"EVALSHA"] * 5)
            talk.send(b":1\r\n:1\r\n")
            talk.wait_closed()

        with scripted_server(fall_silent, serve) as peer:
            async with open_connector(factory, peer.url, reply_timeout=1) as client:
                answers = await client.run_all(CALLS)
        assert answers[:2] == [Enqueued(JOBS[0]), Enqueued(JOBS[1])]
        assert [type(answer) for answer in answers[2:]] == [ReplyTimeoutError] * 3

    async def test_silence_while_greeting_ends_with_the_time_of_the_call(self, factory: ConnectorFactory) -> None:
        def say_nothing(talk: ScriptedConnection) -> None:
            talk.wait_closed()

        with scripted_server(say_nothing) as peer:
            async with open_connector(factory, peer.url, reply_timeout=0.4, connect_timeout=0.02) as client:
                with pytest.raises(DisconnectedError) as caught:
                    await client.command("PING")
        assert isinstance(caught.value.__cause__, ConnectTimeoutError)


class TestNonsense:
    async def test_a_broken_reply_ends_the_link_and_the_next_call_has_another(self, factory: ConnectorFactory) -> None:
        def babble(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.accept_script_load()
            talk.expect(*[b"EVALSHA"] * 5)
            talk.send(b":1\r\n?what\r\n:1\r\n")
            talk.wait_closed()

        with scripted_server(babble, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                answers = await client.run_all(CALLS)
                assert answers[0] == Enqueued(JOBS[0])
                assert [type(answer) for answer in answers[1:]] == [OutcomeUnknownError] * 4
                assert await client.run(CALLS[0]) == Enqueued(JOBS[0])

    async def test_a_reply_too_many_ends_the_link(self, factory: ConnectorFactory) -> None:
        def stutter(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.expect(b"PING")
            talk.send(b"+PONG\r\n+PONG\r\n")
            talk.wait_closed()

        with scripted_server(stutter, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                assert await client.command("PING") == b"PONG"
                assert await client.command("ECHO", "mine") == b"mine", "no reply is ever handed to the wrong call"
            assert peer.connections == 2

    async def test_a_wrong_digest_ends_the_link(self, factory: ConnectorFactory) -> None:
        def lie(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.expect(b"SCRIPT")
            talk.send(b"$40\r\n%b\r\n" % SHA1[::-1])
            talk.wait_closed()

        with scripted_server(lie, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError, match="digest"):
                    await client.run(CALLS[0])
                assert await client.run(CALLS[0]) == Enqueued(JOBS[0])

    async def test_another_protocol_is_final(self, factory: ConnectorFactory) -> None:
        def speak_http(talk: ScriptedConnection) -> None:
            talk.expect(b"HELLO")
            talk.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        with scripted_server(speak_http) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(UnexpectedHelloError, match="HTTP"):
                    await client.command("PING")


class TestServerStates:
    async def test_noscript_in_a_pipeline_repeats_that_call_only(self, factory: ConnectorFactory) -> None:
        repeated: list[list[bytes]] = []

        def forget_one(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.accept_script_load()
            talk.expect(*[b"EVALSHA"] * 5)
            talk.send(b":1\r\n:0\r\n-NOSCRIPT No matching script.\r\n-EMQKIND no\r\n:1\r\n")
            repeated.append(talk.read_command())
            talk.send(b":0\r\n")
            talk.reply_until_closed()

        with scripted_server(forget_one) as peer:
            async with open_connector(factory, peer.url) as client:
                answers = await client.run_all(CALLS)
        assert answers[:3] == [Enqueued(JOBS[0]), Duplicate(JOBS[1]), Duplicate(JOBS[2])]
        assert isinstance(answers[3], ServerError)
        assert answers[4] == Enqueued(JOBS[4])
        ((verb, _, _, key, *_),) = repeated
        assert (verb, key) == (b"EVAL", KEYS.job(JOBS[2]))

    async def test_a_link_lost_after_the_repetition_is_unknown(self, factory: ConnectorFactory) -> None:
        def forget_and_break(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.accept_script_load()
            talk.expect(b"EVALSHA")
            talk.send(b"-NOSCRIPT No matching script.\r\n")
            talk.expect(b"EVAL")

        with scripted_server(forget_and_break) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(OutcomeUnknownError):
                    await client.run(CALLS[0])

    async def test_pushes_between_replies_disturb_nobody(self, factory: ConnectorFactory) -> None:
        push = b">2\r\n+invalidate\r\n*1\r\n+key\r\n"

        def push_around(talk: ScriptedConnection) -> None:
            talk.expect(b"HELLO")
            talk.send(push + HELLO)
            talk.expect(b"GET")
            talk.send(VERSION + push)
            talk.accept_script_load()
            talk.expect(*[b"EVALSHA"] * 5)
            talk.send(push + (b":1\r\n" + push) * 5)
            talk.reply_until_closed()

        with scripted_server(push_around) as peer:
            async with open_connector(factory, peer.url) as client:
                assert await client.run_all(CALLS) == [Enqueued(job) for job in JOBS]
                assert await client.command("ECHO", "a") == b"a"

    async def test_loading_while_greeting_is_waited_for(self, factory: ConnectorFactory) -> None:
        def load(talk: ScriptedConnection) -> None:
            talk.expect(b"HELLO")
            talk.send(HELLO)
            talk.expect(b"GET")
            talk.send(b"-LOADING Valkey is loading the dataset in memory\r\n")
            talk.wait_closed()

        with scripted_server(load, load, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                assert await client.command("PING") == b"PONG"
            assert peer.connections == 3

    async def test_loading_in_service_leads_to_a_new_link(self, factory: ConnectorFactory) -> None:
        def load(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.expect(b"PING")
            talk.send(b"-LOADING Valkey is loading the dataset in memory\r\n")
            talk.wait_closed()

        with scripted_server(load, serve) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(ServerLoadingError):
                    await client.command("PING")
                assert await client.command("PING") == b"PONG"
            assert peer.connections == 2

    async def test_a_moved_key_is_an_error_of_its_call_alone(self, factory: ConnectorFactory) -> None:
        def move(talk: ScriptedConnection) -> None:
            talk.handshake()
            talk.expect(b"GET")
            talk.send(b"-MOVED 9051 127.0.0.1:7001\r\n")
            talk.reply_until_closed()

        with scripted_server(move) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(ServerError, match="MOVED"):
                    await client.command("GET", "a")
                assert await client.command("PING") == b"PONG"
            assert peer.connections == 1

    async def test_refused_credentials_are_not_tried_again_and_again(self, factory: ConnectorFactory) -> None:
        def refuse(talk: ScriptedConnection) -> None:
            talk.expect(b"HELLO")
            talk.send(b"-WRONGPASS invalid username-password pair\r\n")

        with scripted_server(refuse) as peer:
            async with open_connector(factory, peer.url) as client:
                with pytest.raises(AuthenticationError):
                    await client.command("PING")
            assert peer.connections == 1
