"""Which shards a worker consumes, and the check that the server still has as many."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from echomq._utils.aio import wait_event
from echomq._utils.log_throttle import LogThrottle
from echomq.app import EchoMQ
from echomq.errors import EchoMQError, InvalidOptionError, ServerError, ShardCountError
from echomq.worker.fetch.slots import MAX_WORKER_SHARDS
from echomq.worker.log import LOG
from echomq.worker.service import Service

__all__ = ["ShardCountMonitor", "list_shards", "poll_scale"]

_MAX_SHARD_POLL_SCALE: Final = 6
_CHECK_INTERVAL_MS: Final = 15_000
_RETRY_INTERVAL_MS: Final = 1_000
_STARTUP_TIMEOUT_S: Final = 1.0


def list_shards(app: EchoMQ, queues: Collection[str]) -> list[tuple[str, int]]:
    """Return the queue name and index of every shard. A queue that is not sharded has one.

    Raises:
        InvalidOptionError: There are too many for one worker, or the app declares no shard counts.
    """
    shards = [(queue, shard) for queue in queues for shard in range(app.shard_count(queue))]
    if len(shards) > MAX_WORKER_SHARDS:
        expected = f"a list of queues that have at most {MAX_WORKER_SHARDS} shards in total"
        raise InvalidOptionError("queues", list(queues), expected, hint="Divide the queues among several workers.")
    return shards


def poll_scale(app: EchoMQ, queues: Collection[str]) -> int:
    """Return the factor for `poll_interval`, which offsets the idle load of polling each queue and shard separately."""
    return max(len(queues), min(len(list_shards(app, queues)), _MAX_SHARD_POLL_SCALE))


class ShardCountMonitor(Service):
    """Compares the declared shard counts with the server's for the duration of an `async with` block.

    A worker that knows too few shards would never see the jobs in the others. Entering the block waits briefly for the
    first comparison, so that a misconfigured worker runs no jobs but an outage does not keep a worker from starting.

    Args:
        queues: The queue names.
        check: Raises `ShardCountError` if the counts of a queue differ.
        on_mismatch: Called with a mismatch that is found after the block was entered.
    """

    def __init__(
        self,
        queues: Collection[str],
        check: Callable[[str], Awaitable[object]],
        on_mismatch: Callable[[ShardCountError], None],
    ) -> None:
        super().__init__("shard count monitor")
        self._queues = queues
        self._check = check
        self._on_mismatch = on_mismatch
        self._untried = set(queues)
        self._all_tried = asyncio.Event()
        self._mismatch: ShardCountError | None = None
        self._is_entered = False
        self._log_throttle = LogThrottle()

    async def __aenter__(self) -> None:
        self.start()
        try:
            await wait_event(self._all_tried, _STARTUP_TIMEOUT_S)
            if self._mismatch is not None:
                raise self._mismatch  # noqa: TRY301 - needs the same cleanup as a cancellation
        except BaseException:
            await self.__aexit__()
            raise
        self._is_entered = True

    async def __aexit__(self, *_exc_info: object) -> None:
        self.stop()
        await self.join(timeout_ms=0)

    async def _serve(self) -> None:
        await asyncio.gather(*map(self._watch, self._queues))

    async def _watch(self, queue: str) -> None:
        while not self.is_stopping:
            delay_ms = _CHECK_INTERVAL_MS
            try:
                await self._check(queue)
            except ShardCountError as error:
                self._report(error)
            except ServerError as error:
                LOG.log(self._log_throttle.level(error), "Queue %s: failed to read the shard count: %s", queue, error)
            except EchoMQError as error:  # The fetcher reports connection problems.
                LOG.debug("Queue %s: failed to read the shard count: %s", queue, error)
                delay_ms = _RETRY_INTERVAL_MS
            self._untried.discard(queue)
            if not self._untried:
                self._all_tried.set()
            await self._sleep(delay_ms)

    def _report(self, error: ShardCountError) -> None:
        if self._mismatch is None:
            self._mismatch = error
            if self._is_entered:
                self._on_mismatch(error)
