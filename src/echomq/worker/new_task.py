"""Tasks that begin in the loop's next turn and not before, whatever makes the tasks of the loop.

A task factory of the program may run the first step inside `create_task`, as `asyncio.eager_task_factory` does: nobody
knows the task then, nor how to cancel it, and what it ends is noted as begun afterwards.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

__all__ = ["create_lazy_task"]

_Value = TypeVar("_Value")


def create_lazy_task(loop: asyncio.AbstractEventLoop, steps: Coroutine[Any, Any, _Value]) -> asyncio.Task[_Value]:
    """Return a task that has not begun."""
    return loop.create_task(steps if loop.get_task_factory() is None else _run_next_iteration(steps))


async def _run_next_iteration(steps: Coroutine[Any, Any, _Value]) -> _Value:
    try:
        await asyncio.sleep(0)
    except BaseException:
        steps.close()  # as for a task that is cancelled before its first step
        raise
    return await steps
