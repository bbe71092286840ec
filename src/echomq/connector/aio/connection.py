"""A single pipelined asyncio connection.

`ReconnectingConnection` opens an `AsyncConnection`, and replaces it when it fails. The connector submits *calls*, which
are echomq's atomic server operations with their keys and arguments. The connection's *dispatcher* encodes each call as
EVALSHA or as a command of echomq's C module. A *raw* call is an ordinary Valkey command, and bypasses the dispatcher.
Every command in the pipeline has a `Pending*` object that receives its reply.

Calls submitted in the same event loop iteration are sent in one write. If the connection is lost, a call that was not
written is safe to resend, while a call that was written has an unknown outcome. Calls therefore stay queued here in two
cases:

- The transport is paused, because its buffer is full.
- The connection has been idle, so a firewall may have dropped it. The server must first reply to a PING, which is
  called the *idle check*.

One timer, set to the earliest deadline, covers all calls. A timeout aborts the whole connection: replies arrive in
order, so every later call is stuck as well.
"""

import asyncio
import os
import select
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, cast

from echomq.connector.dispatch import AnyCall, Dispatcher
from echomq.connector.handshake import HandshakeSettings
from echomq.connector.network import IDLE_CHECK_SHARE, MAX_UNCHECKED_IDLE_S, Peer
from echomq.connector.resp import ASKING, ConnectionState, RespProtocol, pack
from echomq.connector.topology.router import NotSentError
from echomq.errors import ClosedError, DisconnectedError, EchoMQError, OutcomeUnknownError, ProtocolError
from echomq.protocol.call import ErrorReply, Reply, Transition


class PendingCall:
    """A call awaiting its reply. If the caller is cancelled, it stays in the pipeline and the reply is discarded."""

    __slots__ = ("call", "deadline", "future", "is_raw")

    asking = False

    def __init__(self, call: AnyCall, future: "asyncio.Future[Reply]", deadline: float, *, is_raw: bool) -> None:
        self.call = call
        self.future = future
        self.deadline = deadline
        self.is_raw = is_raw

    def resolve(self, reply: Reply) -> None:
        """Deliver the reply."""
        if not self.future.done():
            self.future.set_result(reply)

    def fail(self, error: EchoMQError) -> None:
        """Deliver an error."""
        if not self.future.done():
            self.future.set_exception(error)


class PendingBatch:
    """Several calls that share one future. With `asking`, each call follows an ASKING, as after an ASK redirect."""

    __slots__ = ("_remaining", "asking", "future", "is_raw", "results")

    def __init__(self, size: int, future: "asyncio.Future[None]", *, is_raw: bool, asking: bool) -> None:
        self.is_raw = is_raw
        self.asking = asking
        self.results: list[Reply | EchoMQError] = [None] * size
        self.future = future
        self._remaining = size

    def put(self, index: int, result: Reply | EchoMQError) -> None:
        """Store a result, and resolve the future after the last one."""
        self.results[index] = result
        self._remaining -= 1
        if not self._remaining and not self.future.done():
            self.future.set_result(None)

    def create_items(self, calls: Sequence[AnyCall], deadline: float) -> "list[PendingBatchItem]":
        """Return one pipeline entry per call."""
        return [PendingBatchItem(call, self, index, deadline) for index, call in enumerate(calls)]


class PendingBatchItem:
    """One call in a `PendingBatch`."""

    __slots__ = ("_batch", "_index", "asking", "call", "deadline", "is_raw")

    def __init__(self, call: AnyCall, batch: PendingBatch, index: int, deadline: float) -> None:
        self.call = call
        self.deadline = deadline
        self.is_raw = batch.is_raw
        self.asking = batch.asking
        self._batch = batch
        self._index = index

    def resolve(self, reply: Reply) -> None:
        """Store the reply."""
        self._batch.put(self._index, reply)

    def fail(self, error: EchoMQError) -> None:
        """Store the error."""
        self._batch.put(self._index, error)


class PendingInternal:
    """A command whose reply goes to a callback, such as PING, SUBSCRIBE or SCRIPT LOAD."""

    __slots__ = ("callback", "deadline")

    call = None

    def __init__(self, deadline: float, callback: Callable[[Reply], None]) -> None:
        self.deadline = deadline
        self.callback = callback

    def resolve(self, reply: Reply) -> None:
        """Pass the reply to the callback."""
        self.callback(reply)

    def fail(self, error: EchoMQError) -> None:
        """Do nothing. The owner learns of the failure through `on_disconnect`."""


Pending = PendingCall | PendingBatchItem | PendingInternal


_PING: Final = pack((b"PING",))

