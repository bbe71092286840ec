"""The sans-I/O RESP state machine."""

from itertools import pairwise

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq._utils.errors import OverloadedError
from echomq.connector.handshake import HandshakeSettings
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import ConnectionState, RespProtocol, pack
from echomq.errors import ClosedError, DisconnectedError, HandshakeError, ProtocolError
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.keys import DATA_VERSION
from tests.support.errors import raises

HELLO = b"%2\r\n$6\r\nserver\r\n$6\r\nvalkey\r\n$5\r\nproto\r\n:3\r\n"
VERSION = b"$12\r\nechomq:2.4.2\r\n+%d\r\n" % DATA_VERSION  # The replies to both reads.

# Every RESP2 and RESP3 reply type, with its decoded value.
REPLIES: list[tuple[bytes, Reply]] = [
    (b"+OK\r\n", b"OK"),
    (b":-7\r\n", -7),
    (b"$5\r\na\r\nbc\r\n", b"a\r\nbc"),
    (b"$0\r\n\r\n", b""),
    (b"$-1\r\n", None),
    (b"*-1\r\n", None),
    (b"_\r\n", None),
    (b"#t\r\n", True),
    (b"#f\r\n", False),
    (b",2.5\r\n", 2.5),
    (b"*3\r\n:1\r\n*1\r\n$1\r\nx\r\n_\r\n", [1, [b"x"], None]),
    (b"*0\r\n", []),
    (b"%1\r\n+a\r\n:1\r\n", {b"a": 1}),
    (b"~2\r\n:1\r\n:2\r\n", [1, 2]),
    (b"=8\r\ntxt:abcd\r\n", b"abcd"),
]


def new_protocol(*, max_in_flight: int = 100) -> RespProtocol[str]:
    return RespProtocol(HandshakeSettings(options=ConnectionOptions(max_in_flight=max_in_flight)))


def ready(*, max_in_flight: int = 100) -> RespProtocol[str]:
    protocol = new_protocol(max_in_flight=max_in_flight)
    protocol.data_to_send()
    assert protocol.receive(HELLO) == []
    protocol.data_to_send()
    assert protocol.receive(VERSION) == []
    assert protocol.is_ready
    return protocol


def with_in_flight(*entries: str) -> RespProtocol[str]:
    """Return a ready protocol with one written command per entry."""
    protocol = ready()
    for entry in entries:
        protocol.send(entry, pack((b"ECHO", entry)))
    protocol.data_to_send()
    return protocol


def feed_all(protocol: RespProtocol[str], pieces: list[bytes]) -> list[tuple[str | None, Reply]]:
    return [reply for piece in pieces for reply in protocol.receive(piece)]


class TestHandshake:
    def test_starts_with_hello(self) -> None:
        protocol = new_protocol()
        assert protocol.data_to_send() == pack((b"HELLO", 3))
        assert protocol.data_to_send() == b""

    def test_each_reply_triggers_next_command(self) -> None:
        protocol = new_protocol()
        protocol.data_to_send()
        protocol.receive(HELLO)
        assert protocol.data_to_send() == pack((b"GET", b"{emq}:version")) + pack((b"GET", b"{emq}:data_version"))
        assert protocol.state is ConnectionState.HANDSHAKE
        protocol.receive(VERSION)
        assert protocol.is_ready
        assert protocol.server_info is not None
        assert protocol.server_info.resp == 3

    def test_send_is_rejected_until_complete(self) -> None:
        with pytest.raises(ClosedError):
            new_protocol().send("a", b"")

    @pytest.mark.parametrize("data", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"SSH-2.0-x\r\n", b"\x15\x03\x01\x00\x02"])
    def test_non_resp_data_fails(self, data: bytes) -> None:
        protocol = new_protocol()
        protocol.receive(data)
        assert isinstance(protocol.error, HandshakeError)
        assert protocol.error.step == "hello"

    def test_failure_is_permanent(self) -> None:
        protocol = new_protocol()
        protocol.receive(b"-WRONGPASS no\r\n")
        assert isinstance(protocol.error, HandshakeError)
        assert protocol.error.step == "auth"
        for _ in range(2):
            with raises(HandshakeError, step="auth"):
                protocol.send("a", b"")
            with raises(HandshakeError, step="auth"):
                protocol.receive(b"+OK\r\n")

    def test_tolerates_pushes(self) -> None:
        protocol = new_protocol()
        protocol.receive(b">1\r\n+hi\r\n" + HELLO + b">1\r\n+hi\r\n" + VERSION)
        assert protocol.is_ready


