"""The transition that publishes life-cycle events."""

from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.testing.model.lib.script import Bodies, CallArgs
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]


def publish_events(space: Keyspace, call: CallArgs) -> Reply:
    """Publish messages on the `events` channel. Replies their number."""
    count = len(call.more_args)
    if count > MAX_BATCH_SIZE:
        return ErrorReply(f"ERR the batch has {count} events and the limit is {MAX_BATCH_SIZE}")
    for (message,) in call.more_args:
        space.publish(call.keys["base"] + b"events", message)
    return count


BODIES: Final[Bodies] = {"publish_events": publish_events}
