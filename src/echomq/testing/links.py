"""What a drain learns from its server apart from the replies to its calls.

A *drain* runs the ready jobs like a short-lived worker. It has to hear of cancellations, and asks every queue for jobs
again and again. With a real server, it does both as a worker does. The in-memory server can spare it most of that work.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from echomq.app import EchoMQ, state_of
from echomq.connector.resp import PubSubMessage
from echomq.engine.worker.cancellation import CancellationListener, CancellationTracker
from echomq.protocol.keys import QueueKeys
from echomq.testing.server.memory import MemoryServer


class ServerLink:
    """The link to a real server.

    Attributes:
        idle_versions: The version of each queue before a drain last found that it had no work, by `wire_name`.
    """

    def __init__(self, app: EchoMQ) -> None:
        self._app = app
        self.idle_versions: dict[str, object] = {}

    def read_version(self, keys: QueueKeys) -> object:
        """Return a value that equals no earlier one if the queue may have got work. On a real server, it always may."""
        del keys
        return object()

    def listen(self, tracker: CancellationTracker) -> contextlib.AbstractAsyncContextManager[object]:
        """Pass the cancellation requests of a queue to its tracker, for the duration of a block."""
        return CancellationListener([tracker], state_of(self._app).session)


class MemoryLink(ServerLink):
    """The link to an in-memory server."""

    def __init__(self, app: EchoMQ, server: MemoryServer) -> None:
        super().__init__(app)
        self._server = server

    def read_version(self, keys: QueueKeys) -> object:
        """Return a value that stays the same until the queue gets a call or the clock moves."""
        return self._server.read_version(keys)

    @contextlib.asynccontextmanager
    async def listen(self, tracker: CancellationTracker) -> AsyncIterator[None]:
        """Subscribe directly. A worker's listener starts several asyncio tasks in order to survive lost connections."""
        loop = asyncio.get_running_loop()

        def on_message(message: PubSubMessage) -> None:
            with contextlib.suppress(RuntimeError):  # The test has closed the loop in the middle of a drain.
                loop.call_soon_threadsafe(tracker.handle_message, message.payload)

        self._server.subscribe(on_message, [tracker.channel])
        try:
            yield
        finally:
            self._server.unsubscribe(on_message)
