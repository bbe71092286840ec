"""One connection of the asyncio driver: a socket and two timers around `resp.connection`.

All calls of one turn of the loop leave in one write: `submit` queues, and one callback at the end of the turn writes.
While the transport says that the peer reads too slowly nothing more is handed to it, so those calls stay honestly
unsent.

Time-outs need one timer, not one for each call. It is set to the earliest deadline known, and looks through all that
wait only when it fires, every few seconds at most. A call that it finds late ends the link: replies come in order, so
everybody behind it waits as well, and a peer that is silent may be dead.

What waits for a reply in the asyncio driver: one call, one of a batch, or something of the link's own.
"""

import asyncio
import os
import select
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, cast

from echomq.connector.dispatch import AnyCall, Dispatcher
from echomq.connector.handshake import HandshakeSettings
from echomq.connector.resp import ConnectionState, RespProtocol, pack
from echomq.errors import (
    ClosedError,
    DisconnectedError,
    EchoMQError,
    OutcomeUnknownError,
    ProtocolError,
    ReplyTimeoutError,
)
from echomq.protocol.call import ErrorReply, Reply, Transition

__all__ = [
    "AsyncConnection",
    "NotSentError",
    "Pending",
    "PendingBatch",
    "PendingBatchItem",
    "PendingCall",
    "PendingInternal",
]


class NotSentError(DisconnectedError):
    """The link was lost before the call was written, so another link may carry it."""


class PendingCall:
    """A call that a task waits for. A cancelled one keeps its place in the pipeline; its reply is dropped."""

    __slots__ = ("call", "deadline", "future", "is_raw")

    def __init__(self, call: AnyCall, future: "asyncio.Future[Reply]", deadline: float, *, is_raw: bool) -> None:
        self.call = call
        self.future = future
        self.deadline = deadline
        self.is_raw = is_raw

    def resolve(self, reply: Reply) -> None:
        """Give the task its reply."""
        if not self.future.done():
            self.future.set_result(reply)

    def fail(self, error: EchoMQError) -> None:
        """Give the task its error."""
        if not self.future.done():
            self.future.set_exception(error)


class PendingBatch:
    """Calls that one task waits for together: one future for all of them."""

    __slots__ = ("_missing", "future", "results")

    def __init__(self, size: int, future: "asyncio.Future[None]") -> None:
        self.results: list[Reply | EchoMQError] = [None] * size
        self.future = future
        self._missing = size

    def put(self, index: int, result: Reply | EchoMQError) -> None:
        """Store one result; the last one wakes the task."""
        self.results[index] = result
        self._missing -= 1
        if not self._missing and not self.future.done():
            self.future.set_result(None)

    def create_items(self, calls: Sequence[AnyCall], deadline: float) -> "list[PendingBatchItem]":
        """Return what waits for each of the calls."""
        return [PendingBatchItem(call, self, index, deadline) for index, call in enumerate(calls)]


class PendingBatchItem:
    """One call of a batch."""

    __slots__ = ("_batch", "_index", "call", "deadline")

    is_raw = False

    def __init__(self, call: AnyCall, batch: PendingBatch, index: int, deadline: float) -> None:
        self.call = call
        self.deadline = deadline
        self._batch = batch
        self._index = index

    def resolve(self, reply: Reply) -> None:
        """Store the reply."""
        self._batch.put(self._index, reply)

    def fail(self, error: EchoMQError) -> None:
        """Store the error."""
        self._batch.put(self._index, error)


class PendingInternal:
    """A command of the link itself: a PING, a SUBSCRIBE or the loading of a script. `then` takes the reply."""

    __slots__ = ("callback", "deadline")

    call = None

    def __init__(self, deadline: float, callback: Callable[[Reply], None]) -> None:
        self.deadline = deadline
        self.callback = callback

    def resolve(self, reply: Reply) -> None:
        """Hand the reply on."""
        self.callback(reply)

    def fail(self, error: EchoMQError) -> None:
        """Say nothing: the link's end tells its owner."""


Pending = PendingCall | PendingBatchItem | PendingInternal


_PING: Final = pack((b"PING",))

# A timer that fires this much late means that the loop itself was blocked, not the peer. Replies may be waiting unread.
_LOOP_LAG_S: Final = 0.05

_READ_ITERATIONS: Final = 2
_NEVER: Final = float("inf")


