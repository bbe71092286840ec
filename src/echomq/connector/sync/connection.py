"""One connection of the blocking driver: a socket around `resp.connection`. One thread at a time may use it."""

import select
import socket
import ssl
import struct
import time
from collections.abc import Sequence
from typing import Final

from echomq.connector.address import Address, no_reply_hint, timeout_hint, tls_error_hint
from echomq.connector.commands import handshake_settings
from echomq.connector.dispatch import AnyCall, Dispatcher
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import ConnectionState, RespProtocol, pack
from echomq.errors import ConnectTimeoutError, DisconnectedError, EchoMQError, OutcomeUnknownError, ReplyTimeoutError
from echomq.protocol.call import ErrorReply, Reply, Transition

__all__ = ["StaleConnectionError", "SyncConnection"]

_READ_BYTES: Final = 16384
_MAX_FAILED_SPINS: Final = 5
# So often a thread whose server shares its core sleeps at once, before it looks again whether that still is so.
_SHARED_CORE_SKIPS: Final = 2
_READY: Final = ConnectionState.READY
_PING: Final = pack((b"PING",))

# One call of an exchange by its place in it, or a script that is being loaded.
_Entry = int | Transition
# The place of a command of the link itself.
_INTERNAL: Final = -1

_TIMEOUT_ERRORS: Final = (TimeoutError, BlockingIOError, ssl.SSLWantReadError)


class StaleConnectionError(Exception):
    """The link was found dead before a single byte was written, so the calls may be sent on another one."""

    def __init__(self, error: EchoMQError) -> None:
        super().__init__(str(error))
        self.error = error

    def raise_if_expired(self, deadline: float) -> None:
        """Raise the error of the link when there is no time for another one."""
        if time.monotonic() > deadline:
            raise self.error from None


class _SocketTimeoutError(DisconnectedError):
    """No reply came in time."""


