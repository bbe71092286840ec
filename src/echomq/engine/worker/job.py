"""The worker's state for each claimed job.

The fetcher creates an `ActiveJob` for each job that it claims. The executor runs the job's handler and records the
outcome on that object, and the acker reports the outcome to the server. `ActiveBatch` stands for several jobs that run
in one call.

- The fencing token counts the job's claims. The server rejects a write that carries an older token.
- A *stop* tells the handler to end early, because of a timeout, a shutdown, a cancellation or a lost lease.
- To *release* a job is to return it to the queue without counting the attempt.
- A *durable step* is a part of a task whose result is stored, so that a later attempt skips it. A step can have an
  *undo*. If the job fails for good or is cancelled, a further attempt runs the undos. That is the job's *cleanup*.
- The supervisor sees this process's jobs in a shared `JobTable`.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, Self
from zoneinfo import ZoneInfo

import msgspec

from echomq._redaction import NO_SECRETS, Redactor, SecretValues
from echomq._stopping.interrupts import Interrupt
from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.tasks import context
from echomq.engine.tasks.retry import DeadLetter, find_control_flow
from echomq.engine.worker.attempt.lease import Lease
from echomq.engine.worker.attempt.outcome import (
    AckAction,
    BuryAction,
    EndAttempt,
    ReleaseAction,
    RetryAction,
    dictates_action,
)
from echomq.engine.worker.attempt.state import AttemptState, Effect, Event, Phase, StopReason
from echomq.engine.worker.job_table import RecordState
from echomq.engine.worker.log_delivery import call_when_logged
from echomq.engine.worker.tracebacks import clear_locals
from echomq.errors import DecodeError, JobTimeoutError, is_expiry
from echomq.protocol import Claimed
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from echomq.serialization.credentials import read_credentials
from echomq.serialization.envelope import decode_envelope
from echomq.serialization.secrets import list_secret_parts, read_inputs, read_secrets
from echomq.serialization.tags import TypeRegistry

if TYPE_CHECKING:  # The supervisor imports this module, but runs no jobs.
    from echomq.engine.tasks.batch import BatchItem
    from echomq.engine.tasks.progress import ProgressReports
    from echomq.engine.tasks.registry import TaskRequest
    from echomq.engine.worker.attempt.expiry import StartDeadline
    from echomq.protocol.queries.records import StoredJob


SHUTDOWN: Final = StopReason(Event.RELEASE, "the worker is shutting down")
_START, _INACTIVE = Event.START, RecordState.INACTIVE  # A global is faster to look up than a member.


class JobProcess(Protocol):
    """An attempt in a task process, from its wait for the process to its result. It reports to `ProcessEvents`."""

    context: Context
    """The job's context variables."""

    def acquire(self) -> None:
        """Wait for a process. If one is idle, `on_ready` is called before this returns."""

    def send(self) -> None:
        """Have the process call the task."""

    def abort(self, error: BaseException) -> None:
        """Stop waiting, or kill the process if it runs the job. Calls `on_done` with `error` before it returns."""

    def interrupt(self, reason: StopReason) -> None:
        """Raise the exception for a reason to stop in the task. Only the first call has an effect."""

    def notify(self, job: "ActiveJob") -> None:
        """Let the task see the stop reason of its job, or of a job in its batch, without interrupting the task."""

    @property
    def is_in_step(self) -> bool:
        """Whether a durable step is running."""

    @property
    def is_committing(self) -> bool:
        """Whether the task has been interrupted, and is in a database commit."""


class ReportSender(Protocol):
    """What the acker needs of the `ProgressSender` that may still have an attempt's last report."""

    def hand_over(self, job: "ActiveJob") -> bytes:
        """Return the job's unsent report, or `b""`, for a completion that takes it along."""

    async def flush(self, job: "ActiveJob") -> None:
        """Send the job's unsent report, even if it has been dropped before."""


