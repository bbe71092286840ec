# Generated from client/_async/tasks/backpressure.py by tools/generate_sync.py. Do not edit.
"""Repeat enqueues that a backlog limit rejects, for jobs with the `wait_for_capacity` option."""

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, Final, TypeVar, cast

from echomq._utils.backoff import ExponentialBackoff
from echomq._utils.clock import SYSTEM_RANDOM
from echomq.errors import EchoMQError, PartialEnqueueError, QueueFullError
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.tasks import JobHandle, Message

__all__ = ["enqueue_many_with_wait", "enqueue_with_wait"]

R = TypeVar("R")
_Handles = list[JobHandle[R]]

_INITIAL_DELAY_MS: Final = 10
_MAX_DELAY_MS: Final = 250
_MIN_RESEND_SIZE: Final = 20


def enqueue_with_wait(
    send: Callable[[Message[R]], JobHandle[R]],
    message: Message[R],
    sleep: Callable[[float], None],
) -> JobHandle[R]:
    """Send a job until it is admitted, or raise the last `QueueFullError` when its time is up."""
    wait = _Wait(message.options.wait_for_capacity_ms)
    message = message.with_options(wait_for_capacity_ms=0)
    while True:
        try:
            return send(message)
        except QueueFullError:
            if (delay_s := wait.next_delay_s()) is None:
                raise
        sleep(delay_s)


def enqueue_many_with_wait(
    send: Callable[[Sequence[Message[R]]], _Handles[R]],
    messages: Sequence[Message[R]],
    sleep: Callable[[float], None],
) -> list[JobHandle[R]]:
    """Send all jobs, then resend the rejected ones until the longest of their waits is over."""
    wait = _Wait(max(message.options.wait_for_capacity_ms for message in messages))
    messages = list(messages)
    handles: list[JobHandle[R] | None] = [None] * len(messages)
    unsent = _Unsent(messages)
    batch = list(range(len(messages)))
    is_partial = False
    while batch:
        results, failure, may_exist = _send_batch(send, messages, batch)
        is_partial |= may_exist
        for index, handle in zip(batch, results, strict=True):
            handles[index] = handle
        rejected = [index for index in batch if handles[index] is None]
        admitted = len(batch) - len(rejected)
        if admitted:
            wait.backoff.reset()
        if failure is not None:
            if not isinstance(failure, QueueFullError) or (delay_s := wait.next_delay_s()) is None:
                if not is_partial:
                    raise failure
                raise _partial_error(messages, handles, failure) from failure
            unsent.put_back(rejected)
            sleep(delay_s)
        # Resending everything each time would cost far more than the few jobs that fit.
        batch = unsent.take(min(max(4 * admitted, _MIN_RESEND_SIZE), MAX_BATCH_SIZE))
    return cast("list[JobHandle[R]]", handles)


def _send_batch(
    send: Callable[[Sequence[Message[R]]], _Handles[R]], messages: list[Message[R]], batch: list[int]
) -> tuple[Sequence[JobHandle[R] | None], EchoMQError | None, bool]:
    """Send the messages at these positions. Returns their handles, any error, and whether any job may now exist."""
    try:
        return send([messages[index].with_options(wait_for_capacity_ms=0) for index in batch]), None, True
    except PartialEnqueueError as error:
        if not isinstance(error.cause, QueueFullError):  # These jobs may exist, so a retry must use the same ids.
            failed = [index for index, handle in zip(batch, error.results, strict=True) if handle is None]
            for index, sent in zip(failed, error.remaining, strict=True):
                messages[index] = messages[index].with_options(job_id=sent.options.job_id)
        return error.results, error.cause, True
    except EchoMQError as error:
        return [None] * len(batch), error, False


class _Wait:
    """The delays between the tries of one call."""

    def __init__(self, timeout_ms: int) -> None:
        self.backoff = ExponentialBackoff(SYSTEM_RANDOM, initial_ms=_INITIAL_DELAY_MS, max_ms=_MAX_DELAY_MS)
        self._remaining_s = timeout_ms / 1000
        self._deadline = time.monotonic() + self._remaining_s

    def next_delay_s(self) -> float | None:
        """Return the next delay, or None if the time is up. A delay counts in full even if a test skips it."""
        self._remaining_s = min(self._remaining_s, self._deadline - time.monotonic())
        if self._remaining_s <= 0:
            return None
        delay_s = min(self.backoff.next_delay_ms() / 1000, self._remaining_s)
        self._remaining_s -= delay_s
        return delay_s


class _Unsent:
    """The positions of the jobs to send, by queue and lane. Lanes take turns, so a full one blocks no other."""

    def __init__(self, messages: Sequence[Message[Any]]) -> None:
        self._lane_of = [(message.definition.queue, message.options.lane) for message in messages]
        self._lanes: dict[tuple[str, str | None], deque[int]] = {}

    def put_back(self, positions: Sequence[int]) -> None:
        for position in reversed(positions):
            self._lanes.setdefault(self._lane_of[position], deque()).appendleft(position)

    def take(self, count: int) -> list[int]:
        """Remove and return up to `count` positions."""
        taken: list[int] = []
        lanes = list(islice(self._lanes, count))
        for lane in lanes:
            positions = self._lanes.pop(lane)
            taken += [positions.popleft() for _ in range(min(count // len(lanes), len(positions)))]
            if positions:
                self._lanes[lane] = positions
        return taken


def _partial_error(
    messages: Iterable[Message[R]], handles: Sequence[JobHandle[R] | None], cause: EchoMQError
) -> PartialEnqueueError:
    remaining = [message for message, handle in zip(messages, handles, strict=True) if handle is None]
    return PartialEnqueueError(handles, remaining, cause)
