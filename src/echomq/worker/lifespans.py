"""Enters what an application gives its tasks for as long as a worker runs, and leaves it at the end."""

from collections.abc import Sequence
from contextlib import AsyncExitStack

from echomq.app import Lifespan
from echomq.errors import InvalidOptionError

__all__ = ["enter_lifespans"]


async def enter_lifespans(lifespans: Sequence[Lifespan], stack: AsyncExitStack) -> dict[type, object]:
    """Return what they give, by its type, in the order of their declaration. Raises what they raise."""
    given: dict[type, object] = {}
    for lifespan in lifespans:
        value = await stack.enter_async_context(lifespan())
        if value is None:
            continue
        if type(value) in given:
            raise InvalidOptionError("lifespan", type(value).__name__, "one object of each type: it was given already")
        given[type(value)] = value
    return given
