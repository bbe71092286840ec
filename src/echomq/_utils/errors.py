"""Internal exception classes, and functions that build the errors that several modules raise.

Applications catch the base classes in `echomq.errors`. Only echomq's own code tells these subclasses apart.
Stored errors and durable steps name these classes by their module, so keep the module where it is.
"""

import re

from echomq.errors import (
    ConnectionFailedError,
    DecodeError,
    DisconnectedError,
    EchoMQError,
    HandshakeError,
    InvalidOptionError,
    OutcomeUnknownError,
    ProtocolError,
    ServerError,
    UsageError,
    ValidationError,
)

# Invalid input


class InvalidIdError(ValidationError):
    """The value is not a branded id (one with a three-letter prefix such as `JOB`), or has the wrong prefix."""

    def __init__(self, value: object, reason: str) -> None:
        super().__init__(f"{value!r:.200} is not a valid id: {reason}")
        self.value = value
        self.reason = reason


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


class InvalidAppError(ValidationError):
    """The `module:attribute` target passed to `echomq worker` is not a usable application."""

    def __init__(self, target: str, reason: str) -> None:
        super().__init__(f"Cannot load application {target!r:.200}: {reason}")
        self.target = target
        self.reason = reason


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


class EvictionPolicyError(ValidationError):
    """The server deletes arbitrary keys when it is full, so it could lose jobs. No job was sent."""

    def __init__(self, server: str, policy: str) -> None:
        super().__init__(
            f"The server {server} silently deletes jobs when it is full, because its maxmemory-policy is {policy}. Set"
            " the policy to noeviction, or use a server that is not also a cache. To accept the loss of jobs, add"
            " ?accept_eviction=true to the URL."
        )


def not_bytes_error(kind: str, value: object) -> ValidationError:
    """Return the error for a payload, result, progress value or log line that is not `bytes`."""
    return ValidationError(f"{kind} must be bytes, not {type(value).__name__}. Encode it first.")


def unknown_option_error(
    owner: str, name: str, value: object, valid_names: tuple[str, ...], *, hint: str = ""
) -> InvalidOptionError:
    """Return the error for an option that does not exist. `owner` is what it was passed to, such as "task"."""
    listed = ", ".join(valid_names)
    sentences = (f"Unknown {owner} option `{name:.100}`.", hint, f"Valid options: {listed}")
    error = InvalidOptionError(name, value, f"one of {listed}")
    error.args = (" ".join(filter(None, sentences)),)
    return error


def not_under_test_error(task: str | None = None) -> ValidationError:
    """Return the error for a test that uses another application than the one under test, or a task of it."""
    subject = "This EchoMQ instance is not" if task is None else f"Task {task} does not belong to"
    return ValidationError(
        f"{subject} the application under test. Override the `echomq_application` fixture to return your"
        " application, or use `memory_app(app)`. Each additional application needs its own `memory_app` or"
        " `server_app`, and an autouse fixture that enqueues needs `echomq_app`."
    )


def task_mismatch_error(job_id: str, task: str, actual_task: str) -> ValidationError:
    """Return the error for an id that was passed to `Task.handle` and belongs to a job of another task."""
    return ValidationError(
        f"Job {job_id} belongs to task {actual_task:.200}, not {task}. Call `handle()` on that task."
    )


def invalid_workflow_error(reason: str) -> ValidationError:
    """Return the error for a workflow that cannot be built, submitted or followed."""
    return ValidationError(f"Invalid workflow: {reason}")


# Error replies


class WrongTypeError(ServerError):
    """One of the queue's keys holds the wrong data type, usually because another application wrote to it."""

    def __init__(self, reply: str, *, operation: str, advice: str | None = None) -> None:
        super().__init__(_strip_location(reply), operation=operation, advice=advice or _advise_on_corruption(reply))


class CorruptCounterError(ServerError):
    """A counter or a limit of a job or a queue, such as its attempts, is malformed."""

    def __init__(self, reply: str, *, operation: str, advice: str | None = None) -> None:
        super().__init__(_strip_location(reply), operation=operation, advice=advice or _advise_on_corruption(reply))


CorruptKeyError = WrongTypeError | CorruptCounterError


def names_job_key(reply: str) -> bool:
    """Return whether an error reply is about a job's hash or its subkeys, which `echomq doctor` does not check."""
    return re.match(r"WRONGTYPE the row of |[^}]*\}:job:", reply) is not None


def _advise_on_corruption(reply: str) -> str:
    if names_job_key(reply):
        return "Another application may have overwritten this job. Delete it with `echomq job remove`."
    return "Another application may have overwritten this key. Run `echomq doctor` before you restart any worker."


def _strip_location(reply: str) -> str:
    """Remove the script's line number from an error reply that names the corrupt key.

    Any other reply keeps the line number, because that is the only clue to the key.
    """
    return re.sub(r"^(\w+ the .*) script: .*on @user_script:.*", r"\1", reply)


class OutOfMemoryError(ServerError):
    """The server has reached `maxmemory` and rejects writes that need more memory."""

    is_server_wide = True
    advice = (
        "Raise maxmemory or let workers empty the queue, then retry; nothing was written. Dead jobs, failed workflows"
        " and the workflows and results that a `retention` keeps are not dropped to make room:"
        " `echomq queue memory` shows their size."
    )


class ScriptsRestrictedError(ServerError):
    """The server does not let scripts read the clock or use undeclared keys, so no job can run on it."""

    is_fatal = True
    is_server_wide = True
    advice = (
        "echomq's scripts have to run TIME and to use undeclared keys. Use a server that allows both, such as a"
        " node-based service instead of a serverless one, and check it with `echomq doctor`."
    )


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
        self.code = "NOPERM"


