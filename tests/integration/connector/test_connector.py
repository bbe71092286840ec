"""What both drivers promise, on a real server."""

import asyncio
import itertools
import threading
from collections.abc import Iterator

import pytest

from echomq.errors import (
    AuthenticationError,
    ClosedError,
    DisconnectedError,
    EchoMQError,
    HandshakeError,
    ProtocolVersionError,
    ReadOnlyError,
    ReplyTimeoutError,
    RequiresResp3Error,
    ServerError,
    WrongTypeError,
)
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import VERSION_KEY, QueueKeys
from echomq.protocol.records import Duplicate, Enqueued
from echomq.protocol.transitions.enqueue import ENQUEUE, enqueue
from tests.integration.connector.adapters import ConnectorFactory, connect_error, open_connector
from tests.support.servers import RealServer, free_port, valkey_server

KEYS = QueueKeys("drivers")
_numbers = itertools.count(1)


def jobs(count: int) -> list[JobId]:
    return [JobId.from_snowflake(next(_numbers)) for _ in range(count)]


@pytest.fixture(params=["unix", "tcp"])
def url(server: RealServer, request: pytest.FixtureRequest) -> str:
    return server.url if request.param == "unix" else server.tcp_url


class TestCalls:
    async def test_a_call_is_answered(self, factory: ConnectorFactory, url: str) -> None:
        (job,) = jobs(1)
        async with open_connector(factory, url) as client:
            assert await client.run(enqueue(KEYS, job, b"x")) == Enqueued(job)
            assert await client.run(enqueue(KEYS, job, b"x")) == Duplicate(job)

    async def test_a_batch_is_answered_in_order(self, factory: ConnectorFactory, url: str) -> None:
        many = jobs(300)
        async with open_connector(factory, url) as client:
            answers = await client.run_all([enqueue(KEYS, job, b"x" * 1000) for job in many])
        assert answers == [Enqueued(job) for job in many]

    async def test_a_batch_beyond_the_bound_goes_in_parts(self, factory: ConnectorFactory, server: RealServer) -> None:
        many = jobs(25)
        async with open_connector(factory, server.url, max_in_flight=10) as client:
            assert await client.run_all([enqueue(KEYS, job, b"x") for job in many]) == [Enqueued(job) for job in many]

    async def test_an_empty_batch_sends_nothing(self, factory: ConnectorFactory) -> None:
        async with open_connector(factory, "unix:///nowhere") as client:
            assert await client.run_all([]) == []

    async def test_a_refused_call_of_a_batch_leaves_its_neighbours_alone(
        self, factory: ConnectorFactory, server: RealServer
    ) -> None:
        first, broken, last = jobs(3)
        async with open_connector(factory, server.url) as client:
            await client.command("SET", KEYS.job(broken), "no row")
            answers = await client.run_all([enqueue(KEYS, job, b"x") for job in (first, broken, last)])
        assert [answers[0], answers[2]] == [Enqueued(first), Enqueued(last)]
        assert isinstance(answers[1], ServerError | Duplicate)

    async def test_many_callers_get_their_own_answers(self, factory: ConnectorFactory, url: str) -> None:
        async with open_connector(factory, url) as client:
            replies = await asyncio.gather(*(client.command("ECHO", str(number)) for number in range(200)))
        assert replies == [b"%d" % number for number in range(200)]

    async def test_a_large_reply_arrives_whole(self, factory: ConnectorFactory, url: str) -> None:
        payload = bytes(range(256)) * 40_000
        async with open_connector(factory, url) as client:
            assert await client.command("ECHO", payload) == payload

    async def test_an_error_reply_is_raised_by_its_word(self, factory: ConnectorFactory, server: RealServer) -> None:
        async with open_connector(factory, server.url) as client:
            with pytest.raises(WrongTypeError, match=r"HGET of \{emq\}:version"):
                await client.command("HGET", VERSION_KEY, "x")
            with pytest.raises(ServerError):
                await client.command("NO-SUCH-COMMAND")
            assert await client.command("PING") == b"PONG"

    async def test_no_error_of_a_plain_command_shows_a_password(
        self, factory: ConnectorFactory, server: RealServer
    ) -> None:
        async with open_connector(factory, server.url) as client:
            with pytest.raises(ServerError) as caught:
                await client.command("auth", "s3cret")
        assert "s3cret" not in f"{caught.value} {caught.value!r} {caught.value.operation}"

    async def test_an_error_of_a_body_names_file_and_line(self, factory: ConnectorFactory, server: RealServer) -> None:
        (job,) = jobs(1)
        good = enqueue(KEYS, job, b"x")
        bad = Call(ENQUEUE, good.keys, (job, b"x", b"not a number"), good.decode, job)
        async with open_connector(factory, server.url) as client:
            with pytest.raises(ServerError, match=r"\[at \S+\.lua:\d+\]"):
                await client.run(bad)

    async def test_a_call_that_cannot_be_packed_disturbs_nobody(
        self, factory: ConnectorFactory, server: RealServer
    ) -> None:
        (job,) = jobs(1)
        good = enqueue(KEYS, job, b"x")
        bad = Call(ENQUEUE, good.keys, ("text",), good.decode, job)  # type: ignore[arg-type]  # what is tested
        async with open_connector(factory, server.url) as client:
            with pytest.raises(TypeError):
                await client.run(bad)
            assert await client.run(good) == Enqueued(job)


