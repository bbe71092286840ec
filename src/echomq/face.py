"""What the faces of one queue have in common, and what runs their calls, for asyncio.

`blocking_face.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Sequence
from concurrent.futures import Future
from typing import Protocol, TypeVar

from echomq.batches import select_batch_error
from echomq.errors import EchoMQError
from echomq.keys import QueueKeys
from echomq.transitions.call import Call

__all__ = ["AsyncCallExecutor", "AsyncQueueBase"]

A = TypeVar("A")

# How many batches go out together: enough to hide the round trip, few enough to keep buffers small.
_BATCHES_AT_ONCE = 16


class AsyncCallExecutor(Protocol):
    """What runs calls: a driver's client."""

    async def run(self, call: Call[A]) -> A:
        """Run one call and return its answer."""
        ...

    async def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        """Run calls in one round trip and return each one's answer or exception, in order."""
        ...

    async def wait(self, future: "Future[None]") -> None:
        """Wait for what another task or thread does. Raises what prevented it."""
        ...


class AsyncQueueBase:
    """A face of one queue: what has methods that make calls and have them run."""

    def __init__(self, queue: str, executor: AsyncCallExecutor) -> None:
        self._keys = QueueKeys(queue)
        self._executor = executor

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.queue!r})"

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self._keys.queue

    @property
    def keys(self) -> QueueKeys:
        """The queue's keys."""
        return self._keys

    async def _run_all(self, calls: Sequence[Call[A]], *, at_once: int = _BATCHES_AT_ONCE) -> list[A]:
        """Run calls, so many in a round trip, and return their answers in order. Raises the first exception."""
        answers: list[A] = []
        for answer in await self._run_until_failure(calls, at_once=at_once):
            if isinstance(answer, EchoMQError):
                raise answer
            answers.append(answer)
        return answers

    async def _run_until_failure(
        self, calls: Sequence[Call[A]], *, at_once: int = _BATCHES_AT_ONCE
    ) -> list[A | EchoMQError]:
        """Run calls, so many in a round trip, and return each one's answer or exception, in order.

        After a round trip with a failure there is none: the exception stands for the calls that were not sent as well.
        """
        answers: list[A | EchoMQError] = []
        for at in range(0, len(calls), at_once):
            try:
                answers += await self._executor.run_all(calls[at : at + at_once])
            except EchoMQError as error:  # nothing of these was sent
                answers.append(error)
            if (failure := select_batch_error(answers[at:])) is not None:
                return answers + [failure] * (len(calls) - len(answers))
        return answers
