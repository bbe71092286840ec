"""Every exception of echomq.

An answer that a caller must handle (duplicate, stale, empty, …) is a value, see `records`. An exception means that a
promise was broken, and its class says by whom:

- `ValidationError`: by the caller, before anything was sent. Nothing happened.
- `ServerError`: the server refused a whole transition. Nothing was written.
- `ConnectionFailedError`: the link could not be made or kept. Nothing of this call was sent.
- `OutcomeUnknownError`: the link was lost, or stayed silent, after the call was sent. It may or may not have happened.
- `ProtocolError`: the peer broke RESP, or sent a reply that the protocol does not know.

Each message is one sentence for a person: what happened to which job or key, and what to do next. The facts of the
message are attributes too. `docs/errors.md` is the table of them.

What the last error of a dead job says of its end, where that was no failure: it expired, or somebody cancelled it.

A worker writes these as ``expired: …`` and ``cancelled: …``, and any speaker may read them.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

__all__ = [
    "CANCELLED",
    "EXPIRED",
    "AlreadyRunningError",
    "AuthenticationError",
    "ClockOutOfRangeError",
    "ClosedError",
    "ConnectTimeoutError",
    "ConnectionFailedError",
    "DeadReason",
    "DecodeError",
    "DemoFailedError",
    "DisconnectedError",
    "DrainInLoopError",
    "DrainLimitError",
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
    "JobFailedError",
    "LifespanError",
    "NoFilesError",
    "NoPermissionError",
    "NodeIdsExhaustedError",
    "NodeLeaseExpiredError",
    "NotUnderTestError",
    "OutOfMemoryError",
    "OutcomeUnknownError",
    "OverloadedError",
    "PartialEnqueueError",
    "PayloadTooLargeError",
    "ProtocolError",
    "ProtocolVersionError",
    "ReadOnlyError",
    "ReentrantCallError",
    "ReplyTimeoutError",
    "RequiresResp3Error",
    "RequiresServerError",
    "ResultNotFoundError",
    "ResultTimeoutError",
    "ServerError",
    "ServerLoadingError",
    "ServiceCrashedError",
    "TaskMismatchError",
    "TaskProcessExitedError",
    "UnexpectedHelloError",
    "UnexpectedReplyError",
    "UnknownOptionError",
    "UnknownTaskError",
    "ValidationError",
    "WrongTypeError",
    "parse_dead_reason",
]


CANCELLED: Final = "cancelled"
EXPIRED: Final = "expired"

_WORDS: Final = {CANCELLED: "was cancelled", EXPIRED: "expired and never began"}


class DeadReason(NamedTuple):
    """How a job ended, `CANCELLED` or `EXPIRED`, and why."""

    kind: str
    detail: str

    @property
    def summary(self) -> str:
        """How it ended, in words that follow its name."""
        return _WORDS[self.kind]


def parse_dead_reason(error: str) -> DeadReason | None:
    """Return what an error tells. None: the job failed."""
    kind, _, why = error.partition(":")
    return DeadReason(kind.strip(), why.strip() or "no reason is given") if kind.strip() in _WORDS else None


class EchoMQError(Exception):
    """The root of every exception that echomq raises on purpose."""


# --- the caller's side: nothing was sent ---------------------------------------------------------------------------


class ValidationError(EchoMQError, ValueError):
    """An argument that cannot be sent. Nothing was sent and nothing changed; correct the argument and call again."""


class InvalidIdError(ValidationError):
    """A value that is not a branded id of the kind asked for (protocol 1.4)."""

    def __init__(self, value: object, reason: str) -> None:
        super().__init__(f"{value!r:.200} is not a valid id: {reason}")
        self.value = value
        self.reason = reason


class InvalidNameError(ValidationError):
    """A queue name, group name or dedup id outside its character set (protocol 2.1)."""

    def __init__(self, kind: str, value: object, expected: str) -> None:
        if isinstance(value, str):
            sentence = f"{value!r:.200} is not a valid {kind}: allowed is {expected}"
        else:
            remedy = f": str({value!r:.200})" if isinstance(value, int) else ""  # ids of accounts are often numbers
            sentence = f"a {kind.removesuffix(' name')} must be a str, not {type(value).__name__}{remedy}"
        super().__init__(sentence)
        self.kind = kind
        self.value = value
        self.expected = expected


class InvalidTokenError(ValidationError):
    """A token that no claim can have given: tokens are whole numbers from 1 on."""

    def __init__(self, value: object) -> None:
        super().__init__(f"{value!r:.200} is not a token: use the `token` of the claim, a whole number from 1 on")
        self.value = value


class InvalidPayloadError(ValidationError):
    """A payload, result, progress or log line that is not bytes."""

    def __init__(self, kind: str, value: object) -> None:
        super().__init__(f"the {kind} must be bytes, not {type(value).__name__}: encode it first")
        self.kind = kind


class PayloadTooLargeError(ValidationError):
    """A payload over the limit. Store the data elsewhere and enqueue a reference, or raise the limit."""

    def __init__(self, kind: str, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"the {kind} has {size_bytes} bytes and the limit is {limit_bytes}: store the data elsewhere and send a"
            f" reference to it{'' if kind == 'progress' else ', or raise `max_payload_bytes`'}"
        )
        self.kind = kind
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class InvalidOptionError(ValidationError):
    """A setting or a plain argument outside its range."""

    def __init__(self, name: str, value: object, expected: str) -> None:
        # A name in words is the beginning of a sentence; any other is the argument's own, as it stands in the call.
        wrong = f"{name} cannot be {value!r:.200}" if " " in name else f"{name}={value!r:.200} is not possible"
        super().__init__(f"{wrong}: allowed is {expected}")
        self.name = name
        self.value = value
        self.expected = expected


class UnknownOptionError(InvalidOptionError):
    """An option that does not exist. `of` is what was called with it, and `names` are those that there are.

    `hint` goes into the sentence behind the name: what may have been meant.
    """

    def __init__(self, owner: str, name: str, value: object, valid_names: tuple[str, ...], *, hint: str = "") -> None:
        rest = " Its" if hint.endswith("?") else "; its"
        ValidationError.__init__(
            self, f"{owner} has no option `{name:.100}`{hint}{rest} options are {', '.join(valid_names)}"
        )
        self.owner = owner
        self.name = name
        self.value = value
        self.expected = f"one of {', '.join(valid_names)}"
        self.valid_names = valid_names


class NodeLeaseExpiredError(EchoMQError):
    """A minter whose node lease ended was asked for an id. Lease the node again (`AsyncJobs.mint` does it)."""

    def __init__(self) -> None:
        super().__init__(
            "this minter holds no node number at the moment, so the id it would mint could collide: lease the node"
            " again first, as `AsyncJobs.mint` does by itself"
        )


class ClockOutOfRangeError(EchoMQError):
    """This machine's clock stands after 2093, the last instant that an id can hold. Nothing was minted."""

    def __init__(self, unix_ms: int) -> None:
        super().__init__(
            f"this machine's clock says {unix_ms} ms since 1970, and ids end at {3903090455551} (September 2093): set"
            " the clock right and mint again"
        )
        self.unix_ms = unix_ms


