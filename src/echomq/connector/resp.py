"""One connection to a server as a state machine: bytes in, bytes out, no socket and no clock.

    greeting ──greeted──► ready ──close()──► closing ──last reply──► done
        └──────────────────┴── end(), a broken peer, a refusal ──► dead

What is sent waits in two places: `take()` hands out the bytes to be written, and a queue holds one entry per command
in the order in which the replies must come. An entry is the driver's own object and is never looked into here.

Invariants:
- The queue's order is the order of the bytes, so a reply belongs to the oldest entry, always.
- An entry is *unsent* until `take()` has handed out its bytes. Only unsent entries may be called "not sent" when the
  link is lost; about the others nobody knows.
- After a broken reply the position in the stream is lost. The connection is dead, and each later use says so.

Pushes of RESP3 stand between replies and answer nothing, except that a SUBSCRIBE is answered by pushes alone, one for
each channel. `receive` keeps all of this in order.

A RESP3 attribute is not told apart from a reply by the reader. Servers send one only on request, which nobody makes.

A message of a subscription.
"""

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, Generic, TypeVar

import hiredis

from echomq.connector.handshake import Command, HandshakeSettings, ServerInfo, handshake
from echomq.errors import ClosedError, EchoMQError, OverloadedError, ProtocolError, UnexpectedHelloError
from echomq.protocol.call import ErrorReply, Reply

__all__ = ["MAX_REPLY_BYTES", "ConnectionState", "PubSubMessage", "RespProtocol", "Unanswered", "pack", "parse_push"]


Entry = TypeVar("Entry")

MAX_REPLY_BYTES: Final = 1 << 30
"""Bytes of one unfinished reply after which the peer counts as broken."""

# The reader's word for "no whole reply yet". Not False, which is a value of RESP3.
_INCOMPLETE: Final = object()
_PUSH: Final = hiredis.PushNotification


class ConnectionState(Enum):
    """Where a connection stands."""

    HANDSHAKE = auto()
    READY = auto()
    CLOSING = auto()
    DEAD = auto()


# Python 3.11 looks a member of an Enum up by its slow way, which each call would pay for six times.
_HANDSHAKE: Final = ConnectionState.HANDSHAKE
_READY: Final = ConnectionState.READY
_CLOSING: Final = ConnectionState.CLOSING
_DEAD: Final = ConnectionState.DEAD


@dataclass(frozen=True, slots=True, kw_only=True)
class Unanswered(Generic[Entry]):
    """What a connection still owed when it ended. Nothing of `unsent` reached the peer; about `sent` nobody knows."""

    sent: Sequence[Entry]
    unsent: Sequence[Entry]


def pack(command: Sequence[bytes | str | int]) -> bytes:
    """Return a command as RESP."""
    # Numbers are written here: a signal handler may raise as hiredis asks for their texts, and then it crashes.
    parts = [b"%d" % part if type(part) is int else part for part in command]
    return hiredis.pack_command(tuple(parts))  # type: ignore[arg-type, no-any-return]  # its stub asks for one part


