"""Measure and drop the records of finished work on each server of a namespace.

Finished jobs leave several *kinds* of record, such as results, dead jobs and the history of completed jobs. A queue's
stored *policy* can protect some kinds, and can set the *budget*, which is the memory that all records may take on a
server.

This code runs in two situations. Workers regularly call `read_budget`, `measure` and `apply` to stay within the budget.
A client calls `make_room` when a full server has rejected its write.
"""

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
        """Return the memory of a server. This uses INFO, because managed servers block CONFIG. Some also block INFO."""
        try:
            return ServerMemory.parse(await self._connections.command("INFO", "memory", node=node))
        except ServerError as error:
            if error.is_transient:
                raise
            return ServerMemory()

    async def store_policy(self, keys: QueueKeys, policy: RetentionPolicy) -> None:
        """Store a worker's policy with a queue.

        During a deploy, old and new workers can declare different policies. A stored policy is not replaced while the
        declaration that is in effect among the live workers differs from this policy.
        """
        if (stored := await self._connections.run(retention_policy(keys))) == policy:
            return
        if stored is not None:
            own = declare_policy(keys.queue, policy)
            try:
                (in_effect,) = await self._connections.run(declare(keys.namespace, [own]))
            except EchoMQError:  # The declarations can be on a failed cluster node. Keep the stored policy.
                return
            if in_effect is not None and in_effect.version != own.version:
                return
        await self._connections.run(retention_policy(keys, policy))
        if stored is not None:
            _log.warning("Queue %s: replaced %s with %s", keys.label, stored, policy)

    async def read_budget(self, node: Address, default: int) -> int:
        """Return the largest budget that the queues on a server ask for.

        All queues share the budget, so a small value in one queue's policy must not cause another queue's records to be
        dropped.
        """
        queues = await self._list_queues(node)
        policies = await self._connections.run_all([retention_policy(keys) for keys in queues])
        budgets = {}
        for keys, policy in zip(queues, policies, strict=True):
            if isinstance(policy, EchoMQError) and policy.is_transient:
                raise policy
            if isinstance(policy, RetentionPolicy) and policy.budget_bytes:
                budgets[keys] = policy.budget_bytes
        budget = max(budgets.values(), default=default)
        # A queue without a budget of its own counts as asking for the default, but only if it has records.
        if budget < default and len(budgets) < len(queues):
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
                    dropped[keys.queue, kind] += await shrink(self._connections, keys, kind, cap)
        return +dropped

    async def make_room(self, key: bytes) -> bool:
        """Drop records on the full server that owns a key, and return whether this or another caller dropped any."""
        queues = await self.measure(node := await self._connections.node_for(key))
        droppable = await self._without_kept_results(queues)
        caps = plan_for_full_server([*droppable.values()])
        dropped = await self.apply(droppable, caps)
        # If nothing was dropped although the plan counted on workflows, those workflows have to stay. Plan again
        # without them, so that the later kinds of record shrink instead.
        if not dropped and "workflows" in caps:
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
        """Count the results that a policy keeps as 0 bytes, so that the results of other queues are dropped instead."""
        droppable = dict(queues)
        for keys, memory in queues.items():
            policy = await self._connections.run(retention_policy(keys)) if memory.sizes["results"] else None
            if policy and policy.keeps_results:
                droppable[keys] = replace(memory, sizes={**memory.sizes, "results": 0})
        return droppable


def _total_bytes(queues: Mapping[QueueKeys, QueueMemory]) -> int:
    return sum(sum(memory.sizes.values()) for memory in queues.values())
