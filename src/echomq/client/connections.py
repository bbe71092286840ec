"""The clients of an application, made on first use: for asyncio one for each loop, for plain code one.

Both are runners of calls (`face.Runner`, `blocking_face.BlockingRunner`). They exist so that an application object can
be made at import time, before there is an event loop and without connecting anywhere.

Where the server is: the address given, or that of the embedded server, which is started or joined on first use.

Who may reach a server while a test has replaced an application: that one, and whoever uses a server of the tests.

A test that replaces the wrong `EchoMQ`, a new one mostly, would else have the program's own send its jobs to the real
server, where a worker runs them. Jobs are enqueued from whatever thread, so this holds for the whole process. It is the
one thing that applications have in common, and empty wherever no test runs.
"""

import asyncio
import contextlib
import threading
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol, TypeVar

from echomq._utils.aio import run_in_thread
from echomq._utils.locks import ForkSafeLock
from echomq.client.node_lease import LEASE_WAIT_MS, LeaseFuture
from echomq.connector.address import parse_address
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.connector.aio.pubsub import AioSubscription, AsyncPubSub
from echomq.connector.commands import CommandArg
from echomq.connector.options import ConnectionOptions
from echomq.connector.resp import PubSubMessage
from echomq.connector.sync.connector import SyncConnector
from echomq.connector.sync.pubsub import SyncPubSub
from echomq.embedded import EmbeddedServer, acquire, default_state_dir
from echomq.errors import ClosedError, DisconnectedError, EchoMQError, NoPermissionError, NotUnderTestError
from echomq.protocol.call import Call, Reply, Transition

__all__ = [
    "REPLACED",
    "AioClients",
    "AsyncConnectionManager",
    "BlockingClients",
    "ServerAddress",
    "SyncConnectionManager",
    "allow_test_server",
    "check_bystander",
    "closed",
    "replacing",
]


def closed() -> ClosedError:
    """Return what every use of a closed application raises."""
    return ClosedError(
        "this EchoMQ was closed: enter it again (`async with app:`, in plain code `with app:`), or let one such block"
        " hold all that uses it"
    )


class ServerAddress:
    """An address that may have to be made first. Safe to use from several threads."""

    def __init__(self, url: str | None, *, home: Path | None, environ: Mapping[str, str]) -> None:
        self._url = url
        self._home = home
        self._environ = environ
        self._embedded: EmbeddedServer | None = None
        self._is_closed = False
        self._lock = ForkSafeLock()

    def __str__(self) -> str:
        """Return which server it is, for a person, without the password."""
        if self._url is None:
            return f"the embedded server in {self._home or default_state_dir(self._environ)}"
        return str(parse_address(self._url))

    @property
    def url(self) -> str | None:
        """The address that was given. None: the embedded server's is used."""
        return self._url

    def resolve(self) -> str:
        """Return the URL; start or join the embedded server first when no address was given. May block for seconds.

        Raises `EmbeddedUnavailableError` or `EmbeddedServerError`, and `ClosedError` after `close`.
        """
        if self._url is not None:
            return self._url
        with self._lock:
            if self._is_closed:  # whoever began to resolve before a close must not hold a share after it
                raise closed()
            if self._embedded is None:
                self._embedded = acquire(self._home or default_state_dir(self._environ))
            return self._embedded.url

    async def resolved(self) -> str:
        """Do as `resolve` beside an event loop. An address that was given is there at once."""
        return self._url if self._url is not None else await run_in_thread(self.resolve)

    def revive(self) -> bool:
        """Start the embedded server again if it is gone, and say whether this program uses it. May block for seconds.

        The server's keeper starts it again when it dies; this is for when the keeper was killed too. Raises
        `EmbeddedUnavailableError` or `EmbeddedServerError`.
        """
        with self._lock:
            if self._embedded is None or self._is_closed:
                return False
            share, self._embedded = self._embedded, acquire(self._embedded.state_dir)
            share.close()
            return True

    async def revived(self) -> bool:
        """Do as `revive` beside an event loop. With an address that was given there is nothing to do."""
        return self._url is None and await run_in_thread(self.revive)

    def reopen(self) -> None:
        """Let it be resolved again after `close`."""
        with self._lock:
            self._is_closed = False

    def close(self) -> None:
        """Leave the embedded server, which stops when nobody uses it any more. Safe to repeat.

        Waits for another thread that is just starting or joining it.
        """
        with self._lock:
            self._is_closed = True
            embedded, self._embedded = self._embedded, None
        if embedded is not None:
            embedded.close()


