"""Measure and drop the records of finished work on each server of a namespace."""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from echomq.connector.address import Address
from echomq.engine.session.connections import AsyncConnectionManager
from echomq.errors import EchoMQError, ServerError
from echomq.history.budget import ServerMemory, plan_for_full_server
from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys, parse_registered
from echomq.protocol.monitoring.calls import list_queues
from echomq.protocol.queues.calls import shard_count
from echomq.protocol.retention.calls import drop_records, measure_records
from echomq.protocol.retention.records import Dropped, QueueMemory, RetainedKind

_MAX_BATCHES: Final = 10_000
_MEASURED_AT_ONCE: Final = 10  # The server runs a pipeline back to back, which delays other clients.


async def shrink(
    run: Callable[[Call[Dropped]], Awaitable[Dropped]], keys: QueueKeys, kind: RetainedKind, keep_bytes: int
) -> int:
    """Drop the oldest records of a shard until the rest fit, and return their number."""
    count = skip = 0
    for _ in range(_MAX_BATCHES):
        dropped = await run(drop_records(keys, kind, keep_bytes=keep_bytes, skip=skip))
        if dropped == Dropped(0, skip):
            break
        count, skip = count + dropped.count, dropped.skip
    return count


class AsyncRetention:
    """The requests behind the retention budget. Queues that the user may not read are left out."""

    def __init__(self, connections: AsyncConnectionManager, namespace: str | None) -> None:
        self._connections = connections
        self._namespace = namespace

    async def read_server(self, node: Address) -> ServerMemory:
        """Return the memory of a server. Managed ones block CONFIG, and some also INFO."""
        try:
            return ServerMemory.parse(await self._connections.command("INFO", "memory", node=node))
        except ServerError as error:
            if error.is_transient:
                raise
            return ServerMemory()

    async def measure(self, node: Address, budget: int | None = None) -> dict[QueueKeys, QueueMemory]:
        """Return the records of each shard on a server."""
        shards = [keys for keys in await self._list_shards() if await self._connections.node_for(keys.base) == node]
        found: list[QueueMemory | EchoMQError] = []
        for start in range(0, len(shards), _MEASURED_AT_ONCE):
            batch = shards[start : start + _MEASURED_AT_ONCE]
            found += await self._connections.run_all([measure_records(keys, budget=budget) for keys in batch])
        return {keys: each for keys, each in zip(shards, found, strict=True) if isinstance(each, QueueMemory)}

    async def apply(
        self, shards: Mapping[QueueKeys, QueueMemory], caps: Mapping[RetainedKind, int]
    ) -> Counter[tuple[str, RetainedKind]]:
        """Carry out a plan, and return the number of dropped records by queue and kind."""
        dropped = Counter[tuple[str, RetainedKind]]()
        for kind, cap in caps.items():
            for keys, memory in shards.items():
                if memory.sizes[kind] > cap:
                    dropped[keys.queue, kind] += await shrink(self._connections.run, keys, kind, cap)
        return +dropped

    async def make_room(self, key: bytes) -> bool:
        """Drop records on the full server that owns a key, and return whether this or another caller dropped any."""
        shards = await self.measure(node := await self._connections.node_for(key))
        if not (caps := plan_for_full_server([*shards.values()])):
            return False
        if await self.apply(shards, caps):
            return True
        return _total_bytes(await self.measure(node)) < _total_bytes(shards)  # Unfinished jobs may need them all.

    async def _list_shards(self) -> Sequence[QueueKeys]:
        registered = parse_registered(await self._connections.run(list_queues()))
        queues = [keys for keys in registered if keys.namespace == self._namespace]
        counts = await self._connections.run_all([shard_count(keys) for keys in queues])
        return [
            QueueKeys(keys.queue, keys.namespace, index)
            for keys, stored in zip(queues, counts, strict=True)
            if not isinstance(stored, EchoMQError)
            for index in range(stored.count or 1)
        ]


def _total_bytes(shards: Mapping[QueueKeys, QueueMemory]) -> int:
    return sum(sum(memory.sizes.values()) for memory in shards.values())
