# Generated from requests_aio.py by tools/generate_sync.py. Do not edit.
"""Wait for, cancel and signal a job that may not have reached the server.

The methods of a job's handle, such as `result` and `cancel`, use this module. The job need not be in its queue, so each
request also looks in three other places:

- The job may be *deferred*: it was enqueued in a database transaction, and stays in this process until the commit.
- It may be a *row* of the *outbox*, a table in the application's database from which workers send committed jobs. The
  request then sends the row itself, or cancels it.
- It may be in another queue than the handle expects.

A cancellation or signal that is made inside a transaction waits for the commit too. It is described by a `Change`,
which `apply_change` carries out later.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from msgspec.structs import replace

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq._utils.errors import OutboxUnavailableError, task_mismatch_error
from echomq.engine.session.results.common import TerminalState
from echomq.engine.session.runner_sync import SyncSessionRunner
from echomq.engine.session.session import SessionManager
from echomq.engine.session.waits import SyncWaits
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.handle import CancelResult, HandleBackend, JobHandle
from echomq.engine.tasks.middleware import DiscardedJob, MiddlewareStack
from echomq.engine.tasks.options.on_commit import OnCommit
from echomq.engine.tasks.status import JobStatus
from echomq.errors import EchoMQError, ResultNotFoundError, WorkflowNotFoundError
from echomq.features.audit.entries import Actor, acting_as, within_action
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.features.transactions.deferred import MAX_SENDS, OUTBOX_POLL_INTERVAL_MS, DeferredSends, Outbox, RowOutcome
from echomq.features.transactions.rows import Action, Change
from echomq.features.transactions.sync import SyncChangeDeferrer, follow_duplicate
from echomq.protocol import Cancelled, Deferred, Gone, JournalFull, Locked
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel
from echomq.protocol.keys import QueueKeys
from echomq.protocol.notices.records import DiscardReason
from echomq.protocol.schedules.records import ScheduleGone
from echomq.protocol.steps.calls import SignalResult, check_signal
from echomq.serialization.durable import encode_signal

_log: Final = logging.getLogger("echomq.outbox")


class SyncRequestBackend(HandleBackend, Protocol):
    """The parts of `ClientBackend` that the requests use."""

    sessions: SessionManager
    deferred_jobs: DeferredSends[JobStatus]

    def get_outbox(self) -> Outbox | None:
        """Return the transactional outbox, if one is in use."""
        ...

    def wait_finished(self, handle: JobHandle[Any], timeout_ms: int | None) -> TerminalState | str:
        """Return the job's outcome, or after the timeout the reason why it has none."""
        ...


class _Clients(Protocol):
    """The parts of the application's clients that find a job on the server."""

    runner: SyncSessionRunner

    def jobs_for(self, handle: JobHandle[Any]) -> Jobs: ...
    def possible_keys(self, handle: JobHandle[Any]) -> Sequence[QueueKeys]: ...
    def check_not_moved(self, handle: JobHandle[Any]) -> None: ...
    def check_task(self, handle: JobHandle[Any]) -> None: ...
    def is_known(self, handle: JobHandle[Any]) -> bool: ...