class TestReplies:
    def test_single_chunk(self) -> None:
        protocol = with_in_flight(*(str(index) for index in range(len(REPLIES))))
        received = protocol.receive(b"".join(data for data, _ in REPLIES))
        assert received == [(str(index), value) for index, (_, value) in enumerate(REPLIES)]
        assert protocol.in_flight == 0

    def test_byte_by_byte(self) -> None:
        protocol = with_in_flight(*(str(index) for index in range(len(REPLIES))))
        stream = b"".join(data for data, _ in REPLIES)
        received = feed_all(protocol, [stream[offset : offset + 1] for offset in range(len(stream))])
        assert received == [(str(index), value) for index, (_, value) in enumerate(REPLIES)]

    def test_buffers_partial_reply(self) -> None:
        protocol = with_in_flight("a", "b")
        assert protocol.receive(b":1\r\n$3\r\nx") == [("a", 1)]
        assert list(protocol.pending) == ["b"]
        assert protocol.receive(b"yz\r\n") == [("b", b"xyz")]

    def test_false_is_a_reply(self) -> None:
        assert with_in_flight("a").receive(b"#f\r\n") == [("a", False)]

    def test_errors_are_returned_as_values(self) -> None:
        received = with_in_flight("a", "b").receive(b"-WRONGTYPE no\r\n*2\r\n:1\r\n-OOM full\r\n")
        (_, error), (_, array) = received
        assert isinstance(error, ErrorReply)
        assert error.code == "WRONGTYPE"
        assert isinstance(array, list)
        assert isinstance(array[1], ErrorReply)

    def test_pushes_between_replies(self) -> None:
        received = with_in_flight("a", "b").receive(b">1\r\n+x\r\n:1\r\n>3\r\n+message\r\n+c\r\n+p\r\n:2\r\n")
        assert received == [(None, [b"x"]), ("a", 1), (None, [b"message", b"c", b"p"]), ("b", 2)]

    @pytest.mark.parametrize("data", [b"+OK\r\n", b"-ERR idle for too long\r\n"])
    def test_unsolicited_reply_is_a_protocol_error(self, data: bytes) -> None:
        protocol = ready()
        assert protocol.receive(data) == []
        assert isinstance(protocol.error, ProtocolError)

    def test_reply_to_unsent_command_is_a_protocol_error(self) -> None:
        protocol = ready()
        protocol.send("a", pack((b"PING",)))
        protocol.receive(b"+PONG\r\n")
        assert isinstance(protocol.error, ProtocolError)
        assert protocol.abort(DisconnectedError("x")).unsent == ["a"]

    def test_returns_replies_before_malformed_data(self) -> None:
        protocol = with_in_flight("a", "b")
        assert protocol.receive(b":1\r\n?broken\r\n") == [("a", 1)]
        assert isinstance(protocol.error, ProtocolError)
        assert protocol.abort(DisconnectedError("x")).sent == ["b"]

    def test_dead_connection_always_raises(self) -> None:
        protocol = with_in_flight("a")
        protocol.receive(b"?\r\n")
        for _ in range(2):
            with pytest.raises(ProtocolError, match="dead"):
                protocol.send("b", b"")
            with pytest.raises(ProtocolError, match="dead"):
                protocol.receive(b":1\r\n")

    def test_unhashable_map_key_is_a_protocol_error(self) -> None:
        protocol = with_in_flight("a")
        protocol.receive(b"%1\r\n*1\r\n:1\r\n:2\r\n")
        assert isinstance(protocol.error, ProtocolError)

    @given(st.binary(max_size=200), st.integers(1, 7))
    def test_random_bytes_parse_or_fail_cleanly(self, data: bytes, step: int) -> None:
        protocol = with_in_flight(*"abcdefgh")
        replied: list[str | None] = []
        for index in range(0, len(data), step):
            replied += [entry for entry, _ in protocol.receive(data[index : index + step]) if entry is not None]
            if protocol.error is not None:
                assert isinstance(protocol.error, ProtocolError)
                break
        assert [*replied, *protocol.abort(DisconnectedError("x")).sent] == list("abcdefgh"), (
            "every command is accounted for exactly once"
        )

    @given(st.lists(st.sampled_from(REPLIES), min_size=1, max_size=20), st.data())
    def test_chunk_boundaries_do_not_matter(self, replies: list[tuple[bytes, Reply]], data: st.DataObject) -> None:
        stream = b"".join(raw for raw, _ in replies)
        cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=10)))
        edges = [0, *cuts, len(stream)]
        protocol = with_in_flight(*(str(index) for index in range(len(replies))))
        received = feed_all(protocol, [stream[a:b] for a, b in pairwise(edges)])
        assert received == [(str(index), value) for index, (_, value) in enumerate(replies)]


