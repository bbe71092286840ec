"""Read the *registries*, the lists of all queues and of all workers, for the dashboard's pages.

In a cluster, the node that holds a registry can fail while the queues on other nodes keep working. Pages should still
show those queues, so this module falls back on the last known list of queues, and reports the workers as unknown.
"""

from collections.abc import Awaitable

from starlette.requests import Request

from echomq.app import EchoMQ, state_of
from echomq.errors import ConnectionFailedError, OutcomeUnknownError
from echomq.features.admin.workers.activity import WorkerInfo


class Registry:
    """Lets a page render while a registry is unreachable. Sets `request.state.registry_failed` to show a warning."""

    def __init__(self, app: EchoMQ) -> None:
        self._app = app
        self._last_queues: list[str] = []

    async def queues(self, request: Request) -> list[str]:
        """Return the registered queues or, if their cluster node has failed, those that this process saw last."""
        inspector = self._app.ainspector()
        # Without an earlier list to fall back on, let the error reach the error page.
        queues = await (tolerate_outage(request, inspector.queues()) if self._last_queues else inspector.queues())
        if queues is None:
            return self._last_queues
        # Remember the list only in a cluster. If a single server is down, nothing else can be read either, and trying
        # the remembered queues would only delay the error page.
        self._last_queues = (
            queues if len(await state_of(self._app).backend.sessions.current.aio.primaries()) > 1 else []
        )
        return queues

    async def workers(self, request: Request, queue: str | None = None) -> list[WorkerInfo] | None:
        """Return the workers, or None if their cluster node has failed."""
        return await tolerate_outage(request, self._app.ainspector().workers(queue))


async def tolerate_outage[T](request: Request, read: Awaitable[T]) -> T | None:
    """Read global keys. If their cluster node has failed, return None and have the page say so."""
    try:
        return await read
    except ConnectionFailedError, OutcomeUnknownError:
        request.state.registry_failed = True
        return None
