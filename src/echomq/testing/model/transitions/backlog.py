"""Transitions that set and read backlog limits."""

from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.script import Bodies, CallArgs
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]


def set_max_backlog(space: Keyspace, call: CallArgs) -> Reply:
    """Set or remove one limit. Removing the queue's also removes its count."""
    field, most = call.args["field"], call.args["most"]
    if field not in (b"max", b"lane_max") and not field.startswith(b"g:"):
        return ErrorReply("ERR field must be max, lane_max or g:<group>")
    stored = space.hash(call.keys["backlog"])
    if most:
        stored.set(field, most)
    elif field == b"max":
        stored.remove(field, b"total", b"cursor", b"counted", b"pass_total", b"pass_left")
    else:
        stored.remove(field)
    return 1


def get_max_backlog(space: Keyspace, call: CallArgs) -> Reply:
    """Reply with the queue's limit, the default for lanes, and each lane's own limit."""
    stored = space.hash(call.keys["backlog"])
    return [
        stored.get(field) or b"" for field in (b"max", b"lane_max", *(b"g:" + group for (group,) in call.more_args))
    ]


BODIES: Final[Bodies] = {"set_max_backlog": set_max_backlog, "get_max_backlog": get_max_backlog}