class NodeIdsExhaustedError(EchoMQError):
    """All 1024 node numbers of the deployment are leased. Wait for a lease to end, or give nodes by hand."""

    def __init__(self, retry_after_ms: int) -> None:
        super().__init__(
            f"all 1024 node numbers of this deployment are leased; the next one may lapse in {retry_after_ms} ms:"
            " try again then, mint in fewer processes, or pass ids of your own"
        )
        self.retry_after_ms = retry_after_ms


# --- the server's side: the transition was refused as a whole ------------------------------------------------------


class ServerError(EchoMQError):
    """The server answered with an error.

    A transition judges everything before its first write, so a refusal of its own changes nothing: the subclasses but
    `NoPermissionError`, and texts that name a bad argument, number or key. What a server itself forbids in the middle of a
    script leaves the part before it.

    `word` is the first word of the reply (for example ``WRONGTYPE``), `reply` the whole text, `about` the transition
    and the job or key it was for.
    """

    advice = (
        "read the server's message; unless it names what was refused, look at the job (`get_state`) and repeat then"
    )

    def __init__(self, reply: str, *, operation: str, advice: str | None = None) -> None:
        super().__init__(f"{operation} was refused by the server ({reply}): {advice or self.advice}")
        self.reply = reply
        self.code = reply.split(" ", 1)[0]
        self.operation = operation