class Attachment:
    """Base class through which a feature, such as rate limits, takes part in one attempt. Every method is optional.

    When a job uses a feature, the feature adds an attachment to `ActiveJob.attachments`. Other jobs never call the
    feature. The worker calls a job's attachments in the order in which they were added.

    Attributes:
        delays_start: Whether `before_decode`, `after_decode` or `before_start` has work to do. If no attachment of a
            job sets this, the worker may skip those three methods.
        takes_permit: Whether `before_start` may use up a permit of a rate or a quota. If so, it is called last.
        delays_ack: Whether `before_ack` has work to do. If no attachment sets this, the worker may skip that method.
        has_dependents: Whether other jobs may be waiting for the acknowledgement. If so, `AckDelay` does not delay it.
    """

    delays_start = False
    takes_permit = False
    delays_ack = False
    has_dependents = False

    # Before the start. These methods raise `EndAttempt` if the handler must not run.

    async def before_decode(self, job: "ActiveJob") -> None:
        """Complete the payload, or raise `DecodeError`."""

    async def after_decode(self, job: "ActiveJob") -> None:
        """Inspect the job. Its expiry is checked afterwards."""

    async def before_start(self, job: "ActiveJob", *, may_have_run: bool) -> None:
        """Admit a decoded job that has not expired. `may_have_run` tells whether an earlier attempt may have begun."""

    # Interruptions. Any thread may call these methods.

    def resists_cancellation(self) -> bool:
        """Return whether a cancellation has to wait. A timeout or a shutdown still interrupts the handler."""
        return False

    def needs_cleanup(self) -> bool:
        """Return whether a cancelled job needs another attempt before it ends."""
        return False

    def is_resumable(self) -> bool:
        """Return whether a stuck handler may still postpone its job, because the next attempt continues its work."""
        return False

    def check_return(self, job: "ActiveJob") -> None:
        """Raise if the feature has ended the attempt, and the handler has returned regardless."""

    def take_errors(self) -> list[BaseException]:
        """After the handler has exited, return and forget the exceptions that the feature has kept."""
        return []

    # The acknowledgement. The first two methods are called again if the acknowledgement has to be sent again.

    async def before_ack(self) -> bool:
        """Store what must reach the server before the acknowledgement, and return whether that may now be sent."""
        return True

    def after_ack(self, job: "ActiveJob", action: AckAction) -> None:
        """React to an acknowledgement that was sent, whether or not the server has accepted it."""

    def after_verdict(self, job: "ActiveJob") -> None:
        """React to the server's answer, or to the loss of the lease. Called once, after any hooks were dispatched."""


class EarlierAttempts(NamedTuple):
    """What the server has recorded about a job's earlier claims.

    Attributes:
        unstarted_claims: The claims that were released before the handler was called.
        uncounted: The claims that do not count toward `max_attempts`, including `unstarted_claims`.
        crashes: The attempts that count toward `max_crashes`.
        failures: The encoded failures, for the history. None on the first attempt and until they have been loaded.
        is_unbatched: Whether the job must run in a batch of its own, because a batch with other jobs has failed.
        has_steps: Whether the job has begun any durable step.
        ending: The error to end with, if the job has already failed for good or was cancelled. If this is set, the
            current attempt only runs undos.
        output_parts: The parts of the job's output that may still be superseded, if it has emitted any.
        rate_limits: How often the job has raised `RateLimited` since its last durable step or manual retry.
        is_cancelled: Whether `ending` is a cancellation.
    """

    unstarted_claims: int = 0
    uncounted: int = 0
    crashes: int = 0
    failures: bytes | None = None
    is_unbatched: bool = False
    has_steps: bool = False
    ending: str | None = None
    output_parts: bytes | None = None
    rate_limits: int = 0
    is_cancelled: bool = False


_FIRST_ATTEMPT: Final = EarlierAttempts()


class FailedCall(msgspec.Struct, eq=False, weakref=True):
    """The exceptions of a handler's call, whose tracebacks keep its local variables alive. A batch's jobs share it.

    The variables can be large, such as the tensors of a batch that did not fit. They are often part of a reference
    cycle, which the garbage collector may not find for a long time. So they are cleared after their last use.

    Attributes:
        errors: The exceptions. Empty once their variables have been cleared.
        holders: The objects that may still pass an exception to the application. The job or batch is a holder until it
            has left its slot, and each acknowledgement until it has been logged. The asyncio task that runs a job's
            hooks is a holder too.
    """

    errors: list[BaseException]
    holders: set[object]

    def release(self, holder: object) -> None:
        """Remove a holder. After the last one, clear the variables as soon as the log handlers have seen them."""
        if holder in self.holders:
            self.holders.remove(holder)
            if not self.holders:
                call_when_logged(self.errors, partial(clear_locals, self.errors))


