"""Asks the server whether the jobs of limited tasks may start, and unblocks waiting jobs when they have ended.

A *limiter* is the server's record of the running and blocked jobs of one task or key. For example, under
`Limit(concurrency=2)`, a worker that claims a third job is refused, and blocks that job. A limit comes from the task's
code, or from a *rule* that an operator has set for the task.

To *advance* a limiter is to unblock the jobs that now fit, which a worker does after each of its limited jobs. If the
worker dies first, another worker's periodic *sweep* does so a few seconds later. The server's side is described in
`protocol/gates/admit.lua` and `protocol/gates/lib/open_gates.lua`.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.log_throttle import LogThrottle
from echomq.engine.session.runner_aio import AsyncCallRunner
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.options.limit import hash_limiter, limiter_name
from echomq.engine.tasks.registry import TaskRegistry, TaskRequest
from echomq.engine.worker.attempt.outcome import AckAction, BlockAction, BuryAction
from echomq.engine.worker.coalescing import CoalescedRequest
from echomq.engine.worker.telemetry.stats import FetchStatus
from echomq.errors import InvalidArgumentsError, ServerError
from echomq.features.limits.reports import rule_of
from echomq.protocol.call import Call
from echomq.protocol.gates.calls import (
    MAX_ADMISSIONS_PER_CALL,
    MAX_LIMITERS_PER_CALL,
    admit,
    admit_many,
    advance_gates,
    sweep_gates,
)
from echomq.protocol.gates.records import Admitted, AdmitVerdict, EndedAttempt, LimitersAdvanced
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, split_pair
from echomq.protocol.records import Token
from echomq.serialization.envelope import peek_task_name

_log: Final = logging.getLogger("echomq.worker")


class JobLimiters(NamedTuple):
    """The names of the limiters that a job has to pass.

    Attributes:
        declared: The limiter of the task's own limit.
        operator: The limiter of an operator's rule for the task.
    """

    declared: str | None = None
    operator: str | None = None

    @property
    def names(self) -> list[str]:
        """Their names on the server. A limiter can have two while encryption is being turned on or off."""
        return [name for limiter in self if limiter for name in split_pair(limiter)]


class _Admissions(CoalescedRequest[Call[AdmitVerdict], AdmitVerdict | None]):
    """Sends the calls of `admit` that are made together as one.

    An error may concern a single job, such as a corrupt key of its limiter. The calls that an error leaves unanswered
    get None, and have to be sent on their own.
    """

    def __init__(self, keys: QueueKeys, runner: AsyncCallRunner) -> None:
        super().__init__()
        self._keys = keys
        self._runner = runner

    async def _send(self, calls: Sequence[Call[AdmitVerdict]]) -> list[AdmitVerdict | None]:
        verdicts: list[AdmitVerdict | None] = []
        for start in range(0, len(calls), MAX_ADMISSIONS_PER_CALL):
            batch = calls[start : start + MAX_ADMISSIONS_PER_CALL]
            with suppress(ServerError):
                verdicts += await self._runner.run(admit_many(self._keys, batch))
            verdicts += [None] * (start + len(batch) - len(verdicts))
        return verdicts


class LimiterClient:
    """A worker's client for the limiters of one queue. A limiter enforces the limit of one task or key.

    Attributes:
        has_limiters: Whether the queue is known to have limiters, which need sweeping.
    """

    def __init__(
        self,
        keys: QueueKeys,
        runner: AsyncCallRunner,
        fetch: FetchStatus,
        registry: TaskRegistry,
    ) -> None:
        self._keys = keys
        self._runner = runner
        self._fetch = fetch
        self._admissions = _Admissions(keys, runner)
        limited = [(task.definition, task.definition.limit) for task in registry]
        self._rules = {limit.name or task.name: rule_of(limit) for task, limit in limited if limit is not None}
        self._limited_names = {name for task, limit in limited if limit is not None for name in task.names}
        # An ordered set of the limiters to advance, each with the attempt that has ended, if any. If the limiter is
        # None, the server looks it up from the attempt's job.
        self._due: dict[tuple[str | None, EndedAttempt | None], None] = {}
        self._requests = 0
        self._late_log = LogThrottle(initial=60, maximum=3600)
        self._hash_log = LogThrottle(initial=60, maximum=3600)
        self._on_due: Callable[[], None] = lambda: None
        self._on_scheduled: Callable[[int], None] = lambda _: None
        self.has_limiters = False

    @property
    def is_busy(self) -> bool:
        """Whether a call that may unblock jobs is due or in progress."""
        return bool(self._due or self._requests)

    def watch(self, on_due: Callable[[], None], on_scheduled: Callable[[int], None]) -> None:
        """Register the worker's callbacks.

        `on_due` is called when `advance` has work. `on_scheduled` is called with a delay in milliseconds when a job has
        been scheduled for the next permit of a rate limit.
        """
        self._on_due, self._on_scheduled = on_due, on_scheduled

    def may_block(self, payload: bytes | None) -> bool:
        """Return whether a job that has not been decoded yet belongs to a limited task."""
        names = self._limited_names | self._fetch.ruled_tasks
        return bool(names) and peek_task_name(payload) in names

    def find_limiters(self, request: TaskRequest, lane: str | None, own: str | None = None) -> JobLimiters | None:
        """Return the limiters of a job, or None if it has none. `own` is its declared limiter, if that is known."""
        definition, ruled = request.definition, self._fetch.ruled_tasks
        if definition.limit is None and not ruled:
            return None
        if own is None and definition.limit is not None:
            try:
                own = definition.limiter(request.codec, request.arguments, lane)
            except InvalidArgumentsError:
                # A job that was enqueued before the limit was added may lack its key. Such jobs share one limiter.
                own = limiter_name(definition.limit, definition.name, lane, b"")
            own = hash_limiter(definition.get_keyring(), own)
        task = next((name for name in definition.names if name in ruled), None) if ruled else None
        return JobLimiters(own, task) if own or task else None

    async def admit(
        self, job_id: JobId, token: Token, definition: TaskDefinition, limiters: JobLimiters, cost: int
    ) -> AdmitVerdict:
        """Ask whether a job may pass the limiters that `find_limiters` has returned."""
        declared = (limiters.declared, rule_of(definition.limit)) if limiters.declared and definition.limit else None
        self.has_limiters = True
        call = admit(self._keys, job_id, token, declared=declared, task=limiters.operator, cost=cost)
        verdict = await self._admissions.add(call) or await self._runner.run(call)
        if isinstance(verdict, Admitted) and verdict.needs_advance:
            self._mark_due(limiters.names, None)
        if isinstance(verdict, Admitted) and verdict.has_other_hash:
            self.warn_of_other_hash(job_id, definition)
        elif isinstance(verdict, Admitted) and verdict.joined_late:
            self._warn_of_late_job(job_id, definition)
        return verdict

    def warn_of_other_hash(self, job_id: JobId, definition: TaskDefinition) -> None:
        """Log that a job's producer hashed its limit or unique key differently than this worker. The job still runs."""
        if self._hash_log.should_log(now=int(SYSTEM_CLOCK.monotonic())):
            _log.error(
                "Job %s of %s was enqueued with other encryption settings or another key, so `unique` and `limit` do"
                " not hold between it and newer jobs. Restore the hash secret if it has changed. If encryption is"
                " being turned on, list `none` after the key until the earlier jobs have ended.",
                job_id,
                definition.name,
            )

    def _warn_of_late_job(self, job_id: JobId, definition: TaskDefinition) -> None:
        """Log that a job was enqueued without its ordered limit. It still runs, as it may be older than the limit."""
        if self._late_log.should_log(now=int(SYSTEM_CLOCK.monotonic())):
            _log.warning(
                "Job %s was enqueued without the ordered limit of %s and may run out of order. Unless that limit is"
                " being deployed, give the task the same `limit` in every application that enqueues it.",
                job_id,
                definition.name,
            )

    def record_ack(self, ended: EndedAttempt, limiters: JobLimiters | None, action: AckAction) -> None:
        """Have `advance` visit the limiters of a job that was acknowledged. A blocked job keeps its reservations."""
        if limiters is not None:
            self._mark_due(limiters.names, None if type(action) is BlockAction else ended)
        elif type(action) is BuryAction:
            self.record_dead(ended.job_id)

    def record_dead(self, job_id: JobId, payload: bytes | None = None) -> None:
        """Have `advance` look up and visit the limiter of a job that died without being decoded by this worker."""
        # This may be the first limited job that the worker sees.
        if self.has_limiters or self.may_block(payload):
            self._mark_due([None], EndedAttempt(job_id))

    def _mark_due(self, limiters: Iterable[str | None], ended: EndedAttempt | None) -> None:
        self._due.update(((limiter, ended), None) for limiter in limiters)
        self._on_due()

    async def advance(self) -> bool:
        """Advance a batch of the limiters that were marked, and return whether more limiters are marked.

        A failed request is not repeated, because the sweep advances those limiters later.
        """
        if not (batch := list(islice(self._due, MAX_LIMITERS_PER_CALL))):
            return False
        for entry in batch:
            del self._due[entry]
        verdict = await self._record(self._runner.run(advance_gates(self._keys, batch)))
        if verdict.more:
            self._due.update(((limiter, None), None) for limiter, _ in batch if limiter)
        return bool(self._due)

    def close(self) -> None:
        """Cancel the requests for admission that are still in flight."""
        self._admissions.close()

    async def flush(self) -> None:
        """Advance all limiters that were marked."""
        while self._due:
            await self.advance()

    async def sweep(self) -> bool:
        """Renew the declared limits, advance a batch of the limiters that are due, and return whether more are."""
        return (await self._record(self._runner.run(sweep_gates(self._keys, self._rules)))).more

    async def _record(self, request: Awaitable[LimitersAdvanced]) -> LimitersAdvanced:
        self._requests += 1
        try:
            verdict = await request
        finally:
            self._requests -= 1
        self.has_limiters = verdict.has_limiters
        if verdict.released:
            self._fetch.is_queue_empty = False  # A burst worker must not exit before it has fetched again.
        if verdict.due_in_ms is not None:
            self._on_scheduled(verdict.due_in_ms)
        return verdict
