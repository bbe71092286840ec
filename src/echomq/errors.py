"""Exceptions raised by echomq.

The base class of an exception tells you whether the operation took effect:

- `ValidationError`: an argument is invalid. Nothing was sent.
- `ConnectionFailedError`: the server is unreachable. Nothing was sent.
- `ServerError`: the server rejected the operation.
- `OutcomeUnknownError`: the request was sent but no reply arrived. It may have taken effect.
- `ProtocolError`: the reply was malformed or unexpected.

Expected outcomes, such as a duplicate job or an empty queue, are return values (see `echomq.protocol`).
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

__all__ = [
    "CANCELLED",
    "COMPENSATED",
    "EXPIRED",
    "TIMED_OUT",
    "AlreadyRunningError",
    "AuthenticationError",
    "ClockOutOfRangeError",
    "ClosedError",
    "ClusterDownError",
    "ConnectTimeoutError",
    "ConnectionFailedError",
    "CorruptCounterError",
    "CredentialsError",
    "DeadReason",
    "DeadlockError",
    "DecodeError",
    "DisconnectedError",
    "DiscoveryError",
    "DurabilityError",
    "EchoMQError",
    "EmbeddedServerError",
    "EmbeddedUnavailableError",
    "HandshakeError",
    "IdNamespaceError",
    "InvalidAppError",
    "InvalidArgumentsError",
    "InvalidIdError",
    "InvalidNameError",
    "InvalidOptionError",
    "InvalidPayloadError",
    "InvalidResultError",
    "InvalidTaskError",
    "InvalidTokenError",
    "InvalidUrlError",
    "InvalidWorkflowError",
    "JobFailedError",
    "JobTimeoutError",
    "LifespanError",
    "MissingKeyError",
    "NoPermissionError",
    "NodeLeaseExpiredError",
    "NotCommittedError",
    "NotEnoughReplicasError",
    "NotUnderTestError",
    "OutOfMemoryError",
    "OutcomeUnknownError",
    "OverloadedError",
    "PartialEnqueueError",
    "PayloadTooLargeError",
    "ProtocolError",
    "ProtocolVersionError",
    "QueueFullError",
    "ReadOnlyError",
    "ReentrantCallError",
    "ReplyTimeoutError",
    "RequiresResp3Error",
    "ResultNotFoundError",
    "ResultTimeoutError",
    "RunningLoopError",
    "ServerError",
    "ServerLoadingError",
    "ServiceCrashedError",
    "ShardCountError",
    "SignatureMismatchError",
    "SlotMigratingError",
    "StepFailedError",
    "TaskMismatchError",
    "TaskProcessExitedError",
    "UnexpectedHelloError",
    "UnexpectedReplyError",
    "UnknownOptionError",
    "UnknownTaskError",
    "ValidationError",
    "WorkflowFailedError",
    "WorkflowNotFoundError",
    "WrongTypeError",
    "parse_dead_reason",
]


class EchoMQError(Exception):
    """Base class for all echomq errors.

    Attributes:
        is_transient: The same call may succeed later without anyone's intervention, for example after a failover.
        is_unreachable: The server could not be reached, and nothing was executed.
        is_outcome_unknown: The server may have applied the call despite the error.
        is_fatal: No call can succeed, because the client is closed or the server rejected the handshake.
    """

    is_transient = False
    is_unreachable = False
    is_outcome_unknown = False
    is_fatal = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without `__init__`, whose parameters differ from `args`. Process pools send errors that way."""
        return _restore_error, (type(self), self.args), vars(self)


def _restore_error(cls: type[EchoMQError], args: tuple[Any, ...]) -> EchoMQError:
    error = cls.__new__(cls)
    error.args = args
    return error


# Invalid input


class ValidationError(EchoMQError, ValueError):
    """Base class for invalid input. Nothing was sent to the server."""