# If the timer fires this late, the event loop was blocked. Replies may be waiting unread, and calls may only just have
# been sent, so the connection gets a grace period before it times out.
_LOOP_LAG_S: Final = 0.05

# For how many event loop iterations `_flush` defers a write, so that the loop can read the socket first.
_READ_ITERATIONS: Final = 2
_NEVER: Final = float("inf")


class AsyncConnection(asyncio.Protocol):
    """Drives a `RespProtocol` over an asyncio transport.

    `on_disconnect` is called once, when the connection stops accepting calls. `on_error` sees every error reply and
    returns True to close the connection.

    Attributes:
        ready: Resolves after the handshake, or fails with its error.
        closed: Resolves when the socket is closed.
        has_replied: Whether anything was received after the handshake.
        peer: The IP address and connect time of a TCP socket, set by `ReconnectingConnection`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: HandshakeSettings,
        dispatcher: Dispatcher,
        *,
        name: str,
        on_disconnect: "Callable[[AsyncConnection], None]",
        on_error: Callable[[ErrorReply], bool],
        on_push: Callable[[list[Reply]], None] | None = None,
    ) -> None:
        self.protocol: RespProtocol[Pending] = RespProtocol(settings)
        self.ready: asyncio.Future[None] = loop.create_future()
        self.closed: asyncio.Future[None] = loop.create_future()
        self.has_replied = False
        self.peer = Peer("", _NEVER)
        self.transport: asyncio.Transport | None = None
        self._loop = loop
        self._name = name
        self._options = settings.options
        self._dispatcher = dispatcher
        self._on_disconnect: Callable[[AsyncConnection], None] | None = on_disconnect
        self._on_error = on_error
        self._on_push = on_push
        self._reply_timeout = settings.options.reply_timeout_s
        self._ping_interval = settings.options.ping_interval_s
        self._max_idle_s = min(self._ping_interval, MAX_UNCHECKED_IDLE_S)
        self._needs_idle_check = False
        self._flush_scheduled = False
        self._is_paused = False
        self._is_write_closed = False
        self._last_read_at = loop.time()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = _NEVER
        self._in_grace_period = False
        self._poll: select.poll | None = None
        self._deferred_iterations = 0

    def submit(self, pending: PendingCall | PendingBatchItem) -> None:
        """Queue a call. If this raises, nothing was queued."""
        call = pending.call
        if pending.is_raw:
            self.protocol.send(pending, pack(call.args))
        else:
            command = self._dispatcher.encode(call)
            load = self._prepare(pending)
            if load is None:
                self.protocol.send(pending, command)
            else:
                self.protocol.send_all((pending,), (command,), before=(load,))
        if pending.deadline < self._timer_at:
            self._set_timer(pending.deadline)
        self._flush_soon()

    def submit_all(self, batch: list[PendingBatchItem]) -> None:
        """Queue all calls of a batch, or none of them on error."""
        if batch[0].is_raw or batch[0].asking:
            self.protocol.check_capacity(len(batch))
            for pending in batch:
                self._submit_separately(pending)
            return
        encode = self._dispatcher.encode
        commands = [encode(pending.call) for pending in batch]
        loads = [load for pending in batch if (load := self._prepare(pending)) is not None]
        self.protocol.send_all(batch, commands, before=loads)
        if batch[0].deadline < self._timer_at:
            self._set_timer(batch[0].deadline)
        self._flush_soon()

    def subscribe(self, channels: list[bytes], callback: Callable[[Reply], None]) -> None:
        """Queue a SUBSCRIBE. `callback` receives the last confirmation or the error reply."""
        pending = PendingInternal(self._loop.time() + self._reply_timeout, callback)
        self.protocol.subscribe(pending, channels)
        self._set_timer(min(pending.deadline, self._timer_at))
        self._flush_soon()

    def unsubscribe(self, channels: list[bytes]) -> None:
        """Queue an UNSUBSCRIBE. Its confirmations are ignored."""
        self.protocol.unsubscribe(channels)
        self._flush_soon()

    def send_command(self, command: bytes, *, deadline: float, callback: Callable[[Reply], None]) -> None:
        """Queue an encoded command. `callback` receives the reply, and is not called if the connection is lost."""
        self.protocol.send(PendingInternal(deadline, callback), command)
        if deadline < self._timer_at:
            self._set_timer(deadline)
        self._flush_soon()

    def close(self) -> None:
        """Stop accepting calls, and close the socket after the outstanding replies have arrived."""
        match self.protocol.state:
            case ConnectionState.HANDSHAKE:
                self.abort(ClosedError(f"Connection to {self._name} closed during the handshake"))
            case ConnectionState.READY:
                self.protocol.close()
                self._notify_disconnect()
                if self.protocol.is_drained:
                    self._close_transport()
            case ConnectionState.CLOSING | ConnectionState.DEAD:
                pass

    def abort(self, error: EchoMQError) -> None:
        """Close immediately. Sent calls fail with `OutcomeUnknownError` and queued ones with `NotSentError`."""
        self._fail_pending(error)
        if self.transport is not None:
            self.transport.abort()

    def write_eof(self) -> None:
        """Half-close the connection. Queued commands are not sent, but replies can still arrive."""
        self._is_write_closed = True
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if transport.can_write_eof():
            transport.write_eof()
        else:
            transport.close()  # TLS has no half-close; this sends close_notify.

    def detach(self) -> None:
        """In a forked child, redirect the inherited socket descriptor to /dev/null.

        Closing the transport instead would unregister it from the poller that the child shares with its parent.
        """
        transport_socket = None if self.transport is None else self.transport.get_extra_info("socket")
        descriptor = -1 if transport_socket is None else transport_socket.fileno()
        if descriptor >= 0:
            devnull = os.open(os.devnull, os.O_RDWR)
            os.dup2(devnull, descriptor)
            os.close(devnull)

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        # uvloop's transports do not subclass asyncio.Transport.
        self.transport = cast("asyncio.Transport", transport)
        if self.protocol.is_dead:
            self.transport.abort()
            return
        self._poll = _create_poller(self.transport)
        self._flush()

    def data_received(self, data: bytes) -> None:
        """Deliver replies and pushes."""
        protocol = self.protocol
        if protocol.is_dead:
            return
        self._last_read_at = self._loop.time()
        self._in_grace_period = False
        # Data only passes the idle check if a call is waiting for that check. The reply to a routine PING does not,
        # because the next call may come much later.
        if self._needs_idle_check and protocol.has_output:
            self._needs_idle_check = False
        self._deliver(protocol.receive(data))
        self._after_receiving()

    def eof_received(self) -> bool:
        """Let the transport close itself."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all pending calls."""
        reason = "closed by the server" if exc is None else str(exc) or type(exc).__name__
        self._fail_pending(DisconnectedError(f"Lost connection to {self._name} ({reason})"))
        if not self.closed.done():
            self.closed.set_result(None)

    def pause_writing(self) -> None:
        """Stop passing commands to the transport."""
        self._is_paused = True

    def resume_writing(self) -> None:
        """Write the commands that were queued while paused."""
        self._is_paused = False
        self._flush()

    def _submit_separately(self, pending: PendingBatchItem) -> None:
        call = pending.call
        if not pending.is_raw and (load := self._prepare(pending)) is not None:
            self.protocol.send_internal(*load)
        self._send_call(pending, pack(call.args) if pending.is_raw else self._dispatcher.encode(call))
        if pending.deadline < self._timer_at:
            self._set_timer(pending.deadline)
        self._flush_soon()

    def _send_call(self, pending: PendingCall | PendingBatchItem, command: bytes) -> None:
        if pending.asking:
            self.protocol.send_internal(PendingInternal(pending.deadline, _ignore), ASKING)
        self.protocol.send_internal(pending, command)

    def _flush_soon(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Write the queued commands.

        The server may have closed an idle connection without the event loop having noticed yet. If the socket is
        readable, the write is deferred until the loop has read it. The calls can then be retried instead of having an
        unknown outcome.
        """
        self._flush_scheduled = False
        protocol, transport = self.protocol, self.transport
        if self._is_paused or self._is_write_closed or transport is None:
            return
        if self._needs_idle_check:
            self._ping(self._reply_timeout * IDLE_CHECK_SHARE)
            return
        if self._deferred_iterations:
            self._deferred_iterations -= 1
            if self._deferred_iterations:
                self._flush_soon()
                return
        elif protocol.is_idle and self._poll is not None and self._poll.poll(0):
            self._deferred_iterations = _READ_ITERATIONS
            self._flush_soon()
            return
        data = protocol.data_to_send()
        if data:
            transport.write(data)
            if self._poll is not None and transport.is_closing():
                # The write failed at once, so no byte has left and the calls can be resent. After a partial write, the
                # transport would have buffered the rest, and would only fail later.
                protocol.mark_unsent()

    def _ping(self, timeout_s: float) -> None:
        """Write a PING ahead of the queued commands, or shorten the timeout of the one that is under way."""
        if self.transport is None or self.transport.is_closing() or self._is_write_closed:
            return
        if self.protocol.is_idle:
            self.protocol.send_ahead(PendingInternal(_NEVER, _ignore))
            self.transport.write(_PING)
        ping = next(iter(self.protocol.pending))
        ping.deadline = min(ping.deadline, self._loop.time() + timeout_s)
        self._set_timer(min(ping.deadline, self._timer_at))

    def _prepare(self, pending: PendingCall | PendingBatchItem) -> tuple[Pending, bytes] | None:
        """Return the SCRIPT LOAD that must precede a call, with its pipeline entry, or None if the call needs none."""
        transition = pending.call.transition
        command = self._dispatcher.prepare(transition)
        if command is None:
            return None
        return PendingInternal(pending.deadline, partial(self._on_prepared, transition)), command

    def _on_prepared(self, transition: Transition, reply: Reply) -> None:
        try:
            self._dispatcher.on_prepared(transition, reply)
        except ProtocolError as error:
            self.abort(error)

    def _deliver(self, replies: list[tuple[Pending | None, Reply]]) -> None:
        for pending, reply in replies:
            if pending is None:
                self._handle_push(reply)
            elif type(reply) is ErrorReply:
                self._handle_error_reply(pending, reply)
            else:
                pending.resolve(reply)

    def _handle_push(self, push: Reply) -> None:
        if self._on_push is not None and isinstance(push, list):
            self._on_push(push)

    def _handle_error_reply(self, pending: Pending, reply: ErrorReply) -> None:
        """Resend the call if the dispatcher has a fallback. Otherwise deliver the error."""
        if pending.call is not None and not pending.is_raw:
            fallback = self._dispatcher.fallback(pending.call, reply)
            if fallback is not None and not self.protocol.is_dead:
                self._send_call(pending, fallback)
                return
            reply = self._dispatcher.annotate_error(pending.call, reply)
        pending.resolve(reply)
        if self._on_error(reply):
            self.close()

    def _after_receiving(self) -> None:
        protocol = self.protocol
        if protocol.error is not None:
            self.abort(protocol.error)
        elif protocol.is_drained:
            self._close_transport()
        else:
            self._update_readiness()
            if protocol.has_output:
                self._flush()

    def _update_readiness(self) -> None:
        if self.ready.done():
            self.has_replied = True
        elif self.protocol.server_info is not None:
            self._dispatcher.on_handshake(self.protocol.server_info)
            self.ready.set_result(None)
            self._set_timer(self._last_read_at + self._max_idle_s)

    def _fail_pending(self, error: EchoMQError) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        unanswered = self.protocol.abort(error)
        reason = str(error)
        for pending in unanswered.sent:
            if pending.call is not None:
                call = pending.call
                pending.fail(
                    OutcomeUnknownError(call.description, idempotent=call.transition.idempotent, reason=reason)
                )
        for pending in unanswered.unsent:
            if pending.call is not None:
                pending.fail(NotSentError(f"{pending.call.description} was not sent: {error}"))
        if not self.ready.done():
            self.ready.set_exception(self.protocol.error or error)
            self.ready.exception()  # Avoid the "never retrieved" warning if the owner stopped waiting.
        self._notify_disconnect()

    def _notify_disconnect(self) -> None:
        callback, self._on_disconnect = self._on_disconnect, None
        if callback is not None:
            callback(self)

    def _close_transport(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.transport is not None:
            self.transport.close()

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_at(at, self._check_timeouts)

    def _check_timeouts(self) -> None:
        """Ping an idle connection, abort one with an overdue reply, or reschedule the timer."""
        now, was_due_at = self._loop.time(), self._timer_at
        outstanding = self.protocol.pending
        if self.protocol.is_idle and now >= self._last_read_at + self._max_idle_s:
            self._needs_idle_check = True
            if now >= self._last_read_at + self._ping_interval:
                self._ping(self._reply_timeout)
        earliest = min((pending.deadline for pending in outstanding), default=_NEVER)
        if now < earliest:
            idle_times = (self._last_read_at + self._max_idle_s, self._last_read_at + self._ping_interval)
            self._set_timer(min(earliest, now + self._max_idle_s, *(at for at in idle_times if at > now)))
        elif (lag := now - was_due_at) > _LOOP_LAG_S and not self._in_grace_period:
            self._in_grace_period = True
            self._set_timer(now + min(lag, self._reply_timeout))
        else:
            self.abort(DisconnectedError(f"Timed out waiting for a reply from {self._name}"))


def _create_poller(transport: asyncio.Transport) -> "select.poll | None":
    """Return a poller for the socket, or None with TLS, where a readable socket does not imply data or EOF."""
    if not hasattr(select, "poll"):  # Windows lacks it, and eventlet removes it.
        return None
    sock = transport.get_extra_info("socket")
    if sock is None or transport.get_extra_info("ssl_object") is not None:
        return None
    poll = select.poll()
    poll.register(sock.fileno(), select.POLLIN)
    return poll


def _ignore(_: Reply) -> None:
    pass