class TestSending:
    def test_commands_are_coalesced_in_order(self) -> None:
        protocol = ready()
        protocol.send("a", b"1")
        protocol.send_all(["b", "c"], [b"2", b"3"])
        assert protocol.data_to_send() == b"123"
        assert protocol.data_to_send() == b""

    def test_overloaded_send_queues_nothing(self) -> None:
        protocol = ready(max_in_flight=2)
        protocol.send("a", b"1")
        with pytest.raises(OverloadedError):
            protocol.send_all(["b", "c"], [b"2", b"3"])
        protocol.send("b", b"2")
        with pytest.raises(OverloadedError):
            protocol.send("c", b"3")
        assert protocol.data_to_send() == b"12"
        assert protocol.receive(b":1\r\n") == [("a", 1)]
        protocol.send("c", b"3")
        assert protocol.in_flight == 2

    def test_internal_send_ignores_limit_and_closing(self) -> None:
        protocol = ready(max_in_flight=1)
        protocol.send("a", b"1")
        protocol.close()
        protocol.send_internal("b", b"2")
        assert protocol.data_to_send() == b"12"

    def test_abort_separates_sent_from_unsent(self) -> None:
        protocol = ready()
        for entry in "abc":
            protocol.send(entry, b"x")
        protocol.data_to_send()
        protocol.receive(b":1\r\n")
        protocol.send("d", b"x")
        unanswered = protocol.abort(DisconnectedError("gone"))
        assert (unanswered.sent, unanswered.unsent) == (["b", "c"], ["d"])
        again = protocol.abort(DisconnectedError("gone"))
        assert (again.sent, again.unsent) == ([], [])
        with pytest.raises(DisconnectedError, match="gone"):
            protocol.send("e", b"x")

    def test_pack_encodes_integers_as_decimal(self) -> None:
        assert pack((b"SET", "k", 10)) == b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\n10\r\n"


class TestClosing:
    def test_drains_outstanding_replies(self) -> None:
        protocol = with_in_flight("a", "b")
        protocol.close()
        assert not protocol.is_drained
        with pytest.raises(ClosedError):
            protocol.send("c", b"")
        protocol.receive(b":1\r\n")
        assert not protocol.is_drained
        assert protocol.receive(b":2\r\n") == [("b", 2)]
        assert protocol.is_drained

    def test_idle_connection_is_drained_immediately(self) -> None:
        protocol = ready()
        protocol.close()
        assert protocol.is_drained

    def test_close_during_handshake_fails_connection(self) -> None:
        protocol = new_protocol()
        protocol.close()
        assert isinstance(protocol.error, ClosedError)


class TestSubscribing:
    CONFIRMED = b">3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n"

    def subscribed(self) -> RespProtocol[str]:
        protocol = ready()
        protocol.subscribe("s", [b"a", b"b"])
        assert protocol.data_to_send() == pack((b"SUBSCRIBE", b"a", b"b"))
        return protocol

    def test_last_confirmation_is_the_reply(self) -> None:
        protocol = self.subscribed()
        assert protocol.receive(self.CONFIRMED) == []
        received = protocol.receive(self.CONFIRMED.replace(b":1", b":2"))
        assert received == [("s", [b"subscribe", b"a", 2])]
        assert protocol.in_flight == 0

    def test_delivers_message_between_confirmations(self) -> None:
        protocol = self.subscribed()
        message = b">3\r\n$7\r\nmessage\r\n$1\r\na\r\n$1\r\np\r\n"
        assert protocol.receive(self.CONFIRMED + message) == [(None, [b"message", b"a", b"p"])]

    def test_unsubscribe_expects_no_reply(self) -> None:
        protocol = ready()
        protocol.unsubscribe([b"a"])
        assert (protocol.data_to_send(), protocol.in_flight) == (pack((b"UNSUBSCRIBE", b"a")), 0)
        protocol.send("ping", pack((b"PING",)))
        protocol.data_to_send()
        confirmation = b">3\r\n$11\r\nunsubscribe\r\n$1\r\na\r\n:0\r\n"
        assert protocol.receive(confirmation + b"+PONG\r\n") == [(None, [b"unsubscribe", b"a", 0]), ("ping", b"PONG")]

    def test_unsubscribe_on_dead_connection_is_ignored(self) -> None:
        protocol = ready()
        protocol.abort(ClosedError("gone"))
        protocol.unsubscribe([b"a"])
        assert protocol.data_to_send() == b""

    def test_error_is_the_reply(self) -> None:
        ((entry, reply),) = self.subscribed().receive(b"-NOPERM no\r\n")
        assert entry == "s"
        assert isinstance(reply, ErrorReply)


@given(st.lists(st.binary(max_size=50) | st.integers(-(2**63), 2**63 - 1), min_size=1, max_size=8))
def test_pack_round_trips_through_hiredis(parts: list[bytes | int]) -> None:
    reader = hiredis.Reader()
    reader.feed(pack(parts))
    assert reader.gets() == [part if isinstance(part, bytes) else b"%d" % part for part in parts]