class InvalidIdError(ValidationError):
    """The value is not a branded id, or belongs to the wrong namespace."""

    def __init__(self, value: object, reason: str) -> None:
        super().__init__(f"{value!r:.200} is not a valid id: {reason}")
        self.value = value
        self.reason = reason


class InvalidNameError(ValidationError):
    """A queue, lane or schedule name, a namespace or a deduplication id, has invalid characters or length."""

    def __init__(self, kind: str, value: object, expected: str) -> None:
        if isinstance(value, str):
            message = f"{value!r:.200} is not a valid {kind}: expected {expected}"
        else:
            types = "a str, int or UUID" if kind == "lane name" else "a str"
            message = f"{kind} must be {types}, not {type(value).__name__}"
        super().__init__(message)
        self.kind = kind
        self.value = value
        self.expected = expected


class InvalidTokenError(ValidationError):
    """The fencing token is not a positive integer."""

    def __init__(self, value: object) -> None:
        super().__init__(f"token must be the positive integer returned by the claim, got {value!r:.200}")
        self.value = value


class InvalidPayloadError(ValidationError):
    """A payload, result, progress value or log line is not `bytes`."""

    def __init__(self, kind: str, value: object) -> None:
        super().__init__(f"{kind} must be bytes, not {type(value).__name__}. Encode it first.")
        self.kind = kind


class PayloadTooLargeError(ValidationError):
    """A payload, result or progress value exceeds its size limit."""

    def __init__(self, kind: str, size_bytes: int, limit_bytes: int) -> None:
        alternative = "" if kind in ("progress", "checkpoint", "signal", "chunk") else ", or raise `max_payload_bytes`"
        super().__init__(
            f"{kind} is {size_bytes} bytes, but the limit is {limit_bytes}. Store the data elsewhere and pass a"
            f" reference to it{alternative}."
        )
        self.kind = kind
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class InvalidOptionError(ValidationError):
    """An option or argument has an invalid value.

    Attributes:
        name: The name of the option.
        value: The rejected value.
        expected: A description of the valid values.
    """

    def __init__(self, name: str, value: object, expected: str, *, hint: str = "") -> None:
        message = f"{name} must be {expected}, got {value!r:.200}"
        super().__init__(f"{message}. {hint}" if hint else message)
        self.name = name
        self.value = value
        self.expected = expected


class InvalidUrlError(ValidationError):
    """The server URL is missing or invalid. The error never quotes the URL, which may contain a password.

    Attributes:
        reason: What is wrong and how to fix it.
        source: Where the URL came from: `url` or `ECHOMQ_URL`.
    """

    def __init__(self, reason: str, source: str = "url") -> None:
        super().__init__(f"Invalid {'server URL' if source == 'url' else source}: {reason}")
        self.reason = reason
        self.source = source


class UnknownOptionError(InvalidOptionError):
    """The option does not exist.

    Attributes:
        owner: What the option was passed to, such as "task" or "schedule".
        valid_names: The options that are accepted there.
    """

    def __init__(self, owner: str, name: str, value: object, valid_names: tuple[str, ...], *, hint: str = "") -> None:
        sentences = (f"Unknown {owner} option `{name:.100}`.", hint, f"Valid options: {', '.join(valid_names)}")
        ValidationError.__init__(self, " ".join(filter(None, sentences)))
        self.owner = owner
        self.name = name
        self.value = value
        self.expected = f"one of {', '.join(valid_names)}"
        self.valid_names = valid_names


class ShardCountError(ValidationError):
    """The application declares another number of shards for a queue than the server has. Nothing was changed.

    Attributes:
        queue: The queue name.
        declared: The application's count, which is 1 if it does not list the queue in `shards`.
        stored: The server's count, which is 1 for a queue that is in use without shards.
    """

    def __init__(self, queue: str, declared: int, stored: int) -> None:
        found = "is not sharded" if stored == 1 else f"has {stored} shards"
        advice = (
            f"A queue's shard count is fixed. Pass shards={{{queue!r}: {stored}}} to EchoMQ(), or set SHARDS in"
            " Django's ECHOMQ setting. To use another count, enqueue to a new queue and let this one empty."
            " If the queue has been deleted since, restart this process."
        )
        super().__init__(f"Queue {queue} {found} on the server, but this application expects {declared}. {advice}")
        self.queue = queue
        self.declared = declared
        self.stored = stored


