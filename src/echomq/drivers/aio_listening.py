"""Messages of channels for asyncio by a callback, over a connection of its own.

    listening = client.listening(on_message, on_lost)
    number = await listening.listen([keys.done("me")])

Unlike a subscription it takes and leaves channels as it goes, has no reader that must run, and keeps no message. So one
connection can serve many who listen for different things at different times.
"""

import asyncio
from collections.abc import Callable, Iterable

from echomq.carriers.carrier import DispatcherFactory
from echomq.clock import RandomSource
from echomq.drivers._aio_link import AsyncConnection
from echomq.drivers._aio_node import ReconnectingConnection
from echomq.drivers.address import Address
from echomq.drivers.message import PubSubMessage, parse_push
from echomq.errors import ClosedError, DisconnectedError, RequiresResp3Error, ServerError
from echomq.options import ConnectionOptions
from echomq.resp.reply import ErrorReply, Reply

__all__ = ["AsyncPubSub"]


class AsyncPubSub:
    """Hands each message to `on_message`, which must be quick and must not raise. It connects at the first `listen`.

    `on_lost` is called when the link is lost: what is published from then on is not heard until somebody calls `listen`
    again. Both are called by the event loop. `close` it, or close the client that it came from; `on_lost` is called
    then too.
    """

    def __init__(
        self,
        address: Address,
        options: ConnectionOptions,
        *,
        dispatcher_factory: DispatcherFactory,
        rng: RandomSource,
        on_message: Callable[[PubSubMessage], None],
        on_lost: Callable[[], None],
        on_close: "Callable[[AsyncPubSub], None]",
    ) -> None:
        self._patience_s = options.reply_timeout_ms / 1000
        self._on_message = on_message
        self._on_lost = on_lost
        self._on_close = on_close
        self._wanted: set[bytes] = set()
        self._heard: set[bytes] = set()
        self._link: AsyncConnection | None = None
        self._links = 0
        self._turn = asyncio.Lock()
        self._is_closed = False
        self._node = ReconnectingConnection(
            address,
            options,
            dispatcher_factory=dispatcher_factory,
            rng=rng,
            on_error=lambda _address, _reply: False,
            on_push=self._push,
            on_disconnect=on_lost,
        )

    @property
    def is_closed(self) -> bool:
        """Whether it was closed: then nothing is heard any more."""
        return self._is_closed

    async def listen(self, channels: Iterable[bytes]) -> int:
        """Listen to these channels too, and return once the server has confirmed them, on a link that holds.

        The answer is the number of that link: as long as it stays the same no message was lost. Raises `DisconnectedError`
        when there is no link within the reply time-out, `ServerError` when a channel is refused (it is left then),
        `RequiresResp3Error`, `ClosedError`, and the final refusals of connecting. Safe to repeat.
        """
        new = set(channels)
        self._wanted |= new
        async with self._turn:
            deadline = asyncio.get_running_loop().time() + self._patience_s
            while True:
                if self._is_closed:
                    raise ClosedError("this listening was closed")
                link = await self._node.wait_connected(deadline)
                if link is not self._link:
                    self._link, self._heard = link, set()
                    self._links += 1
                missing = sorted(self._wanted - self._heard)
                if not missing or await self._subscribe(link, missing):
                    return self._links

    def leave(self, channels: Iterable[bytes]) -> None:
        """Listen to these channels no more. Waits for nothing; a message that is on its way may still come."""
        some = [each for each in channels if each in self._wanted]
        self._wanted.difference_update(some)
        heard = [each for each in some if each in self._heard]
        self._heard.difference_update(heard)
        if heard and self._link is not None and self._node.connection is self._link:
            self._link.unsubscribe(heard)

    async def close(self) -> None:
        """Stop. May be repeated."""
        self._is_closed = True
        self._on_close(self)
        await self._node.close()
        self._on_lost()

    def detach(self) -> list[AsyncConnection]:
        """Let go of this process's copies of the sockets, after a fork, and return the links, to be kept unused."""
        self._is_closed = True
        return self._node.detach()

    async def _subscribe(self, link: AsyncConnection, channels: list[bytes]) -> bool:
        """Subscribe on a link and return whether it lived to confirm it."""
        greeted = link.protocol.server_info
        if greeted is not None and greeted.resp != 3:
            raise RequiresResp3Error(f"{self._node.address} speaks RESP2 only, and messages need RESP3")
        confirmed: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        link.subscribe(channels, confirmed.set_result)
        link.closed.add_done_callback(lambda _: confirmed.cancel())
        try:
            await asyncio.wait([confirmed])
        except asyncio.CancelledError:
            link.abort(
                DisconnectedError("subscribing was cancelled")
            )  # the next one could not tell whose confirmations come
            raise
        if confirmed.cancelled():
            return False
        reply = confirmed.result()
        if isinstance(reply, ErrorReply):
            self._wanted.difference_update(channels)
            raise ServerError(reply.text, operation=f"subscribe to {len(channels)} channels")
        self._heard.update(channels)
        return True

    def _push(self, push: list[Reply]) -> None:
        message = parse_push(push)
        if message is not None:
            self._on_message(message)