class IdNamespaceError(ServerError):
    """The script refused an id that does not begin with ``JOB`` (protocol 4.0, ``EMQKIND``)."""

    advice = "only ids of the kind JOB can be jobs; mint one, nothing was written"


class WrongTypeError(ServerError):
    """A key of the queue holds a value of another type; another program wrote to it."""

    advice = "another program wrote to a key of this queue; look at it and remove it (`remove` removes a job's row)"


class OutOfMemoryError(ServerError):
    """The server has reached its memory limit and refuses writes that need more."""

    advice = "raise maxmemory or let workers empty the queue, then repeat the call; nothing was written"


class ReadOnlyError(ServerError):
    """The node that answered is a replica."""

    advice = "connect to the primary; nothing was written"


class ServerLoadingError(ServerError):
    """The server is still loading its data after a start."""

    advice = "wait until it has loaded and repeat the call; nothing was written"


class NoPermissionError(ServerError):
    """The user of this connection may not run the command, or touch the key or the channel.

    With `NOPERM` the call itself was refused and nothing was written. With `ACL failure in script` a command inside it
    was, and what came before is written.
    """

    advice = (
        "give the user every right that `echomq doctor` misses (`echomq docs wire` lists all); after an"
        " `ACL failure in script` look at the job (`get_state`), since a part may have been written"
    )


# --- the link -------------------------------------------------------------------------------------------------------


class ConnectionFailedError(EchoMQError):
    """The link could not be made or kept, and nothing of this call was sent: repeating it is safe."""


class ConnectTimeoutError(ConnectionFailedError):
    """No connection within `connect_timeout_ms`."""


class DisconnectedError(ConnectionFailedError):
    """There is no link now, and none came within the time allowed."""


class OverloadedError(ConnectionFailedError):
    """`max_in_flight` calls are waiting for replies already. Await some of them first."""


class ReentrantCallError(EchoMQError, RuntimeError):
    """A signal handler, or a `__del__`, called while it interrupted another call of its thread. Nothing was sent."""

    def __init__(self) -> None:
        super().__init__(
            "nothing was sent: a signal handler or a `__del__` made this call while it interrupted another one of its"
            " thread, which can only go on afterwards; set a flag there, and make the call when the other has returned"
        )


class ClosedError(ConnectionFailedError):
    """The client was closed. Open a new one."""


class RequiresResp3Error(ConnectionFailedError):
    """Subscribing needs RESP3 and this server speaks RESP2 only."""


class AuthenticationError(ConnectionFailedError):
    """The server refused the user name or password (``NOAUTH``, ``WRONGPASS``). Not retried."""


class HandshakeError(ConnectionFailedError):
    """The server refused a step of the greeting (``select``, ``setname``). Not retried."""

    def __init__(self, step: str, reply: str) -> None:
        super().__init__(f"the server refused {step} while connecting ({reply}): correct that setting")
        self.step = step
        self.reply = reply