class TestScripts:
    async def test_a_flush_between_two_calls_is_not_noticed(
        self, factory: ConnectorFactory, server: RealServer
    ) -> None:
        first, second = jobs(2)
        async with open_connector(factory, server.url) as client:
            assert await client.run(enqueue(KEYS, first, b"x")) == Enqueued(first)
            await client.command("SCRIPT", "FLUSH", "SYNC")
            assert await client.run(enqueue(KEYS, second, b"x")) == Enqueued(second)

    async def test_a_flush_before_a_batch_is_not_noticed(self, factory: ConnectorFactory, server: RealServer) -> None:
        warm, *many = jobs(101)
        async with open_connector(factory, server.url) as client:
            await client.run(enqueue(KEYS, warm, b"x"))
            await client.command("SCRIPT", "FLUSH", "SYNC")
            answers = await client.run_all([enqueue(KEYS, job, b"x") for job in many])
        assert answers == [Enqueued(job) for job in many]

    async def test_a_flusher_at_50_hz_is_not_noticed(self, factory: ConnectorFactory, server: RealServer) -> None:
        done = threading.Event()
        flushed = threading.Event()

        def flush() -> None:
            while not done.wait(0.02):
                server.execute("SCRIPT", "FLUSH", "SYNC")
                flushed.set()

        flusher = threading.Thread(target=flush)
        flusher.start()
        try:
            async with open_connector(factory, server.url) as client:
                for _ in range(60):
                    many = jobs(50)
                    answers = await client.run_all([enqueue(KEYS, job, b"x") for job in many])
                    assert answers == [Enqueued(job) for job in many]
                    (job,) = jobs(1)
                    assert await client.run(enqueue(KEYS, job, b"x")) == Enqueued(job)
        finally:
            await asyncio.to_thread(flushed.wait)
            done.set()
            flusher.join()