REPLACED: Final[list[object]] = []
"""An item for each application that is replaced now. Links look at it before each call: it is true during a test."""

_servers: Final[list[str]] = []


@contextlib.contextmanager
def replacing() -> Iterator[None]:
    """Have `check_bystander` refuse within the block."""
    REPLACED.append(None)
    try:
        yield
    finally:
        REPLACED.pop()


@contextlib.contextmanager
def allow_test_server(url: str) -> Iterator[None]:
    """Let everybody use the server of this address within the block: it is there for tests."""
    _servers.append(url)
    try:
        yield
    finally:
        _servers.remove(url)


def check_bystander(url: str | None) -> None:
    """Raise `NotUnderTestError` for an application that is not replaced while another one is.

    `url` is its address, None that of the embedded server.
    """
    if REPLACED and url not in _servers:
        raise NotUnderTestError


A = TypeVar("A")


class AioClients(Protocol):
    """Who has a client for the running loop: an `AsyncConnectionManager`, or what stands in for one."""

    async def connector(self, *, connected: bool = False) -> AsyncConnector:
        """Return the client of the running loop."""
        ...


class BlockingClients(Protocol):
    """Who has a blocking client: a `SyncConnectionManager`, or what stands in for one."""

    def connector(self, *, connected: bool = False) -> SyncConnector:
        """Return the client that all share."""
        ...

    def create_connector(self) -> SyncConnector:
        """Return one more client."""
        ...