class Tick(msgspec.Struct, frozen=True, array_like=True):
    """The time for which a schedule has created a job.

    Attributes:
        at_ms: The Unix time.
        zone: The name of the schedule's time zone.
        identity: Identifies the schedule and the time. None if the schedule was run on request, or the job is a rerun.
    """

    at_ms: int
    zone: str
    identity: str | None

    @classmethod
    def of(cls, keys: QueueKeys, row: "StoredJob", zone: str | None) -> Self | None:
        """Return the tick of a stored job, if it has one."""
        if row.tick_ms is None:
            return None
        identity = f"{keys.namespace or ''}\n{keys.queue}\n{row.schedule}\n{row.tick_ms}"
        return cls(row.tick_ms, zone or "UTC", None if row.is_manual else identity)


@dataclass(slots=True, eq=False, repr=False)
class ActiveJob(AttemptState):
    """One attempt of a job, from its claim to its acknowledgement.

    Instances are compared by identity, because one job can have two attempts in the same worker. If an attempt loses
    its lease while its handler is still running, the worker may claim the job again. The new attempt then waits for the
    old handler to exit.
    """

    job_id: JobId
    token: Token
    payload: bytes | None
    lane: str | None
    queue: str = ""
    lease: Lease = field(default_factory=Lease)
    is_prefetched: bool = False
    """Whether the job was claimed before a slot was free for it."""

    # Set while the job is prepared.
    task_name: str = ""
    ciphertext: tuple[bytes, bytes] | None = None
    """The payload after and before decryption. Both are the same object if decryption has changed nothing."""
    request: "TaskRequest | None" = None
    """The decoded payload. None for a raw handler, which is not a registered task and decodes its own payload."""
    has_callbacks: bool = False
    """Whether decoding the payload runs the application's code, and so needs a thread."""
    tick: Tick | None = None
    unique_keys: frozenset[str] | None = None
    """The job's unique keys, which the producer reads once the job enqueues its own task."""
    earlier: EarlierAttempts = _FIRST_ATTEMPT
    max_attempts: int | None = None
    timeout_ms: int | None = None
    is_interruptible: bool = False
    """Whether the task has set `interruptible`."""
    checkpoint_data: bytes | None = None
    has_saved_checkpoint: bool = False
    start_deadline: "StartDeadline | None" = None
    attachments: list[Attachment] = field(default_factory=list)
    """The features that this attempt uses. It only grows, so any thread may append to it or iterate over it."""
    thread_calls: "set[Future[Any]] | None" = None
    """The unfinished calls that an async handler has passed to `asyncio.to_thread`. See `JobExecutor`."""
    is_suspect: bool = False
    """Whether the job runs alone, because it may have crashed a worker."""
    admit: "Callable[[ActiveJob], Awaitable[None]] | None" = None
    """Set until the attachments have admitted the job, if that has to wait until the job has a process."""
    take_from_limit: Callable[[int], int] | None = None
    """Counts jobs toward the worker's `max_jobs`. Set if this job only counts after its attachments admit it."""
    batch: "ActiveBatch | None" = None
    """Set from when the job joins a batch until it has finished. The batch takes a slot and runs in its place."""

    # Where the job's code is running.
    on_clean_up: "Callable[[ActiveJob], None] | None" = None
    """Gives back what the job was granted for its start, once its handler has exited or will never be called."""
    asyncio_task: asyncio.Task[None] | None = None
    thread_id: int = 0
    """The thread that is running a sync handler, or the event loop's thread while it decodes the payload, or 0."""
    interrupt: Interrupt | None = None
    """Raises an exception in that thread. Set if a timeout, a stop or the exit of the process may need that."""
    process: JobProcess | None = None
    """Set while the job waits for a task process, and then, with `has_started`, while the handler runs there."""
    read_stop: "Callable[[ActiveJob], None] | None" = None
    """In a task process, records the stop reason that the worker has passed to `JobProcess.notify`, if there is one."""
    is_spared: bool = False
    """Whether the handler may keep running after a stop, because it resists cancellation or may outlive its lease."""
    is_disarmed: bool = False
    """Whether the handler has exited and a thread is still choosing the `action`. Timeouts no longer apply."""
    open_commits: int = 0
    """The number of the handler's database commits that are in progress and will enqueue jobs afterwards.

    An async handler is only cancelled after these commits, so that their jobs are sent.
    """

    # What the job's code has done.
    started_at: float | None = None
    finished_at: float | None = None
    cpu_time: float | None = None
    """The CPU seconds that the handler has used, for its whole batch if it had one. None if they were not measured."""
    batch_size: int = 1
    """The number of jobs that have started in its slot together."""
    recorded_time_us: int = 0
    """The part of `worker_time` that has been added to its lane's usage."""
    last_wait: tuple[float, float] | None = None
    """When the handler last reported that it is waiting for another job's result, and when that wait times out."""
    has_timed_out: bool = False
    """Whether the timeout has passed, even if another reason to stop outranks it."""
    forced_replacement: bool = False
    """Whether the handler was stuck, and its worker process is replaced because of that."""
    has_seen_stop: bool = False
    """Whether the handler knows that it should stop, through an exception or a property of `Context`."""
    has_seen_shutdown: bool = False
    """Whether it has seen `Context.stopping`. That is not a stop by the worker, so any stop can still follow."""
    result: object = None
    """The handler's return value, kept for the hooks."""
    error: BaseException | None = None
    """The exception that failed the attempt, kept for the log and the hooks until the job is acknowledged."""
    raised: BaseException | None = None
    """What the handler has raised, even if that is not a failure, such as the `CancelledError` of a shutdown."""
    failed_call: FailedCall | None = None
    """Set once the handler has exited, if it has left any exception behind."""
    last_report: bytes = b""
    """The job's last progress report, which can be from an earlier attempt."""
    unsent_report: bytes = b""
    """That report, until the server has stored it. The acknowledgement takes it along."""
    progress_sender: ReportSender | None = None
    """Set once this attempt has reported progress."""
    recorded_retry: tuple[Any, int] | None = None
    """The error and the delay in milliseconds, if the handler has enqueued another job as its retry.

    An error from a task process is an `ExceptionInfo`.
    """
    action: AckAction | None = None
    """The acknowledgement to send, such as a completion or a retry. None until the handler has exited."""
    sentry_scopes: Any = None
    """Belongs to `sentry.py`. None unless the application uses Sentry."""
    _state: dict[str, Any] | None = None
    _reports: "ProgressReports | None" = None
    _secrets: SecretValues | None = None
    _secret_parts: list[object] | None = None
    _redactor: Redactor | None = None

    @classmethod
    def from_claim(cls, claimed: Claimed, *, deadline_ms: int, queue: str = "") -> Self:
        """Create the state for a newly claimed job."""
        return cls(claimed.job_id, claimed.token, claimed.payload, claimed.lane, queue, Lease(deadline_ms))

    def __repr__(self) -> str:
        lane = "" if self.lane is None else f" in lane {self.lane}"
        return f"{self.job_id} attempt {self.attempt}{lane}"

    def set_request(self, request: "TaskRequest | None") -> None:
        """Store the decoded payload. If the server has stored a `max_attempts` for the job, that value is kept."""
        if request is not None:
            self.request, self.task_name, self.timeout_ms = request, request.definition.name, request.timeout_ms
            self.max_attempts = self.max_attempts or request.max_attempts
            self.is_interruptible = request.definition.is_interruptible
            if request.envelope.tick is not None:
                self.tick = Tick(*request.envelope.tick, identity=None)

    @property
    def attempt(self) -> int:
        """The attempt number. Unlike the fencing token, it skips claims that were released before they started."""
        return self.token - self.earlier.unstarted_claims

    @property
    def counted_attempts(self) -> int:
        """The number of attempts that count toward `max_attempts`, including this one."""
        return self.token - self.earlier.uncounted

    @property
    def retries(self) -> int:
        """The number of earlier attempts that count toward `max_attempts`."""
        return self.counted_attempts - 1

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job has no attempts left after this one."""
        return self.max_attempts is not None and self.counted_attempts >= self.max_attempts

    @property
    def missed_deadline(self) -> "StartDeadline | None":
        """The job's start deadline, if that has passed."""
        return self.start_deadline if self.start_deadline is not None and self.start_deadline.has_passed() else None

    @property
    def starts_once(self) -> bool:
        """Whether the job's task must not be called again if this attempt is interrupted.

        That is the meaning of `max_attempts=1`. An attempt that only runs undos is exempt, and may be repeated.
        """
        return self.max_attempts == 1 and self.request is not None and self.earlier.ending is None

    @property
    def enqueued_at(self) -> datetime:
        """When the job's id was generated. The id contains that time."""
        return datetime.fromtimestamp(self.job_id.minted_at_ms / 1000, UTC)

    @property
    def scheduled_at(self) -> datetime | None:
        """The time of the job's tick, in the zone of its schedule."""
        return None if self.tick is None else datetime.fromtimestamp(self.tick.at_ms / 1000, ZoneInfo(self.tick.zone))

    @property
    def idempotency_scope(self) -> str:
        """What the job's idempotency keys derive from. They survive a move, and a tick that fires twice."""
        if self.tick and self.tick.identity:
            return self.tick.identity
        return str(self.job_id) if self.request is None else self.request.envelope.first_id(self.job_id)

    @property
    def state(self) -> dict[str, Any]:
        """Storage for middleware, created on first use."""
        if self._state is None:
            self._state = {}
        return self._state

    @property
    def reports(self) -> "ProgressReports":
        """Encodes the progress reports of this attempt, created on first use."""
        if self._reports is None:
            from echomq.engine.tasks.progress import ProgressReports  # noqa: PLC0415 - the supervisor runs no jobs

            types = TypeRegistry() if self.request is None else self.request.definition.schema.types
            self._reports = ProgressReports(types)
        return self._reports

    @property
    def secrets(self) -> SecretValues:
        """The secret arguments. In a batch, those of all its jobs, because one job's error can quote another's."""
        if self._secrets is not None:
            return self._secrets
        if self.batch is not None:
            return self.batch.secrets
        values = [value for job in self.members for value in job._list_secrets()]  # noqa: SLF001 - of the same class
        secrets = SecretValues(values) if values else NO_SECRETS
        if self.has_started:  # Until then, the arguments and the members can change.
            self._secrets = secrets
        return secrets

    @property
    def redactor(self) -> Redactor:
        """Decides what logs and error trackers get of the job's data. Like `secrets`, it covers the whole batch."""
        if self._redactor is not None:
            return self._redactor
        if self.batch is not None:
            return self.batch.redactor
        redactor = Redactor().for_job((), self.secrets, partial(read_inputs, [job.payload for job in self.members]))
        if self.has_started:
            self._redactor = redactor
        return redactor

    def cache_secret_strings(self) -> None:
        """Convert the decoded secrets to text now, so that the event loop never has to call their `__str__`."""
        assert self.request is not None
        # Publish the list before it is complete. If the job times out during the loop below, the event loop uses the
        # parts that have been converted so far.
        self._secret_parts = parts = read_secrets(self.payload, self.request.definition.secret_paths)[1]
        for part in self._list_secrets(use_cache=False):
            with contextlib.suppress(Exception):
                parts.append(part if isinstance(part, bytes | bytearray | bool | None) else str(part))

    def _list_secrets(self, *, use_cache: bool = True) -> list[object]:
        """Return the values both as they are stored and as the task receives them."""
        if use_cache and self._secret_parts is not None:
            return self._secret_parts
        credentials = read_credentials(self.payload)
        if (request := self.request) is None:
            return [*credentials, *read_secrets(self.payload)[1]]
        if not (request.definition.secret_paths or request.envelope.secrets):
            return credentials
        received = [getattr(request.arguments, name) for name in request.definition.schema.signature.secret_names]
        stored = read_secrets(self.payload, request.definition.secret_paths)[1]
        return [*credentials, *stored, *list_secret_parts([value for value in received if value is not msgspec.UNSET])]

    @property
    def is_cooperative(self) -> bool:
        """Whether the running handler chooses where it stops. Only a timeout or the end of a shutdown interrupts it.

        That is true of a sync handler, unless its task is `interruptible`.
        """
        return not self.is_interruptible and self.asyncio_task is None

    @property
    def is_decoding(self) -> bool:
        """Whether the event loop is decoding the payload, which it may do outside of any asyncio task."""
        return bool(self.thread_id) and not self.has_started

    @property
    def duration(self) -> float | None:
        """The run time in seconds, or None if the job has not started."""
        return None if self.started_at is None else (self.finished_at or SYSTEM_CLOCK.monotonic()) - self.started_at

    @property
    def worker_time(self) -> float:
        """The seconds for which the handler has used a slot so far. The jobs of a batch divide its time equally."""
        if self.started_at is None or not self.has_started:
            return 0.0
        return ((self.finished_at or SYSTEM_CLOCK.monotonic()) - self.started_at) / self.batch_size

    @property
    def timeout(self) -> float | None:
        """The time limit in seconds."""
        return None if self.timeout_ms is None else self.timeout_ms / 1000

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers that the job was enqueued with."""
        if self.request is not None:
            return self.request.headers
        if self.task_name:  # The envelope is valid, but the job never started.
            with contextlib.suppress(DecodeError):
                return decode_envelope(self.payload)[0].headers or {}
        return {}

    @property
    def checkpoint(self) -> object:
        """The latest checkpoint as decoded JSON, or as bytes if another client stored a different format."""
        if self.checkpoint_data is None:
            return None
        try:
            return msgspec.json.decode(self.checkpoint_data)
        except msgspec.DecodeError:
            return self.checkpoint_data

    @property
    def is_leased(self) -> bool:
        """Whether the worker is still renewing the job's lease. That has ended by the time its hooks run."""
        return not self.is_resolved and self.lease.lost_reason is None

    def find[A: "Attachment"](self, kind: type[A]) -> A | None:
        """Return the attachment of a class, if the job has one."""
        for attachment in self.attachments:
            if isinstance(attachment, kind):
                return attachment
        return None

    @property
    def may_need_cleanup(self) -> bool:
        """Whether any attempt may have left work to undo. Also True if the earlier attempts were never loaded."""
        is_unknown = self.token > 1 and self.earlier is _FIRST_ATTEMPT
        return is_unknown or self.earlier.has_steps or any(each.needs_cleanup() for each in self.attachments)

    @property
    def resists_cancellation(self) -> bool:
        """Whether an attachment makes a cancellation wait."""
        if self.process is not None:
            return self.process.is_in_step
        return any(each.resists_cancellation() for each in self.attachments)

    async def before_ack(self) -> bool:
        """Call `before_ack` on every attachment, and return whether the acknowledgement may now be sent."""
        return all([await attachment.before_ack() for attachment in self.attachments])

    def take_errors(self) -> list[BaseException]:
        """After the handler has exited, return and forget the exceptions of its call. Only `error` stays."""
        errors, self.raised = [] if self.raised is None else [self.raised], None
        for attachment in self.attachments:
            errors += attachment.take_errors()
        return errors

    def return_completes(self) -> bool:
        """Return whether the job is complete, now that its handler has returned.

        The job is not complete after a timeout, or if the handler has noticed a stop and may have returned early. This
        method raises if an attachment has ended the attempt, or if the attempt was only meant to run undos.
        """
        for attachment in self.attachments:
            attachment.check_return(self)
        if self.earlier.ending is not None:
            raise asyncio.CancelledError(self.earlier.ending)
        return not (self.has_timed_out or self.has_seen_stop)

    @property
    def members(self) -> "Collection[ActiveJob]":
        """The claimed jobs that this object stands for: itself, unless it is a batch."""
        return (self,)

    def start(self, state: RecordState = RecordState.RUNNING) -> None:
        """Record that the handler is about to be called.

        Raises:
            asyncio.CancelledError: The job has been stopped, so the handler must not be called.
            EndAttempt: The job has expired.
        """
        if self.start_deadline is not None and self.batch is None:
            self.start_deadline.check()
        self.apply(_START)
        if not self.has_started:
            raise asyncio.CancelledError
        self.lease.record_state(state)

    def record_exit(self, action: AckAction) -> None:
        """Record the handler's outcome in the supervisor's table. Thread-safe.

        If this process dies before the acknowledgement, the table shows that the attempt has failed. A cancelled job is
        not recorded as failed. It is released, and the next claim finds the stored cancellation.
        """
        if type(action) is BuryAction and self.stopped_by is not Event.CANCEL:
            self.lease.record_state(RecordState.DEAD)
        elif type(action) is RetryAction and not action.wait and self.stopped_by not in (Event.RELEASE, Event.CANCEL):
            self.lease.record_state(RecordState.FAILED)
        else:
            self.lease.record_state(_INACTIVE)

    def set_hard_deadline(self, deadline_ms: int, *, needs_loop: bool = False) -> None:
        """Record when a supervisor has to stop the job, on the monotonic clock. 0 clears the deadline."""
        if (table := self.lease.table) is not None:
            table.set_hard_deadline(self.lease.position, deadline_ms, needs_loop=needs_loop)

    def allow_interrupt(self) -> Interrupt:
        """Return the context manager inside which the calling thread runs a sync handler that can be interrupted."""
        assert self.started_at is not None
        module = "" if self.request is None else getattr(self.request.definition.function, "__module__", None) or ""
        deadline = self.started_at + (self.timeout or math.inf)
        self.interrupt = Interrupt(deadline, self.observe_abort, module.partition(".")[0], lambda: self.open_commits)
        return self.interrupt

    def interrupt_thread(self, reason: StopReason, grace_s: float | None = None) -> None:
        """Raise a stop's exception in a sync handler, unless one was raised before. See `allow_interrupt`."""
        assert self.interrupt is not None
        error_class = JobTimeoutError if reason.event is Event.TIME_OUT else asyncio.CancelledError
        self.interrupt.request(error_class(reason.message), grace_s)

    def stop_without_executor(self, reason: StopReason) -> None:
        """Record a reason to stop and interrupt the sync handler, in a task process or a test."""
        for job in (self, *self.members):
            job.has_timed_out |= reason.event is Event.TIME_OUT
            job.record_stop(*reason)
        self.interrupt_thread(reason)

    @property
    def effective_stop(self) -> StopReason | None:
        """The worker's reason to stop the handler, or else the shutdown if the handler has seen that."""
        if (read_stop := (self.batch or self).read_stop) is not None:
            read_stop(self)
        return self.stop_reason or (SHUTDOWN if self.has_seen_shutdown else None)

    @property
    def stop_message(self) -> str | None:
        """Why the handler should stop, if it should. A lost lease shows here before the event loop has seen it."""
        return self.lease.lost_reason or (None if (reason := self.effective_stop) is None else reason.message)

    @property
    def stop_event(self) -> Event | None:
        """The event that `stop_message` describes."""
        if self.lease.lost_reason:
            return Event.LOSE_LEASE
        return None if (reason := self.effective_stop) is None else reason.event

    def ended_by(self, error: BaseException | None) -> Event | None:
        """Return the stop, if any, that has ended a handler which has just raised `error` or returned. For tracing."""
        event = self.stop_event
        if error is None:
            is_discarded = self.has_timed_out or self.phase in (Phase.STUCK, Phase.ABANDONED)
            return event if is_discarded or self.has_seen_stop else None
        if isinstance(ending := find_control_flow(error), DeadLetter) and ending.is_cancelled:
            return Event.CANCEL
        if isinstance(error, asyncio.CancelledError):
            # The job may have been cancelled earlier, and run now only for its undos. This attempt then has no stop.
            return event or (Event.CANCEL if self.earlier.is_cancelled else None)
        return event if event is Event.CANCEL else None

    def has_obeyed_stop(self, error: BaseException) -> bool:
        """Return whether the handler's exception is a reaction to a stop, rather than a failure of the task."""
        is_aware = self.has_seen_stop or issubclass(type(error), asyncio.CancelledError)
        return is_aware and not dictates_action(error)

    def observe_abort(self) -> str | None:
        """Return why the worker has stopped the handler, if it has, and record that the handler has seen it."""
        if (read_stop := (self.batch or self).read_stop) is not None:
            read_stop(self)
        if self.stop_reason is None and self.lease.lost_reason is None:
            return None
        self.has_seen_stop = True
        if (batch := self.batch) is not None:
            batch.observe_abort()
        return self.stop_message

    def observe_shutdown(self) -> None:
        """Record that the handler has seen `Context.stopping`, and so may not do all of its work."""
        for job in (self, *self.members):
            job.has_seen_stop = job.has_seen_shutdown = True
        if (batch := self.batch) is not None:
            batch.observe_shutdown()


