"""Transitions that set and read backlog limits."""

from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.model.lib.script import Bodies, CallArgs, try_read
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]


def set_max_backlog(space: Keyspace, call: CallArgs) -> Reply:
    """Set or remove one limit. Removing the queue's also removes its count."""
    scope, most, group = call.args["scope"], call.args["most"], call.args["group"]
    if scope not in (b"max", b"lane_max") and (scope != b"lane" or not group):
        return ErrorReply("ERR scope must be max, lane_max, or lane with a group")
    queue, lanes = space.hash(call.keys["backlog"]), space.hash(call.keys["gbacklog"])
    stored, field = (lanes, group) if scope == b"lane" else (queue, scope)
    queue.remove(b"overrides")
    stored.remove(field)
    if most:
        stored.set(field, most)
    elif scope == b"max":
        queue.remove(b"total", b"cursor", b"counted", b"pass_total", b"pass_left")
    if lanes:
        queue.set(b"overrides", 1)
    return 1


def get_max_backlog(space: Keyspace, call: CallArgs) -> Reply:
    """Reply with the queue's limit, the default for lanes, and each lane's own limit."""

    def read(key: str, field: bytes) -> bytes:
        return try_read(lambda: space.hash(call.keys[key]).get(field))[0] or b""

    own = [read("gbacklog", group) for (group,) in call.more_args]
    return [read("backlog", b"max"), read("backlog", b"lane_max"), *own]


BODIES: Final[Bodies] = {"set_max_backlog": set_max_backlog, "get_max_backlog": get_max_backlog}
