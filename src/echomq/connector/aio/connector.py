"""The asyncio driver: awaits Calls.

    async with await AioClient.connect(ConnectionOptions(url="unix:///run/valkey.sock")) as client:
        answer = await client.run(enqueue(keys, job, b"payload"))

One client serves any number of tasks of one event loop over one connection for each node. In a forked child a client
that its parent used makes connections of its own.
"""

import asyncio
import os
from collections.abc import Sequence
from types import TracebackType
from typing import Final, Self, TypeVar

from echomq._utils.clock import SYSTEM_RANDOM, RandomSource
from echomq.connector.address import Address, parse_address
from echomq.connector.aio.connection import AsyncConnection, NotSentError, PendingBatch, PendingCall
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.connector.aio.pubsub import AsyncPubSub
from echomq.connector.aio.reconnect import ReconnectingConnection
from echomq.connector.commands import CommandArg, command_call, decode_or_error
from echomq.connector.dispatch import AnyCall, DispatcherFactory, ModuleDispatcher
from echomq.connector.options import DEFAULT_URL, ConnectionOptions
from echomq.connector.topology.base import Standalone, Topology
from echomq.errors import ClosedError, EchoMQError
from echomq.protocol.call import Call, ErrorReply, Reply

__all__ = ["AsyncConnector"]

T = TypeVar("T")