class NotUnderTestError(ValidationError):
    """A test used an application other than the one under test, which would have reached a real server.

    Attributes:
        task: The task passed to a test helper, or None if the application tried to connect.
    """

    def __init__(self, task: str | None = None) -> None:
        subject = "This EchoMQ instance is not" if task is None else f"Task {task} does not belong to"
        super().__init__(
            f"{subject} the application under test. Override the `echomq_application` fixture to return your"
            " application, or use `memory_app(app)`. Each additional application needs its own `memory_app` or"
            " `server_app`."
        )
        self.task = task


# Id generation


class NodeLeaseExpiredError(EchoMQError):
    """The minter's node id lease has expired, so new ids could collide with those of another process."""

    def __init__(self) -> None:
        super().__init__(
            "Cannot mint an id without a valid node id lease. Use `app.ajobs(queue).mint()`, which renews the lease"
            " automatically."
        )


class ClockOutOfRangeError(EchoMQError):
    """The system clock is later than the last timestamp that fits in an id (September 2093)."""

    def __init__(self, unix_ms: int) -> None:
        super().__init__(
            f"The system clock reads {unix_ms} ms since the epoch, but ids only support times up to 3903090455551"
            " (September 2093). Correct the clock."
        )
        self.unix_ms = unix_ms


# Error replies

_TRANSIENT_CODES: Final = frozenset(
    {"BUSY", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "NOREPLICAS", "READONLY", "TRYAGAIN"}
)


class ServerError(EchoMQError):
    """The server replied with an error.

    Transitions validate before they write, so a rejected argument or key changes nothing. If the server aborts a script
    partway through, as it can with `NoPermissionError`, the earlier writes are not rolled back.

    Attributes:
        reply: The full error reply.
        code: The first word of the reply, such as `WRONGTYPE`.
        operation: The transition and the job or key it was applied to.
        is_server_wide: The error describes the state of the server or the user, rather than a particular job.
    """

    is_server_wide = False
    advice = "Unless the reply names an invalid argument or key, check the job with `get_state` before retrying."

    def __init__(self, reply: str, *, operation: str, advice: str | None = None) -> None:
        super().__init__(f"{operation} was rejected by the server ({reply}). {advice or self.advice}")
        self.reply = reply
        self.code = reply.split(" ", 1)[0]
        self.is_transient |= self.code in _TRANSIENT_CODES
        self.is_server_wide |= self.is_transient or self.code in ("MISCONF", "NOAUTH")
        self.operation = operation


class IdNamespaceError(ServerError):
    """The job id does not start with `JOB` (error code `EMQKIND`)."""

    advice = "Job ids must start with JOB; nothing was written."


class WrongTypeError(ServerError):
    """One of the queue's keys holds the wrong data type, usually because another application wrote to it."""

    advice = "Another application may have overwritten this key. Inspect and delete it (for a job, use `remove`)."


class CorruptCounterError(ServerError):
    """A counter of a job or a queue, such as its attempts, is not an integer."""

    advice = "Another application may have overwritten this value. Correct it, or delete the job with `remove`."


class OutOfMemoryError(ServerError):
    """The server has reached `maxmemory` and rejects writes that need more memory."""

    is_server_wide = True
    advice = "Raise maxmemory or let workers empty the queue, then retry; nothing was written."


