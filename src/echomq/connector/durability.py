"""Implement `EchoMQ(durability=...)`: confirm that a write has reached the disk or the replicas. No I/O.

At the level "replicated", `WAIT` confirms that the replicas have a write. At the level "fsync", `WAITAOF` confirms that
the write is on disk. This file calls either command a *wait*. A wait covers the earlier writes of the connection that
sends it, and blocks that connection. Durable writes therefore use connections of their own (`aio/durable.py` and
`sync/durable.py`), which hold back the reply to each call until a wait has confirmed the call. Each such connection
asks its `Confirmer` which commands to send:

1. Before the first write, and again after a failed wait, a wait checks that the server can provide the level. For
   "fsync", the `appendfsync` policy is checked too, because with `everysec` many servers reply to `WAITAOF` too early.
2. The calls run. A wait is only sent once the calls have their final replies, so the wait also covers a call that was
   resent after `NOSCRIPT`.
3. A call may write nothing because its work is already done, such as an enqueue that is retried on a new connection.
   Since Redis 7.2, a wait does not cover the write that another connection made. Unless the reply proves that the call
   wrote something, the connection therefore writes a dummy key, the *barrier*, before the wait. Writes are persisted
   and replicated in order, so confirming the barrier confirms all earlier writes.

If the application has not chosen a level, only enqueues use such a connection, and only if the server has replicas.
Their `LenientConfirmer` waits like "replicated", but gives up on a replica unless a failover is under way.

`Call.is_confirmed_at` decides which calls use such a connection. `replicas.py` explains how many replicas to wait for.
"""

import logging
import re
from collections.abc import Generator, Iterable
from dataclasses import dataclass, fields, replace
from typing import Final, NamedTuple

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import UnconfirmedError
from echomq.connector.address import Address
from echomq.connector.commands import command_call
from echomq.connector.options import ConnectionOptions, Durability
from echomq.connector.replicas import INFO_REPLICATION, RecentReplicas
from echomq.connector.topology.router import Router
from echomq.errors import DurabilityError, EchoMQError, OutcomeUnknownError
from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.keys import BARRIER_KEY, QueueKeys

type Steps[T] = Generator[list[Call[object]], list[Reply], T]
"""Yields raw commands to pipeline and receives their replies, until it returns a result."""

# The most waits for one write while only some replicas respond. With the default timeout of two seconds, they outlast
# the five to seven seconds that it takes to declare a replica down.
_MAX_WAITS: Final = 5
# A replica that has just reconnected looks as if it were loading a copy of the data, until it acknowledges a write.
# This is how long the replica gets to do so. It only needs one round trip from the primary.
_LOADING_PROBE_MS: Final = 200
# At the default durability, an enqueue waits in four steps, between which the router looks for a failover. If the
# sentinels or the cluster are slow to reply, there are further steps.
_LENIENT_STEP: Final = Durability("replicated", timeout=0.25)
_LENIENT_STEPS: Final = 4
_MAX_LENIENT_STEPS: Final = 12
# How long enqueues go on without a replica that has not responded, and the longest pause between them during that time.
# After a pause, the replica may have caught up and been promoted without this connection noticing.
_MAX_EXCUSED_S: Final = 30.0
_MAX_EXCUSED_PAUSE_S: Final = 2.0
_DEVELOPMENT_ADVICE: Final = 'For development without replicas, use durability="memory"'

# Replies 1 if the user may run `CONFIG GET appendfsync`. Just trying that command could leave a denial in the ACL log.
_MAY_READ_POLICY: Final = command_call((b"EVAL", b"return redis.acl_check_cmd('CONFIG', 'GET', 'appendfsync')", 0))
# At `maxmemory`, the server only lets a script run SET if the script has already written, which the first DEL provides.
# Without that DEL, jobs could not be completed or removed on a full server.
_WRITE_BARRIER: Final = (
    b"redis.call('DEL', KEYS[1]) local reply = redis.call('SET', KEYS[1], 1) redis.call('DEL', KEYS[1]) return reply"
)
# Replies of a node that is not a working primary. The write itself then gets an error that the connector can act on.
_NOT_PRIMARY: Final = re.compile(
    r"(UNBLOCKED|LOADING|BUSY|MASTERDOWN|CLUSTERDOWN|READONLY)\b|ERR .* with replica instances"
)

_log: Final = logging.getLogger("echomq.connector")


