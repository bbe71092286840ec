"""Detects tasks that wait for the result of a job that can never start, because they hold the slot that it needs.

For example, a worker with `concurrency=2` runs two jobs, and each enqueues a child on the same queue and calls
`result()`. The children need a slot, so all four jobs would wait forever. The detector raises `DeadlockError` in one
waiting job, which frees a slot and lets the awaited jobs run.

Inside a task, `JobHandle.result` *reports* its wait to the detector every few seconds. A job counts as waiting while
its last report is recent. Each report checks four kinds of slot:

- The worker's slots and task processes. The worker processes of one `echomq worker` command, called *siblings*, share
  those. Each process therefore publishes its number of waiting jobs in its row of a table in shared memory.
- The worker process itself, if the waiting job runs there and the awaited job may not run beside it
  (`thread_turns.py`).
- The only slot of a task's `limit`, if the waiting job holds it and the awaited job needs it. After a pause of its
  key, a limit has only one slot.
- The slots of a lane with its own concurrency limit. The jobs that hold these slots can be in different workers. Each
  holder that waits says so by writing a *marker*, a timestamped entry on the server. The newest holder reads the
  markers instead, and gives up if all others wait.

An awaited job that needs no such slot can still be stuck in its queue, behind jobs that need the process of a waiting
job. The worker would claim and release those jobs forever, so the detector sends the awaited job to the front. If they
keep going first even then, as jobs of other lanes can, the awaited job counts as needing that process itself.

A worker that has been asked to stop starts no job at all. If no other worker could start the awaited job either, the
detector releases the waiting job, so that the shutdown can end.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Collection, Mapping
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import DeadlockError
from echomq.app import EchoMQ
from echomq.engine.session.results import diagnostics
from echomq.engine.session.results.diagnostics import ResultWait
from echomq.engine.tasks.definition import TaskDefinition, TaskKind
from echomq.engine.worker.execution.allocator import needs_task_process
from echomq.engine.worker.execution.executor import Executor
from echomq.engine.worker.execution.thread_turns import ThreadTurns
from echomq.engine.worker.fetch.process_demand import ProcessDemand
from echomq.engine.worker.fetch.slots import SharedCaps
from echomq.engine.worker.job import CURRENT_JOB, ActiveJob
from echomq.engine.worker.queue_resources import ActiveJobSet
from echomq.engine.worker.siblings.table import (
    ALL_QUEUES,
    AWAITING_PROCESSES,
    AWAITING_SINCE_MS,
    IS_AWAITING_TURN,
    Siblings,
    fields_by_queue,
)
from echomq.features.limits.attempt import LimitedAttempt
from echomq.features.queue_clients.base_aio import router_of
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.features.task_processes.process_pool import ProcessPool
from echomq.protocol.gates.calls import get_blocker
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import move_to_front
from echomq.protocol.keys import is_lane_name, split_pair
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.search.calls import scan_jobs
from echomq.protocol.search.records import ScanSource
from echomq.protocol.states import StoredState
from echomq.protocol.workflows.records import NodeState
from echomq.serialization.envelope import peek_task_name

_UNCLAIMED: Final = (StoredState.PENDING, StoredState.SCHEDULED, StoredState.BLOCKED)
_NEEDS_SLOT: Final = (*_UNCLAIMED, StoredState.ACTIVE)
_MAX_OVERTAKEN_S: Final = 3.0
"""How long other jobs may still be released in place of a job at the front. The worker may have claimed them before."""
_MAX_WAIT_IN_SHUTDOWN_S: Final = 30.0
"""A wait that times out sooner is left to do so, because the task may be prepared for that."""
_LANE_WAITS: Final = "lane-waits"
_SHARE_INTERVAL_S: Final = 0.1
_MAX_LANE_WAITS: Final = 10_000
_MAX_CHECKED_NODES: Final = 100  # Of an awaited workflow. Later checks reach its other nodes as these finish.


class DeadlockDetector:
    """Implements `DeadlockCheck` for one worker. Create it on the event loop.

    Args:
        app: The worker's application.
        concurrency: The worker's number of slots.
        caps: By queue, the most slots that the queue may use (`queue_concurrency`).
        shared_caps: By set of queues, the most slots that a lifespan allows those queues together in one process.
        pool_size: The upper bound of the worker's task processes.
        pool: This process's task processes, which may be unable to reach their part of that bound.
        pooled_queues: The queues whose tasks run in task processes if they name no executor.
        turns: The turns of the `def` jobs in this process, if any task needs them.
        siblings: The other worker processes that share these slots and task processes, if any.
        is_stopping: Returns whether the worker has been asked to stop or to drain.
    """

    def __init__(
        self,
        app: EchoMQ,
        *,
        concurrency: int,
        caps: Mapping[str, int],
        shared_caps: SharedCaps | None = None,
        pool_size: int,
        pool: ProcessPool | None = None,
        pooled_queues: Collection[str] = (),
        turns: ThreadTurns | None = None,
        siblings: Siblings | None = None,
        is_stopping: Callable[[], bool],
    ) -> None:
        self._is_stopping = is_stopping
        self._executors: list[Executor] = []
        self._siblings = siblings
        self._fields = fields_by_queue(caps)
        self._share_timer: asyncio.TimerHandle | None = None
        self._lane_check = _LaneCheck(app, self._unresolved)
        self._app = app
        self._turns = turns
        self._awaited: dict[ActiveJob, JobId] = {}  # What each waiting job has last reported.
        self._without_turn: set[ActiveJob] = set()  # The waiting jobs whose awaited job cannot get a turn here.
        # For each waiting job, when each attempt that it awaits was first sent to the front.
        self._sent_to_front: dict[ActiveJob, dict[tuple[JobId, int], float]] = {}
        self._registry = app.registry
        self._caps = caps
        self._shared_caps = shared_caps or {}
        self.concurrency = concurrency
        self.pool_size = pool_size
        self._pool = pool
        self._pooled_queues = pooled_queues
        self._loop = asyncio.get_running_loop()
        self._queues: dict[str, tuple[AsyncJobs, list[ActiveJobSet]]] = {}
        self._demands: dict[str, list[ProcessDemand]] = {}

    def add_queue(self, jobs: AsyncJobs, active: ActiveJobSet, demand: ProcessDemand, executor: Executor) -> None:
        """Register the claimed jobs of a consumer, its need for processes and its executor."""
        self._executors.append(executor)
        self._demands.setdefault(jobs.queue, []).append(demand)
        self._queues.setdefault(jobs.queue, (jobs, []))[1].append(active)

    async def acheck(self, wait: ResultWait) -> None:
        """Record that the current job is waiting, and raise `DeadlockError` if the awaited job cannot start."""
        if (job := CURRENT_JOB.get()) is None:
            return
        if asyncio.get_running_loop() is self._loop:
            await self._check(job, wait)
        else:  # A sync task is running its own event loop.
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._check(job, wait), self._loop))

    def check(self, wait: ResultWait) -> None:
        """Synchronous version of `acheck`, for a job's thread."""
        if (job := CURRENT_JOB.get()) is not None and job.thread_id and job.has_started:
            asyncio.run_coroutine_threadsafe(self._check(job, wait), self._loop).result()

    async def _check(self, job: ActiveJob, wait: ResultWait) -> None:
        queue, job_id = wait.queue, wait.job_id
        if (slots := await self._lane_check.exhausted_slots(job, wait)) is not None:
            raise DeadlockError(str(job_id), f"slot of lane {job.lane} (lane_concurrency={slots})", is_lane=True)
        # A job of a queue that this worker does not consume needs none of this worker's slots.
        if queue not in self._queues:
            return
        is_long = wait.deadline - SYSTEM_CLOCK.monotonic() > _MAX_WAIT_IN_SHUTDOWN_S
        if self._is_stopping() and is_long and await self._has_no_worker(wait):
            for executor in [each for each in self._executors if job in each.running]:
                executor.release_now(job, "the worker is stopping, and no other worker can start the awaited job")
            return
        job.last_wait = SYSTEM_CLOCK.monotonic(), wait.deadline
        is_behind_pool = await self._check_processes(job, wait)
        self._share_waits()
        if await self._is_blocked_by(job, queue, job_id):
            raise DeadlockError(str(job_id), "slot of its limit")
        # Assume the worst first. If nothing is exhausted even so, the requests below are unnecessary.
        if self._exhausted_resource(job, wait, needs_process=True) is None:
            return
        # Read the awaited job again, because `_check_processes` may just have helped it to start.
        needs_process = is_behind_pool or self._needs_process(self._task_of(await self._read_job(queue, job_id)), queue)
        if not (is_behind_pool or job in self._without_turn) and not await self._is_unstarted(queue, job_id):
            return
        # Count again, because another job may have given up in the meantime.
        if (resource := self._exhausted_resource(job, wait, needs_process=needs_process)) is not None:
            job.last_wait = None  # Stop counting as waiting, so that only this one job gives up.
            self._share_waits()
            raise DeadlockError(str(job_id), resource)

    async def _has_no_worker(self, wait: ResultWait) -> bool:
        """Return whether an awaited job has yet to start in one of this worker's queues, and all its workers stop."""
        with contextlib.suppress(*diagnostics.LOOKUP_ERRORS):
            awaited = await _find_awaited_jobs(self._app, wait.queue, wait.job_id)
            for queue, job_id in [each for each in awaited if each[0] in self._queues][:_MAX_CHECKED_NODES]:
                if await self._queues[queue][0].get_state(job_id) in _UNCLAIMED:
                    workers = await self._app.ainspector().workers(queue)
                    if all(worker.state in ("stopping", "draining") for worker in workers):
                        return True
        return False

    async def _check_processes(self, job: ActiveJob, wait: ResultWait) -> bool:
        """Help the awaited jobs to start, if `job` or a job that depends on it holds a turn or a task process.

        Records whether an awaited job depends on a turn that it cannot get. Returns whether an awaited job is stuck
        behind jobs that need a task process.
        """
        running, turns = self._running(), self._turns
        waiting = {each for each in running if _is_waiting(each, _report_lifetime_s())}
        self._awaited = {each: awaited for each, awaited in self._awaited.items() if each in waiting}
        self._awaited[job] = wait.job_id
        self._without_turn &= waiting
        self._sent_to_front = {each: times for each, times in self._sent_to_front.items() if each in running}
        dependents = self._dependents(job)
        in_pool = {each for each in running if each.process is not None and each.has_started}
        in_turn = {} if turns is None else turns.running.copy()
        held = [groups for each, groups in in_turn.items() if each in dependents]
        # The resources that stay in use for as long as this wait and similar waits last.
        stuck: list[object] = [self._pool] if in_pool & dependents and in_pool <= waiting else []
        stuck += [turns] if held and waiting.issuperset(in_turn) else []
        is_kept_out = is_behind_pool = False
        for queue, row in await self._find_unstarted(wait) if held or stuck else ():
            if (task := self._task_of(row)) is None:
                continue
            needs_process = self._needs_process(task, queue)
            if turns is not None and held and task.kind is TaskKind.SYNC and not needs_process:
                if not all(turns.groups_of(task, queue) & other for other in held):
                    is_kept_out = True
                    continue
                turns.open_for(_report_lifetime_s())  # The jobs in line may be waiting for the running jobs to end.
            resource, released_at = self._find_shortage(queue, wait)
            if resource not in stuck or (needs_process and resource is self._pool):
                continue
            if released_at - await self._send_to_front(job, queue, row, task) > _MAX_OVERTAKEN_S:
                is_behind_pool |= resource is self._pool
                is_kept_out |= resource is turns
        (self._without_turn.add if is_kept_out else self._without_turn.discard)(job)
        return is_behind_pool

    def _find_shortage(self, queue: str, wait: ResultWait) -> tuple[object, float]:
        """Return what the first jobs of a queue lack, if anything, and when such a job was last released, or 0."""
        demands = self._demands[queue]
        releases = [each.last_release for each in demands if each.last_release]
        released_at, task = max(releases, key=lambda release: release[0], default=(0.0, None))
        if released_at > max(wait.started_at, SYSTEM_CLOCK.monotonic() - _MAX_OVERTAKEN_S):
            return self._pool if self._needs_process(task, queue) else self._turns, released_at
        return next((each.resource for each in demands if not each.has_free_process()), None), 0.0

    async def _send_to_front(self, job: ActiveJob, queue: str, row: StoredJob, task: TaskDefinition) -> float:
        """Have the worker claim a job that `job` awaits next. Return since when that could have happened."""
        times, attempt = self._sent_to_front.setdefault(job, {}), (row.job_id, row.started_attempts)
        router = router_of(self._queues[queue][0])
        try:
            await router.runner.run(move_to_front(await router.locate_job(row.job_id), row.job_id))
            if row.lane is not None and is_lane_name(row.lane):
                lanes = self._app.alanes(queue)
                lane, slots = await lanes.get(row.lane), (await lanes.get_limits(row.lane)).concurrency
                if lane.paused or (slots is not None and lane.in_flight >= slots):
                    times.pop(attempt, None)
        except diagnostics.LOOKUP_ERRORS:
            return SYSTEM_CLOCK.monotonic()
        for demand in self._demands[queue]:  # The worker only looks ahead in a queue if it expects such jobs there.
            demand.expect(task)
            demand.notify()
        return times.setdefault(attempt, SYSTEM_CLOCK.monotonic())

    def _dependents(self, job: ActiveJob) -> set[ActiveJob]:
        """Return a job, and the jobs of this process that wait for it directly or through other jobs."""
        found, latest = {job}, {job}
        while latest:
            job_ids = {member.job_id for each in latest for member in each.members}
            latest = {each for each, awaited in self._awaited.items() if awaited in job_ids} - found
            found |= latest
        return found

    async def _find_unstarted(self, wait: ResultWait) -> list[tuple[str, StoredJob]]:
        """Return the queue and row of the awaited job, or of each node of the awaited workflow, if unstarted."""
        try:
            awaited = await _find_awaited_jobs(self._app, wait.queue, wait.job_id)
        except diagnostics.LOOKUP_ERRORS:
            return []
        return [
            (queue, row)
            for queue, job_id in [each for each in awaited if each[0] in self._queues][:_MAX_CHECKED_NODES]
            if (row := await self._read_job(queue, job_id)) is not None and await self._is_unstarted(queue, job_id)
        ]

    def _exhausted_resource(self, job: ActiveJob, wait: ResultWait, *, needs_process: bool) -> str | None:
        """Describe what the waiting jobs have used up that the awaited job needs, if anything."""
        queue, max_age_s = wait.queue, _max_report_age_s(wait)
        waiting = [each for each in self._running() if _is_waiting(each, max_age_s)]
        counts = self._count(waiting)
        # Add each sibling's counts, unless the oldest report behind them is out of date.
        for row in self._siblings.others() if self._siblings else ():
            if SYSTEM_CLOCK.monotonic() < row[AWAITING_SINCE_MS] / 1000 + max_age_s:
                counts = {field: count + row[field] for field, count in counts.items()}
        if counts[ALL_QUEUES.awaiting] >= self.concurrency:
            return f"slot (concurrency={self.concurrency}) of this worker"
        if (cap := self._caps.get(queue)) and counts[self._fields[queue].awaiting] >= cap:
            return f"slot that this worker has for queue {queue} (queue_concurrency={cap})"
        processes = self._siblings.kept if self._siblings else 1
        for queues, cap in self._shared_caps.items():
            # A lifespan's cap applies to each process separately, so all processes must be full. The table does not
            # count a sibling's waiting jobs by lifespan, so use the total of all queues.
            is_full_here = queue in queues and sum(each.queue in queues for each in waiting) >= cap
            if is_full_here and counts[ALL_QUEUES.awaiting] >= cap * processes:
                return f"slot that the lifespan of queue {queue} allows (concurrency={cap})"
        if job in self._without_turn and counts[IS_AWAITING_TURN] >= processes:
            return 'worker process (`def` jobs only share a process if their tasks have executor="thread")'
        if needs_process and counts[AWAITING_PROCESSES] >= self.pool_size:
            if self._pool is not None and self._pool.unreachable:
                return f"task process that this worker can start ({self._pool.count}, for the reason in its log)"
            return f"task process (process_pool_size={self.pool_size}) of this worker"
        return None

    def _count(self, waiting: list[ActiveJob]) -> dict[int, int]:
        """Return how many of the jobs hold each resource, by its field in the table of siblings."""
        unreachable = 0 if self._pool is None else self._pool.unreachable  # As unavailable as those whose job waits.
        return {
            ALL_QUEUES.awaiting: len(waiting),
            IS_AWAITING_TURN: int(not self._without_turn.isdisjoint(waiting)),
            AWAITING_PROCESSES: sum(job.process is not None for job in waiting) + unreachable,
            **{fields.awaiting: sum(job.queue == queue for job in waiting) for queue, fields in self._fields.items()},
        }

    def _share_waits(self) -> None:
        """Publish this process's numbers of waiting jobs to its siblings, and repeat that until no job is waiting."""
        if self._siblings is None or not (self._share_timer or self._siblings.others()):
            return
        if self._share_timer is not None:
            self._share_timer.cancel()
        row, waiting = self._siblings.own, [job for job in self._running() if _is_waiting(job, _report_lifetime_s())]
        for field, count in self._count(waiting).items():
            row[field] = count
        row[AWAITING_SINCE_MS] = int(1000 * min((job.last_wait[0] for job in waiting if job.last_wait), default=0))
        self._share_timer = self._loop.call_later(_SHARE_INTERVAL_S, self._share_waits) if waiting else None

    def _running(self) -> set[ActiveJob]:
        """Return the holders of slots. The jobs of a batch share one slot, so a batch counts once."""
        return {job.batch or job for job in self._unresolved()}

    def _unresolved(self) -> list[ActiveJob]:
        """Return the jobs that this process has claimed, and whose outcome can still change."""
        claimed = (job for _, job_sets in self._queues.values() for active in job_sets for job in active.snapshot())
        return [job for job in claimed if not job.is_resolved]

    async def _read_job(self, queue: str, job_id: JobId) -> StoredJob | None:
        """Return a job's row, or None if it has none or the lookup fails."""
        try:
            row = await self._queues[queue][0].get_job(job_id)
        except diagnostics.LOOKUP_ERRORS:
            return None
        return row if isinstance(row, StoredJob) else None

    async def _is_blocked_by(self, job: ActiveJob, queue: str, job_id: JobId) -> bool:
        """Return whether `job` has the only slot of a limit that the awaited job shares."""
        limit = job.request and job.request.definition.limit
        limiters = None if (attempt := job.find(LimitedAttempt)) is None else attempt.limiters
        if not limit or limiters is None:
            return False
        awaited = await self._read_job(queue, job_id)
        if awaited is None or awaited.limiter not in split_pair(limiters.declared or ""):
            return False
        if limit.ordered or limit.concurrency == 1:
            return True
        router = router_of(self._queues[queue][0])
        try:
            blocker = await router.runner.run(get_blocker(await router.locate_job(job_id), job_id))
        except diagnostics.LOOKUP_ERRORS:
            return False
        return blocker is not None and blocker.probe == job.job_id

    def _task_of(self, row: StoredJob | None) -> TaskDefinition | None:
        name = None if row is None else peek_task_name(row.payload)
        task = None if name is None else self._registry.find(name)
        return None if task is None else task.definition

    def _needs_process(self, task: TaskDefinition | None, queue: str) -> bool:
        if task is None or self._pool is None:
            return False
        return needs_task_process(task, self._pool, is_pooled=queue in self._pooled_queues)

    async def _is_unstarted(self, queue: str, job_id: JobId) -> bool:
        jobs, job_sets = self._queues[queue]
        claimed = (job for active in job_sets for job in active.snapshot())
        if any(job.job_id == job_id and not job.has_started for job in claimed):
            return True
        try:  # Ask the sets, because the state in a row can disagree with them.
            return await jobs.get_state(job_id) is StoredState.PENDING
        except diagnostics.LOOKUP_ERRORS:
            return False


