# Generated from retention_aio.py by tools/generate_sync.py. Do not edit.
"""Measure and drop the records of finished work on each server of a namespace."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from echomq.connector.address import Address
from echomq.engine.session.connections import SyncConnectionManager
from echomq.errors import EchoMQError, ServerError
from echomq.history.budget import ServerMemory, plan_for_full_server
from echomq.protocol.keys import QueueKeys
from echomq.protocol.retention.calls import measure_records
from echomq.protocol.retention.records import QueueMemory, RetainedKind
from echomq.queues.purge_sync import shrink

_MEASURED_AT_ONCE: Final = 10  # The server runs a pipeline back to back, which delays other clients.


class SyncRetention:
    """Takes the measurements for `budget.py` and carries out its plans. Skips queues that the ACL user may not read."""

    def __init__(self, connections: SyncConnectionManager, list_keys: Callable[[], Sequence[QueueKeys]]) -> None:
        self._connections = connections
        self._list_keys = list_keys

    def read_server(self, node: Address) -> ServerMemory:
        """Return the memory of a server. Managed ones block CONFIG, and some also INFO."""
        try:
            return ServerMemory.parse(self._connections.command("INFO", "memory", node=node))
        except ServerError as error:
            if error.is_transient:
                raise
            return ServerMemory()

    def measure(self, node: Address, budget: int | None = None) -> dict[QueueKeys, QueueMemory]:
        """Return the records of each queue on a server."""
        queues = [keys for keys in self._list_keys() if self._connections.node_for(keys.base) == node]
        found: list[QueueMemory | EchoMQError] = []
        for start in range(0, len(queues), _MEASURED_AT_ONCE):
            batch = queues[start : start + _MEASURED_AT_ONCE]
            found += self._connections.run_all([measure_records(keys, budget=budget) for keys in batch])
        return {keys: each for keys, each in zip(queues, found, strict=True) if isinstance(each, QueueMemory)}

    def apply(
        self, queues: Mapping[QueueKeys, QueueMemory], caps: Mapping[RetainedKind, int]
    ) -> Counter[tuple[str, RetainedKind]]:
        """Shrink each kind of record in each queue to its cap in bytes, and return how many records were dropped."""
        dropped = Counter[tuple[str, RetainedKind]]()
        for kind, cap in caps.items():
            for keys, memory in queues.items():
                if memory.sizes[kind] > cap:
                    dropped[keys.queue, kind] += shrink(self._connections.run, keys, kind, cap)
        return +dropped

    def make_room(self, key: bytes) -> bool:
        """Drop records on the full server that owns a key, and return whether this or another caller dropped any."""
        queues = self.measure(node := self._connections.node_for(key))
        if not (caps := plan_for_full_server([*queues.values()])):
            return False
        if self.apply(queues, caps):
            return True
        return _total_bytes(self.measure(node)) < _total_bytes(queues)  # Another caller may have been first.


def _total_bytes(queues: Mapping[QueueKeys, QueueMemory]) -> int:
    return sum(sum(memory.sizes.values()) for memory in queues.values())
