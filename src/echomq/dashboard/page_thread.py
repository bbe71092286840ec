"""Keep the dashboard's work off the event loop of the application that mounts it.

Decoding, redacting and rendering jobs can take seconds. Every page therefore runs on an event loop in another thread,
and so do the scans and bulk actions that it starts. Authentication stays on the host's loop, because an `auth` callback
may use the host's connections.

The *host* is the application that mounts the dashboard. A request's body is read on the host's loop, the page runs in
the other thread, and the buffered response is sent from the host's loop.
"""

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from functools import partial
from typing import Any, Final

from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from echomq._utils.event_loop import LoopThread, run_in_thread

HAS_OWN_LOOP: Final = "echomq.has_own_loop"
"""Set in the scope of a request whose event loop runs nothing but the dashboard."""

STOP_TIMEOUT_S: Final = 5.0


class PageThread:
    """Runs an ASGI application in a thread that starts with a host loop's first request, and ends with that loop."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._by_host_loop: dict[asyncio.AbstractEventLoop, tuple[LoopThread, AsyncGenerator[None]]] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI connection. `SecurityMiddleware` has limited the size of its body."""
        if scope["type"] != "http" or HAS_OWN_LOOP in scope:
            await self._app(scope, receive, send)
            return
        body = b"" if scope["method"] in ("GET", "HEAD") else await Request(scope, receive).body()
        messages: list[Message] = []
        try:
            await self._run(run_buffered(self._app, scope, body, messages))
        finally:  # After an unhandled error, Starlette both sends an error response and raises.
            for message in [*messages]:
                await send(message)

    async def aclose(self) -> None:
        """Cancel the background tasks and stop the running loop's thread. A later request starts a new one."""
        if (started := self._by_host_loop.get(asyncio.get_running_loop())) is not None:
            await started[1].aclose()

    async def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        host_loop = asyncio.get_running_loop()
        if host_loop not in self._by_host_loop:
            finalizer = self._stop_with(host_loop)
            self._by_host_loop[host_loop] = LoopThread("echomq-dashboard-pages"), finalizer
            # Run the generator up to its `yield`, which registers it with the host's loop.
            await anext(finalizer)
        await asyncio.wrap_future(self._by_host_loop[host_loop][0].submit(coroutine))

    async def _stop_with(self, host_loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None]:
        """Stop the thread when this generator is closed, which happens when the host's loop ends.

        A mounted application gets no lifespan events, but `asyncio.run` closes every suspended async generator.
        """
        try:
            yield
        finally:
            thread, _ = self._by_host_loop.pop(host_loop)
            await run_in_thread(partial(thread.stop, STOP_TIMEOUT_S))


async def run_buffered(app: ASGIApp, scope: Scope, body: bytes, messages: list[Message]) -> None:
    """Run a request whose body has been read, and append what the application sends to `messages`."""
    incoming = asyncio.Queue[Message]()
    incoming.put_nowait({"type": "http.request", "body": body})

    async def send(message: Message) -> None:
        messages.append(message)

    await app(scope, incoming.get, send)
