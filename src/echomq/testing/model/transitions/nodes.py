"""Leases on node ids, which keep job ids unique across processes.

Each node id has a high-water mark: the latest timestamp for which its holder may mint ids. The next holder starts after
that mark, so uniqueness does not depend on synchronized clocks. The lease only decides when the node id can be reused.
"""

from dataclasses import dataclass
from typing import Final

from echomq.protocol.call import Reply
from echomq.protocol.ids import MAX_NODE_ID
from echomq.testing.model.lib.script import Bodies, CallArgs
from echomq.testing.model.store.base import require_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import Hash, ZSet

__all__ = ["BODIES"]


def lease_node(space: Keyspace, call: CallArgs) -> Reply:
    """Lease or renew a node id. Replies [leased, node, after, mark] or [exhausted, ms until a lease expires]."""
    registry, owner, requested_mark = _Registry.of(space, call), call.args["owner"], call.integer("mark_ms")
    lease_ms = call.integer("lease_ms")
    held, unused = call.args["node"], registry.never_leased(int(call.args.get("wish") or 0))
    if registry.is_held(held, owner):
        node, after = held, registry.mark_of(held)
        mark = max(requested_mark, after)
    elif unused is not None:
        node, after, mark = unused, 0, requested_mark
    else:
        (node, deadline), *_ = registry.deadlines.pairs()
        if deadline > space.now_ms:
            return [b"exhausted", b"%d" % (deadline - space.now_ms)]
        after = registry.mark_of(node)
        mark = max(requested_mark, after + lease_ms)
    registry.write(node, owner, mark_ms=mark, expires_at=space.now_ms + lease_ms)
    return [b"leased", node, b"%d" % after, b"%d" % mark]


@dataclass(frozen=True, slots=True)
class _Registry:
    """The lease deadline, owner and high-water mark of every node id that was ever leased."""

    deadlines: ZSet
    owners: Hash

    @classmethod
    def of(cls, space: Keyspace, call: CallArgs) -> "_Registry":
        return cls(space.zset(call.keys["nodes"]), space.hash(call.keys["owners"]))

    def mark_of(self, node: bytes) -> int:
        return require_int(self._owner_and_mark(node)[1], b"the mark of node %b" % node)

    def is_held(self, node: bytes, owner: bytes) -> bool:
        return bool(node) and self._owner_and_mark(node)[0] == owner

    def write(self, node: bytes, owner: bytes, *, mark_ms: int, expires_at: int) -> None:
        self.owners.set(node, b"%b %d" % (owner, mark_ms))
        self.deadlines.add(node, expires_at)

    def never_leased(self, preferred: int) -> bytes | None:
        """Return the first unused node id at or after the preferred one, wrapping around."""
        numbers = (b"%d" % ((preferred + step) % (MAX_NODE_ID + 1)) for step in range(MAX_NODE_ID + 1))
        return next((node for node in numbers if node not in self.deadlines), None)

    def _owner_and_mark(self, node: bytes) -> tuple[bytes, bytes]:
        owner, _, mark = (self.owners.get(node) or b" 0").rpartition(b" ")
        return owner, mark


def return_node(space: Keyspace, call: CallArgs) -> Reply:
    """Release a node id and lower its mark to the last timestamp used. Replies [returned] or [not_held]."""
    registry, owner, node = _Registry.of(space, call), call.args["owner"], call.args["node"]
    if not registry.is_held(node, owner):
        return [b"not_held"]
    mark = min(registry.mark_of(node), call.integer("last_ms"))
    registry.write(node, owner, mark_ms=mark, expires_at=space.now_ms)
    return [b"returned"]


BODIES: Final[Bodies] = {"lease_node": lease_node, "return_node": return_node}