class QueueFullError(ServerError):
    """The queue or lane has reached its `max_backlog`. The job was not enqueued.

    Attributes:
        queue: The queue name.
        lane: The lane that is full, or None if the queue is.
        backlog: The number of ready or blocked jobs there. For a sharded queue, in the job's shard.
        max_backlog: The limit. For a sharded queue, that shard's part of it.
    """

    def __init__(self, queue: str, lane: str | None, backlog: int, max_backlog: int, *, operation: str) -> None:
        subject = f"Queue {queue}" if lane is None else f"Lane {lane} of queue {queue}"
        EchoMQError.__init__(
            self,
            f"{subject} is full: its backlog is {backlog} and max_backlog is {max_backlog}. Retry later, wait with"
            " `task.options(wait_for_capacity=...)`, add workers or raise the limit.",
        )
        self.reply = self.code = "full"
        self.operation = operation
        self.queue = queue
        self.lane = lane
        self.backlog = backlog
        self.max_backlog = max_backlog
        # For the call of one batch, which admits the jobs that fit: a verdict or None for each job.
        self.verdicts: Sequence[Any] = ()


class ReadOnlyError(ServerError):
    """The server is a read-only replica."""

    is_transient = True
    advice = "Connect to the primary; nothing was written."


class ServerLoadingError(ServerError):
    """The server is still loading its dataset after a restart."""

    is_transient = True
    advice = "Retry when the server has finished loading; nothing was written."


class NoPermissionError(ServerError):
    """The ACL user lacks permission for a command, key or channel.

    After `NOPERM`, nothing was written. After `ACL failure in script`, the script's earlier writes remain.
    """

    is_server_wide = True
    advice = "Use another user, or grant the ACL permissions that `echomq doctor` reports as missing."

    def __init__(self, reply: str, *, operation: str, advice: str | None = None) -> None:
        if advice is None and not reply.startswith("NOPERM"):
            advice = f"{self.advice} Check the job with `get_state`, because the operation may be partially applied."
        super().__init__(reply, operation=operation, advice=advice)


# Connections


class ConnectionFailedError(EchoMQError):
    """Base class for connection errors. The request was not executed, so it is safe to retry."""


class ConnectTimeoutError(ConnectionFailedError):
    """The connection was not established within `connect_timeout`."""

    is_transient = is_unreachable = True


class DisconnectedError(ConnectionFailedError):
    """The client is disconnected and could not reconnect in time."""

    is_transient = is_unreachable = True


class ClusterDownError(DisconnectedError):
    """No cluster node serves the queue's hash slot, because the slot is unassigned or a primary has failed."""


class SlotMigratingError(DisconnectedError):
    """The queue's hash slot is moving to another cluster node, and the move did not finish in time."""


class DiscoveryError(ConnectionFailedError):
    """The servers do not match the URL, such as sentinels that do not know its service. The client does not retry."""


class OverloadedError(ConnectionFailedError):
    """`max_in_flight` requests are already waiting for a reply."""

    is_transient = True


class ClosedError(ConnectionFailedError):
    """The client has been closed."""

    is_fatal = True


class RequiresResp3Error(ConnectionFailedError):
    """Pub/sub requires RESP3, but the connection uses RESP2."""


class AuthenticationError(ConnectionFailedError):
    """The server rejected the username or password in the URL. The client does not retry."""

    is_fatal = True


class CredentialsError(DisconnectedError):
    """The `credentials` callback failed, or the server rejected what it returned. The client calls it again."""


class HandshakeError(ConnectionFailedError):
    """The server rejected a handshake step, such as selecting the database. The client does not retry."""

    is_fatal = True

    def __init__(self, step: str, reply: str) -> None:
        advice = "Check the connection settings."
        if step == "select" and not reply.startswith("NOPERM"):
            advice = "Check the database number in the URL. A cluster normally has only database 0."
        super().__init__(f"The server rejected {step} during the handshake ({reply}). {advice}")
        self.step = step
        self.reply = reply


