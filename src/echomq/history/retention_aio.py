"""Measure and drop the records of finished work on each server of a namespace."""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from echomq.connector.address import Address
from echomq.engine.session.connections import AsyncConnectionManager
from echomq.errors import EchoMQError, ServerError
from echomq.history.budget import ServerMemory, plan_for_full_server
from echomq.protocol.keys import QueueKeys
from echomq.protocol.retention.calls import measure_records
from echomq.protocol.retention.records import QueueMemory, RetainedKind
from echomq.queues.purge_aio import shrink

_MEASURED_AT_ONCE: Final = 10  # The server runs a pipeline back to back, which delays other clients.


class AsyncRetention:
    """Takes the measurements for `budget.py` and carries out its plans. Skips queues that the ACL user may not read."""

    def __init__(
        self, connections: AsyncConnectionManager, list_keys: Callable[[], Awaitable[Sequence[QueueKeys]]]
    ) -> None:
        self._connections = connections
        self._list_keys = list_keys

    async def read_server(self, node: Address) -> ServerMemory:
        """Return the memory of a server. Managed ones block CONFIG, and some also INFO."""
        try:
            return ServerMemory.parse(await self._connections.command("INFO", "memory", node=node))
        except ServerError as error:
            if error.is_transient:
                raise
            return ServerMemory()

    async def measure(self, node: Address, budget: int | None = None) -> dict[QueueKeys, QueueMemory]:
        """Return the records of each queue on a server."""
        queues = [keys for keys in await self._list_keys() if await self._connections.node_for(keys.base) == node]
        found: list[QueueMemory | EchoMQError] = []
        for start in range(0, len(queues), _MEASURED_AT_ONCE):
            batch = queues[start : start + _MEASURED_AT_ONCE]
            found += await self._connections.run_all([measure_records(keys, budget=budget) for keys in batch])
        return {keys: each for keys, each in zip(queues, found, strict=True) if isinstance(each, QueueMemory)}

    async def apply(
        self, queues: Mapping[QueueKeys, QueueMemory], caps: Mapping[RetainedKind, int]
    ) -> Counter[tuple[str, RetainedKind]]:
        """Shrink each kind of record in each queue to its cap in bytes, and return how many records were dropped."""
        dropped = Counter[tuple[str, RetainedKind]]()
        for kind, cap in caps.items():
            for keys, memory in queues.items():
                if memory.sizes[kind] > cap:
                    dropped[keys.queue, kind] += await shrink(self._connections.run, keys, kind, cap)
        return +dropped

    async def make_room(self, key: bytes) -> bool:
        """Drop records on the full server that owns a key, and return whether this or another caller dropped any."""
        queues = await self.measure(node := await self._connections.node_for(key))
        if not (caps := plan_for_full_server([*queues.values()])):
            return False
        if await self.apply(queues, caps):
            return True
        return _total_bytes(await self.measure(node)) < _total_bytes(queues)  # Another caller may have been first.


def _total_bytes(queues: Mapping[QueueKeys, QueueMemory]) -> int:
    return sum(sum(memory.sizes.values()) for memory in queues.values())
