"""Measure and drop the records of finished work on each server of a namespace."""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from echomq._utils.text import format_bytes
from echomq.connector.address import Address
from echomq.engine.session.connections import AsyncConnectionManager
from echomq.errors import EchoMQError, ServerError
from echomq.features.history.budget import ServerMemory, plan_for_full_server
from echomq.features.history.policy import declare_policy
from echomq.features.queue_clients.purge_aio import shrink
from echomq.protocol.declarations.calls import declare
from echomq.protocol.keys import QueueKeys
from echomq.protocol.retention.calls import measure_records, retention_policy
from echomq.protocol.retention.records import QueueMemory, RetainedKind, RetentionPolicy

_MEASURED_AT_ONCE: Final = 10  # The server runs a pipeline back to back, which delays other clients.

_log: Final = logging.getLogger("echomq.retention")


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

    async def store_policy(self, keys: QueueKeys, policy: RetentionPolicy) -> None:
        """Store a policy with a queue, unless it has one and live workers have another declaration in effect."""
        if (stored := await self._connections.run(retention_policy(keys))) == policy:
            return
        if stored is not None:
            own = declare_policy(keys.queue, policy)
            try:
                (in_effect,) = await self._connections.run(declare(keys.namespace, [own]))
            except EchoMQError:  # Another cluster node has the answer. The stored policy applies until it is back.
                return
            if in_effect is not None and in_effect.version != own.version:
                return
        await self._connections.run(retention_policy(keys, policy))
        if stored is not None:
            _log.warning("Queue %s: replaced %s with %s", keys.label, stored, policy)

    async def read_budget(self, node: Address, default: int) -> int:
        """Return the largest budget that the queues on a server ask for, so that none can shrink that of another."""
        queues = await self._list_queues(node)
        policies = await self._connections.run_all([retention_policy(keys) for keys in queues])
        budgets = {}
        for keys, policy in zip(queues, policies, strict=True):
            if isinstance(policy, EchoMQError) and policy.is_transient:
                raise policy
            if isinstance(policy, RetentionPolicy) and policy.budget_bytes:
                budgets[keys] = policy.budget_bytes
        budget = max(budgets.values(), default=default)
        if budget < default and len(budgets) < len(queues):  # The others ask for the default, if they have records.
            others = {keys: memory for keys, memory in (await self.measure(node)).items() if keys not in budgets}
            return default if _total_bytes(others) else budget
        return budget

    async def _list_queues(self, node: Address) -> list[QueueKeys]:
        return [keys for keys in await self._list_keys() if await self._connections.node_for(keys.base) == node]

    async def measure(self, node: Address, budget: int | None = None) -> dict[QueueKeys, QueueMemory]:
        """Return the records of each queue on a server."""
        queues = await self._list_queues(node)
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
        droppable = await self._without_kept_results(queues)
        caps = plan_for_full_server([*droppable.values()])
        dropped = await self.apply(droppable, caps)
        if not dropped and "workflows" in caps:  # They have to stay, so the later kinds give way.
            others = [replace(memory, sizes={**memory.sizes, "workflows": 0}) for memory in droppable.values()]
            dropped = await self.apply(droppable, plan_for_full_server(others))
        if dropped:
            counts = ", ".join(f"{kind} of queue {queue} ({count})" for (queue, kind), count in dropped.items())
            _log.warning("The server is full, so records were dropped to make room for jobs: %s", counts)
            return True
        if caps and _total_bytes(await self.measure(node)) < _total_bytes(queues):  # Another caller was first.
            return True
        kinds: tuple[RetainedKind, ...] = ("dead", "workflows", "results")
        kept = {(keys.label, kind): memory.sizes[kind] for keys, memory in queues.items() for kind in kinds}
        if total := sum(kept.values()):
            message = "The server is full, and keeps %s of failures, workflows and results, most of it in queue %s (%s)"
            _log.warning(message, format_bytes(total), *max(kept, key=kept.__getitem__))
        return False

    async def _without_kept_results(self, queues: Mapping[QueueKeys, QueueMemory]) -> dict[QueueKeys, QueueMemory]:
        """Leave out the results that a policy keeps, so that those of other queues give way instead."""
        droppable = dict(queues)
        for keys, memory in queues.items():
            policy = await self._connections.run(retention_policy(keys)) if memory.sizes["results"] else None
            if policy and policy.keeps_results:
                droppable[keys] = replace(memory, sizes={**memory.sizes, "results": 0})
        return droppable


def _total_bytes(queues: Mapping[QueueKeys, QueueMemory]) -> int:
    return sum(sum(memory.sizes.values()) for memory in queues.values())