@dataclass(frozen=True, slots=True, kw_only=True)
class DurableOptions(ConnectionOptions):
    """The options of a connector that confirms every call, except raw commands, before it returns.

    Attributes:
        durability: The level.
        is_embedded: Whether the server is echomq's own, which may be reconfigured.
        needs_replica: Whether "replicated" refuses a primary without replicas. If False, a call only waits for the
            replicas that the server and the sentinels reveal, which may be none.
        is_lenient: Whether a call succeeds without replicas that lag. See `LenientConfirmer`.
    """

    durability: Durability
    is_embedded: bool = False
    needs_replica: bool = True
    is_lenient: bool = False


def counts_replicas(options: ConnectionOptions) -> bool:
    """Return whether a connector has to find out how many replicas to wait for."""
    if not isinstance(options, DurableOptions):
        return False
    return options.durability.level == "replicated" and options.durability.replicas is None


def durable_options(
    options: ConnectionOptions, durability: Durability, *, is_embedded: bool = False, needs_replica: bool = True
) -> DurableOptions:
    """Add a durability level to options, leaving enough time for a call that is queued behind a wait."""
    values = {option.name: getattr(options, option.name) for option in fields(options) if option.init}
    values["reply_timeout"] = max(options.reply_timeout_s, 2.5 * durability.timeout_ms / 1000)
    return DurableOptions(**values, durability=durability, is_embedded=is_embedded, needs_replica=needs_replica)


def lenient_options(options: ConnectionOptions) -> DurableOptions:
    """Return the options for the enqueues of an application that has not chosen a level."""
    return replace(durable_options(options, _LENIENT_STEP, needs_replica=False), is_lenient=True)


class Confirmation(NamedTuple):
    """The result of a wait: why it failed (or None), and the reply to the barrier write (or None if there was none)."""

    problem: str | None
    barrier_reply: Reply

    def applies_to(self, call: Call[object], reply: Reply) -> bool:
        """Return whether this wait decides a call's outcome. If not, the call needs another wait.

        That happens if the call needs a barrier, but the wait succeeded without one.
        """
        return self.problem is not None or self.barrier_reply is not None or not _needs_barrier(call, reply)

    def error_for(self, call: Call[object], reply: Reply) -> OutcomeUnknownError | None:
        """Return the error for a call that ran before the wait, or None if it is confirmed."""
        if self.problem is not None:
            return unconfirmed_error(call, reply, self.problem)
        if self.barrier_reply != b"OK" and _needs_barrier(call, reply):
            return unconfirmed_error(call, reply, f"the server rejected a write ({self.barrier_reply})")
        return None


