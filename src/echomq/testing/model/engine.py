"""Dispatches calls to the in-memory transitions.

Example:
    model = Model(Keyspace())
    model.run(enqueue(QueueKeys("mail"), job_id, b"hello"))
"""

from typing import Final, TypeVar

from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.testing.model.lib.script import Bodies, CallArgs
from echomq.testing.model.store.base import CorruptDataError
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.transitions import (
    ack,
    attempt,
    audit,
    backlog,
    claim,
    enqueue,
    events,
    firing,
    flows,
    history,
    jobs,
    lanes,
    limits,
    maintenance,
    monitoring,
    nodes,
    queries,
    queues,
    results,
    schedules,
    unique,
    workflows,
)

__all__ = ["BODIES", "Model"]

T = TypeVar("T")

BODIES: Final[Bodies] = {
    **enqueue.BODIES,
    **flows.BODIES,
    **unique.BODIES,
    **claim.BODIES,
    **ack.BODIES,
    **attempt.BODIES,
    **audit.BODIES,
    **backlog.BODIES,
    **maintenance.BODIES,
    **jobs.BODIES,
    **queries.BODIES,
    **results.BODIES,
    **events.BODIES,
    **history.BODIES,
    **queues.BODIES,
    **lanes.BODIES,
    **limits.BODIES,
    **schedules.BODIES,
    **firing.BODIES,
    **monitoring.BODIES,
    **nodes.BODIES,
    **workflows.BODIES,
}
"""The implementation of every transition, by name."""


class Model:
    """Executes calls against a keyspace, with the same results as a real server.

    Args:
        keyspace: The database to operate on.
        audit: Assert that calls that reply with an error change nothing. Slow: it snapshots the whole keyspace.
    """

    def __init__(self, keyspace: Keyspace, *, audit: bool = False) -> None:
        self.keyspace = keyspace
        self._audit = audit

    def run(self, call: Call[T]) -> T:
        """Execute a call and return its decoded verdict. Raises whatever the call's decoder raises."""
        return call.decode(self.reply(call))

    def reply(self, call: Call[T]) -> Reply:
        """Execute a call and return the raw reply. Errors are returned as `ErrorReply`, not raised."""
        before = self.keyspace.dump() if self._audit else None
        reply = self._reply(call)
        if before is not None and isinstance(reply, ErrorReply):
            assert self.keyspace.dump() == before, f"{call.description} failed ({reply.text}) but changed the keyspace"
        return reply

    def _reply(self, call: Call[T]) -> Reply:
        body = BODIES.get(call.transition.name)
        assert body is not None, f"the model has no transition {call.transition.name}"
        if not call.transition.accepts(len(call.keys), len(call.args)):
            return ErrorReply(f"ERR {call.transition.usage}")
        call_args = CallArgs.of(call.transition, tuple(call.keys), tuple(call.args))
        try:
            return body(self.keyspace, call_args)
        except CorruptDataError as error:
            return ErrorReply(error.text.decode("utf-8", "replace"))
