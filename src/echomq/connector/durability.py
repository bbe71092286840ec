"""Durability levels, and the commands that confirm a write. No I/O.

`WAIT` and `WAITAOF` cover the earlier writes of the connection that sends them, and block that connection. Durable
writes therefore use connections of their own, which hold back each reply until one of those commands, called a
wait here, has confirmed it:

1. Before the first write, and again after a failed wait, a wait checks that the server can provide the level. For
   "fsync", the `appendfsync` policy is checked too, because with `everysec` many servers reply to `WAITAOF` too early.
2. The calls run. A wait is only sent once they have their final replies, so it also covers a call that was resent after
   `NOSCRIPT`.
3. A call can find that its job already exists and write nothing. That job may have been written by another connection,
   which a wait does not cover since Redis 7.2. The connection then writes a small key, the barrier, before the wait.
   Writes are persisted and replicated in order, so confirming the barrier also confirms the job.
"""

import re
from dataclasses import dataclass, fields
from typing import Final

from echomq.connector.commands import command_call
from echomq.connector.options import ConnectionOptions, Durability
from echomq.errors import DurabilityError, NotEnoughReplicasError, OutcomeUnknownError
from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.keys import QueueKeys
from echomq.protocol.monitoring.calls import REGISTER_QUEUES
from echomq.protocol.workflows.calls import DELIVER, PUMP

__all__ = [
    "MAY_READ_POLICY",
    "DurableOptions",
    "barrier_call",
    "check_available",
    "check_confirmed",
    "check_policy",
    "durable_options",
    "needs_barrier",
    "policy_call",
    "unconfirmed_error",
    "wait_call",
]

MAY_READ_POLICY: Final = command_call((b"EVAL", b"return redis.acl_check_cmd('CONFIG', 'GET', 'appendfsync')", 0))
"""Replies 1 if `policy_call` is allowed. Unlike trying it, this leaves no denial in the ACL log."""

_BARRIER_TTL_MS: Final = 60_000
# Replies of a node that is not a working primary. The write itself then gets an error that the connector can act on.
_NOT_PRIMARY: Final = re.compile(
    r"(UNBLOCKED|LOADING|BUSY|MASTERDOWN|CLUSTERDOWN|READONLY)\b|ERR .* with replica instances"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DurableOptions(ConnectionOptions):
    """The options of a connector that confirms every call, except raw commands, before it returns."""

    durability: Durability
    is_embedded: bool = False


def durable_options(options: ConnectionOptions, durability: Durability, *, is_embedded: bool = False) -> DurableOptions:
    """Add a durability level to options, leaving enough time for a call that is queued behind a wait."""
    values = {option.name: getattr(options, option.name) for option in fields(options) if option.init}
    values["reply_timeout"] = max(options.reply_timeout_s, 2.5 * durability.timeout_ms / 1000)
    return DurableOptions(**values, durability=durability, is_embedded=is_embedded)


def wait_call(durability: Durability) -> Call[object]:
    """Return the raw command that waits for the earlier writes of its connection."""
    if durability.level == "fsync":
        return command_call((b"WAITAOF", 1, 0, durability.timeout_ms))
    return command_call((b"WAIT", durability.replicas, durability.timeout_ms))


def policy_call(options: DurableOptions) -> Call[object]:
    """Return the raw command that reads the `appendfsync` policy, or that sets it on the embedded server."""
    parts = (b"SET", b"appendfsync", b"always") if options.is_embedded else (b"GET", b"appendfsync")
    return command_call((b"CONFIG", *parts))


def check_policy(reply: Reply, server: str) -> DurabilityError | None:
    """Return an error if the reply to `policy_call` shows that the server does not sync every write."""
    match reply:
        case {b"appendfsync": bytes(policy)} | [b"appendfsync", bytes(policy)] if policy != b"always":
            reason = f"it cannot confirm a sync with `appendfsync {policy.decode()}`. Set `appendfsync always`"
            return DurabilityError("fsync", server, reason)
        case _:
            return None


def needs_barrier(call: Call[object], reply: Reply) -> bool:
    """Return whether an enqueue may have written nothing. It replies 1 for each job that it creates."""
    if call.transition is REGISTER_QUEUES:  # It is pipelined with enqueues, but need not be durable.
        return False
    if call.transition is DELIVER or call.transition is PUMP:  # Their replies do not show whether they wrote.
        return True
    return not (reply == 1 or (isinstance(reply, list) and 1 in reply))


def barrier_call(call: Call[object]) -> Call[object]:
    """Return a raw command that writes to the slot of `call`."""
    return command_call((b"SET", QueueKeys.from_key(call.keys[0]).barrier, 1, b"PX", _BARRIER_TTL_MS))


def check_available(durability: Durability, reply: Reply, server: str) -> DurabilityError | None:
    """Return an error if the reply to a wait shows that the server cannot provide the level."""
    if not isinstance(reply, ErrorReply):
        if durability.level == "replicated" and (problem := check_confirmed(durability, reply)):
            return NotEnoughReplicasError(durability.level, server, f"{problem}. Add a replica or repair replication")
        return None
    if _NOT_PRIMARY.match(reply.text):
        return None
    command = "WAITAOF" if durability.level == "fsync" else "WAIT"
    if reply.code == "NOPERM":
        reason = f"the user may not run {command}. Add +{command.lower()} to its ACL rules"
    elif "appendonly" in reply.text:
        reason = "the append-only file is disabled. Set `appendonly yes` and `appendfsync always`"
    elif "unknown command" in reply.text and durability.level == "fsync":
        reason = "it has no WAITAOF command, which requires Valkey or Redis 7.2 or later"
    else:
        reason = f"it rejected {command} ({reply.text})"
    return DurabilityError(durability.level, server, reason)


def check_confirmed(durability: Durability, reply: Reply) -> str | None:
    """Return why the reply to a wait does not confirm the writes before it, or None if it does."""
    within = f"within {durability.timeout_ms / 1000:g}s"
    match reply:
        case int(count) if count < durability.replicas:
            return f"only {count} of {durability.replicas} required replicas responded {within}"
        case [0, _]:
            return f"the server did not sync its append-only file {within}"
        case int() | [1, _]:
            return None
        case _:
            return f"the wait for the confirmation failed ({reply})"


def unconfirmed_error(call: Call[object], reason: str) -> OutcomeUnknownError:
    """Return the error for a call that ran, but that a failure could still undo."""
    return OutcomeUnknownError(call.description, idempotent=call.transition.idempotent, reason=reason)