class Confirmer:
    """Yields the commands that confirm the writes of one connection. The connection sends them.

    Attributes:
        is_available: Whether the last wait succeeded. If not, `check` must precede the next write.
        needs_refresh: Whether the router should be refreshed before the next commands are sent.
    """

    def __init__(self, options: DurableOptions, node: Address, router: Router) -> None:
        self.is_available = False
        self.needs_refresh = False
        self._node = node
        self._server = str(node)
        self._router = router
        self._connected_at = SYSTEM_CLOCK.monotonic()
        self._durability = options.durability
        self._needs_replica = options.needs_replica
        self._is_embedded = options.is_embedded
        self._is_lenient = options.is_lenient
        self._recent_replicas = RecentReplicas(SYSTEM_CLOCK.monotonic)
        self._probed_replicas: set[bytes] = set()
        self._reads_info = counts_replicas(options)
        policy = (b"SET", b"appendfsync", b"always") if options.is_embedded else (b"GET", b"appendfsync")
        self._policy = command_call((b"CONFIG", *policy))

    def check(self) -> Steps[DurabilityError | None]:
        """Return an error if the server cannot provide the level."""
        if self._is_embedded and self._needs_replica and self._durability.level == "replicated":
            yield [command_call((b"PING",))]  # `Steps` must send a command.
            reason = f"the embedded server has no replicas. Set ECHOMQ_URL. {_DEVELOPMENT_ADVICE}"
            return DurabilityError("replicated", self._server, reason)
        reads_policy = self._durability.level == "fsync" and (yield [_MAY_READ_POLICY]) == [1]
        try:
            policy, reply, replicas = yield from self._wait([self._policy] if reads_policy else [], has_written=False)
        except DurabilityError as uncounted:
            return uncounted
        error = _check_available(self._durability, reply, replicas, self._server)
        if error is None and policy:
            error = _check_policy(policy[0], self._server)
        self.is_available = error is None and _check_confirmed(self._durability, reply, replicas) is None
        if self._needs_replica and self.is_available:
            self._router.report_confirmation(self._connected_at)
        elif self._needs_replica and error is not None and error.is_transient:
            self._router.report_missing_replicas(self._node)
        return error

    def confirm(self, writes: Iterable[tuple[Call[object], Reply]]) -> Steps[Confirmation]:
        """Confirm calls that have their final replies.

        If only some replicas respond, the wait is repeated, because the silent replicas may soon be declared down.
        Sending the calls again instead would change their replies: for example, a second cancellation finds no job.
        """
        before = _barrier_calls(writes)
        repeats = _MAX_WAITS - 1 if self._durability.replicas is None else 0
        try:
            barrier, reply, replicas = yield from self._wait(before)
            while repeats and isinstance(reply, int) and 0 < reply < replicas:
                repeats -= 1
                barrier, reply, replicas = yield from self._wait(before)
        except DurabilityError as uncounted:
            self.is_available = False
            return Confirmation(uncounted.reason, None)
        problem = _check_confirmed(self._durability, reply, replicas)
        self.is_available = problem is None
        return Confirmation(problem, barrier[0] if barrier else None)

    def _wait(self, before: list[Call[object]], *, has_written: bool = True) -> Steps[tuple[list[Reply], Reply, int]]:
        """Send commands and a wait. Return the commands' replies, the wait's reply and the replicas required.

        The replicas are counted again after the wait, because a replica may have been declared down or have joined
        meanwhile. If the wait succeeded but more replicas are required by then, it is repeated with the new number.

        Raises:
            DurabilityError: The number of replicas is not known.
        """
        if self._durability.level == "fsync":
            *replies, reply = yield [*before, command_call((b"WAITAOF", 1, 0, self._durability.timeout_ms))]
            return replies, reply, 0
        try:
            requested = self._count_replicas()
        except DurabilityError:
            requested = 0  # `Steps` must send a command. If the error persists, the count below raises it.
        if self._reads_info and not self._recent_replicas.count():
            # The primary has reported no up-to-date replica so far. A replica that the sentinels or the cluster list
            # may still be copying the data, and could not respond. Only the INFO that follows the wait shows that, so
            # ask for at most one replica at first.
            requested = min(requested, 1)
        while True:
            *replies, reply = yield from self._wait_for_replicas(before, requested, self._durability.timeout_ms)
            if has_written and isinstance(reply, int):
                reply = yield from self._probe_loading_replicas(reply)
            required = self._count_replicas()
            if isinstance(reply, int) and requested <= reply < required:
                requested = required
                continue
            if isinstance(reply, int) and reply < required:
                # The primary may have been replaced, so have the router check another sentinel or node.
                self._router.report_failure(self._node)
            elif required == 0 and _is_blocked(reply) and not self._is_lenient:
                reply = 0  # Without replicas, it does not matter that WAIT is blocked.
            return replies, reply, required

    def _probe_loading_replicas(self, confirmations: int) -> Steps[Reply]:
        """Wait briefly, once, for each replica that seems to be loading. Return the reply to the latest `WAIT`.

        A replica that has merely reconnected acknowledges at once, and is counted from then on. The connection must
        have written before, or `WAIT` would not ask the replicas.
        """
        recent = self._recent_replicas
        unprobed = recent.loading - self._probed_replicas
        reply: Reply = confirmations
        if unprobed:
            timeout_ms = min(_LOADING_PROBE_MS, self._durability.timeout_ms)
            [reply] = yield from self._wait_for_replicas([], recent.count() + len(unprobed), timeout_ms)
        self._probed_replicas = (self._probed_replicas | unprobed) & recent.loading
        return reply

    def _wait_for_replicas(self, before: list[Call[object]], count: int, timeout_ms: int) -> Steps[list[Reply]]:
        """Send commands and a `WAIT`, and return their replies. The same round trip reads the primary's replicas."""
        commands = [*before, command_call((b"WAIT", count, timeout_ms))]
        if not self._reads_info:
            return (yield commands)
        *replies, info = yield [*commands, INFO_REPLICATION]
        if isinstance(info, bytes):
            self._recent_replicas.update(info)
        elif _is_blocked(info):
            self._reads_info = False
            # INFO is forbidden from now on. Forget which replicas were copying, or they would never count again.
            self._recent_replicas.update(b"")
        elif isinstance(replies[-1], int):
            replies[-1] = info  # The connection or the server has failed since the wait.
        return replies

    def _count_replicas(self) -> int:
        if self._durability.replicas is not None:
            return self._durability.replicas
        try:
            listed = self._router.count_replicas(self._node, self._recent_replicas)
        except DurabilityError as error:
            if error.is_transient or self._needs_replica:
                raise
            listed = 0
        minimum = 1 if self._needs_replica or self._recent_replicas.loading else 0
        return max(listed, self._recent_replicas.count(), minimum)


