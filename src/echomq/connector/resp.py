"""A sans-I/O state machine for one pipelined RESP connection.

    HANDSHAKE --> READY --close()--> CLOSING
    any state --abort() or protocol error--> DEAD

RESP is the wire protocol of Valkey and Redis. `AsyncConnection` and `SyncConnection` own the sockets: they write the
bytes from `data_to_send`, and pass the bytes that they read to `receive`. They queue every command with an *entry*, an
object of their choice. When a command's reply arrives, `receive` returns the reply with the entry. Invariants:

- Replies arrive in command order, so each reply belongs to the oldest entry.
- An entry is unsent until `data_to_send` returns its bytes. Only unsent entries are known not to have executed.
- After a malformed reply the stream position is lost, and the connection is dead.

RESP3 pushes can arrive between replies. RESP3 attributes are not handled, because servers only send them on request.
"""

from collections import deque
from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import Final

import hiredis
from msgspec import Struct

from echomq._utils.errors import OverloadedError, unexpected_hello_error
from echomq.connector.handshake import Command, HandshakeSettings, ServerInfo, handshake
from echomq.errors import ClosedError, EchoMQError, ProtocolError
from echomq.protocol.call import ErrorReply, Reply

MAX_REPLY_BYTES: Final = 1 << 30
"""An incomplete reply larger than this is a protocol error."""

ASKING: Final = b"*1\r\n$6\r\nASKING\r\n"
"""Lets the next command use a hash slot that the node is still importing."""

# The default sentinel of hiredis is False, which is a valid RESP3 value.
_INCOMPLETE: Final = object()
_PUSH: Final = hiredis.PushNotification
_MAX_CACHED_LENGTH: Final = 1024


class ConnectionState(Enum):
    """The lifecycle of a connection."""

    HANDSHAKE = auto()
    READY = auto()
    CLOSING = auto()
    DEAD = auto()


# A global is faster to look up than an enum member, and each call makes six such lookups.
_HANDSHAKE: Final = ConnectionState.HANDSHAKE
_READY: Final = ConnectionState.READY
_CLOSING: Final = ConnectionState.CLOSING
_DEAD: Final = ConnectionState.DEAD


class Unanswered[Entry](Struct, frozen=True, kw_only=True):
    """The entries pending when a connection was aborted. Those in `sent` may or may not have executed."""

    sent: Sequence[Entry]
    unsent: Sequence[Entry]


class _BulkHeaders(dict[int, bytes]):
    """Maps a length to the end of the previous element, followed by a bulk string header."""

    def __missing__(self, size: int) -> bytes:
        header = b"\r\n$%d\r\n" % size
        if size <= _MAX_CACHED_LENGTH:
            self[size] = header
        return header


_BULK_HEADERS: Final = _BulkHeaders()


def pack(command: Sequence[bytes | str | int]) -> bytes:
    """Encode a command as RESP. This copies each argument once, and `hiredis.pack_command` several times."""
    pieces = [b"*%d" % len(command)]
    for arg in command:
        value = arg if isinstance(arg, bytes) else arg.encode() if isinstance(arg, str) else b"%d" % arg
        pieces.append(_BULK_HEADERS[len(value)])
        pieces.append(value)
    pieces.append(b"\r\n")
    return b"".join(pieces)