class RespProtocol(Generic[Entry]):
    """The state of one connection. The driver moves bytes and keeps time; see the top of the file.

    `greeted` is what the greeting found, once the phase is READY; `was_answered` whether the peer has said anything.
    """

    __slots__ = (
        "_confirmations",
        "_handshake",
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
        self._unsent = 0
        self._last_flushed = 0
        self._confirmations = 0
        self._reader = hiredis.Reader(replyError=ErrorReply, notEnoughData=_INCOMPLETE, errors=None)
        self._handshake = handshake(settings)
        self._out: list[bytes] = [pack(next(self._handshake))]

    @property
    def in_flight(self) -> int:
        """How many commands wait for their replies."""
        return len(self._in_flight)

    @property
    def pending(self) -> Collection[Entry]:
        """The entries that wait for their replies, the one whose reply comes next first. To be read only."""
        return self._in_flight

    @property
    def is_idle(self) -> bool:
        """Whether nothing that was written waits for its reply."""
        return len(self._in_flight) == self._unsent

    @property
    def is_ready(self) -> bool:
        """Whether `send` takes a command."""
        return self.state is _READY

    @property
    def is_dead(self) -> bool:
        """Whether it has ended, see `error`."""
        return self.state is _DEAD

    @property
    def is_drained(self) -> bool:
        """Whether it was closed and owes nothing any more."""
        return self.state is _CLOSING and not self._in_flight

    def send(self, entry: Entry, command: bytes) -> None:
        """Queue a packed command. Raises `OverloadedError`, `ClosedError`, or the error that ended this connection.

        A raise means that nothing was queued.
        """
        if self.state is not _READY:
            raise self._state_error()
        if len(self._in_flight) >= self._max_in_flight:
            raise self._overloaded_error()
        self._in_flight.append(entry)
        self._unsent += 1
        self._out.append(command)

    def send_and_flush(self, entry: Entry, command: bytes) -> bytes:
        """Queue a packed command, and return the bytes to write now: `send` and `take` in one. Raises like `send`."""
        if self._out or self.state is not _READY or len(self._in_flight) >= self._max_in_flight:
            self.send(entry, command)
            return self.data_to_send()
        self._in_flight.append(entry)
        self._last_flushed = 1
        return command

    def send_all(
        self, entries: Sequence[Entry], commands: Sequence[bytes], *, before: Sequence[tuple[Entry, bytes]] = ()
    ) -> None:
        """Queue packed commands, all or none. Raises as `send` does.

        `before` are commands of the driver's own that must come first; they do not count for the bound.
        """
        if self.state is not _READY:
            raise self._state_error()
        if len(self._in_flight) + len(entries) > self._max_in_flight:
            raise self._overloaded_error()
        for entry, command in before:
            self.send_internal(entry, command)
        self._in_flight.extend(entries)
        self._unsent += len(entries)
        self._out.extend(commands)

    def send_internal(self, entry: Entry, command: bytes) -> None:
        """Queue a command of the driver's own, or one that repeats a call: while closing too, and beyond the bound."""
        if self.state is not _READY and self.state is not _CLOSING:
            raise self._state_error()
        self._in_flight.append(entry)
        self._unsent += 1
        self._out.append(command)

    def subscribe(self, entry: Entry, channels: Sequence[bytes]) -> None:
        """Queue a SUBSCRIBE. Its reply is the push for the last of the channels, or an error.

        Nothing else may be sent until it has come. Raises as `send` does.
        """
        self.send(entry, pack((b"SUBSCRIBE", *channels)))
        self._confirmations = len(channels)

    def unsubscribe(self, channels: Sequence[bytes]) -> None:
        """Queue an UNSUBSCRIBE, which is answered by pushes alone. On a connection that takes none nothing happens."""
        if self.state is _READY:
            self._out.append(pack((b"UNSUBSCRIBE", *channels)))

    def data_to_send(self) -> bytes:
        """Return the bytes to write now, empty if there are none. From here on their entries count as sent."""
        if not self._out:
            return b""
        data = self._out[0] if len(self._out) == 1 else b"".join(self._out)
        self._out.clear()
        self._last_flushed = self._unsent
        self._unsent = 0
        return data

    def mark_unsent(self) -> None:
        """Say that nothing of what `take` handed out last was written. Only the end of the link may follow."""
        self._unsent += self._last_flushed
        self._last_flushed = 0

    def receive(self, data: bytes) -> list[tuple[Entry | None, Reply]]:
        """Take in bytes and return what they complete: an entry with its reply, or None with a push, in order.

        Look at `error` afterwards: the same bytes may have ended the connection, by a refusal of the greeting or by a
        `ProtocolError`, and what was complete before that is returned all the same. Raises `error` when used later.
        """
        if self.state is _DEAD:
            raise self._state_error()
        done: list[tuple[Entry | None, Reply]] = []
        reader, in_flight = self._reader, self._in_flight
        try:
            reader.feed(data)
            while (reply := reader.gets()) is not _INCOMPLETE:
                if type(reply) is _PUSH:
                    self._handle_push(reply, done)
                elif self.state is _HANDSHAKE:
                    self._advance_handshake(reply)
                elif len(in_flight) > self._unsent:
                    done.append((in_flight.popleft(), reply))
                else:
                    raise _unsolicited_reply_error(reply)
            if reader.len() > MAX_REPLY_BYTES:
                raise _oversized_reply_error()
        except EchoMQError as error:
            self._fail(error)
        except (hiredis.HiredisError, TypeError, ValueError, OverflowError, MemoryError) as broken:
            self._fail(self._parse_error(broken, data))
        return done

    def close(self) -> None:
        """Take no further commands. `is_drained` tells when the last reply has come."""
        if self.state is _READY:
            self.state = _CLOSING
        elif self.state is _HANDSHAKE:
            self._fail(ClosedError("the connection was closed while it greeted the server"))

    def abort(self, error: EchoMQError) -> Unanswered[Entry]:
        """Say that the link is gone, and get back the entries that were not answered. Harmless when repeated."""
        self._fail(self.error or error)
        entries = list(self._in_flight)
        cut = len(entries) - self._unsent
        self._in_flight.clear()
        self._out.clear()
        self._unsent = 0
        return Unanswered(sent=entries[:cut], unsent=entries[cut:])

    def _handle_push(self, push: list[Reply], done: list[tuple[Entry | None, Reply]]) -> None:
        if self._confirmations and push and push[0] == b"subscribe":
            self._confirmations -= 1
            if not self._confirmations:
                done.append((self._in_flight.popleft(), push))
        else:
            done.append((None, push))

    def _advance_handshake(self, reply: Reply) -> None:
        self.has_replied = True
        try:
            command: Command = self._handshake.send(reply)
        except StopIteration as end:
            self.server_info = end.value
            self.state = _READY
        else:
            self._out.append(pack(command))

    def _fail(self, error: EchoMQError) -> None:
        self.state = _DEAD
        self.error = error
        self._handshake.close()

    def _parse_error(self, cause: Exception, data: bytes) -> EchoMQError:
        if self.state is _HANDSHAKE:
            return UnexpectedHelloError(data)
        return ProtocolError(f"the peer sent {data!r:.80}, which is no RESP ({cause}): the link is given up")

    def _state_error(self) -> EchoMQError:
        match self.state:
            case ConnectionState.DEAD if isinstance(self.error, ProtocolError):
                return ProtocolError(f"this connection is dead: {self.error}")
            case ConnectionState.DEAD if self.error is not None:
                return self.error
            case ConnectionState.HANDSHAKE:
                return ClosedError("this connection has not greeted the server yet")
            case _:
                return ClosedError("this connection is closing and takes no further calls")

    def _overloaded_error(self) -> EchoMQError:
        return OverloadedError(
            f"{len(self._in_flight)} calls wait for their replies and max_in_flight is {self._max_in_flight}: await"
            " some of them first"
        )


def _unsolicited_reply_error(reply: Reply) -> ProtocolError:
    shown = reply.text if isinstance(reply, ErrorReply) else reply
    return ProtocolError(f"the peer sent {shown!r:.200} without being asked: the link is given up")


def _oversized_reply_error() -> ProtocolError:
    return ProtocolError(f"the peer sent {MAX_REPLY_BYTES} bytes that are no whole reply: the link is given up")


@dataclass(frozen=True, slots=True, kw_only=True)
class PubSubMessage:
    """What somebody published on a channel (protocol 5.1)."""

    channel: bytes
    payload: bytes


def parse_push(push: object) -> PubSubMessage | None:
    """Return the message of a push, or None for a push of another kind."""
    match push:
        case [b"message", bytes() as channel, bytes() as payload]:
            return PubSubMessage(channel=channel, payload=payload)
        case _:
            return None