@dataclass(slots=True)
class _Excuse:
    """Lets enqueues go on without the replicas that have missed a wait.

    Attributes:
        replicas: How many replicas are still waited for. It only grows, or a promoted replica would go unnoticed.
        offset: A replica is waited for again once it has the writes up to here.
        made_at: The monotonic time of the missed wait.
        used_at: The monotonic time of the latest wait.
    """

    replicas: int
    offset: int
    made_at: float
    used_at: float


class LenientConfirmer(Confirmer):
    """Confirms enqueues at the default durability, where only a failover may keep an enqueue from succeeding.

    A replica that does not respond may lag, be dead or have been promoted. In the last case, the write is about to be
    discarded. It is reported as unconfirmed, so that the enqueue is retried until it reaches the new primary. In the
    other cases, the write succeeds after a second, and further writes do not wait for that replica until it catches up.
    """

    def __init__(self, options: DurableOptions, node: Address, router: Router) -> None:
        super().__init__(options, node, router)
        self.is_available = True
        self._excuse: _Excuse | None = None
        self._expected = 0  # The last count of the replicas, including those that are excused.

    def confirm(self, writes: Iterable[tuple[Call[object], Reply]]) -> Steps[Confirmation]:
        """Wait for the replicas, or until it is clear that their silence does not mean a failover."""
        before, started_at = _barrier_calls(writes), SYSTEM_CLOCK.monotonic()
        if (excuse := self._excuse) is not None:
            if started_at > min(excuse.made_at + _MAX_EXCUSED_S, excuse.used_at + _MAX_EXCUSED_PAUSE_S):
                self._excuse = None
            excuse.used_at = started_at
        try:
            barrier, reply, required = yield from self._wait(before)
            offset, steps = self._recent_replicas.offset, 1
            while isinstance(reply, int) and reply < required:
                if steps >= (_LENIENT_STEPS if self._router.has_checked_since(started_at) else _MAX_LENIENT_STEPS):
                    self._give_up(reply, offset)
                    break
                self._router.suspect_failover()
                self.needs_refresh, steps = True, steps + 1
                barrier, reply, required = yield from self._wait(before)
        except DurabilityError as replaced:
            return Confirmation(replaced.reason, None)
        finally:
            self.needs_refresh = False
        if _is_blocked(reply):
            _log.info("Enqueues do not wait for the replicas of %s, which has rejected WAIT (%s)", self._node, reply)
            self._router.record_refused_wait()
        elif not isinstance(reply, int):
            return Confirmation(_check_confirmed(self._durability, reply, required), None)
        elif reply >= self._expected:
            self._excuse = None
            self._router.lagging.discard(self._node)
        if not barrier:
            return Confirmation(None, None)
        # A working primary that refuses the barrier, as for lack of a permission, must not fail the enqueue.
        is_refused = _is_blocked(barrier[0]) and not str(barrier[0]).startswith("NOREPLICAS")
        return Confirmation(None, b"OK" if is_refused else barrier[0])

    def _give_up(self, responded: int, offset: int) -> None:
        now, router = SYSTEM_CLOCK.monotonic(), self._router
        self._excuse = _Excuse(responded, offset, now, now)
        if not (responded or self._reads_info):
            router.record_replicas(exist=False)  # Without INFO, nothing else would show that the replicas are gone.
        if self._node not in router.lagging:
            router.lagging.add(self._node)
            _log.warning(
                "Only %d of %d replicas of %s confirmed an enqueue within a second. Enqueues continue, but a failover"
                " can lose their jobs until the other replicas have caught up.",
                responded,
                self._expected,
                self._node,
            )

    def _count_replicas(self) -> int:
        recent, router = self._recent_replicas, self._router
        try:
            listed = router.count_replicas(self._node, recent)
        except DurabilityError:
            if router.is_replaced(self._node):
                raise
            listed = 0
        # Without INFO, a single server only shows that it has replicas, and not how many.
        self._expected = max(listed, recent.count(), 0 if self._reads_info or router.is_dynamic else 1)
        if (excuse := self._excuse) is None:
            return self._expected
        excuse.replicas = max(excuse.replicas, recent.count_reached(excuse.offset))
        return min(self._expected, excuse.replicas)