class AsyncConnectionManager:
    """The asyncio clients of an application: one for each event loop that uses it.

    A client cannot outlive its loop, and a loop that ended cannot close it any more. So each client is tied to its loop
    by an asynchronous generator, which the loop finalises when it ends (`loop.shutdown_asyncgens`, which `asyncio.run`
    calls): programs that run one loop after the other, as frameworks do, leave no connection behind.
    """

    def __init__(self, address: ServerAddress, settings: ConnectionOptions) -> None:
        self._address = address
        self._settings = settings
        self._by_loop: dict[asyncio.AbstractEventLoop, _LoopState] = {}
        self._closing: set[asyncio.Future[None]] = set()
        self._is_closed = False
        self._stand_in: AioClients | None = None

    async def run(self, call: Call[A]) -> A:
        """Run one call."""
        of_loop = self._by_loop.get(asyncio.get_running_loop())
        client = (
            None if of_loop is None or self._is_closed or REPLACED else of_loop.connector
        ) or await self.connector()
        try:
            return await client.run(call)
        except DisconnectedError:  # nothing was sent
            if not await self._revived():
                raise
        return await client.run(call)

    async def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        """Run calls in one round trip; each one's answer or exception, in order."""
        client = await self.connector()
        try:
            return await client.run_all(calls)
        except DisconnectedError:
            if not await self._revived():
                raise
        return await client.run_all(calls)

    async def command(self, *parts: CommandArg) -> Reply:
        """Run one plain command and return its reply."""
        client = await self.connector()
        try:
            return await client.command(*parts)
        except DisconnectedError:
            if not await self._revived():
                raise
        return await client.command(*parts)

    async def _revived(self) -> bool:
        """Have the embedded server started again if it is gone: by one at a time, since many calls may find out."""
        async with self._by_loop.setdefault(asyncio.get_running_loop(), _LoopState()).reviving:
            return await self._address.revived()

    async def count_subscribers(self, channel: bytes) -> int | None:
        """Return how many connections listen to a channel. None: the user may not ask. Raises what a call can."""
        try:
            return _listeners_in(await self.command("PUBSUB", "NUMSUB", channel))
        except NoPermissionError:
            return None

    async def wait(self, future: "Future[None]") -> None:
        """Wait for what another task or thread does, as long as patience allows."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.wrap_future(future), LEASE_WAIT_MS / 1000)

    async def open(self) -> None:
        """Connect now. Raises at once what prevents it; a client that is made at its first call tries again instead."""
        await self.connector(connected=True)

    async def connector(self, *, connected: bool = False) -> AsyncConnector:
        """Return the client of the running loop; make it, and the server's address, when there is none yet."""
        if self._stand_in is not None:
            return await self._stand_in.connector(connected=connected)
        check_bystander(self._address.url)
        loop = asyncio.get_running_loop()
        self._forget_ended_loops()
        of_loop = self._by_loop.setdefault(loop, _LoopState())
        async with of_loop.opening:
            if self._is_closed:
                raise closed()
            if of_loop.connector is None:
                options = replace(self._settings, url=await self._address.resolved())
                of_loop.connector = await AsyncConnector.connect(options) if connected else AsyncConnector(options)
                of_loop.watch = self._until_the_loop_ends(loop, of_loop.connector)
                await anext(of_loop.watch)
            return of_loop.connector

    async def parking(self, key: bytes) -> LongPollConnection:
        """Return one more link, which waits for tokens of a list. Close it, or close the application."""
        return (await self.connector()).long_poll(key)

    async def subscription(self, *channels: bytes) -> AioSubscription:
        """Return one more link, which takes messages. Close it, or close the application."""
        return (await self.connector()).subscribe(*channels)

    async def listening(self, on_message: Callable[[PubSubMessage], None], on_lost: Callable[[], None]) -> AsyncPubSub:
        """Return one more link, which hands on messages. Close it, or close the application."""
        return (await self.connector()).pubsub(on_message, on_lost)

    @contextlib.contextmanager
    def replaced(self, stand_in: AioClients) -> Iterator[None]:
        """Have all calls of the block go to other clients. Those that are open stay so, and serve again afterwards."""
        before = self._by_loop, self._stand_in
        # Without a client of its own the link asks for one at each call.
        self._by_loop, self._stand_in = {}, stand_in
        try:
            yield
        finally:
            self._by_loop, self._stand_in = before

    def reopen(self) -> None:
        """Take calls again after `refuse`. Each loop makes a client of its own anew."""
        self._by_loop = {}
        self._is_closed = False

    def _forget_ended_loops(self) -> None:
        for loop in [loop for loop in tuple(self._by_loop) if loop.is_closed()]:
            self._by_loop.pop(loop, None)

    async def close(self) -> None:
        """Let the calls in flight end, then close this loop's client. Safe to repeat. Other loops close theirs soon."""
        self.refuse(but=asyncio.get_running_loop())
        of_loop = self._by_loop.pop(asyncio.get_running_loop(), None)
        if of_loop is None or of_loop.connector is None or of_loop.watch is None:
            return
        try:
            await of_loop.watch.aclose()
        except asyncio.CancelledError:
            self._close_soon(of_loop.connector)
            raise

    def refuse(self, *, but: asyncio.AbstractEventLoop | None = None) -> None:
        """Take no more calls, from whatever thread, and have each loop that still runs close its client."""
        self._is_closed = True
        self._forget_ended_loops()
        for loop, of_loop in tuple(self._by_loop.items()):
            if loop is not but and of_loop.connector is not None:
                with contextlib.suppress(RuntimeError):  # it ended just now
                    loop.call_soon_threadsafe(self._close_soon, of_loop.connector)

    def _close_soon(self, client: AsyncConnector) -> None:
        closing = asyncio.ensure_future(client.close())
        self._closing.add(closing)  # a loop holds its tasks weakly
        closing.add_done_callback(self._closing.discard)

    async def _until_the_loop_ends(
        self, loop: asyncio.AbstractEventLoop, client: AsyncConnector
    ) -> AsyncGenerator[None, None]:
        try:
            yield
        finally:
            of_loop = self._by_loop.get(loop)
            if of_loop is not None and of_loop.connector is client:  # after `reopen` it is that of a later block
                self._by_loop.pop(loop, None)
            await client.close()

    def way(self, transition: Transition) -> str | None:
        """Return by what calls of a transition go in the running loop, for a log. None: there is no connection."""
        of_loop = self._by_loop.get(asyncio.get_running_loop())
        return None if of_loop is None or of_loop.connector is None else of_loop.connector.way(transition)

    @property
    def is_open(self) -> bool:
        """Whether the running loop has a client."""
        of_loop = self._by_loop.get(asyncio.get_running_loop())
        return of_loop is not None and of_loop.connector is not None