class SyncJobRequests:
    """Runs the requests of job handles that have to take transactions and the outbox into account.

    Args:
        clients: Find a job on the server.
        backend: Has the deferred jobs and the outbox.
        changes: Defers cancellations and signals.
        middleware: The application's middleware.
        search_queues: Returns a handle for another queue that has the job, if any.
        find_definition: Returns a task's definition, given its name and queue.
    """

    def __init__(
        self,
        clients: _Clients,
        backend: SyncRequestBackend,
        changes: SyncChangeDeferrer,
        middleware: MiddlewareStack,
        *,
        search_queues: Callable[[JobHandle[Any]], JobHandle[Any] | None],
        find_definition: Callable[[str, str], TaskDefinition],
    ) -> None:
        self._clients = clients
        self._backend = backend
        self._changes = changes
        self._middleware = middleware
        self._search_queues = search_queues
        self._find_definition = find_definition

    def wait_for_missing(
        self, handle: JobHandle[Any], started: float, remaining_ms: int | None
    ) -> tuple[TerminalState | str, JobHandle[Any]]:
        """Wait for a job that its queue lacks, until `remaining_ms` after `started`. Return its outcome and handle."""
        sends = 0
        while (found := self.find_missing(handle)) is not None:
            left_ms = remaining_ms and max(remaining_ms - int((SYSTEM_CLOCK.monotonic() - started) * 1000), 0)
            if isinstance(found, JobHandle):
                outcome, sends = self._backend.wait_finished(found, left_ms), sends + 1
                # With an outbox, a job that is gone again may have been lost in a failover, so send its row again.
                if not isinstance(outcome, Gone) or self._backend.get_outbox() is None or sends == MAX_SENDS:
                    return outcome, found
            elif left_ms == 0:
                return "it is waiting in the outbox", handle
            else:
                SyncWaits.sleep(min(left_ms or OUTBOX_POLL_INTERVAL_MS, OUTBOX_POLL_INTERVAL_MS) / 1000)
        return Gone(handle.job_id), handle

    def unsent_status(self, handle: JobHandle[Any]) -> JobStatus | None:
        """Return the status of a job that waits for a commit, or None if the caller should ask the server."""
        entry = self._backend.deferred_jobs.find(handle.job_id)
        if entry is None or entry.cancel_reason is not None:
            return None
        if entry.name not in handle.definition.names:
            raise task_mismatch_error(str(handle.job_id), handle.definition.name, entry.name)
        return entry.status

    def cancel(self, handle: JobHandle[Any], reason: str, on_commit: OnCommit) -> CancelResult:
        """Cancel the job, or keep it from being sent if it is deferred or in the outbox."""
        if self.unsent_status(handle):
            is_unsent, previous = self._changes.swap_cancel_reason(
                self._backend.deferred_jobs, handle.job_id, reason, on_commit
            )
            if is_unsent and previous is None:
                return self._report_cancelled(handle.job_id, reason)
        # This only builds the call, so that an invalid reason raises now instead of after the commit.
        cancel(QueueKeys(handle.queue), handle.job_id, reason=reason)
        change = Change(Action.CANCEL, handle.queue, str(handle.job_id), handle.definition.name, reason)
        if self._backend.deferred_jobs.find(handle.job_id) is None and self._changes.defer(change, on_commit):
            return Deferred()
        self._backend.deferred_jobs.wait(handle.job_id)  # Another thread may be sending it.
        return self._cancel_now(handle, reason)

    def _cancel_now(self, handle: JobHandle[Any], reason: str) -> CancelResult:
        self._clients.check_task(handle)
        verdict = self._change_job(handle, lambda jobs, id_: jobs.cancel(id_, reason=reason), cancels=True)
        if verdict is RowOutcome.CANCELLED:
            return self._report_cancelled(handle.job_id, reason)
        return Locked(handle.job_id) if isinstance(verdict, RowOutcome) else verdict

    def _report_cancelled(self, job_id: JobId, reason: str) -> Cancelled:
        """Run the hooks for a job that never reaches the server."""
        self._middleware.run_discard_hooks(DiscardedJob(job_id, DiscardReason.CANCELLED, reason))
        return Cancelled(job_id)

    def signal(
        self, handle: JobHandle[Any], name: str, value: object, key: str | None, on_commit: OnCommit
    ) -> SignalResult | Deferred:
        """Send a signal to the job."""
        encoded = encode_signal(value, handle.definition.schema.types)
        check_signal(name, encoded, key)
        target = handle.queue, str(handle.job_id), handle.definition.name
        # A deferred signal may be sent twice, so it always gets a key by which the server ignores the repetition.
        change = Change(Action.SIGNAL, *target, name, encoded, key or SYSTEM_RANDOM.token_hex(16), Actor.current())
        if self._changes.defer(change, on_commit, handle):
            return Deferred()
        self._backend.deferred_jobs.wait(handle.job_id)
        return self._signal_now(handle, name, encoded, key)

    def _signal_now(self, handle: JobHandle[Any], name: str, value: bytes, key: str | None) -> SignalResult:
        self._clients.check_task(handle)
        verdict = self._change_job(handle, lambda jobs, id_: jobs.signal(id_, name, value, key=key))
        return Locked(handle.job_id) if isinstance(verdict, RowOutcome) else verdict

    def apply_change(self, change: Change) -> object:
        """Make a deferred cancellation or signal, and return the verdict."""
        definition = self._find_definition(change.task, change.home)
        job_id = JobId.parse(change.target)
        handle = JobHandle[Any](job_id, definition.on_queue(change.home), is_new=False, backend=self._backend)
        try:
            if change.action is Action.CANCEL:
                return self._cancel_now(handle, change.text)
            with acting_as(change.sender or Actor.current()), within_action():
                return self._signal_now(handle, change.text, change.value, change.key)
        except ResultNotFoundError as error:
            if error.new_job_id is None:
                return Gone(job_id)
            # The job was moved, and no caller is left to repeat the change for its copy.
            return self.apply_change(replace(change, queue=error.new_queue, target=error.new_job_id))

    def _change_job[T](
        self, handle: JobHandle[Any], change: Callable[[Jobs, JobId], T], *, cancels: bool = False
    ) -> T | RowOutcome:
        """Run `change` on the job. If the job is not in its queue, find it and run `change` again."""
        verdict = change(self._clients.jobs_for(handle), handle.job_id)
        if isinstance(verdict, Gone) and (found := self.find_missing(handle, cancels=cancels)) is not None:
            if isinstance(found, RowOutcome):
                return found
            if isinstance(verdict := change(self._clients.jobs_for(found), found.job_id), Gone):
                self._clients.check_not_moved(found)
        if hook := self._backend.sessions.current.hook:
            hook.on_write()
        return verdict

    def find_missing(self, handle: JobHandle[Any], *, cancels: bool = False) -> JobHandle[Any] | RowOutcome | None:
        """Look for a job that is not in its queue, and send its row if the job is in the outbox.

        With `cancels`, the row is cancelled instead of sent.

        Returns:
            A handle with which to repeat the request, a `RowOutcome` if the row was cancelled or cannot be sent yet, or
                None if there is nowhere else to look.
        """
        self._clients.check_not_moved(handle)
        if (outbox := self._backend.get_outbox()) is None:
            return self._search_queues(handle)
        names = handle.definition.names if cancels else ()
        try:
            found = SyncWaits.for_database(partial(outbox.send_stored, handle.job_id, cancel=names))
        except OutboxUnavailableError:
            if self._clients.is_known(handle):  # It has ended.
                return None
            if (elsewhere := self._search_queues(handle)) is None:
                raise
            return elsewhere
        if isinstance(found, RowOutcome):
            return found
        self._clients.check_task(handle)
        # A worker may have sent the row earlier and found the job to be a duplicate of an existing job.
        if found == handle.job_id:
            found = follow_duplicate(self._clients.runner, self._clients.possible_keys(handle), found)
        sent = JobHandle[Any](found, handle.definition, handle.is_new, self._backend, handle.routed_to)
        return self._search_queues(sent) or sent


def check_applied(change: Change, verdict: object) -> None:
    """Raise `EchoMQError` if a deferred change has to be tried again, and log it if its target is missing."""
    if isinstance(verdict, Locked | JournalFull):
        problem = "is locked or still in the outbox" if isinstance(verdict, Locked) else "has too many signals"
        raise EchoMQError(f"Cannot {change.action} {change.target}, which {problem}.")
    if isinstance(verdict, Gone | ScheduleGone | WorkflowNotFoundError):
        _log.warning("Did not %s %s, which has ended or does not exist", change.action, change.target)
