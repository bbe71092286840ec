"""lease_node: lease a node number for minting, or renew it (ours, docs/wire.md).

return_node: give a leased node number back before its lease ends (ours, docs/wire.md).
"""

from contextlib import suppress

from echomq.errors import InvalidOptionError
from echomq.protocol.call import Call, Reply, Transition, reply_error
from echomq.protocol.decoding import MalformedReplyError, decode_int
from echomq.protocol.ids import MAX_ID_TIMESTAMP_MS, MAX_NODE_ID
from echomq.protocol.keys import NODE_OWNERS_KEY, NODES_KEY
from echomq.protocol.records import NodeLeased, NodeNotHeld, NodeReturned, NoNodeAvailable
from echomq.protocol.validation import check_bytes, check_lease, check_number

__all__ = ["LEASE_NODE", "RETURN_NODE", "check_owner", "lease_node", "return_node"]


LEASE_NODE = Transition(
    name="lease_node",
    keys=("nodes", "owners"),
    args=("owner", "node", "mark_ms", "lease_ms", "wish"),
    optional_args=1,
    idempotent=False,
    section="ours",
)

_OWNER_BYTES_MAX = 128


def lease_node(
    owner: bytes, *, node: int | None, mark_ms: int, lease_ms: int, preferred: int = 0
) -> Call[NodeLeased | NoNodeAvailable]:
    """Ask for a node number, or renew the one that is held; ids may then be minted up to `mark_ms`, Unix ms.

    On `NodeLeased`, mint for instants after `after_ms` and up to `mark_ms` only; it may be another number than the one
    held, when that one was lost: the first never leased from `preferred` upwards, around. On `NoNodeAvailable`, mint nothing and
    ask again after `retry_after_ms`. `owner` is unique to one start of one process. The lease ends `lease_ms` from now
    on the server's clock. Repeating a renewal is safe; repeating a first request leases a second number until its lease
    ends.
    """
    args = (
        check_owner(owner),
        b"" if node is None else check_number("node", node, maximum=MAX_NODE_ID),
        check_number("mark_ms", mark_ms, maximum=MAX_ID_TIMESTAMP_MS),
        check_lease(lease_ms),
        check_number("wish", preferred, maximum=MAX_NODE_ID),
    )
    return Call(LEASE_NODE, (NODES_KEY, NODE_OWNERS_KEY), args, _decode_lease_node, "a node number")


def check_owner(owner: bytes) -> bytes:
    """Return the owner's name, 1 to 128 bytes, or raise `ValidationError`."""
    if not 1 <= len(check_bytes("owner", owner)) <= _OWNER_BYTES_MAX:
        raise InvalidOptionError("owner", owner, f"1 to {_OWNER_BYTES_MAX} bytes")
    return owner


def _decode_lease_node(reply: Reply) -> NodeLeased | NoNodeAvailable:
    with suppress(MalformedReplyError):
        match reply:
            case [b"leased", node, after, mark]:
                return NodeLeased(decode_int(node), decode_int(after), decode_int(mark))
            case [b"exhausted", wait]:
                return NoNodeAvailable(decode_int(wait))
            case _:
                pass
    raise reply_error(LEASE_NODE, "a node number", reply)


RETURN_NODE = Transition(
    name="return_node",
    keys=("nodes", "owners"),
    args=("owner", "node", "last_ms"),
    idempotent=True,
    section="ours",
)


def return_node(owner: bytes, node: int, *, last_ms: int) -> Call[NodeReturned | NodeNotHeld]:
    """Give a node number back. `last_ms` is the last instant, Unix ms, that an id of it was minted for.

    Mint nothing with it afterwards. On `NodeNotHeld` nothing changed: the lease had ended and another took the number.
    Safe to repeat.
    """
    args = (check_owner(owner), check_number("node", node, maximum=MAX_NODE_ID), check_number("last_ms", last_ms))
    return Call(RETURN_NODE, (NODES_KEY, NODE_OWNERS_KEY), args, _decode_return_node, "a node number")


def _decode_return_node(reply: Reply) -> NodeReturned | NodeNotHeld:
    match reply:
        case [b"returned"]:
            return NodeReturned()
        case [b"not_held"]:
            return NodeNotHeld()
        case _:
            raise reply_error(RETURN_NODE, "a node number", reply)