class TestGreeting:
    async def test_resp2_carries_calls_too(self, factory: ConnectorFactory, url: str) -> None:
        (job,) = jobs(1)
        async with open_connector(factory, url, resp=2) as client:
            assert await client.run(enqueue(KEYS, job, b"x")) == Enqueued(job)
            assert await client.command("HGETALL", KEYS.job(job)) == [
                b"state", b"pending", b"attempts", b"0", b"payload", b"x"
            ]  # fmt: skip

    async def test_resp3_answers_with_maps(self, factory: ConnectorFactory, url: str) -> None:
        async with open_connector(factory, url) as client:
            await client.command("HSET", "plain", "a", "1")
            assert await client.command("HGETALL", "plain") == {b"a": b"1"}

    async def test_database_and_name_are_set(self, factory: ConnectorFactory, server: RealServer) -> None:
        async with open_connector(factory, f"{server.url}?db=5", client_name="worker-7") as client:
            info = await client.command("CLIENT", "INFO")
        assert isinstance(info, bytes)
        assert b" db=5 " in info
        assert b" name=worker-7 " in info

    async def test_a_database_that_is_not_there_is_final(self, factory: ConnectorFactory, server: RealServer) -> None:
        async with open_connector(factory, f"{server.url}?db=99") as client:
            for _ in range(2):
                with pytest.raises(HandshakeError):
                    await client.command("PING")

    async def test_the_first_client_writes_the_version(self, factory: ConnectorFactory, server: RealServer) -> None:
        server.execute("DEL", VERSION_KEY.decode())
        async with open_connector(factory, server.url) as client:
            assert await client.command("GET", VERSION_KEY) == b"echomq:2.4.2"

    async def test_another_major_version_is_final_and_stays_written(
        self, factory: ConnectorFactory, server: RealServer
    ) -> None:
        async with open_connector(factory, f"{server.url}?db=3") as client:
            await client.command("SET", VERSION_KEY, "echomq:3.0.0")
        async with open_connector(factory, f"{server.url}?db=3") as client:
            for _ in range(2):
                with pytest.raises(ProtocolVersionError):
                    await client.command("PING")
        options = {"version": "echomq:3.0.0", "accepted_versions": ("echomq:3.*",)}
        async with open_connector(factory, f"{server.url}?db=3", **options) as client:
            assert await client.command("GETDEL", VERSION_KEY) == b"echomq:3.0.0"

    async def test_a_user_with_a_password_logs_in(self, factory: ConnectorFactory, server: RealServer) -> None:
        server.execute("ACL", "SETUSER", "ada", "on", ">p/w:#", "~*", "&*", "+@all")
        path = server.unix_path
        for resp in (2, 3):
            async with open_connector(factory, f"unix://ada:p%2Fw%3A%23@{path}", resp=resp) as client:
                assert await client.command("ACL", "WHOAMI") == b"ada"
            async with open_connector(factory, f"unix://ada:wrong@{path}", resp=resp) as client:
                for _ in range(2):
                    with pytest.raises(AuthenticationError):
                        await client.command("PING")

    async def test_a_user_who_needs_no_password_is_named_all_the_same(
        self, factory: ConnectorFactory, server: RealServer
    ) -> None:
        server.execute("ACL", "SETUSER", "open", "on", "nopass", "~*", "&*", "+@all")
        server.execute("ACL", "SETUSER", "shut", "on", ">secret", "~*", "&*", "+@all")
        for resp in (2, 3):
            async with open_connector(factory, f"unix://open@{server.unix_path}", resp=resp) as client:
                assert await client.command("ACL", "WHOAMI") == b"open"
            async with open_connector(factory, f"unix://shut@{server.unix_path}", resp=resp) as client:
                with pytest.raises(AuthenticationError):
                    await client.command("PING")

    async def test_a_server_that_wants_a_password_refuses_without(self, factory: ConnectorFactory) -> None:
        # Its own server, and the readiness check does not log in: the password comes after the start.
        with valkey_server() as own:
            own.execute("CONFIG", "SET", "requirepass", "s3cret")
            async with open_connector(factory, own.url) as client:
                with pytest.raises(AuthenticationError):
                    await client.command("PING")
            async with open_connector(factory, f"unix://:s3cret@{own.unix_path}") as client:
                assert await client.command("PING") == b"PONG"


class TestLosses:
    @pytest.fixture
    def own(self) -> Iterator[RealServer]:
        with valkey_server() as running:
            yield running

    async def test_nobody_there_is_disconnected_after_the_time_of_the_call(self, factory: ConnectorFactory) -> None:
        async with open_connector(factory, "unix:///nowhere/s.sock", reply_timeout=0.05) as client:
            with pytest.raises(DisconnectedError, match="nowhere"):
                await client.command("PING")

    async def test_a_restarted_server_is_found_again(self, factory: ConnectorFactory, own: RealServer) -> None:
        async with open_connector(factory, own.url) as client:
            assert await client.command("PING") == b"PONG"
            own.restart()
            assert await client.command("PING") == b"PONG"

    async def test_a_call_waits_for_a_server_that_is_away(self, factory: ConnectorFactory, own: RealServer) -> None:
        async with open_connector(factory, own.url) as client:
            await client.command("PING")
            own.kill()
            waiting = asyncio.create_task(client.command("ECHO", "back"))
            await asyncio.to_thread(own.start)
            assert await waiting == b"back"

    async def test_a_silent_server_is_noticed_and_found_again(self, factory: ConnectorFactory, own: RealServer) -> None:
        async with open_connector(factory, own.url, reply_timeout=0.2) as client:
            await client.command("PING", reply_timeout_ms=10_000)
            own.freeze()
            try:
                with pytest.raises(ReplyTimeoutError):
                    await client.command("PING")
            finally:
                own.thaw()
            assert await client.command("PING", reply_timeout_ms=5_000) == b"PONG"

    async def test_a_blocking_command_may_have_a_time_of_its_own(
        self, factory: ConnectorFactory, own: RealServer
    ) -> None:
        async with open_connector(factory, own.url, reply_timeout=0.05) as client:
            assert await client.command("BLPOP", "nothing", "0.2", reply_timeout_ms=5_000) is None

    async def test_a_replica_refuses_and_the_link_is_made_anew(
        self, factory: ConnectorFactory, own: RealServer
    ) -> None:
        first, second = jobs(2)
        async with open_connector(factory, own.url) as client:
            await client.run(enqueue(KEYS, first, b"x"))
            before = await client.command("CLIENT", "ID")
            await client.command("REPLICAOF", "127.0.0.1", "1")
            with pytest.raises(ReadOnlyError):
                await client.run(enqueue(KEYS, second, b"x"))
            await client.command("REPLICAOF", "NO", "ONE")
            assert await client.command("CLIENT", "ID") != before
            assert await client.run(enqueue(KEYS, second, b"x")) == Enqueued(second)

    async def test_every_call_of_a_batch_hears_from_a_replica(self, factory: ConnectorFactory, own: RealServer) -> None:
        many = jobs(20)
        async with open_connector(factory, own.url) as client:
            await client.command("REPLICAOF", "127.0.0.1", "1")
            answers = await client.run_all([enqueue(KEYS, job, b"x") for job in many])
        assert [type(answer) for answer in answers] == [ReadOnlyError] * 20

    async def test_a_replica_without_version_can_be_read(self, factory: ConnectorFactory, own: RealServer) -> None:
        own.execute("REPLICAOF", "127.0.0.1", "1")
        async with open_connector(factory, own.url) as client:
            assert await client.command("GET", VERSION_KEY) is None