class AsyncConnector:
    """Runs Calls for the tasks of one event loop.

    Every method that sends something may raise, with nothing sent: `OverloadedError`, `ClosedError`, `DisconnectedError` (no link
    within the reply time-out) or the final refusal of the greeting (`AuthenticationError`, `HandshakeError`, `UnexpectedHelloError`,
    `ProtocolVersionError`). It may raise `OutcomeUnknownError` or its kind `ReplyTimeoutError` when the link was lost after the call was sent;
    `repeatable` there says whether the same call may be sent again. A cancelled task leaves its call in the pipeline:
    whether it ran is then unknown to the task, and nobody else is disturbed.
    """

    def __init__(
        self,
        options: ConnectionOptions,
        *,
        dispatcher_factory: DispatcherFactory = ModuleDispatcher,
        topology: Topology | None = None,
        rng: RandomSource = SYSTEM_RANDOM,
    ) -> None:
        """Connect at the first use. Raises `InvalidOptionError` for an address that cannot be."""
        self._options = options
        self._dispatcher_factory = dispatcher_factory
        self._topology = Standalone(parse_address(options.url or DEFAULT_URL)) if topology is None else topology
        self._rng = rng
        self._reply_timeout = options.reply_timeout_s
        self._nodes: dict[Address, ReconnectingConnection] = {}
        self._recent: tuple[Address, ReconnectingConnection] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = os.getpid()
        self._inherited: list[AsyncConnection] = []
        self._dedicated: set[AsyncPubSub | LongPollConnection] = set()
        self._is_closed = False

    @classmethod
    async def connect(
        cls, options: ConnectionOptions, *, dispatcher_factory: DispatcherFactory = ModuleDispatcher
    ) -> Self:
        """Return a client whose link stands. Raises at once what prevents it, instead of trying again."""
        client = cls(options, dispatcher_factory=dispatcher_factory)
        try:
            await client._node_for(None).connect()
        except BaseException:
            await client.close()
            raise
        return client

    async def run(self, call: Call[T], *, reply_timeout_ms: int | None = None) -> T:
        """Send one Call and return its answer. Calls of many tasks share one write and one round trip.

        `reply_timeout_ms` replaces the option of that name, for a call that blocks on the server. Raises what the
        Call's `decode` raises, and see the class.
        """
        # The ordinary way stands here, not in `_reply_to`: one coroutine less for each call is a twentieth of its cost.
        node = self._node_for(call.keys[0] if call.keys else None)
        link, loop = node.connection, node.loop
        deadline = loop.time() + (self._reply_timeout if reply_timeout_ms is None else reply_timeout_ms / 1000)
        if link is not None:
            pending = PendingCall(call, loop.create_future(), deadline, is_raw=False)
            link.submit(pending)
            try:
                return call.decode(await pending.future)
            except NotSentError:
                if loop.time() >= deadline:
                    raise
        return call.decode(await self._send(call, node, deadline, is_raw=False))

    async def run_all(self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        """Send all calls in one write and return their answers in order, an exception in the place of a failed one.

        Each call is atomic on its own; the batch is not, and promises no order among its calls. More calls than
        `max_in_flight` go in several writes. Raises as the class says only when nothing at all was sent.
        """
        answers: list[T | EchoMQError] = []
        step = self._options.max_in_flight
        for start in range(0, len(calls), step):
            part = calls[start : start + step]
            try:
                replies = await self._send_batch(part)
            except EchoMQError as error:
                if not answers:
                    raise
                replies = [error] * len(part)
            answers += [decode_or_error(call, reply) for call, reply in zip(part, replies, strict=True)]
        return answers

    async def command(self, *parts: CommandArg, reply_timeout_ms: int | None = None) -> Reply:
        """Send one plain command and return its reply. An error reply is raised as a `ServerError` of its word.

        A command that blocks on the server holds up every call behind it: `parking` waits for tokens of a list.
        """
        call, node = command_call(parts), self._node_for(None)
        deadline = node.loop.time() + (self._reply_timeout if reply_timeout_ms is None else reply_timeout_ms / 1000)
        return call.decode(await self._send(call, node, deadline, is_raw=True))

    @property
    def is_connected(self) -> bool:
        """Whether the most recently used node has a live connection."""
        return self._recent is not None and self._recent[1].connection is not None

    def pubsub(self) -> AsyncPubSub:
        """Return a dedicated pub/sub connection, which is closed with this connector."""
        self._check_open()
        self._check_loop()
        pubsub = AsyncPubSub(
            self._topology.node_for(None), self._options, rng=self._rng, on_close=self._dedicated.discard
        )
        self._dedicated.add(pubsub)
        return pubsub

    def long_poll(self, key: bytes) -> LongPollConnection:
        """Return what waits for tokens of a list, over a connection of its own; see `LongPollConnection`."""
        self._check_open()
        self._check_loop()
        parking = LongPollConnection(
            self._topology.node_for(key),
            self._options,
            key,
            dispatcher_factory=self._dispatcher_factory,
            rng=self._rng,
            on_error=self._handle_error_reply,
            on_close=self._dedicated.discard,
            unblock=self._unblock,
        )
        self._dedicated.add(parking)
        return parking

    async def close(self) -> None:
        """Take no more calls, wait for those in flight within their reply time-out, and close. May be repeated."""
        self._is_closed = True
        if self._pid != os.getpid():
            return
        for parking in list(self._dedicated):
            await parking.close()
        for node in list(self._nodes.values()):
            await node.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _send(self, call: AnyCall, node: ReconnectingConnection, deadline: float, *, is_raw: bool) -> Reply:
        loop = node.loop
        while True:
            link = node.connection
            if link is None:
                link = await node.wait_connected(deadline)
            pending = PendingCall(call, loop.create_future(), deadline, is_raw=is_raw)
            link.submit(pending)
            try:
                return await pending.future
            except NotSentError:
                if loop.time() >= deadline:
                    raise

    async def _send_batch(self, calls: Sequence[Call[T]]) -> list[Reply | EchoMQError]:
        first = calls[0].keys
        node = self._node_for(first[0] if first else None)
        deadline = node.loop.time() + self._reply_timeout
        while True:
            batch = PendingBatch(len(calls), node.loop.create_future())
            link = node.connection or await node.wait_connected(deadline)
            link.submit_all(batch.create_items(calls, deadline))
            await batch.future
            if node.loop.time() >= deadline or not all(isinstance(result, NotSentError) for result in batch.results):
                return batch.results

    def _node_for(self, key: bytes | None) -> ReconnectingConnection:
        """Return the node that answers for a key, made at its first use."""
        if self._is_closed:
            self._check_open()
        if asyncio.get_running_loop() is not self._loop:
            self._check_loop()
        address = self._topology.node_for(key)
        if self._recent is not None and self._recent[0] is address:
            return self._recent[1]
        node = self._nodes.get(address)
        if node is None:
            node = self._nodes[address] = ReconnectingConnection(
                address,
                self._options,
                dispatcher_factory=self._dispatcher_factory,
                rng=self._rng,
                on_error=self._handle_error_reply,
            )
        self._recent = (address, node)
        return node

    async def _unblock(self, connection: int) -> bool:
        return await self.command("CLIENT", "UNBLOCK", connection) == 1

    def _handle_error_reply(self, address: Address, reply: ErrorReply) -> bool:
        return reply.code in _TOPOLOGY_ERROR_CODES and self._topology.handle_error(address, reply)

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClosedError("this client was closed: open a new one")

    def _check_loop(self) -> None:
        """Bind the client to its loop; in a forked child begin anew; refuse a second loop of one process."""
        loop = asyncio.get_running_loop()
        if self._pid != os.getpid():
            self._reset_after_fork()
        elif self._loop is not None and self._loop is not loop:
            raise ClosedError("this client belongs to another event loop: open one client for each loop")
        self._loop = loop

    def _reset_after_fork(self) -> None:
        """Leave the parent's connections alone.

        Their transports are registered with the parent's poller, so closing them here would deafen the parent: they
        are kept, unused, and only this process's copy of each socket is let go.
        """
        for node in self._nodes.values():
            self._inherited += node.detach()
        for parking in self._dedicated:
            self._inherited += parking.detach()
        self._nodes = {}
        self._recent = None
        self._dedicated = set()
        self._pid = os.getpid()


_TOPOLOGY_ERROR_CODES: Final = frozenset(
    {"READONLY", "LOADING", "MOVED", "ASK", "CLUSTERDOWN", "MASTERDOWN", "TRYAGAIN"}
)