def create_confirmer(options: DurableOptions, node: Address, router: Router) -> Confirmer:
    """Return the confirmer for a new connection."""
    return (LenientConfirmer if options.is_lenient else Confirmer)(options, node, router)


def _is_blocked(reply: Reply) -> bool:
    """Return whether a working primary has refused a command, as its provider or its ACL rules may demand."""
    return isinstance(reply, ErrorReply) and not _NOT_PRIMARY.match(reply.text)


def _check_policy(reply: Reply, server: str) -> DurabilityError | None:
    """Return an error if the reply to `CONFIG GET` shows that the server does not sync every write."""
    match reply:
        case {b"appendfsync": bytes(policy)} | [b"appendfsync", bytes(policy)] if policy != b"always":
            reason = f"it cannot confirm a sync with `appendfsync {policy.decode()}`. Set `appendfsync always`"
            return DurabilityError("fsync", server, reason)
        case _:
            return None


def needs_wait(call: Call[object], reply: Reply | EchoMQError) -> bool:
    """Return whether a reply has to be confirmed. Errors do not, and neither do replies that are `is_empty`."""
    is_empty = call.transition.is_empty
    return not (isinstance(reply, ErrorReply | EchoMQError) or (is_empty is not None and is_empty(reply)))


def _needs_barrier(call: Call[object], reply: Reply) -> bool:
    """Return whether a call may have written nothing, and may depend on an earlier write."""
    transition = call.transition
    # A claim that needs a wait has written. A report needs no confirmation, and is only on this connection because it
    # shares a pipeline with a write.
    if transition.effect in ("claim", "report"):
        return False
    return transition.has_written is None or not transition.has_written(reply)


def _barrier_calls(writes: Iterable[tuple[Call[object], Reply]]) -> list[Call[object]]:
    """Return a raw command that writes the barrier key, if any of the calls needs that. One covers all of them."""
    keys = [call.keys[0] for call, reply in writes if _needs_barrier(call, reply)]
    if not keys:
        return []
    key = keys[-1]
    barrier = BARRIER_KEY if key.startswith(b"{emq}") else QueueKeys.from_key(key).barrier
    return [command_call((b"EVAL", _WRITE_BARRIER, 1, barrier))]


def _check_available(durability: Durability, reply: Reply, replicas: int, server: str) -> DurabilityError | None:
    """Return an error if the reply to a wait shows that the server cannot provide the level."""
    if not isinstance(reply, ErrorReply):
        if durability.level == "replicated" and (problem := _check_confirmed(durability, reply, replicas)):
            reason = f"{problem}. Add a replica or repair replication"
            if reply == 0:
                reason += f". {_DEVELOPMENT_ADVICE}"
            return DurabilityError(durability.level, server, reason, is_transient=True)
        return None
    if _NOT_PRIMARY.match(reply.text):
        return None
    command = "WAITAOF" if durability.level == "fsync" else "WAIT"
    if reply.code == "NOPERM":
        reason = f"the user may not run {command}. Add +{command.lower()} to its ACL rules"
    elif "appendonly" in reply.text:
        reason = "the append-only file is disabled. Set `appendonly yes` and `appendfsync always`"
    elif "unknown command" in reply.text:
        version = ", which requires Valkey or Redis 7.2 or later" if durability.level == "fsync" else ""
        reason = f"it has no {command} command{version}. If your provider blocks it, remove the `durability` option"
    else:
        reason = f"it rejected {command} ({reply.text})"
    return DurabilityError(durability.level, server, reason)


def _check_confirmed(durability: Durability, reply: Reply, replicas: int) -> str | None:
    """Return why the reply to a wait does not confirm the writes before it, or None if it does."""
    within = f"within {durability.timeout_ms / 1000:g}s"
    match reply:
        case int(count) if count < replicas:
            return f"only {count} of {replicas} required replicas responded {within}"
        # WAITAOF replies with a pair, whose first item is 1 if the local file was synced. WAIT replies with a count.
        case [0, _]:
            return f"the server did not sync its append-only file {within}"
        case int() | [1, _]:
            return None
        case OutcomeUnknownError(reason=reason):
            return reason
        case _:
            return f"the wait for the confirmation failed ({reply})"


def unconfirmed_error(call: Call[object], reply: Reply, reason: str) -> UnconfirmedError:
    """Return the error for a call that ran, but that a failure could still undo."""
    return UnconfirmedError(call.description, idempotent=call.transition.idempotent, reason=reason, reply=reply)
