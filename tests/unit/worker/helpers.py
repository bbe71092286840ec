"""Small parts for the worker's tests: ids, holds, time that passes when told, a link that parks when told."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import cast

import pytest

from echomq.client._async.jobs import AsyncJobs
from echomq.client._sync.jobs import SyncJobs
from echomq.errors import EchoMQError
from echomq.protocol.call import Call, Transition
from echomq.protocol.ids import JobId
from echomq.protocol.records import Claimed, LongPollResult, Paused, Taken, Token
from echomq.protocol.transitions.claim import TAKE_BLOCKING
from echomq.worker.job import ActiveJob, QueueResources

__all__ = [
    "FakeLongPoll",
    "ManualLoopTime",
    "make_active_job",
    "make_claimed",
    "make_job_id",
    "make_resources",
    "wait_until",
]


class ManualLoopTime:
    """The time of the running loop, which moves when told: timers fire by it, and nothing takes any of it."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        loop = asyncio.get_running_loop()
        self._now_s = loop.time()
        patch.setattr(loop, "time", lambda: self._now_s)

    async def advance(self, ms: float) -> None:
        """Let so much time pass, and everybody act on it."""
        self._now_s += ms / 1000
        for _ in range(20):
            await asyncio.sleep(0)


class FakeLongPoll:
    """Parks until it is told how the wait ends: by a token, by the time, by an error.

    With `keeps_asks` its server keeps asks, until it is told what the answer is; None refuses them.
    """

    def __init__(self) -> None:
        self.can_block = False
        self.calls: list[Call[LongPollResult]] = []
        self._answering: asyncio.Future[LongPollResult | None] | None = None
        self.waits_ms: list[float] = []
        self.last_token: bytes | None = None
        self.is_closed = False
        self._held: bytes | None = None
        self._on_held: Callable[[], None] = lambda: None
        self._ending: asyncio.Future[bytes | None] | None = None

    def supports(self, _transition: Transition) -> bool:
        return self.can_block

    @property
    def is_parked(self) -> bool:
        return self._ending is not None

    def end_park(self, how: bytes | EchoMQError | None = None) -> None:
        """End the wait of who is parked: with a token, None for the time, or an error."""
        assert self._ending is not None
        if isinstance(how, EchoMQError):
            self._ending.set_exception(how)
        else:
            self._ending.set_result(how)

    @property
    def is_polling(self) -> bool:
        return self._answering is not None

    def reply(self, answer: Taken | Paused | EchoMQError | None, waited_ms: int = 1, *, may_wait: bool = True) -> None:
        """Answer the ask that is kept; None: its time is over."""
        assert self._answering is not None
        if isinstance(answer, EchoMQError):
            self._answering.set_exception(answer)
        else:
            self._answering.set_result(LongPollResult(answer, waited_ms, may_wait))

    def reject(self) -> None:
        """Say that the server keeps no asks after all."""
        assert self._answering is not None
        self.can_block = False
        self._answering.set_result(None)

    def deliver_wakeup(self, token: bytes) -> None:
        """Bring a token while nobody is parked."""
        assert self._ending is None
        self._held = token
        self._on_held()

    # --- what the worker sees ---

    @property
    def has_token(self) -> bool:
        return self._held is not None

    def set_token_callback(self, on_held: Callable[[], None]) -> None:
        self._on_held = on_held

    def take_token(self) -> bytes | None:
        token, self._held = self._held, None
        return token

    async def park(self, wait_ms: float) -> bytes | None:
        self.waits_ms.append(wait_ms)
        if self._held is not None:
            return self.take_token()
        self._ending = asyncio.get_running_loop().create_future()
        try:
            return await self._ending
        finally:
            self._ending = None

    async def wait_until_supported(self, transition: Transition, wait_ms: float) -> bool:
        assert transition is TAKE_BLOCKING
        return self.can_block

    async def run_blocking(self, call: Call[LongPollResult], block_ms: int) -> LongPollResult | None:
        assert call.args[-1] == block_ms
        self.calls.append(call)
        self._answering = asyncio.get_running_loop().create_future()
        try:
            return await self._answering
        finally:
            self._answering = None

    def disable_blocking_calls(self) -> None:
        self.can_block = False

    def wake(self) -> None:
        if self._ending is not None and not self._ending.done():
            self._ending.set_result(None)
        if self._answering is not None and not self._answering.done():
            self._answering.set_result(LongPollResult(None, 1))

    async def close(self) -> bytes | None:
        self.is_closed = True
        return self.last_token


def make_job_id(number: int = 1) -> JobId:
    return JobId.from_snowflake(number)


def make_claimed(number: int = 1, *, token: int = 1, lane: str | None = None) -> Claimed:
    return Claimed(make_job_id(number), b"payload", Token(token), lane)


def make_active_job(number: int = 1, *, token: int = 1, deadline_ms: int = 10**15) -> ActiveJob:
    return ActiveJob.from_claim(make_claimed(number, token=token), deadline_ms=deadline_ms)


def make_resources(jobs: object = None) -> QueueResources:
    jobs = SimpleNamespace(queue="q") if jobs is None else jobs
    return QueueResources(cast("AsyncJobs", jobs), lambda: cast("SyncJobs", jobs))


async def wait_until(condition: Callable[[], bool]) -> None:
    """Let the loop turn until the condition holds; the test's own time-out is the bound."""
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - any condition, so that no event would do
            await asyncio.sleep(0)