class SyncConnection:
    """One connection, greeted. Raises `ConnectionFailedError` when it cannot be made; it is closed then.

    A reply of a near server comes within tens of microseconds, and a sleeping thread wakes up in as many. So the first
    read of an exchange looks a short time (`spin_us`) before it sleeps. Where that finds nothing, as with a far server,
    it is tried ever more rarely. A server that has answered before we first look shares our core: when it has not for a
    few times, it can do so only while we sleep.

    Whoever begins to use the socket notes that it is not at rest, and at the very end that it is. What was broken off
    in between (by Ctrl-C, or what else a signal handler raises) leaves replies behind that belong to nobody, or half a
    command, or a time-out that was not set: the link says then that it is not usable.

    Time-outs of a plain socket are the kernel's (SO_RCVTIMEO): Python's own would cost a second system call for each
    read, a tenth of a round trip.
    """

    def __init__(
        self, address: Address, options: ConnectionOptions, dispatcher: Dispatcher, tls: ssl.SSLContext | None
    ) -> None:
        self.address = address
        self.has_replied = False
        self.is_clean = True
        self.error_replies: list[ErrorReply] = []
        self._options = options
        self._dispatcher = dispatcher
        self._protocol: RespProtocol[_Entry] = RespProtocol(handshake_settings(address, options))
        self._keeps_pushes = False
        self._pushes: list[Reply] = []
        self._timeout_s = 0.0
        self._ping_s = options.ping_interval_s
        self._spin_s = options.spin_us / 1e6
        self._failed_spins = 0
        self._spins_to_skip = 0
        self._shared_core_skips = 0
        deadline = time.monotonic() + options.connect_timeout_s
        self._socket = self._open_socket(deadline, tls)
        self._is_plaintext = tls is None
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        self._poll = poll.poll
        try:
            self._handshake(deadline)
            if self._protocol.server_info is not None:
                dispatcher.on_handshake(self._protocol.server_info)
        except BaseException:
            self.close()
            raise
        self._last_read_at = time.monotonic()

    @property
    def resp(self) -> int:
        """The protocol version spoken."""
        return 2 if self._protocol.server_info is None else self._protocol.server_info.resp

    def close(self) -> None:
        """Close this process's copy of the socket. May be repeated."""
        self._protocol.abort(DisconnectedError("closed"))
        self._socket.close()

    def is_usable(self) -> bool:
        """Say whether calls may be sent: nothing says that the link is dead, and an idle one has answered a PING."""
        connection = self._protocol
        if connection.state is not _READY or not self.is_clean:
            return False
        self.is_clean = False
        try:
            if self._poll(0):
                self._read_available()
            if time.monotonic() - self._last_read_at > self._ping_s:
                self._ping()
        except (EchoMQError, OSError):
            return False
        self.is_clean = True
        return connection.state is _READY

    def exchange(
        self, calls: Sequence[AnyCall], deadline: float, wait_s: float, *, is_raw: bool
    ) -> list[Reply | EchoMQError]:
        """Send calls in one write and return their replies in order, an error in the place of a lost one.

        Raises `StaleConnectionError` when nothing was written. After a lost link `is_usable` says no.
        """
        self.is_clean = False
        results: list[Reply | EchoMQError] = [None] * len(calls)
        data = self._encode(calls, is_raw=is_raw) if is_raw or len(calls) > 1 else self._encode_one(calls[0])
        if self.error_replies:
            self.error_replies = []
        if wait_s != self._timeout_s:
            self._set_timeout(wait_s)
        connection = self._protocol
        try:
            self._write(data, is_first=True)
            done = self._spin_and_receive()
            while True:
                for entry, reply in done:
                    if type(entry) is int and type(reply) is not ErrorReply:
                        results[entry] = reply
                    else:
                        self._handle_reply(entry, reply, calls, results, is_raw=is_raw)
                if connection.error is not None or self._last_read_at > deadline:
                    self._raise_if_failed(deadline)
                if not connection.pending:
                    break
                self._write(connection.data_to_send(), is_first=False)
                done = self._receive()
        except (EchoMQError, OSError) as error:
            self._fail_pending(calls, results, error)
        self.has_replied = True
        self.is_clean = True
        return results

    def subscribe(self, channels: Sequence[bytes], deadline: float) -> Reply:
        """Subscribe and return the last confirmation, or the error reply. Raises `DisconnectedError` for a lost link."""
        self._mark_in_use()
        self._keeps_pushes = True
        self._protocol.subscribe(_INTERNAL, channels)
        try:
            self._write(self._protocol.data_to_send(), is_first=False)
            while True:
                for entry, reply in self._receive():
                    if entry == _INTERNAL:
                        self.is_clean = True
                        return reply
                self._raise_if_failed(deadline)
        except OSError as error:
            raise DisconnectedError(f"the connection to {self.address} was lost ({error})") from error

    def read_pushes(self, wait_s: float) -> list[Reply]:
        """Wait for pushes and return them, or nothing at the end of the wait. Raises for a lost link.

        Whoever has kept them says `is_at_rest`.
        """
        self._mark_in_use()
        self._set_timeout(max(wait_s, 0.001))
        try:
            if not self._pushes:
                self._receive()
                self._raise_if_failed(None)
        except _SocketTimeoutError:
            pass
        except OSError as error:
            raise DisconnectedError(f"the connection to {self.address} was lost ({error})") from error
        pushes, self._pushes = self._pushes, []
        return pushes

    # --- inside ----------------------------------------------------------------------------------------------------

    def _mark_in_use(self) -> None:
        if not self.is_clean:
            raise DisconnectedError(f"the last use of the connection to {self.address} was broken off")
        self.is_clean = False

    def _open_socket(self, deadline: float, tls: ssl.SSLContext | None) -> socket.socket:
        address = self.address
        try:
            plain = _connect_socket(address, deadline)
        except TimeoutError:
            raise self._connect_timeout_error() from None
        except (OSError, UnicodeError) as error:
            raise DisconnectedError(f"{address} cannot be reached ({error})") from error
        if tls is None:
            return plain
        try:
            return tls.wrap_socket(plain, server_hostname=address.host)
        except TimeoutError:
            plain.close()
            raise self._connect_timeout_error(timeout_hint(address)) from None
        except OSError as error:
            plain.close()
            raise DisconnectedError(f"{address} cannot be reached over TLS ({error}){tls_error_hint(error)}") from error

    def _handshake(self, deadline: float) -> None:
        self._set_timeout(max(deadline - time.monotonic(), 0.001))
        try:
            while not self._protocol.is_ready:
                self._write(self._protocol.data_to_send(), is_first=False)
                self._receive()
                self._raise_if_failed(deadline)
        except _SocketTimeoutError:
            raise self._connect_timeout_error() from None
        except OSError as error:
            raise DisconnectedError(
                f"{self.address} was lost while it was greeted ({error}){self._tls_hint()}"
            ) from error
        except DisconnectedError as error:
            if guess := self._tls_hint():
                raise DisconnectedError(f"{error}{guess}") from error
            raise

    def _tls_hint(self) -> str:
        return "" if self._protocol.has_replied else no_reply_hint(self.address)

    def _encode(self, calls: Sequence[AnyCall], *, is_raw: bool) -> bytes:
        """Queue calls and return the bytes to write."""
        connection, carrier = self._protocol, self._dispatcher
        if is_raw:
            connection.send_all(range(len(calls)), [pack(call.args) for call in calls])
            return connection.data_to_send()
        commands = [carrier.encode(call) for call in calls]
        loads: list[tuple[_Entry, bytes]] = []
        for call in calls:
            load = carrier.prepare(call.transition)
            if load is not None:
                loads.append((call.transition, load))
        connection.send_all(range(len(calls)), commands, before=loads)
        return connection.data_to_send()

    def _encode_one(self, call: AnyCall) -> bytes:
        """Do the same with one call, the ordinary case."""
        command = self._dispatcher.encode(call)
        load = self._dispatcher.prepare(call.transition)
        if load is None:
            return self._protocol.send_and_flush(0, command)
        self._protocol.send_all((0,), (command,), before=((call.transition, load),))
        return self._protocol.data_to_send()

    def _handle_reply(
        self,
        entry: _Entry | None,
        reply: Reply,
        calls: Sequence[AnyCall],
        results: list[Reply | EchoMQError],
        *,
        is_raw: bool,
    ) -> None:
        """Take the reply of a call that may be an error, or of a script that was loaded. Pushes are for nobody here."""
        if isinstance(entry, int):
            if isinstance(reply, ErrorReply):
                reply = self._handle_error_reply(entry, calls[entry], reply, is_raw=is_raw)
            results[entry] = reply
        elif entry is not None:
            self._dispatcher.on_prepared(entry, reply)

    def _handle_error_reply(self, place: int, call: AnyCall, reply: ErrorReply, *, is_raw: bool) -> Reply:
        """Send the call again if its carrier says so, or return its reply."""
        if is_raw:
            self.error_replies.append(reply)
            return reply
        again = self._dispatcher.fallback(call, reply)
        if again is not None:
            self._protocol.send_internal(place, again)
            return None
        self.error_replies.append(reply)
        return self._dispatcher.annotate_error(call, reply)

    def _fail_pending(self, calls: Sequence[AnyCall], results: list[Reply | EchoMQError], error: Exception) -> None:
        """End the link and say of each call that has no reply that it is unknown what became of it."""
        own = error if isinstance(error, EchoMQError) else DisconnectedError(f"the connection was lost ({error})")
        kind = ReplyTimeoutError if isinstance(error, _SocketTimeoutError) else OutcomeUnknownError
        lost = self._protocol.abort(own)
        self._socket.close()
        for entry in (*lost.sent, *lost.unsent):
            if isinstance(entry, int):
                call = calls[entry]
                results[entry] = kind(
                    call.description, idempotent=call.transition.idempotent, reason=f"the link was lost ({own})"
                )

    def _write(self, data: bytes, *, is_first: bool) -> None:
        """Write all of it. Raises `StaleConnectionError` when the very first write of an exchange fails as a whole."""
        if not data:
            return
        try:
            sent = self._socket.send(data)
        except OSError as error:
            if not is_first or isinstance(error, _TIMEOUT_ERRORS):
                raise
            self.close()
            raise StaleConnectionError(
                DisconnectedError(f"the connection to {self.address} was lost ({error})")
            ) from error
        if sent < len(data):
            self._socket.sendall(memoryview(data)[sent:])

    def _spin_and_receive(self) -> list[tuple[_Entry | None, Reply]]:
        """Read once, as `_receive` does, and look for something to read a short time before the thread sleeps."""
        if not self._spin_s:
            return self._receive()
        if self._is_plaintext and not self._spins_to_skip:
            try:
                data = self._socket.recv(_READ_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                if self._shared_core_skips:
                    self._shared_core_skips -= 1
                    return self._receive()
            else:
                self._shared_core_skips = _SHARED_CORE_SKIPS
                self._failed_spins = 0
                return self._feed(data)
        self._spin()
        return self._receive()

    def _spin(self) -> None:
        """Return when there is something to read, or when looking for it takes too long."""
        if self._spins_to_skip:
            self._spins_to_skip -= 1
            return
        poll, now = self._poll, time.monotonic
        until = now() + self._spin_s
        while not poll(0):
            if now() > until:
                self._failed_spins = min(self._failed_spins + 1, _MAX_FAILED_SPINS)
                self._spins_to_skip = (1 << self._failed_spins) - 1
                return
        self._failed_spins = 0

    def _receive(self) -> list[tuple[_Entry | None, Reply]]:
        """Read once. Raises `_SocketTimeoutError`, or `DisconnectedError` at the end of the stream. `_check` is due afterwards."""
        try:
            return self._feed(self._socket.recv(_READ_BYTES))
        except _TIMEOUT_ERRORS:
            raise self._reply_timeout_error() from None

    def _raise_if_failed(self, deadline: float | None) -> None:
        """Raise what the last bytes broke, or that time is up; to be called when what came with them is settled."""
        connection = self._protocol
        if connection.error is not None:
            raise connection.error
        if deadline is not None and self._last_read_at > deadline and (connection.in_flight or not connection.is_ready):
            raise self._reply_timeout_error()

    def _feed(self, data: bytes) -> list[tuple[_Entry | None, Reply]]:
        if not data:
            raise DisconnectedError(f"the connection to {self.address} was lost (the peer closed it)")
        self._last_read_at = time.monotonic()
        done = self._protocol.receive(data)
        if self._keeps_pushes:
            self._pushes += [reply for entry, reply in done if entry is None]
        return done

    def _read_available(self) -> None:
        """Read without waiting: pushes, records of TLS, or the end of the stream."""
        self._socket.settimeout(0)
        try:
            data = self._socket.recv(_READ_BYTES)
        except (BlockingIOError, ssl.SSLWantReadError):
            return
        finally:
            wait_s, self._timeout_s = self._timeout_s, 0.0
            self._socket.settimeout(None)
            self._set_timeout(wait_s)
        self._feed(data)
        self._raise_if_failed(None)

    def _ping(self) -> None:
        self._set_timeout(self._options.reply_timeout_s)
        self._protocol.send_internal(_INTERNAL, _PING)
        self._write(self._protocol.data_to_send(), is_first=False)
        while self._protocol.in_flight:
            self._receive()
            self._raise_if_failed(None)

    def _set_timeout(self, seconds: float) -> None:
        if seconds == self._timeout_s:
            return
        self._timeout_s = seconds
        if isinstance(self._socket, ssl.SSLSocket):
            self._socket.settimeout(seconds)
            return
        self._socket.settimeout(None)
        whole = int(seconds)
        kernel = struct.pack("ll", whole, max(int((seconds - whole) * 1e6), 0 if whole else 1))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, kernel)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, kernel)

    def _reply_timeout_error(self) -> "_SocketTimeoutError":
        return _SocketTimeoutError(f"no reply from {self.address} within its time")

    def _connect_timeout_error(self, guess: str = "") -> ConnectTimeoutError:
        return ConnectTimeoutError(
            f"no connection to {self.address} within {self._options.connect_timeout_s:g}s{guess}"
        )


def _connect_socket(address: Address, deadline: float) -> socket.socket:
    seconds = max(deadline - time.monotonic(), 0.001)
    if address.unix_path is None:
        plain = socket.create_connection((address.host, address.port), timeout=seconds)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        return plain
    plain = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        plain.settimeout(seconds)
        plain.connect(address.unix_path)
    except BaseException:
        plain.close()
        raise
    return plain