@dataclass(slots=True, eq=False, repr=False)
class ActiveBatch(ActiveJob):
    """One call of a batch task, which takes a slot and is run, timed and interrupted like a job.

    It has no lease and is never acknowledged; its jobs are. For logs and middleware it has the id and attempt of its
    first job, and the lane and headers that all of its jobs share.
    """

    jobs: "dict[ActiveJob, BatchItem[Any, Any] | None]" = field(default_factory=dict)
    """The jobs in the order in which they joined. Each gets its item when the batch starts."""
    has_returned: bool = False
    """Whether the task's function has returned normally. Dependencies and middleware can still fail after that."""

    @classmethod
    def of(cls, job: ActiveJob) -> Self:
        """Create a batch of one prepared job."""
        batch = cls(job.job_id, job.token, None, job.lane, job.queue, task_name=job.task_name, request=job.request)
        batch.timeout_ms, batch.is_interruptible = job.timeout_ms, job.is_interruptible
        batch.add(job)
        return batch

    def add(self, job: ActiveJob) -> None:
        """Add a prepared job."""
        self.jobs[job] = None
        job.batch = self

    def split(self) -> Self:
        """Move the second half of the jobs to a new batch, and return that."""
        moved = list(self.jobs)[len(self.jobs) // 2 :]
        other = self.of(moved[0])
        for job in moved:
            del self.jobs[job]
            other.add(job)
        return other

    def seal(self) -> None:
        """Take the batch's identity from the jobs that it starts with."""
        first = next(iter(self.jobs))
        self.job_id, self.token = first.job_id, first.token
        self.earlier, self.max_attempts = first.earlier, first.max_attempts
        self.lane = first.lane if all(job.lane == first.lane for job in self.jobs) else None

    def start(self, state: RecordState = RecordState.RUNNING) -> None:
        """Start the batch, and those of its jobs that have not been stopped."""
        if any(job.missed_deadline is not None for job in self.members):
            raise EndAttempt(ReleaseAction())  # The batch is sealed, so the other jobs have to form a new one.
        ActiveJob.start(self)
        for job in self.jobs:
            # The job is logged after it has left the batch.
            job._secrets, job._redactor = self.secrets, self.redactor  # noqa: SLF001 - of the same class
            with contextlib.suppress(asyncio.CancelledError):
                job.start(state)
        if not any(job.has_started for job in self.jobs):
            raise asyncio.CancelledError

    def apply(self, event: Event, message: str = "") -> tuple[Effect, ...]:
        """Make the same transitions as a job, but without an acknowledgement."""
        return tuple(effect for effect in ActiveJob.apply(self, event, message) if effect is not Effect.ACKNOWLEDGE)

    def take_errors(self) -> list[BaseException]:
        """Also take the exceptions of the items. By now, each job has its own `error`."""
        errors, self.error = ActiveJob.take_errors(self), None
        for item in self.jobs.values():
            if item is not None and item.error is not None:
                errors.append(item.error)
                item.error = None
        return errors

    def __repr__(self) -> str:
        return f"batch of {len(self.jobs)} starting with {self.job_id}"

    @property
    def members(self) -> Collection[ActiveJob]:
        """A snapshot of the jobs. Thread-safe."""
        return list(self.jobs)

    @property
    def is_last_attempt(self) -> bool:
        """Whether any job has no attempts left after this one."""
        return any(job.is_last_attempt for job in self.members)

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers that are the same for all jobs."""
        first, *others = [job.headers for job in self.members]
        return {name: value for name, value in first.items() if all(other.get(name) == value for other in others)}

    def set_hard_deadline(self, deadline_ms: int, *, needs_loop: bool = False) -> None:
        """Set the deadline of every job."""
        for job in self.members:
            # If a batch blocks the event loop, the table names only one of its jobs as the cause. The supervisor does
            # not fail other overdue jobs that have `needs_loop` set, so the rest of the batch would escape its timeout.
            job.set_hard_deadline(deadline_ms, needs_loop=False)


def has_expired(job: ActiveJob, action: AckAction) -> bool:
    """Return whether an action ends a job as expired."""
    return isinstance(action, BuryAction) and is_expiry(action.error)


def has_only_expired(job: ActiveJob, action: AckAction) -> bool:
    """Return whether a job has expired without an earlier failure, so that hooks and logs report it as discarded."""
    return has_expired(job, action) and (job.start_deadline is None or job.start_deadline.last_error is None)


CURRENT_JOB: Final[ContextVar[ActiveJob | None]] = context.CURRENT_JOB


def current_job() -> JobId | None:
    """Return the id of the job that is running the calling code.

    Works in async, sync and process tasks, and in their middleware and dependencies.

    Returns:
        The job id, or None outside a job.
    """
    job = CURRENT_JOB.get()
    return None if job is None else job.job_id


class JobExecutor(ThreadPoolExecutor):
    """The default executor of a worker process's event loop, which records the calls of each job in `thread_calls`."""

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Call a function in a thread."""
        future = super().submit(fn, *args, **kwargs)
        if (job := CURRENT_JOB.get()) is not None:
            job.thread_calls = calls = job.thread_calls or set()
            calls.add(future)
            future.add_done_callback(calls.discard)
        return future
