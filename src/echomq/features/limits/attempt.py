"""Enforces `limit` and `unique` on a claimed job.

Before the job of a limited task starts, the worker asks the server for admission. The server decides with the job's
*limiters*, its records of the running and waiting jobs of a task or key. If the server refuses, the worker *blocks* the
job, which then waits on the server without holding a slot.

Uniqueness is enforced by the enqueue, so this module only detects producers that bypassed it. One kind used
`task_by_name`, which does not know the task's options. The other kind hashes keys with other encryption settings.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.tasks.defer_reasons import DeferCause, DeferReason
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.registry import TaskRequest
from echomq.engine.worker.attempt.outcome import (
    AckAction,
    BlockAction,
    BuryAction,
    DeferAction,
    EndAttempt,
    ReleaseAction,
)
from echomq.engine.worker.execution.prepare import retry_request
from echomq.engine.worker.job import ActiveJob, Attachment
from echomq.engine.worker.queue_resources import QueueResources
from echomq.errors import ValidationError
from echomq.features.limits.admission import JobLimiters, LimiterClient
from echomq.features.limits.options import BY_NAME_ERROR, BY_NAME_HINT
from echomq.protocol import Completion
from echomq.protocol.gates.records import Admitted, EndedAttempt, Refused
from echomq.protocol.queries.calls import get_job
from echomq.protocol.queries.records import StoredJob

_HASH_CHECK_INTERVAL_S: Final = 10
# If a key of the limiter is corrupt, the job is deferred until an operator repairs the key. A deferred job keeps its
# place in the line of an ordered limit.
_AWAIT_CURE: Final = DeferAction(5_000, cause=DeferCause(DeferReason.CORRUPT_LIMIT))


class LimitChecker:
    """Finds the jobs of one queue that need a check before they start."""

    def __init__(
        self, queue: QueueResources, client: LimiterClient, accepts_by_name: Callable[[TaskDefinition, str], bool]
    ) -> None:
        self.accepts_by_name = accepts_by_name
        self.client = client
        self._queue = queue
        self._next_hash_check = 0.0

    def attach(self, job: ActiveJob) -> None:
        """Give a decoded job a `LimitedAttempt` if it needs one. Idempotent."""
        if (request := job.request) is None:
            return
        if (attempt := job.find(LimitedAttempt)) is not None:  # An operator may have changed the rules.
            own = None if attempt.limiters is None else attempt.limiters.declared
            attempt.limiters = self.client.find_limiters(request, job.lane, own)
            return
        limiters, is_unique = self.client.find_limiters(request, job.lane), request.definition.unique is not None
        if limiters is not None or (is_unique and (request.envelope.by_name or self._is_hash_check_due())):
            job.attachments.append(LimitedAttempt(self, request, limiters))

    def _is_hash_check_due(self) -> bool:
        return self._queue.keyring.encrypts and SYSTEM_CLOCK.monotonic() >= self._next_hash_check

    async def check_unique_key(self, job: ActiveJob, request: TaskRequest) -> None:
        """Log an error if the job's unique key was hashed differently. That takes a request, so only sample jobs."""
        if request.definition.unique is None or not self._is_hash_check_due():
            return
        self._next_hash_check = SYSTEM_CLOCK.monotonic() + _HASH_CHECK_INTERVAL_S
        row = await retry_request(job, "load the unique key", lambda: self._queue.run(get_job, job.job_id))
        if isinstance(row, StoredJob) and self._queue.keyring.is_foreign(row.dedup_id or ""):
            self.client.warn_of_other_hash(job.job_id, request.definition)


class LimitedAttempt(Attachment):
    """An attempt of a limited or unique task. It has no `limiters` if the task is only unique."""

    delays_start = has_dependents = True

    def __init__(self, checker: LimitChecker, request: TaskRequest, limiters: JobLimiters | None) -> None:
        self.limiters, limit = limiters, request.definition.limit
        self.takes_permit = bool((limiters and limiters.operator) or (limit and (limit.rate or limit.quotas)))
        self._checker = checker
        self._request = request
        self._declared_cost: int | ValidationError
        # Reading the cost can run a property of the user's argument, so do it here, in the thread that decoded the job.
        try:
            self._declared_cost = request.definition.cost(request.codec, request.arguments)
        except ValidationError as error:
            self._declared_cost = error

    async def after_decode(self, job: ActiveJob) -> None:
        """Check, for a sample of jobs, that the producer has hashed the unique key as this worker would."""
        await self._checker.check_unique_key(job, self._request)

    async def before_start(self, job: ActiveJob, *, may_have_run: bool) -> None:
        """Dead-letter a job that bypassed its task's options through `task_by_name`. Block a job over its limit."""
        task, is_by_name = self._request.definition, self._request.envelope.by_name
        if is_by_name and not may_have_run and not self._checker.accepts_by_name(task, job.queue):
            raise EndAttempt(BuryAction(f"{BY_NAME_ERROR} {BY_NAME_HINT} Retry this job to run it regardless."))
        if self.limiters is not None:
            admit = partial(self._checker.client.admit, job.job_id, job.token, task, self.limiters, self._cost(job))
            verdict = await retry_request(job, "check the task's limits", admit, if_corrupt=_AWAIT_CURE)
            if not isinstance(verdict, Admitted):
                raise EndAttempt(BlockAction(verdict.limiter) if isinstance(verdict, Refused) else ReleaseAction())

    def _cost(self, job: ActiveJob) -> int:
        """Return what the job counts against a cost quota, or dead-letter the job if that cost is invalid.

        The worker has to check this, because the producer may not have known the cost or the current quota.
        """
        # The job has already failed or was cancelled, and this attempt only undoes its finished steps.
        if job.earlier.ending is not None:
            return 0
        if isinstance(cost := self._declared_cost, ValidationError):
            raise EndAttempt(BuryAction(str(cost)), cost)
        return cost

    def after_ack(self, job: ActiveJob, action: AckAction) -> None:
        """Report the worker time, and unblock the jobs that follow."""
        used_ms = round(job.worker_time * 1000) if job.has_started else None
        # A durable task can take days to complete, so reaching one of its waits counts as a success too.
        has_passed = type(action) is Completion or (type(action) is DeferAction and action.wait is not None)
        ended = EndedAttempt(job.job_id, job.lane, used_ms, job.token if has_passed else None)
        self._checker.client.record_ack(ended, self.limiters, action)


def record_burial(client: LimiterClient, job: ActiveJob) -> None:
    """Unblock the jobs behind one that was dead-lettered before it got a `LimitedAttempt`, such as a corrupt one."""
    if job.find(LimitedAttempt) is None:
        client.record_dead(job.job_id, job.payload)