class AsyncConnection(asyncio.Protocol):
    """One connection. Its owner is told by `on_end` once, as soon as it takes no more calls.

    `ready` ends when the server was greeted, or with the error that prevented it; `ended` when the socket is closed.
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
        self.transport: asyncio.Transport | None = None
        self._loop = loop
        self._name = name
        self._dispatcher = dispatcher
        self._on_disconnect: Callable[[AsyncConnection], None] | None = on_disconnect
        self._on_error = on_error
        self._on_push = on_push
        self._reply_timeout = settings.options.reply_timeout_s
        self._ping_interval = settings.options.ping_interval_s
        self._flush_scheduled = False
        self._is_paused = False
        self._is_write_closed = False
        self._last_read_at = loop.time()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = _NEVER
        self._in_grace_period = False
        self._poll: select.poll | None = None
        self._deferred_iterations = 0

    # --- for the owner ---------------------------------------------------------------------------------------------

    def supports(self, transition: Transition) -> bool:
        """Say whether calls of a transition can be submitted: one that waits can not to every server."""
        return self._dispatcher.supports(transition)

    def submit(self, pending: PendingCall | PendingBatchItem) -> None:
        """Queue one call. Raises, with nothing queued, when the link takes none."""
        call = pending.call
        if pending.is_raw:
            self.protocol.send(pending, pack(call.args))
        else:
            command = self._dispatcher.encode(call)
            load = self._load(call.transition)
            if load is None:
                self.protocol.send(pending, command)
            else:
                self.protocol.send_all((pending,), (command,), before=(load,))
        if pending.deadline < self._timer_at:
            self._set_timer(pending.deadline)
        self._flush_soon()

    def submit_all(self, batch: list[PendingBatchItem]) -> None:
        """Queue the calls of a batch, all or none."""
        carry = self._dispatcher.encode
        commands = [carry(pending.call) for pending in batch]
        loads = [load for pending in batch if (load := self._load(pending.call.transition)) is not None]
        self.protocol.send_all(batch, commands, before=loads)
        if batch[0].deadline < self._timer_at:
            self._set_timer(batch[0].deadline)
        self._flush_soon()

    def subscribe(self, channels: list[bytes], callback: Callable[[Reply], None]) -> None:
        """Queue a SUBSCRIBE; `callback` takes the last confirmation or the error."""
        own = PendingInternal(self._loop.time() + self._reply_timeout, callback)
        self.protocol.subscribe(own, channels)
        self._set_timer(min(own.deadline, self._timer_at))
        self._flush_soon()

    def unsubscribe(self, channels: list[bytes]) -> None:
        """Queue an UNSUBSCRIBE. Pushes answer it, which nobody needs."""
        self.protocol.unsubscribe(channels)
        self._flush_soon()

    def send_command(self, command: bytes, *, deadline: float, callback: Callable[[Reply], None]) -> None:
        """Queue a packed command of the owner's; `callback` takes the reply, errors too, unless the link is lost before."""
        self.protocol.send(PendingInternal(deadline, callback), command)
        self._set_timer(min(deadline, self._timer_at))
        self._flush_soon()

    def close(self) -> None:
        """Take no more calls, wait for the replies that are due, then close."""
        match self.protocol.state:
            case ConnectionState.HANDSHAKE:
                self.abort(ClosedError(f"the connection to {self._name} was closed while it was made"))
            case ConnectionState.READY:
                self.protocol.close()
                self._notify_disconnect()
                if self.protocol.is_drained:
                    self._close_transport()
            case ConnectionState.CLOSING | ConnectionState.DEAD:
                pass  # it is on its way already

    def abort(self, error: EchoMQError) -> None:
        """Give up the link at once. Calls that were sent become `OutcomeUnknownError`, the others `DisconnectedError`."""
        self._fail_pending(error)
        if self.transport is not None:
            self.transport.abort()

    def write_eof(self) -> None:
        """End our half of the stream: what is queued stays unsent, and the peer ends its half when it has read ours."""
        self._is_write_closed = True
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if transport.can_write_eof():
            transport.write_eof()
        else:
            transport.close()  # TLS says goodbye by itself

    def detach(self) -> None:
        """Replace the socket, in this process only, by a file that leads nowhere. For a child after a fork.

        The transport stays as it is: it is registered with the parent's poller, and closing it would reach there.
        """
        transport_socket = None if self.transport is None else self.transport.get_extra_info("socket")
        descriptor = -1 if transport_socket is None else transport_socket.fileno()
        if descriptor >= 0:
            nowhere = os.open(os.devnull, os.O_RDWR)
            os.dup2(nowhere, descriptor)
            os.close(nowhere)

    # --- from the loop ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the greeting."""
        # The stream transports of other loops (uvloop) are no subclass of asyncio's.
        self.transport = cast("asyncio.Transport", transport)
        if self.protocol.is_dead:
            self.transport.abort()
            return
        self._poll = _create_poller(self.transport)
        self._flush()

    def data_received(self, data: bytes) -> None:
        """Hand replies to those who wait for them."""
        connection = self.protocol
        if connection.is_dead:
            return
        self._last_read_at = self._loop.time()
        self._in_grace_period = False
        for pending, reply in connection.receive(data):
            if pending is None:
                self._handle_push(reply)
            elif type(reply) is ErrorReply:
                self._handle_error_reply(pending, reply)
            else:
                pending.resolve(reply)
        self._after_receiving()

    def eof_received(self) -> bool:
        """Close as well."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell everybody who waits."""
        reason = "the peer closed it" if exc is None else str(exc) or type(exc).__name__
        self._fail_pending(DisconnectedError(f"the connection to {self._name} was lost ({reason})"))
        if not self.closed.done():
            self.closed.set_result(None)

    def pause_writing(self) -> None:
        """Keep further commands here."""
        self._is_paused = True

    def resume_writing(self) -> None:
        """Write what was kept."""
        self._is_paused = False
        self._flush()

    # --- inside ----------------------------------------------------------------------------------------------------

    def _flush_soon(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Write what is queued.

        A link that idled may have been closed by the peer without our having read it. So its socket is looked at first,
        and if there is something to read, writing waits for two turns of the loop, in which that is read: the calls are
        then unsent, and not unknown.
        """
        self._flush_scheduled = False
        connection, transport = self.protocol, self.transport
        if self._is_paused or self._is_write_closed or transport is None:
            return
        if self._deferred_iterations:
            self._deferred_iterations -= 1
            if self._deferred_iterations:
                self._flush_soon()
                return
        elif connection.is_idle and self._poll is not None and self._poll.poll(0):
            self._deferred_iterations = _READ_ITERATIONS
            self._flush_soon()
            return
        data = connection.data_to_send()
        if data:
            transport.write(data)
            if self._poll is not None and transport.is_closing():
                # The write failed as a whole; one that failed half-way would have been buffered and failed later.
                connection.mark_unsent()

    def _load(self, transition: Transition) -> tuple[Pending, bytes] | None:
        command = self._dispatcher.prepare(transition)
        if command is None:
            return None
        return PendingInternal(self._loop.time() + self._reply_timeout, partial(self._on_prepared, transition)), command

    def _on_prepared(self, transition: Transition, reply: Reply) -> None:
        try:
            self._dispatcher.on_prepared(transition, reply)
        except ProtocolError as error:
            self.abort(error)

    def _handle_push(self, push: Reply) -> None:
        if self._on_push is not None and isinstance(push, list):
            self._on_push(push)

    def _handle_error_reply(self, pending: Pending, reply: ErrorReply) -> None:
        """Repeat the call if its carrier says so; else settle it, and give up a link that leads to the wrong node."""
        if pending.call is not None and not pending.is_raw:
            again = self._dispatcher.fallback(pending.call, reply)
            if again is not None and not self.protocol.is_dead:
                self.protocol.send_internal(pending, again)
                return
            reply = self._dispatcher.annotate_error(pending.call, reply)
        pending.resolve(reply)
        if self._on_error(reply):
            self.close()

    def _after_receiving(self) -> None:
        connection = self.protocol
        if connection.error is not None:
            self.abort(connection.error)
        elif connection.is_drained:
            self._close_transport()
        else:
            self._update_readiness()
            self._flush()

    def _update_readiness(self) -> None:
        if self.ready.done():
            self.has_replied = True
        elif self.protocol.server_info is not None:
            self._dispatcher.on_handshake(self.protocol.server_info)
            self.ready.set_result(None)
            self._set_timer(self._last_read_at + self._ping_interval)

    def _fail_pending(self, error: EchoMQError) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        now = self._loop.time()
        lost = self.protocol.abort(error)
        reason = f"the link was lost ({error})"
        for pending in lost.sent:
            if pending.call is not None:
                kind = (
                    ReplyTimeoutError
                    if isinstance(error, _ReadTimeoutError) and pending.deadline <= now
                    else OutcomeUnknownError
                )
                call = pending.call
                pending.fail(kind(call.description, idempotent=call.transition.idempotent, reason=reason))
        for pending in lost.unsent:
            if pending.call is not None:
                pending.fail(NotSentError(f"{pending.call.description} was not sent: {error}"))
        if not self.ready.done():
            self.ready.set_exception(self.protocol.error or error)
            self.ready.exception()  # the owner may have stopped waiting; that is no warning
        self._notify_disconnect()

    def _notify_disconnect(self) -> None:
        on_end, self._on_disconnect = self._on_disconnect, None
        if on_end is not None:
            on_end(self)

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
        """See whether something is wrong, and set the timer to the next instant at which something could be."""
        now, was_due_at = self._loop.time(), self._timer_at
        waiting = self.protocol.pending
        if not waiting and self.protocol.is_ready and now >= self._last_read_at + self._ping_interval:
            self.protocol.send_internal(PendingInternal(now + self._reply_timeout, _ignore), _PING)
            self._flush()
        if not waiting:
            self._set_timer(self._last_read_at + self._ping_interval)
            return
        earliest = min(pending.deadline for pending in waiting)
        if now < earliest:
            self._set_timer(earliest)
        elif now - was_due_at > _LOOP_LAG_S and not self._in_grace_period:
            self._in_grace_period = True
            self._set_timer(now + _LOOP_LAG_S)
        else:
            self.abort(_ReadTimeoutError(f"no reply from {self._name} within its time"))


class _ReadTimeoutError(DisconnectedError):
    """The oldest reply did not come in time."""


def _create_poller(transport: asyncio.Transport) -> "select.poll | None":
    """Return what looks at the socket of a plain transport. Over TLS a readable socket says nothing."""
    plain = transport.get_extra_info("socket")
    if plain is None or transport.get_extra_info("ssl_object") is not None:
        return None
    poll = select.poll()
    poll.register(plain.fileno(), select.POLLIN)
    return poll


def _ignore(_: Reply) -> None:
    pass
