"""Keep sync lifespans open between the drains of a test, because they may be slow to enter.

A *lifespan* is a context manager that a worker enters at its start and exits when it stops, for example to open a
database pool. A *drain* is one call of `drain()`, which runs the ready jobs like a short-lived worker. Without this
module, each drain would enter every lifespan again.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, asynccontextmanager, nullcontext
from contextvars import copy_context
from dataclasses import replace
from functools import partial

from echomq.engine.tasks.lifespans import DeclaredLifespan
from echomq.engine.worker.execution.ambient import adopt_flask_app, find_flask_app


class KeptLifespans:
    """The lifespans that stay open until `close`.

    An async lifespan is not kept, because it cannot outlive the event loop of its drain. The lifespans that are entered
    after it are not kept either, because they may depend on it.
    """

    def __init__(self) -> None:
        # What each kept lifespan has yielded, by its position among the application's lifespans. There can be gaps,
        # because a drain skips the lifespans of other queues.
        self._resources: dict[int, object] = {}
        self._flask_apps: dict[int, object] = {}
        self._stack = ExitStack()

    def wrap(self, lifespans: Sequence[DeclaredLifespan]) -> list[DeclaredLifespan]:
        """Return what one drain enters instead of the application's lifespans."""
        has_entered_async = False

        def open_lifespan(position: int) -> AbstractAsyncContextManager[object] | AbstractContextManager[object]:
            nonlocal has_entered_async
            if position in self._resources:
                adopt_flask_app(self._flask_apps[position])
                return nullcontext(self._resources[position])
            manager = lifespans[position].open()
            has_entered_async = has_entered_async or isinstance(manager, AbstractAsyncContextManager)
            if not has_entered_async and isinstance(manager, AbstractContextManager):
                return self._keep(position, manager)
            return manager

        return [replace(each, open=partial(open_lifespan, position)) for position, each in enumerate(lifespans)]

    def close(self) -> None:
        """Exit the lifespans in reverse order."""
        self._resources.clear()
        self._stack.close()

    @asynccontextmanager
    async def _keep(self, position: int, manager: AbstractContextManager[object]) -> AsyncIterator[object]:
        # As in a worker, one thread both enters and exits the lifespan.
        thread = self._stack.enter_context(ThreadPoolExecutor(1, "echomq-lifespan"))
        context, entered = copy_context(), ExitStack()
        self._stack.callback(lambda: thread.submit(lambda: context.run(entered.close)).result())
        resource = await asyncio.wrap_future(thread.submit(lambda: context.run(entered.enter_context, manager)))
        self._flask_apps[position] = flask_app = context.run(find_flask_app)
        adopt_flask_app(flask_app)
        self._resources.setdefault(position, resource)  # A concurrent drain may have been faster.
        yield resource