class _LaneCheck:
    """Detects the deadlock of a lane, across all workers. `unresolved` returns the jobs that this worker holds."""

    def __init__(self, app: EchoMQ, unresolved: Callable[[], list[ActiveJob]]) -> None:
        self._app = app
        self._unresolved = unresolved

    async def exhausted_slots(self, job: ActiveJob, wait: ResultWait) -> int | None:
        """Return the concurrency of the job's lane, if that is deadlocked and this job is the one to give up."""
        if job.lane is None or not is_lane_name(job.lane):
            return None
        lanes = self._app.alanes(job.queue)
        try:
            slots = (await lanes.get_limits(job.lane)).concurrency
            if slots is None or (await lanes.get(job.lane)).in_flight < slots:
                return None
            if not await self._needs_lane_of(job, wait.queue, wait.job_id):
                return None
            holders = await self._read_holders(job.queue, job.lane)
            # Ask again, because the awaited job may have finished before these holders filled the lane.
            if len(holders) < slots or not await self._needs_lane_of(job, wait.queue, wait.job_id):
                return None
            return slots if await self._exchange_markers(job, wait, holders) else None
        except diagnostics.LOOKUP_ERRORS:
            return None

    async def _read_holders(self, queue: str, lane: str) -> dict[JobId, bytes]:
        """Return the fencing token of each active job of a lane. The token is the job's number of claims."""
        router = router_of(self._app.ajobs(queue))
        keys, after = await router.lane_shard(lane), None
        holders: dict[JobId, bytes] = {}
        while True:
            batch = await router.runner.run(scan_jobs(keys, ScanSource.ACTIVE, lane=lane, after=after))
            holders |= {each.job_id: each.fields.get(b"attempts", b"") for each in batch.jobs}
            if (after := batch.after) is None:
                return holders

    async def _exchange_markers(self, job: ActiveJob, wait: ResultWait, holders: Mapping[JobId, bytes]) -> bool:
        """Return whether `job` must give up: it is the newest holder of the lane, and all other holders are waiting.

        If `job` is not the newest holder, write a marker to say that it is waiting.
        """
        # A marker includes a digest of all holders, so it stops matching as soon as a slot goes to another job.
        digest = hashlib.blake2b(repr(sorted(holders.items())).encode(), digest_size=8).hexdigest()
        own = {each.job_id for each in self._unresolved() if (each.batch or each) is job}  # A batch has several.
        shared = self._app.ashared()
        if max(holders) not in own:  # Job ids are ordered by their time of creation.
            if wait.deadline - SYSTEM_CLOCK.monotonic() > _report_lifetime_s():  # A marker must not outlast the wait.
                await shared.add_markers(_LANE_WAITS, [f"{job_id} {digest}" for job_id in own], keep=_MAX_LANE_WAITS)
            return False
        others = [f"{job_id} {digest}" for job_id in holders if job_id not in own]
        # The server counts whole milliseconds, so a marker from just before this wait can appear to be newer.
        max_age_s = _max_report_age_s(wait) - 0.001
        ages = await shared.get_markers(_LANE_WAITS, others)
        return sum(age < max_age_s for age in ages.values()) == len(others)

    async def _needs_lane_of(self, job: ActiveJob, queue: str, awaited_id: JobId) -> bool:
        """Return whether the awaited job, or a node of the awaited workflow, has yet to finish in the lane of `job`."""
        job_ids = [each for name, each in await _find_awaited_jobs(self._app, queue, awaited_id) if name == job.queue]
        for job_id in job_ids[:_MAX_CHECKED_NODES]:
            row = await self._app.ajobs(job.queue).get_job(job_id)
            if isinstance(row, StoredJob) and row.lane == job.lane and row.state in _NEEDS_SLOT:
                return True
        return False