class UnexpectedHelloError(ConnectionFailedError):
    """The server's greeting is not that of a Valkey or Redis server. Not retried."""

    def __init__(self, reply: object) -> None:
        if isinstance(reply, bytes) and reply[:2] == b"\x15\x03":  # an alert of TLS
            why = "which is TLS: the address of a port with TLS begins with valkeys://"
        else:
            why = "so it is not a Valkey or Redis server: check the address"
        super().__init__(f"the peer greeted with {reply!r:.200}, {why}")
        self.reply = reply


class ProtocolVersionError(ConnectionFailedError):
    """The deployment's protocol version is not one that this client accepts (protocol 3.2). Not retried."""

    def __init__(self, found: bytes, accepted: tuple[str, ...]) -> None:
        super().__init__(
            f"the deployment says {found.decode('utf-8', 'replace')!r} in {{emq}}:version and this client accepts"
            f" {', '.join(accepted)}: use a matching echomq, or set `accepted_versions` if you know they agree"
        )
        self.found = found
        self.accepted = accepted


class OutcomeUnknownError(EchoMQError):
    """The link was lost after the call was sent and before its reply came: it may or may not have happened.

    `repeatable` says whether sending the same call again is safe (each transition states it). If it is not, look at
    the job first (`get_state`).
    """

    def __init__(self, operation: str, *, idempotent: bool, reason: str) -> None:
        todo = "repeating the same call is safe" if idempotent else "look at the job's state before you repeat it"
        super().__init__(
            f"{operation} was sent, but {reason} before the answer came, so it may or may not have happened: {todo}"
        )
        self.operation = operation
        self.idempotent = idempotent
        self.reason = reason


class ReplyTimeoutError(OutcomeUnknownError):
    """No reply within `reply_timeout_ms`. The link is dropped, since replies could no longer be told apart."""


class PartialEnqueueError(EchoMQError):
    """Of the jobs of a call for many, some are in the queue, or may be. `failure` is what befell the others.

    `answers` has one for each item, in order: what the call would have returned for it, or None for a job that may be
    in the queue or not. `rest` are the items without an answer, each with its id: enqueue them by the same method. That
    is as safe as to repeat one job with its id: a job that is there already is not enqueued again.
    """

    def __init__(self, results: Sequence[Any], remaining: Sequence[Any], cause: EchoMQError) -> None:
        landed, total = len(results) - len(remaining), len(results)
        super().__init__(
            f"a part of the call failed, and {landed} of {total} jobs are known to be in the queue: enqueue the `remaining`"
            f" of this error, which is safe. What failed: {cause}"
        )
        self.results = list(results)
        self.remaining = list(remaining)
        self.cause = cause


class ProtocolError(EchoMQError):
    """The peer broke the protocol. The connection is dead; a new one is made by itself."""


class UnexpectedReplyError(ProtocolError):
    """A reply that this transition cannot have."""

    def __init__(self, operation: str, reply: object) -> None:
        super().__init__(
            f"{operation} was answered with {reply!r:.200}, which is no reply of it: are all"
            " speakers of this queue up to date?"
        )
        self.operation = operation
        self.reply = reply


# --- tasks ----------------------------------------------------------------------------------------------------------


class InvalidTaskError(ValidationError):
    """A function that cannot be a task as it is declared.

    Raised where it is declared, or where it is first used when a hint names what is defined later only. `parameter` is
    the parameter at fault, None when it is another part of the declaration.
    """

    def __init__(self, task: str, reason: str, *, parameter: str | None = None) -> None:
        about = "" if parameter is None else f"its parameter {parameter!r} "
        super().__init__(f"the task {task:.200} cannot be used: {about}{reason}")
        self.task = task
        self.reason = reason
        self.parameter = parameter


class InvalidArgumentsError(ValidationError):
    """Arguments that a task does not take. `parameter` is the one at fault, where it is one.

    `index` is the item's place, from 0 on, in a call for many: none of them was sent.
    """

    def __init__(self, task: str, reason: str, *, parameter: str | None = None, index: int | None = None) -> None:
        where = "" if index is None else f" of item {index}"
        super().__init__(f"the task {task} does not take the arguments{where}: {reason} (nothing was sent)")
        self.task = task
        self.reason = reason
        self.parameter = parameter
        self.index = index