# Connections


class ConnectTimeoutError(DisconnectedError):
    """The connection was not established within `connect_timeout`."""


class ClusterDownError(DisconnectedError):
    """No cluster node serves the queue's hash slot, because the slot is unassigned or a primary has failed."""


class SlotMigratingError(DisconnectedError):
    """The queue's hash slot is moving to another cluster node, and the move did not finish in time."""


class CredentialsError(DisconnectedError):
    """The `credentials` callback failed, or the server rejected what it returned. The client calls it again."""


class OverloadedError(ConnectionFailedError):
    """`max_in_flight` requests are already waiting for a reply."""

    is_transient = True


class OutboxUnavailableError(ConnectionFailedError):
    """The call has to look for earlier jobs in the outbox table, but the database has failed."""

    is_transient = True

    def __init__(self, database: str, reason: str) -> None:
        super().__init__(f"Cannot look for unsent jobs in the outbox of the database {database!r}: {reason}")


class RequiresResp3Error(ConnectionFailedError):
    """Pub/sub requires RESP3, but the connection uses RESP2."""


class UnexpectedReplyError(ProtocolError):
    """The reply is valid RESP, but not a valid reply to this transition."""

    def __init__(self, operation: str, reply: object) -> None:
        super().__init__(
            f"{operation} received an unexpected reply: {reply!r:.200}. Check that all clients of this queue use"
            " compatible versions."
        )
        self.operation = operation
        self.reply = reply


def unexpected_hello_error(reply: object) -> HandshakeError:
    """Return the error for a handshake reply that did not come from a Valkey or Redis server."""
    if isinstance(reply, bytes) and reply[:2] == b"\x15\x03":  # TLS alert record
        advice = "The port expects TLS; use a valkeys:// URL."
    else:
        advice = "This is not a Valkey or Redis server; check the address."
    return HandshakeError("hello", f"Unexpected handshake reply {reply!r:.200}. {advice}")


# Calls in the wrong place


class DuplicateFollowUpError(UsageError):
    """A unique job has enqueued its own duplicate with a delay. A retry would repeat its work, and fail again."""


class DeadlockError(UsageError):
    """A task is waiting for a job that cannot start, because waiting tasks hold what that job needs.

    Attributes:
        is_lane: Whether the waiting tasks have used up the concurrency limit of their lane (a partition of the queue).
            In that case the waiting job is not retried, because a retry would meet the same limit.
    """

    def __init__(self, job_id: str, resource: str, *, is_lane: bool = False) -> None:
        alternative = (
            "or enqueue the awaited job with `lane=None`"
            if is_lane
            else "cap the waiting tasks' queue with `--queue-concurrency`, give the awaited task its own worker or"
            " limit, or enqueue the next step from that task instead"
        )
        super().__init__(
            f"Deadlock: job {job_id} cannot start because every {resource} is held by a task that is waiting for a"
            f" result. Use `ctx.wait_for`, {alternative}."
        )
        self.job_id = job_id
        self.resource = resource
        self.is_lane = is_lane


class DrainLimitError(UsageError):
    """A test's `drain()` reached its `limit` while jobs were still ready.

    Attributes:
        attempts: The number of attempts that were run.
    """

    def __init__(self, attempts: int) -> None:
        super().__init__(
            f"Jobs are still ready after {attempts} attempts. Check for a task that enqueues itself or retries without"
            " a delay. To skip over a frequent schedule, call `clock.advance()` and then `drain()`. If this many"
            " attempts are expected, raise `limit`."
        )
        self.attempts = attempts


def reentrant_call_error() -> UsageError:
    """Return the error for a call that has interrupted another one on the same thread."""
    return UsageError(
        "A signal handler or `__del__` method called echomq during another call on the same thread; nothing was"
        " sent. Set a flag there instead, and make the call after the interrupted one returns."
    )


def already_running_error(queue: str) -> UsageError:
    """Return the error for starting a worker that is running."""
    return UsageError(f"The worker for {queue} is already running. Create a second worker to run more jobs.")


# Ids


class NodeLeaseExpiredError(EchoMQError):
    """This process's lease on its node id has expired, so new ids could collide with those of another process.

    Every job id contains a node id, which identifies the process that generated it.
    """

    def __init__(self) -> None:
        super().__init__(
            "Cannot mint an id without a valid node id lease. Use `app.ajobs(queue).mint()`, which renews the lease"
            " automatically."
        )


def clock_out_of_range_error(unix_ms: int) -> EchoMQError:
    """Return the error for a system clock that is later than the last timestamp that fits in an id."""
    return EchoMQError(
        f"The system clock reads {unix_ms} ms since the epoch, but ids only support times up to 3903090455551"
        " (September 2093). Correct the clock."
    )


# Stored data


class SignatureMismatchError(DecodeError):
    """A job has an argument, enum member or type that this process does not know, or lacks a required argument.

    This is expected during a rolling deployment, so a worker defers the job instead of dead-lettering it.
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


# Durability


class UnconfirmedError(OutcomeUnknownError):
    """The server has run the call, but has not confirmed it as the durability level requires.

    Attributes:
        reply: The server's reply to the call.
    """

    _situation = "ran but is not confirmed, so a server failure can undo it"

    def __init__(self, operation: str, *, idempotent: bool, reason: str, reply: object) -> None:
        super().__init__(operation, idempotent=idempotent, reason=reason)
        self.reply = reply


def describe_cause(error: EchoMQError) -> str:
    """Return why a call has failed, without the advice about repeating it that an unknown outcome comes with."""
    return error.reason if isinstance(error, OutcomeUnknownError) else str(error)