class _LoopState:
    """What belongs to one event loop: its client, what closes that when the loop ends, and whose turn it is."""

    __slots__ = ("connector", "opening", "reviving", "watch")

    def __init__(self) -> None:
        self.connector: AsyncConnector | None = None
        self.watch: AsyncGenerator[None, None] | None = None
        self.opening = asyncio.Lock()
        self.reviving = asyncio.Lock()


class SyncConnectionManager:
    """The blocking client of an application."""

    def __init__(self, address: ServerAddress, settings: ConnectionOptions) -> None:
        self._address = address
        self._settings = settings
        self._client: SyncConnector | None = None
        self._lock = ForkSafeLock()
        self._is_closed = False
        self._stand_in: BlockingClients | None = None

    def run(self, call: Call[A]) -> A:
        """Run one call."""
        client = (None if REPLACED else self._client) or self.connector()
        try:
            return client.run(call)
        except DisconnectedError:  # nothing was sent
            if not self._address.revive():
                raise
        return client.run(call)

    def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        """Run calls in one round trip; each one's answer or exception, in order."""
        client = self.connector()
        try:
            return client.run_all(calls)
        except DisconnectedError:
            if not self._address.revive():
                raise
        return client.run_all(calls)

    def command(self, *parts: CommandArg) -> Reply:
        """Run one plain command and return its reply."""
        client = self.connector()
        try:
            return client.command(*parts)
        except DisconnectedError:
            if not self._address.revive():
                raise
        return client.command(*parts)

    def count_subscribers(self, channel: bytes) -> int | None:
        """Return how many connections listen to a channel. None: the user may not ask. Raises what a call can."""
        try:
            return _listeners_in(self.command("PUBSUB", "NUMSUB", channel))
        except NoPermissionError:
            return None

    def wait(self, future: "Future[None]") -> None:
        """Wait for what another thread does, as long as patience allows. What this one does itself is given up."""
        if isinstance(future, LeaseFuture) and future.thread == threading.get_ident():
            future.is_abandoned = True
            return
        with contextlib.suppress(TimeoutError):
            future.result(LEASE_WAIT_MS / 1000)

    def open(self) -> None:
        """Connect now. Raises at once what prevents it; a client that is made at its first call tries again instead."""
        self.connector(connected=True)

    def connector(self, *, connected: bool = False) -> SyncConnector:
        """Return the client; make it, and the server's address, when there is none yet."""
        if self._stand_in is not None:
            return self._stand_in.connector(connected=connected)
        check_bystander(self._address.url)
        with self._lock:
            if self._is_closed:
                raise closed()
            if self._client is None:
                options = self._options()
                self._client = SyncConnector.connect(options) if connected else SyncConnector(options)
            return self._client

    def subscription(self, *channels: bytes) -> SyncPubSub:
        """Return one more link, which takes messages, and connects at its first use. The caller closes it."""
        return self.connector().subscribe(*channels)

    def create_connector(self) -> SyncConnector:
        """Return one more client, with a connection of its own, which the caller closes."""
        if self._stand_in is not None:
            return self._stand_in.create_connector()
        check_bystander(self._address.url)
        return SyncConnector(self._options())

    @contextlib.contextmanager
    def replaced(self, stand_in: BlockingClients) -> Iterator[None]:
        """Have all calls of the block go to other clients. One that is open stays so, and serves again afterwards."""
        before = self._client, self._stand_in
        self._client, self._stand_in = None, stand_in
        try:
            yield
        finally:
            self._client, self._stand_in = before

    def _options(self) -> ConnectionOptions:
        return replace(self._settings, url=self._address.resolve())

    def reopen(self) -> None:
        """Take calls again after `close`."""
        with self._lock:
            self._is_closed = False

    def close(self) -> None:
        """Close. Safe to repeat."""
        with self._lock:
            self._is_closed = True
            client, self._client = self._client, None
        if client is not None:
            client.close()


def _listeners_in(reply: Reply) -> int | None:
    match reply:
        case [_, int(count)]:
            return count
    return None
