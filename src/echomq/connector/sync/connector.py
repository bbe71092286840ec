"""The blocking driver: runs Calls from plain threads.

    with BlockingClient(ConnectionOptions(url="unix:///run/valkey.sock")) as client:
        answer = client.run(enqueue(keys, job, b"payload"))

It starts no thread. One exchange at a time holds the lock, so threads may share a client and take turns; give each
thread a client of its own where they should not wait for one another. In a forked child a client that its parent used
makes connections of its own.
"""

import os
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from types import TracebackType
from typing import Self, TypeVar

from echomq._utils.clock import SYSTEM_RANDOM, RandomSource
from echomq._utils.locks import NonReentrantLock
from echomq.connector.address import Address, parse_address, tls_context
from echomq.connector.commands import CommandArg, command_call, decode_or_error
from echomq.connector.dispatch import AnyCall, DispatcherFactory, ModuleDispatcher
from echomq.connector.options import DEFAULT_URL, ConnectionOptions
from echomq.connector.sync.connection import StaleConnectionError, SyncConnection
from echomq.connector.sync.pubsub import SyncPubSub
from echomq.connector.topology.base import Standalone, Topology
from echomq.errors import (
    ClosedError,
    ConnectionFailedError,
    ConnectTimeoutError,
    DisconnectedError,
    EchoMQError,
    ReentrantCallError,
)
from echomq.protocol.call import Call, Reply

__all__ = ["SyncConnector"]

T = TypeVar("T")