class TestConnecting:
    async def test_a_client_that_connects_at_once_says_at_once_why_it_cannot(self, factory: ConnectorFactory) -> None:
        assert isinstance(await connect_error(factory, "unix:///nowhere/s.sock"), DisconnectedError)
        assert isinstance(await connect_error(factory, f"valkey://127.0.0.1:{free_port()}"), DisconnectedError)

    async def test_its_refusal_is_that_of_the_greeting(self, factory: ConnectorFactory, server: RealServer) -> None:
        assert isinstance(await connect_error(factory, f"{server.url}?db=99"), HandshakeError)
        assert isinstance(await connect_error(factory, f"unix://nobody:x@{server.unix_path}"), AuthenticationError)


class TestClosing:
    async def test_a_closed_client_says_so(self, factory: ConnectorFactory, server: RealServer) -> None:
        async with open_connector(factory, server.url) as client:
            await client.command("PING")
            await client.close()
            await client.close()
            with pytest.raises(ClosedError):
                await client.command("PING")
            with pytest.raises(ClosedError):
                await client.run_all([enqueue(KEYS, job, b"x") for job in jobs(2)])

    async def test_calls_in_flight_are_answered_before_the_close(
        self, factory: ConnectorFactory, server: RealServer
    ) -> None:
        async with open_connector(factory, server.url) as client, open_connector(factory, server.url) as other:
            slow = asyncio.create_task(client.command("BLPOP", "close-drains", "5"))
            while b"cmd=blpop" not in str(await other.command("CLIENT", "LIST")).encode():
                pass
            closing = asyncio.create_task(client.close())
            await other.command("RPUSH", "close-drains", "value")
            await closing
            assert await slow == [b"close-drains", b"value"]

    async def test_a_client_that_never_connected_closes(self, factory: ConnectorFactory) -> None:
        async with open_connector(factory, "unix:///nowhere") as client:
            await client.close()


class TestSubscribing:
    async def test_messages_arrive_in_order(self, factory: ConnectorFactory, url: str) -> None:
        async with open_connector(factory, url) as client, client.listen("a", "b") as messages:
            for number in range(20):
                await client.command("PUBLISH", "ab"[number % 2], str(number))
            got = [await messages.next() for _ in range(20)]
        assert [(message.channel, message.payload) for message in got] == [
            (b"ab"[number % 2 : number % 2 + 1], b"%d" % number) for number in range(20)
        ]

    async def test_it_goes_on_after_a_restart_and_counts_the_gap(self, factory: ConnectorFactory) -> None:
        with valkey_server() as own:
            async with open_connector(factory, own.url) as client, client.listen("a") as messages:
                await client.command("PUBLISH", "a", "1")
                assert (await messages.next()).payload == b"1"
                own.restart()
                waiting = asyncio.create_task(messages.next())
                while not await client.command("PUBLISH", "a", "2"):
                    pass
                assert (await waiting).payload == b"2"
                assert messages.gaps == 1

    async def test_resp2_cannot_subscribe(self, factory: ConnectorFactory, server: RealServer) -> None:
        async with open_connector(factory, server.url, resp=2) as client:
            with pytest.raises(RequiresResp3Error):
                async with client.listen("a"):
                    pass

    async def test_a_forbidden_channel_is_refused(self, factory: ConnectorFactory, server: RealServer) -> None:
        server.execute("ACL", "SETUSER", "eve", "on", ">pw", "~*", "resetchannels", "&open", "+@all")
        async with open_connector(factory, f"unix://eve:pw@{server.unix_path}") as client:
            with pytest.raises(EchoMQError, match="NOPERM"):
                async with client.listen("open", "closed"):
                    pass
            async with client.listen("open") as messages:
                await client.command("PUBLISH", "open", "x")
                assert (await messages.next()).payload == b"x"