class InvalidResultError(EchoMQError):
    """A value that a task returned or yielded, and that does not fit its hint, or cannot be encoded.

    The job is dead at once: its work was done, and to run it again would do it twice. Correct the task.
    """

    def __init__(self, task: str, reason: str) -> None:
        super().__init__(f"the task {task} {reason}")
        self.task = task
        self.reason = reason


class TaskProcessExitedError(EchoMQError):
    """The process that ran a `cpu=True` task has ended before the task did. `reason` says how."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the process of its own that ran the task is gone: {reason}")
        self.reason = reason


class DecodeError(EchoMQError):
    """Bytes of the queue that do not fit: old or foreign code wrote them. Repeating cannot help.

    A payload that is unfit sends its job to dead at once. `task` is None when the payload does not even say which.
    `what` is ``payload`` or ``result``, `parameter` the parameter at fault, where it is one.
    """

    def __init__(self, task: str | None, reason: str, *, kind: str = "payload", parameter: str | None = None) -> None:
        whose = "names no task that can be run" if task is None else f"does not fit the task {task:.200}"
        super().__init__(f"the {kind} {whose}: {reason}")
        self.task = task
        self.reason = reason
        self.kind = kind
        self.parameter = parameter


class UnknownTaskError(EchoMQError):
    """A payload for a task that this program does not have, or has in an older version: another worker may have it.

    `version` is the payload's version when only that is unknown, else None.
    """

    def __init__(self, task: str, reason: str, *, version: int | None = None) -> None:
        super().__init__(f"the task {task:.200} {reason}")
        self.task = task
        self.reason = reason
        self.version = version


class JobFailedError(EchoMQError):
    """The job whose result was asked for is dead: all its attempts failed, or it was failed or cancelled for good.

    `error` is the text that its last attempt left: type, message and traceback. `attempts` is how many it had.
    """

    def __init__(self, job_id: str, task: str, error: str, attempts: int) -> None:
        death = parse_dead_reason(error)
        died = f"is dead after {attempts} attempt{'' if attempts == 1 else 's'}" if death is None else death.summary
        said = (error.strip() or "it left no error") if death is None else death.detail
        super().__init__(f"the job {job_id} of the task {task} {died}: {said:.2000}")
        self.job_id = job_id
        self.task = task
        self.error = error
        self.attempts = attempts


class TaskMismatchError(ValidationError):
    """The job that a handle was made for, from an id, is another task's. `task` is the handle's, `found` the job's."""

    def __init__(self, job_id: str, task: str, actual_task: str) -> None:
        super().__init__(
            f"the job {job_id} is of the task {actual_task:.200}, and not of {task}: have that make its handle"
        )
        self.job_id = job_id
        self.task = task
        self.actual_task = actual_task


class ResultTimeoutError(EchoMQError, TimeoutError):
    """The time given for a result is up, and the job has not ended. Nothing happened to it: ask again later.

    `reason` says what it waits for.
    """

    def __init__(self, job_id: str, task: str, timeout_ms: int, reason: str) -> None:
        super().__init__(f"the job {job_id} of the task {task} has not ended within {timeout_ms / 1000:g} s: {reason}")
        self.job_id = job_id
        self.task = task
        self.timeout_ms = timeout_ms
        self.reason = reason


class ResultNotFoundError(EchoMQError):
    """There is no result to be had: the job was removed, or its result was kept no longer, or it never was there."""

    def __init__(self, job_id: str, task: str, reason: str | None = None) -> None:
        why = reason or (
            "it was removed, or done so long ago that its result is not kept any more (`result_ttl`), or it never was"
            " there"
        )
        super().__init__(f"there is no result of the job {job_id} of the task {task}: {why}")
        self.job_id = job_id
        self.task = task


# --- the worker -----------------------------------------------------------------------------------------------------