class UnexpectedHelloError(ConnectionFailedError):
    """The handshake reply did not come from a Valkey or Redis server. The client does not retry."""

    is_fatal = True

    def __init__(self, reply: object) -> None:
        if isinstance(reply, bytes) and reply[:2] == b"\x15\x03":  # TLS alert record
            advice = "The port expects TLS; use a valkeys:// URL."
        else:
            advice = "This is not a Valkey or Redis server; check the address."
        super().__init__(f"Unexpected handshake reply {reply!r:.200}. {advice}")
        self.reply = reply


class ProtocolVersionError(ConnectionFailedError):
    """The protocol or data version stored on the server is not supported. The client does not retry."""

    is_fatal = True

    def __init__(self, found: bytes, accepted: tuple[str, ...], message: str = "") -> None:
        version = found.decode("utf-8", "replace")
        super().__init__(
            message
            or f"{{emq}}:version is {version!r}, but this client accepts {', '.join(accepted)}. Install a matching"
            f" echomq release or, if the versions are compatible, set ECHOMQ_PROTOCOL_VERSION={version} in the"
            " environment."
        )
        self.found = found
        self.accepted = accepted


class DurabilityError(EchoMQError):
    """The server cannot provide the application's durability level. Nothing was written.

    Attributes:
        level: The durability level.
    """

    def __init__(self, level: str, server: str, reason: str) -> None:
        super().__init__(f"{server} cannot provide durability={level!r}: {reason}. Nothing was written.")
        self.level = level


class NotEnoughReplicasError(DurabilityError):
    """Too few replicas are connected and up to date. This is normal for a while after a failover."""

    is_transient = True


class ReentrantCallError(EchoMQError, RuntimeError):
    """A signal handler or `__del__` method called echomq while another call was in progress on the same thread."""

    def __init__(self) -> None:
        super().__init__(
            "A signal handler or `__del__` method called echomq during another call on the same thread; nothing was"
            " sent. Set a flag there instead, and make the call after the interrupted one returns."
        )


class OutcomeUnknownError(EchoMQError):
    """The request was sent but no reply or confirmation arrived, so it may or may not have taken effect.

    Attributes:
        operation: The transition and the job or key it was applied to.
        idempotent: Whether it is safe to send the same request again. If not, check the job's state first.
        reason: What happened to the connection.
        job_id: The id of the job, if the request was to enqueue one. Pass it as `job_id` to retry.
    """

    is_transient = is_outcome_unknown = True
    job_id: str | None = None

    def __init__(self, operation: str, *, idempotent: bool, reason: str) -> None:
        advice = "It is safe to retry." if idempotent else "Check the job's state before retrying."
        super().__init__(f"{operation} was sent and may or may not have taken effect: {reason}. {advice}")
        self.operation = operation
        self.idempotent = idempotent
        self.reason = reason


class ReplyTimeoutError(OutcomeUnknownError):
    """No reply arrived within `reply_timeout`. The connection is closed so that a late reply cannot be mismatched."""


class PartialEnqueueError(EchoMQError):
    """A bulk enqueue failed after some jobs were, or may have been, enqueued.

    Attributes:
        results: One entry per item, in order: its normal return value, or None if it failed or may have.
        remaining: The items without a result. Pass them to the same method to retry. They keep their job ids, so jobs
            that are already in the queue are not duplicated.
        cause: The error that interrupted the operation.
    """

    def __init__(self, results: Sequence[Any], remaining: Sequence[Any], cause: EchoMQError) -> None:
        super().__init__(
            f"Only {len(results) - len(remaining)} of {len(results)} jobs are confirmed as enqueued. It is safe to"
            f" retry with this error's `remaining` items. Cause: {cause}"
        )
        self.results = list(results)
        self.remaining = list(remaining)
        self.cause = cause


class ProtocolError(EchoMQError):
    """The server sent malformed data. The client closes the connection and reconnects."""

    is_outcome_unknown = True


class UnexpectedReplyError(ProtocolError):
    """The reply is valid RESP, but not a valid reply to this transition."""

    def __init__(self, operation: str, reply: object) -> None:
        super().__init__(
            f"{operation} received an unexpected reply: {reply!r:.200}. Check that all clients of this queue use"
            " compatible versions."
        )
        self.operation = operation
        self.reply = reply