class RespProtocol[Entry]:
    """Matches replies to commands. The caller does the I/O and enforces timeouts.

    Attributes:
        state: The current state.
        server_info: The handshake result, once it is complete.
        error: The reason the connection is dead.
        has_replied: Whether the peer has sent at least one reply.
    """

    __slots__ = (
        "_confirmations",
        "_handshake",
        "_handshake_replies",
        "_handshake_request",
        "_in_flight",
        "_last_flushed",
        "_max_in_flight",
        "_out",
        "_reader",
        "_unsent",
        "error",
        "has_replied",
        "server_info",
        "state",
    )

    def __init__(self, settings: HandshakeSettings) -> None:
        self.state = _HANDSHAKE
        self.server_info: ServerInfo | None = None
        self.error: EchoMQError | None = None
        self.has_replied = False
        self._in_flight: deque[Entry] = deque()
        self._max_in_flight = settings.options.max_in_flight
        self._unsent = 0  # How many entries at the end of `_in_flight` are unsent.
        self._last_flushed = 0  # How many entries the last write covered, for `mark_unsent`.
        self._confirmations = 0  # How many channels of the current SUBSCRIBE the server has yet to confirm.
        self._reader = hiredis.Reader(replyError=ErrorReply, notEnoughData=_INCOMPLETE, errors=None)
        self._handshake = handshake(settings)
        self._handshake_replies: list[Reply] = []
        self._out: list[bytes] = []
        self._send_handshake(next(self._handshake))

    @property
    def in_flight(self) -> int:
        """The number of commands awaiting a reply."""
        return len(self._in_flight)

    @property
    def pending(self) -> Collection[Entry]:
        """A live, read-only view of the entries awaiting a reply, oldest first."""
        return self._in_flight

    @property
    def has_output(self) -> bool:
        """Whether `data_to_send` would return anything."""
        return bool(self._out)

    @property
    def is_idle(self) -> bool:
        """Whether every command written so far has received its reply."""
        return len(self._in_flight) == self._unsent

    @property
    def is_ready(self) -> bool:
        """Whether `send` accepts commands."""
        return self.state is _READY

    @property
    def is_dead(self) -> bool:
        """Whether the connection has failed or been aborted."""
        return self.state is _DEAD

    @property
    def is_drained(self) -> bool:
        """Whether `close` was called and all replies have arrived."""
        return self.state is _CLOSING and not self._in_flight

    def send(self, entry: Entry, command: bytes) -> None:
        """Queue an encoded command. Raises without queuing it if the connection is not ready or is overloaded."""
        if self.state is not _READY:
            raise self._state_error()
        if len(self._in_flight) >= self._max_in_flight:
            raise self._overloaded_error()
        self._in_flight.append(entry)
        self._unsent += 1
        self._out.append(command)

    def send_and_flush(self, entry: Entry, command: bytes) -> bytes:
        """Equivalent to `send` followed by `data_to_send`, but faster."""
        if self._out or self.state is not _READY or len(self._in_flight) >= self._max_in_flight:
            self.send(entry, command)
            return self.data_to_send()
        self._in_flight.append(entry)
        self._last_flushed = 1
        return command

    def send_all(
        self, entries: Sequence[Entry], commands: Sequence[bytes], *, before: Sequence[tuple[Entry, bytes]] = ()
    ) -> None:
        """Queue all commands or none. The setup commands in `before` go first and are exempt from `max_in_flight`."""
        self.check_capacity(len(entries))
        for entry, command in before:
            self.send_internal(entry, command)
        self._in_flight.extend(entries)
        self._unsent += len(entries)
        self._out.extend(commands)

    def check_capacity(self, count: int) -> None:
        """Raise unless the connection is ready and can take `count` more commands."""
        if self.state is not _READY:
            raise self._state_error()
        if len(self._in_flight) + count > self._max_in_flight:
            raise self._overloaded_error()

    def send_internal(self, entry: Entry, command: bytes) -> None:
        """Queue a setup command or a retry. Allowed while closing, and exempt from `max_in_flight`."""
        if self.state is not _READY and self.state is not _CLOSING:
            raise self._state_error()
        self._in_flight.append(entry)
        self._unsent += 1
        self._out.append(command)

    def send_ahead(self, entry: Entry) -> None:
        """Record a command that the caller writes at once, before the queued ones. The connection must be idle."""
        self._in_flight.appendleft(entry)

    def subscribe(self, entry: Entry, channels: Sequence[bytes]) -> None:
        """Queue a SUBSCRIBE. Its reply is the last confirmation push, or an error. Send nothing else until then."""
        self.send(entry, pack((b"SUBSCRIBE", *channels)))
        self._confirmations = len(channels)

    def unsubscribe(self, channels: Sequence[bytes]) -> None:
        """Queue an UNSUBSCRIBE if the connection is ready. It has no entry, because it produces only pushes."""
        if self.state is _READY:
            self._out.append(pack((b"UNSUBSCRIBE", *channels)))

    def data_to_send(self) -> bytes:
        """Return the queued bytes and mark their entries as sent."""
        if not self._out:
            return b""
        data = self._out[0] if len(self._out) == 1 else b"".join(self._out)
        self._out.clear()
        self._last_flushed = self._unsent
        self._unsent = 0
        return data

    def mark_unsent(self) -> None:
        """Record that none of the bytes from the last `data_to_send` were written. The caller must `abort` next."""
        self._unsent += self._last_flushed
        self._last_flushed = 0

    def receive(self, data: bytes) -> list[tuple[Entry | None, Reply]]:
        """Parse bytes and return the completed `(entry, reply)` pairs in order. The entry is None for pushes.

        Check `error` afterwards. A failure is not raised here, so that the replies before it are still delivered.
        """
        if self.state is _DEAD:
            raise self._state_error()
        replies: list[tuple[Entry | None, Reply]] = []
        reader, in_flight = self._reader, self._in_flight
        try:
            reader.feed(data)
            while (reply := reader.gets()) is not _INCOMPLETE:
                if type(reply) is _PUSH:
                    self._handle_push(reply, replies)
                elif self.state is _HANDSHAKE:
                    self._advance_handshake(reply)
                elif len(in_flight) > self._unsent:
                    replies.append((in_flight.popleft(), reply))
                else:
                    raise _unsolicited_reply_error(reply)
            if reader.len() > MAX_REPLY_BYTES:
                raise _oversized_reply_error()
        except EchoMQError as error:
            self._fail(error)
        except (hiredis.HiredisError, TypeError, ValueError, OverflowError, MemoryError) as cause:
            self._fail(self._parse_error(cause, data))
        return replies

    def close(self) -> None:
        """Stop accepting commands. `is_drained` becomes true after the last reply."""
        if self.state is _READY:
            self.state = _CLOSING
        elif self.state is _HANDSHAKE:
            self._fail(ClosedError("The connection was closed during the handshake"))

    def abort(self, error: EchoMQError) -> Unanswered[Entry]:
        """Mark the connection as dead and return the entries without a reply. Idempotent."""
        self._fail(self.error or error)
        entries = list(self._in_flight)
        sent_count = len(entries) - self._unsent
        self._in_flight.clear()
        self._out.clear()
        self._unsent = 0
        return Unanswered(sent=entries[:sent_count], unsent=entries[sent_count:])

    def _handle_push(self, push: list[Reply], replies: list[tuple[Entry | None, Reply]]) -> None:
        if self._confirmations and push and push[0] == b"subscribe":
            self._confirmations -= 1
            if not self._confirmations:
                replies.append((self._in_flight.popleft(), push))
        else:
            replies.append((None, push))

    def _advance_handshake(self, reply: Reply) -> None:
        self.has_replied = True
        if isinstance(self._handshake_request, list):
            self._handshake_replies.append(reply)
            if len(self._handshake_replies) < len(self._handshake_request):
                return
            reply, self._handshake_replies = self._handshake_replies, []
        try:
            request = self._handshake.send(reply)
        except StopIteration as stop:
            self.server_info = stop.value
            self.state = _READY
        else:
            self._send_handshake(request)

    def _send_handshake(self, request: Command | list[Command]) -> None:
        self._handshake_request = request
        self._out += map(pack, request if isinstance(request, list) else [request])

    def _fail(self, error: EchoMQError) -> None:
        self.state = _DEAD
        self.error = error
        self._handshake.close()

    def _parse_error(self, cause: Exception, data: bytes) -> EchoMQError:
        if self.state is _HANDSHAKE:
            return unexpected_hello_error(data)
        return ProtocolError(f"Received invalid RESP data {data!r:.80} ({cause})")

    def _state_error(self) -> EchoMQError:
        match self.state:
            case ConnectionState.DEAD if isinstance(self.error, ProtocolError):
                return ProtocolError(f"The connection is dead: {self.error}")
            case ConnectionState.DEAD if self.error is not None:
                return self.error
            case ConnectionState.HANDSHAKE:
                return ClosedError("The handshake is not complete")
            case _:
                return ClosedError("The connection is closing")

    def _overloaded_error(self) -> EchoMQError:
        return OverloadedError(
            f"{len(self._in_flight)} calls are in flight and max_in_flight is {self._max_in_flight}."
            " Make fewer concurrent calls or raise the limit."
        )


def _unsolicited_reply_error(reply: Reply) -> ProtocolError:
    shown = reply.text if isinstance(reply, ErrorReply) else reply
    return ProtocolError(f"Received an unsolicited reply: {shown!r:.200}")


def _oversized_reply_error() -> ProtocolError:
    return ProtocolError(f"Received an incomplete reply of more than {MAX_REPLY_BYTES} bytes")


class PubSubMessage(Struct, frozen=True, kw_only=True):
    """A message published on a channel."""

    channel: bytes
    payload: bytes


def parse_push(push: object) -> PubSubMessage | None:
    """Return the pub/sub message in a push, or None for other pushes."""
    match push:
        case [b"message", bytes() as channel, bytes() as payload]:
            return PubSubMessage(channel=channel, payload=payload)
        case _:
            return None