class AlreadyRunningError(EchoMQError, RuntimeError):
    """`Worker.run` was called while it runs. Nothing changed; make a second worker to run twice as many jobs."""

    def __init__(self, queue: str) -> None:
        super().__init__(f"the worker of {queue} runs already: make a second one to run twice as many jobs")
        self.queue = queue


class ServiceCrashedError(EchoMQError, RuntimeError):
    """A loop of the worker ended though nobody told it to, so the worker went down. Start it again.

    `name` is the loop, `how` in which way it ended.
    """

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"the worker's {name} loop {reason}, so the worker went down: start it again")
        self.name = name
        self.reason = reason


class InvalidAppError(ValidationError):
    """There is no application of this name that a worker could serve. `place` is what was given, ``module:name``."""

    def __init__(self, target: str, reason: str) -> None:
        super().__init__(f"{target!r:.200} cannot be served: {reason}")
        self.target = target
        self.reason = reason


class LifespanError(EchoMQError):
    """A lifespan of the application that `echomq worker` runs has raised an error: the `__cause__` of this one.

    `lifespan` is its name, `place` the line of it, ``file:number``.
    """

    def __init__(self, lifespan: str, location: str, error: Exception) -> None:
        super().__init__(
            f"the application's lifespan {lifespan} failed at {location}, so the worker ended:"
            f" {type(error).__name__}: {str(error)[:500]}"
        )
        self.lifespan = lifespan
        self.location = location


# --- the embedded server --------------------------------------------------------------------------------------------


class EmbeddedUnavailableError(EchoMQError):
    """The embedded server cannot run here: its package is missing or has no build for this platform."""


class EmbeddedServerError(EchoMQError):
    """The embedded server did not start. The message holds the end of its log."""


# --- the demo -------------------------------------------------------------------------------------------------------


class NoFilesError(ValidationError):
    """The directory for the demo is none, or has no file that can be read. Name another."""

    def __init__(self, directory: str, reason: str) -> None:
        super().__init__(f"{directory} {reason}: name a directory with files in it")
        self.directory = directory
        self.reason = reason


class DemoFailedError(EchoMQError):
    """The demo could not be played to its end: a worker did not start or ended by itself."""


# --- testing --------------------------------------------------------------------------------------------------------


class RequiresServerError(EchoMQError):
    """Something was asked of an application in memory that only a server can do. `what` says what."""

    def __init__(self, feature: str) -> None:
        self.feature = feature
        super().__init__(f"an application in memory has no {feature}: its jobs are run by `drain`")


class NotUnderTestError(ValidationError):
    """Another application than the one that a test has replaced was used: it would have reached its real server.

    `task` is the task of it that was asked about, None where it was to send something. Nothing was sent.
    """

    def __init__(self, task: str | None = None) -> None:
        self.task = task
        what = "this EchoMQ is not" if task is None else f"the task {task} belongs to another EchoMQ than"
        super().__init__(
            f"{what} the one that the test has replaced, and nothing was sent: override the fixture"
            " `echomq_application` so that it returns your application (without pytest: `memory_app(app)`); a second"
            " application of the same test needs a `memory_app` or `server_app` of its own"
        )


class DrainLimitError(EchoMQError):
    """A drain has run as many jobs as it may, and more are ready. `ran` is how many it has run."""

    def __init__(self, attempts: int) -> None:
        self.attempts = attempts
        super().__init__(
            f"{attempts} jobs were run and more are ready: a task may enqueue itself, or retry without a wait, or a schedule"
            " is due that often in the time that passes (`clock.advance(…)` and then `drain` give it one run for all);"
            " give a higher `limit` if that many are meant"
        )


class DrainInLoopError(EchoMQError, RuntimeError):
    """`drain_sync` was called where an event loop runs."""

    def __init__(self, method: str) -> None:
        super().__init__(f"an event loop runs here: use `await {method}(...)` instead of `{method}_sync`")