# Tasks


class InvalidTaskError(ValidationError):
    """The function cannot be used as a task.

    Raised by the decorator, or on first use if a type annotation contains a forward reference.

    Attributes:
        parameter: The offending parameter, if the problem concerns one.
    """

    def __init__(self, task: str, reason: str, *, parameter: str | None = None) -> None:
        subject = "" if parameter is None else f"parameter {parameter!r} "
        super().__init__(f"Invalid task {task:.200}: {subject}{reason}")
        self.task = task
        self.reason = reason
        self.parameter = parameter


class InvalidArgumentsError(ValidationError):
    """The arguments do not match the task's signature or cannot be serialized. No job was enqueued.

    Attributes:
        parameter: The offending parameter, if known.
        index: The zero-based position of the offending item in `enqueue_many`.
    """

    def __init__(self, task: str, reason: str, *, parameter: str | None = None, index: int | None = None) -> None:
        position = "" if index is None else f" in item {index}"
        super().__init__(f"Invalid arguments for task {task}{position}: {reason}")
        self.task = task
        self.reason = reason
        self.parameter = parameter
        self.index = index


class InvalidWorkflowError(ValidationError):
    """A workflow has a cycle, too many steps, or a result that does not fit its parameter. Nothing was submitted.

    `WorkflowHandle.output` also raises it, for a workflow that ends in a group.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(f"Invalid workflow: {reason}")
        self.reason = reason


class InvalidResultError(EchoMQError):
    """A task returned or yielded a value that cannot be serialized or does not match its annotation.

    The job is dead-lettered without a retry, because its side effects have already happened. If the task declares no
    return type, the job completes instead, and reading its result raises `DecodeError`.
    """

    def __init__(self, task: str, reason: str) -> None:
        super().__init__(f"Task {task} {reason}")
        self.task = task
        self.reason = reason


class DecodeError(EchoMQError):
    """A stored payload or result does not match the task. A job with such a payload is dead-lettered immediately.

    Attributes:
        task: The task name, or None if the payload does not contain one.
        kind: Either "payload" or "result".
        parameter: The offending parameter, if known.
    """

    def __init__(self, task: str | None, reason: str, *, kind: str = "payload", parameter: str | None = None) -> None:
        subject = kind if task is None else f"{kind} of task {task:.200}"
        super().__init__(f"Cannot decode {subject}: {reason}")
        self.task = task
        self.reason = reason
        self.kind = kind
        self.parameter = parameter


class SignatureMismatchError(DecodeError):
    """A job has an argument, enum member or type that this process does not know, or lacks a required argument.

    A timeout that the task cannot have counts too. This is expected during a rolling deployment, so a worker defers the
    job instead of dead-lettering it.
    """


class MissingKeyError(DecodeError):
    """Stored data is encrypted with a key that is not among this process's `encryption_keys`.

    This is expected while a new key is being deployed, so a worker defers the job without using an attempt.

    Attributes:
        key_id: The id of the key. Workers log the ids of their keys when they start.
    """

    def __init__(self, task: str | None, key_id: str, *, kind: str = "payload") -> None:
        reason = f"it is encrypted with key {key_id}, which this process lacks. Add it to ECHOMQ_ENCRYPTION_KEYS."
        super().__init__(task, reason, kind=kind)
        self.key_id = key_id


class UnknownTaskError(EchoMQError):
    """The payload names a task, or a task version, that is not registered in this process.

    Attributes:
        version: The payload's version if it is newer than the registered task, otherwise None.
    """

    def __init__(self, task: str, reason: str, *, version: int | None = None) -> None:
        super().__init__(f"Task {task:.200} {reason}")
        self.task = task
        self.reason = reason
        self.version = version


# Results

# Part of the wire format: workers store "cancelled: ..." or "expired: ..." as the error of a dead job.
CANCELLED: Final = "cancelled"
EXPIRED: Final = "expired"
COMPENSATED: Final = "compensated"
"""Precedes the error of a job that has failed and then run clean-up steps."""

_DEAD_SUMMARIES: Final = {CANCELLED: "was cancelled", EXPIRED: "expired before it started"}


class DeadReason(NamedTuple):
    """Why a job is dead although it did not fail. `kind` is `CANCELLED` or `EXPIRED`."""

    kind: str
    detail: str

    @property
    def summary(self) -> str:
        """A phrase for messages, such as "was cancelled"."""
        return _DEAD_SUMMARIES[self.kind]


def parse_dead_reason(error: str) -> DeadReason | None:
    """Parse the stored error of a cancelled or expired job. Return None for an ordinary failure."""
    prefix, _, detail = error.partition(":")
    kind = prefix.strip()
    return DeadReason(kind, detail.strip() or "no reason given") if kind in _DEAD_SUMMARIES else None


class JobFailedError(EchoMQError):
    """The job is dead: it failed permanently, expired, or was cancelled while running.

    Attributes:
        error: The stored error of the last attempt, including the traceback.
        attempts: The number of attempts made.
    """

    def __init__(self, job_id: str, task: str, error: str, attempts: int) -> None:
        if reason := parse_dead_reason(error):
            summary, detail = reason.summary, reason.detail
        else:
            summary = f"failed after {attempts} attempt{'' if attempts == 1 else 's'}"
            detail = error.strip() or "no error recorded"
        super().__init__(f"Job {job_id} ({task}) {summary}: {detail:.2000}")
        self.job_id = job_id
        self.task = task
        self.error = error
        self.attempts = attempts


class StepFailedError(EchoMQError):
    """The function of a durable step has raised `Fail`, or `Retry` on its last attempt.

    Unlike those, this is an `Exception`, so that the task's clean-up handles it like any other failure of the step.
    """

    def __init__(self, step: str, reason: str) -> None:
        super().__init__(f"Step {step!r} failed: {reason}")
        self.step = step
        self.reason = reason


class WorkflowFailedError(EchoMQError):
    """A step of the workflow failed, or the workflow was cancelled.

    Attributes:
        job_id: The job of a step that failed, or None if the workflow was cancelled.
        task: The task of that step, or None.
        error: The last error of that step, including the traceback, or None.
    """

    def __init__(
        self, workflow_id: str, job_id: str | None = None, task: str | None = None, error: str | None = None
    ) -> None:
        summary = "was cancelled" if job_id is None else f"failed at job {job_id} ({task}): {error:.2000}"
        super().__init__(f"Workflow {workflow_id} {summary}")
        self.workflow_id = workflow_id
        self.job_id = job_id
        self.task = task
        self.error = error


class WorkflowNotFoundError(EchoMQError):
    """The workflow was deleted, its retention has passed, or it never existed."""

    def __init__(self, workflow_id: str, queue: str | None) -> None:
        super().__init__(
            f"Workflow {workflow_id} not found in {'any queue' if queue is None else f'queue {queue}'}: its `retention`"
            " has passed, it was deleted, or it was enqueued in a transaction that did not commit."
        )
        self.workflow_id = workflow_id
        self.queue = queue


class TaskMismatchError(ValidationError):
    """The id passed to `Task.handle` belongs to a job of a different task."""

    def __init__(self, job_id: str, task: str, actual_task: str) -> None:
        super().__init__(f"Job {job_id} belongs to task {actual_task:.200}, not {task}. Call `handle()` on that task.")
        self.job_id = job_id
        self.task = task
        self.actual_task = actual_task


class ResultTimeoutError(EchoMQError, TimeoutError):
    """The job did not finish within the timeout. The job itself is not affected.

    Attributes:
        reason: A description of what the job is waiting for.
    """

    def __init__(self, job_id: str, task: str, timeout_ms: int, reason: str) -> None:
        super().__init__(f"Job {job_id} ({task}) did not finish within {timeout_ms / 1000:g}s: {reason}")
        self.job_id = job_id
        self.task = task
        self.timeout_ms = timeout_ms
        self.reason = reason


class NotCommittedError(EchoMQError, RuntimeError):
    """The caller waited for a job or workflow that is only sent when the caller's own transaction commits."""

    def __init__(self, job_id: str, task: str) -> None:
        super().__init__(
            f"Cannot wait for {job_id} ({task}), which is only sent when the current transaction commits. Wait after"
            " the commit, or enqueue it with `on_commit=False`."
        )
        self.job_id = job_id
        self.task = task