async def _find_awaited_jobs(app: EchoMQ, queue: str, awaited_id: JobId) -> list[tuple[str, JobId]]:
    """Return the queue and the id of the awaited job, or of each enqueued node of the awaited workflow."""
    workflows = app.aworkflows(queue)
    if (workflow := await workflows.get(awaited_id)) is None:
        return [(queue, awaited_id)]
    nodes = await workflows.nodes(awaited_id, range(workflow.size))
    enqueued = (node for node in nodes if node.state is NodeState.ENQUEUED)
    return [(node.queue, node.job_id) for node in enqueued if node.queue and node.job_id]


def _report_lifetime_s() -> float:
    return 2 * diagnostics.DEADLOCK_CHECK_INTERVAL_S


def _max_report_age_s(wait: ResultWait) -> float:
    """Return how old another job's report may be and still count.

    A report from before `wait` began never counts, because it does not show that both jobs are waiting at once.
    """
    return min(_report_lifetime_s(), SYSTEM_CLOCK.monotonic() - wait.started_at)


def _is_waiting(job: ActiveJob, max_report_age_s: float) -> bool:
    if job.last_wait is None:
        return False
    reported_at, deadline = job.last_wait
    return SYSTEM_CLOCK.monotonic() < min(deadline, reported_at + max_report_age_s)