class SyncConnector:
    """Runs Calls one exchange at a time. Connects at the first call, and again by itself.

    A call that finds its link dead before a byte was written is sent on a new one. Every method that sends something
    may raise, with nothing sent: `ClosedError`, `DisconnectedError` (no link within the reply time-out), `ReentrantCallError` or a
    refusal of the greeting (`AuthenticationError`, `HandshakeError`, `UnexpectedHelloError`, `ProtocolVersionError`). It may raise `OutcomeUnknownError` or
    its kind `ReplyTimeoutError` when the link was lost after the call was sent; `repeatable` there says whether the same
    call may be sent again.
    """

    def __init__(
        self,
        options: ConnectionOptions,
        *,
        dispatcher_factory: DispatcherFactory = ModuleDispatcher,
        topology: Topology | None = None,
        rng: RandomSource = SYSTEM_RANDOM,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        """Connect at the first use. Raises `InvalidOptionError` for an address that cannot be.

        `sleep` waits, in seconds, between two attempts to connect.
        """
        self._options = options
        self._dispatcher_factory = dispatcher_factory
        self._topology = Standalone(parse_address(options.url or DEFAULT_URL)) if topology is None else topology
        self._rng = rng
        self._sleep = sleep
        self._reply_timeout = options.reply_timeout_s
        self._lock = NonReentrantLock()
        self._pid = os.getpid()
        self._connections: dict[Address, SyncConnection] = {}
        self._last: SyncConnection | None = None
        self._tls: dict[Address, ssl.SSLContext] = {}
        self._backoff = options.reconnect_backoff(rng)
        self._is_closed = False

    @classmethod
    def connect(cls, options: ConnectionOptions, *, dispatcher_factory: DispatcherFactory = ModuleDispatcher) -> Self:
        """Return a client whose link stands. Raises at once what prevents it, instead of trying again."""
        client = cls(options, dispatcher_factory=dispatcher_factory)
        address = client._topology.node_for(None)
        client._connections[address] = client._open_connection(address)
        return client

    def run(self, call: Call[T], *, reply_timeout_ms: int | None = None) -> T:
        """Send one Call and return its answer. Raises what the Call's `decode` raises, and see the class.

        `reply_timeout_ms` replaces the option of that name, for a call that blocks on the server.
        """
        reply = self._exchange((call,), reply_timeout_ms, is_raw=False)[0]
        if isinstance(reply, EchoMQError):
            raise reply
        return call.decode(reply)

    def run_all(self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        """Send all calls in one write and return their answers in order, an exception in the place of a failed one.

        Each call is atomic on its own; the batch is not, and promises no order among its calls. More calls than
        `max_in_flight` go in several writes. Raises as the class says only when nothing at all was sent.
        """
        answers: list[T | EchoMQError] = []
        step = self._options.max_in_flight
        for start in range(0, len(calls), step):
            part = calls[start : start + step]
            try:
                replies = self._exchange(part, None, is_raw=False)
            except EchoMQError as error:
                if not answers:
                    raise
                replies = [error] * len(part)
            answers += [decode_or_error(call, reply) for call, reply in zip(part, replies, strict=True)]
        return answers

    def command(self, *parts: CommandArg, reply_timeout_ms: int | None = None) -> Reply:
        """Send one plain command and return its reply. An error reply is raised as a `ServerError` of its word."""
        call = command_call(parts)
        reply = self._exchange((call,), reply_timeout_ms, is_raw=True)[0]
        if isinstance(reply, EchoMQError):
            raise reply
        return call.decode(reply)

    def subscribe(self, *channels: bytes | str) -> SyncPubSub:
        """Return the messages of channels, over a connection of their own; see `SyncPubSub`."""
        if self._is_closed:
            raise ClosedError("this client was closed: open a new one")
        return SyncPubSub(
            lambda: self._open_connection(self._topology.node_for(None)),
            self._options,
            [channel if isinstance(channel, bytes) else channel.encode() for channel in channels],
            rng=self._rng,
        )

    def close(self) -> None:
        """Wait for the exchange of another thread, take no more calls and close. May be repeated."""
        if self._pid != os.getpid():
            self._reset_after_fork()
        with self._lock:
            self._is_closed = True
            self._close_connections()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _exchange(
        self, calls: Sequence[AnyCall], reply_timeout_ms: int | None, *, is_raw: bool
    ) -> list[Reply | EchoMQError]:
        if self._pid != os.getpid():
            self._reset_after_fork()
        wait_s = self._reply_timeout if reply_timeout_ms is None else reply_timeout_ms / 1000
        deadline = time.monotonic() + wait_s
        lock = self._lock
        if lock.is_owned():
            raise ReentrantCallError
        try:
            is_taken = lock.acquire(False) or lock.acquire(timeout=wait_s)  # noqa: FBT003 - faster
        except BaseException:  # a signal handler has raised, maybe just after it was taken: see `own_lock`
            try:  # noqa: SIM105 - see there too
                lock.release()
            except RuntimeError:
                pass
            raise
        if not is_taken:
            raise DisconnectedError("the calls of other threads held this client for the whole time of this one")
        try:
            return self._exchange_locked(calls, deadline, wait_s, is_raw=is_raw)
        finally:
            lock.release()

    def _exchange_locked(
        self, calls: Sequence[AnyCall], deadline: float, wait_s: float, *, is_raw: bool
    ) -> list[Reply | EchoMQError]:
        first = calls[0].keys
        address = self._topology.node_for(first[0] if first else None)
        while True:
            link = self._last  # one that was closed meanwhile is not usable
            if link is None or link.address is not address:
                link = self._connections.get(address)
            if link is None or not link.is_usable():
                link = self._reconnect(address, deadline)
            try:
                results = link.exchange(calls, deadline, wait_s, is_raw=is_raw)
            except StaleConnectionError as dead:
                dead.raise_if_expired(deadline)
            except BaseException:
                link.close()  # it is not usable any more; see `is_usable`
                raise
            else:
                self._last = link
                self._backoff.failures = 0
                if link.error_replies:
                    self._handle_error_replies(address, link)
                return results

    def _handle_error_replies(self, address: Address, link: SyncConnection) -> None:
        """Let the route see what was refused, and give up a link that leads to the wrong node."""
        for reply in link.error_replies:
            if self._topology.handle_error(address, reply):
                link.close()
                return

    def _reconnect(self, address: Address, deadline: float) -> SyncConnection:
        """Return a new link to a node: at once, since there was none or the old one died, then after growing pauses."""
        if self._is_closed:
            raise ClosedError("this client was closed: open a new one")
        if address in self._connections:
            self._connections.pop(address).close()
        while True:
            try:
                link = self._connections[address] = self._open_connection(address, deadline)
            except (DisconnectedError, ConnectTimeoutError) as error:
                self._back_off(address, deadline, error)
            else:
                return link

    def _back_off(self, address: Address, deadline: float, error: ConnectionFailedError) -> None:
        wait_ms = self._backoff.next_delay_ms()
        left = deadline - time.monotonic()
        if left <= wait_ms / 1000:
            raise DisconnectedError(f"no connection to {address} within the time of this call ({error})") from error
        self._sleep(wait_ms / 1000)

    def _open_connection(self, address: Address, deadline: float | None = None) -> SyncConnection:
        """Connect by one attempt, within the connect time-out and, for a call, within the time of that call."""
        if address.tls is not None and address not in self._tls:
            self._tls[address] = tls_context(address.tls)
        options = self._options
        if deadline is not None:
            remaining_s = max(deadline - time.monotonic(), 0.001)
            if remaining_s < options.connect_timeout_s:
                options = replace(options, connect_timeout=remaining_s)
        return SyncConnection(address, options, self._dispatcher_factory(), self._tls.get(address))

    def _close_connections(self) -> None:
        for link in self._connections.values():
            link.close()
        self._connections.clear()

    def _reset_after_fork(self) -> None:
        """Close this process's copies of the parent's sockets, which says nothing to the server, and begin anew.

        The lock is made anew as well: another thread of the parent may have held it at the fork.
        """
        self._lock = NonReentrantLock()
        self._close_connections()
        self._pid = os.getpid()