class ResultNotFoundError(EchoMQError):
    """The job was removed, its result has expired, or it never existed."""

    def __init__(self, job_id: str, task: str, reason: str | None = None) -> None:
        reason = reason or "it was removed, its result has expired (see `result_ttl`), or it was never sent"
        super().__init__(f"No result for job {job_id} ({task}): {reason}")
        self.job_id = job_id
        self.task = task


# Workers


class AlreadyRunningError(EchoMQError, RuntimeError):
    """`Worker.run` was called on a worker that is already running."""

    def __init__(self, queue: str) -> None:
        super().__init__(f"The worker for {queue} is already running. Create a second worker to run more jobs.")
        self.queue = queue


class RunningLoopError(EchoMQError, RuntimeError):
    """A sync method that runs its own event loop, such as `Worker.run` or `drain`, was called from async code."""

    def __init__(self, method: str) -> None:
        super().__init__(f"Cannot call `{method}` from a running event loop. Use `await a{method}(...)` instead.")
        self.method = method


class ServiceCrashedError(EchoMQError, RuntimeError):
    """One of the worker's background services stopped unexpectedly, so the worker shut down."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"The worker stopped because its {name} service {reason}. Restart the worker.")
        self.name = name
        self.reason = reason


TIMED_OUT: Final = "Job timed out"
"""The start of the error message of an attempt that exceeded its timeout."""


class JobTimeoutError(EchoMQError, TimeoutError):
    """An attempt exceeded its `timeout`. A process task can catch this to clean up before its `hard_timeout`."""


class DeadlockError(EchoMQError):
    """A task is waiting for a job that cannot start, because waiting tasks hold what that job needs."""

    def __init__(self, job_id: str, resource: str) -> None:
        super().__init__(
            f"Deadlock: job {job_id} cannot start because every {resource} is held by a task that is waiting for a"
            " result. Give the awaited task its own worker or limit, or enqueue the next step from that task instead of"
            " waiting."
        )
        self.job_id = job_id
        self.resource = resource


class TaskProcessExitedError(EchoMQError):
    """The subprocess running a process task exited before the task finished."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"The task's subprocess exited unexpectedly: {reason}")
        self.reason = reason


class InvalidAppError(ValidationError):
    """The `module:attribute` target passed to `echomq worker` is not a usable application."""

    def __init__(self, target: str, reason: str) -> None:
        super().__init__(f"Cannot load application {target!r:.200}: {reason}")
        self.target = target
        self.reason = reason


class LifespanError(EchoMQError):
    """A lifespan function failed under `echomq worker`. The original exception is the `__cause__`.

    Attributes:
        lifespan: The name of the function.
        location: Where it failed, as `file:line`.
    """

    def __init__(self, lifespan: str, location: str, error: Exception) -> None:
        super().__init__(
            f"The worker stopped because lifespan {lifespan} failed at {location}:"
            f" {type(error).__name__}: {str(error)[:500]}"
        )
        self.lifespan = lifespan
        self.location = location


# Embedded server


class EmbeddedUnavailableError(EchoMQError):
    """The embedded server is not installed, or is not available for this platform."""


class EmbeddedServerError(EchoMQError):
    """The embedded server failed to start or stop. The message includes the end of its log where available."""
