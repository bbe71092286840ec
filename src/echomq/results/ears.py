"""What one event loop hears: messages of channels, each for whoever listens to it, over one connection for all."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol

from echomq.drivers.aio_listening import AsyncPubSub
from echomq.drivers.message import PubSubMessage

__all__ = ["Ears", "NewListening", "OnMessage"]

OnMessage = Callable[[bytes], None]
"""What takes the payload of a message. It must be quick and must not raise."""


class NewListening(Protocol):
    """What makes a connection for messages."""

    def __call__(
        self, on_message: Callable[[PubSubMessage], None], on_lost: Callable[[], None]
    ) -> Awaitable[AsyncPubSub]:
        """Return one, which connects at its first use."""
        ...


class Ears:
    """Hears for many in one event loop."""

    def __init__(self, new_listening: NewListening) -> None:
        self._new_listening = new_listening
        self._listening: AsyncPubSub | None = None
        self._makes = asyncio.Lock()
        self._by_channel: dict[bytes, list[OnMessage]] = {}
        self._on_lost: list[Callable[[], None]] = []

    def add(self, channel: bytes, on_message: OnMessage) -> None:
        """Have the messages of a channel handed on. `listen` starts it, and again after the link was lost."""
        self._by_channel.setdefault(channel, []).append(on_message)

    def drop(self, channel: bytes, on_message: OnMessage) -> None:
        """Hand none on any more. The channel is left with the last who listened."""
        left = self._by_channel[channel]
        left.remove(on_message)
        if not left:
            del self._by_channel[channel]
            if self._listening is not None:
                self._listening.leave([channel])

    def add_on_lost(self, on_lost: Callable[[], None]) -> None:
        """Have somebody called when the link is lost."""
        self._on_lost.append(on_lost)

    def drop_on_lost(self, on_lost: Callable[[], None]) -> None:
        """Call it no more."""
        self._on_lost.remove(on_lost)

    async def listen(self) -> int:
        """Return once all channels are heard, on a link that holds: a number that stays while no message can be lost.

        Raises what `AsyncPubSub.listen` raises, and `ClosedError` when the application was closed.
        """
        async with self._makes:
            if self._listening is None or self._listening.is_closed:
                self._listening = await self._new_listening(self._hear, self._lose)
        return await self._listening.listen(self._by_channel)

    def _hear(self, message: PubSubMessage) -> None:
        for on_message in tuple(self._by_channel.get(message.channel, ())):
            on_message(message.payload)

    def _lose(self) -> None:
        for on_lost in tuple(self._on_lost):
            on_lost()
