"""What an operator can see."""

from typing import Any

from echomq import EchoMQ, JobFilter
from echomq.errors import UNFINISHED_MOVE
from echomq.features.admin.inspection.queues import sum_scheduled
from echomq.features.history.record import is_tombstone
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.steps.records import Record, parse_journal
from tests.simulator.application import Behavior
from tests.simulator.history import Blocker, Details, Entry, Listed, Lookup, Run, Snapshot
from tests.simulator.plan import DELAYED, TAG, unmark
from tests.simulator.world.kernel import EPOCH

_STATES = ("scheduled", "blocked", "pending", "active", "dead", "cancelled")
_GROUPED_STATES = dict.fromkeys(DELAYED, "delayed") | {"cancelled": "dead"}
_MAX_LOOKUPS = 6


class Observer:
    """Reads the queues through the inspector. Its process has no latency, so it sees a single instant."""

    def __init__(self, app: EchoMQ, behavior: Behavior) -> None:
        self._app = app
        self._behavior = behavior
        self._history = behavior.history
        self._queues = behavior.history.plan.queues

    async def list_jobs(self) -> dict[str, Listed]:
        found = await self._app.ainspector().jobs(
            JobFilter(queues=self._queues, states=_STATES), limit=1000, newest_first=False
        )
        jobs, copies, now = {}, self._behavior.copies, self._behavior.kernel.now
        for job in found.jobs:
            job_id, listed = str(job.record.job_id), _to_listed(job)
            if is_tombstone(job.record):
                continue
            if listed.error.startswith(UNFINISHED_MOVE):  # Its copy stands for it. See `count_moving`.
                continue
            if listed.number is not None:
                place = {"queue": listed.queue, "lane": listed.lane}
                listed.number = copies.identify(job_id, listed.number, job.record.headers, place, now)
            jobs[job_id] = listed
        return jobs

    async def count_moving(self, queues: list[str]) -> int:
        """Count the originals of unfinished moves. None may remain at the end of a run."""
        if not self._history.originals:
            return 0
        return await self._app.ainspector().count(
            JobFilter(queues=queues, states=["dead", "cancelled"], error=UNFINISHED_MOVE)
        )

    async def take_snapshot(self, now: float) -> Snapshot:
        counts = {queue: await self._count(queue) for queue in self._queues}
        snapshot = Snapshot(start=now, jobs=await self.list_jobs(), counts=counts)
        for job_id in sorted(snapshot.jobs)[-4:]:
            stored = await self._app.ajobs(snapshot.jobs[job_id].queue).get_job(job_id)
            assert isinstance(stored, StoredJob), f"{job_id} is listed, but absent"
            snapshot.details[job_id] = _to_details(stored)
        for job_id in [job_id for job_id, job in snapshot.jobs.items() if job.state == "blocked"][-1:]:
            snapshot.blockers[job_id] = await self._find_blocker(job_id, snapshot.jobs[job_id].queue)
        for queue in self._queues:
            await self._add_task_rules(snapshot, queue)
        if any(TAG in job.tags for job in snapshot.jobs.values()):
            tagged = JobFilter(queues=self._queues, states=_STATES, tags=[TAG])
            found = await self._app.ainspector().jobs(tagged, limit=1000)
            snapshot.tagged = [
                str(job.record.job_id) for job in found.jobs if not (job.record.error or "").startswith(UNFINISHED_MOVE)
            ]
        return self._history.add(snapshot)

    async def look_up_jobs(self) -> None:
        """Open the last few jobs that have run by their first ids."""
        for job_id in list(dict.fromkeys(run.job_id for run in reversed(self._history.all(Run))))[:_MAX_LOOKUPS]:
            status = await self._app.handle(job_id).astatus()
            reporter = unmark(status.data["run"]) if status.data else None
            now = self._behavior.kernel.now
            self._history.add(Lookup(start=now, job_id=job_id, state=status.state.value, reporter=reporter))

    async def _find_blocker(self, job_id: str, queue: str) -> Blocker | None:
        details = await self._app.ainspector().job(job_id, queue=queue)
        if details is None or (found := details.status.blocker) is None:
            return None
        head = str(found.head) if found.head else None
        quota = (found.quota.count, found.quota.period_ms / 1000, found.quota.is_cost) if found.quota else None
        return Blocker(
            ":" in found.limiter, found.concurrency, _to_time(found.opens_at_ms), head, found.is_head_dead, quota
        )

    async def _add_task_rules(self, snapshot: Snapshot, queue: str) -> None:
        rules: list[Any] = await self._app.ajobs(queue).get_task_limits()
        snapshot.counts[queue]["blocked_by_limits"] = sum(rule.blocked for rule in rules)
        for rule in rules:
            rate = rule.rate and round(rule.rate.count / rule.rate.per)
            for name, value in (("paused", rule.paused), ("concurrency", rule.concurrency), ("rate", rate)):
                if value and not rule.is_declared:
                    snapshot.task_rules[queue, rule.task, name] = value

    async def _list_cancelled(self, queue: str) -> list[Any]:
        found = await self._app.ainspector().jobs(JobFilter(queues=[queue], states=["cancelled"]), limit=1000)
        return [job.record for job in found.jobs]

    async def _count(self, queue: str) -> dict[str, int]:
        inspector = self._app.ainspector()
        info = await inspector.queue_info(queue)
        names = ("active", "blocked", "dead", "completed", "dead_lettered", "cancellations")
        counts = {
            name: getattr(info, name)
            for name in (*names, "retrying", "sleeping", "awaiting_signal", "awaiting_children")
        }
        cancelled = await self._list_cancelled(queue) if info.cancellations or info.cancelled else []
        assert info.cancelled == len(cancelled), (
            f"{queue} counts {info.cancelled} cancelled, and lists {len(cancelled)}"
        )
        counts["dead"] += info.cancelled - sum(map(is_tombstone, cancelled)) - await self.count_moving([queue])
        counts["scheduled"] = sum_scheduled(info)
        counts["pending"] = (await inspector.backlog(queue)).pending
        lanes = (await inspector.lanes(queue)).lanes if info.lanes else ()
        return counts | {"active_in_lanes": sum(lane.active for lane in lanes)}


def _to_listed(job: Any) -> Listed:
    record = job.record
    arguments = record.arguments or {}
    values = arguments.get("*") or list(arguments.values())
    if record.task == "child" or not values:
        number = None
    else:
        number = values[0]["number"] if isinstance(values[0], dict) else values[1]
    return Listed(
        number=number,
        task=record.task,
        queue=record.queue,
        lane=record.lane,
        state=_GROUPED_STATES.get(record.state, record.state.value),
        listed_as=record.state.value,
        priority=record.priority or 0,
        due=job.due_at and round(job.due_at.timestamp() - EPOCH, 3),
        tags=list(record.tags),
        error=(record.error or "").partition("\n")[0],
    )


def _to_details(job: StoredJob) -> Details:
    journal = parse_journal(job.extra)
    return Details(
        state=job.state.value,
        attempts=job.started_attempts,
        claims=job.attempts,
        max_attempts=job.max_attempts,
        priority=job.priority,
        error=job.last_error,
        wait=job.wait.kind.value if job.wait else None,
        ready_at=_to_time(job.ready_at_ms),
        died_at=_to_time(job.died_at_ms),
        is_cancelled=job.cancel_reason is not None,
        unique_rule=job.unique_rule,
        duplicates=job.duplicates,
        key_expires=b"expires_at" in job.extra,
        steps=[*map(_to_entry, journal.steps)],
        signals=[*map(_to_entry, journal.signals)],
        step_usage=[*map(int, job.extra.get(b"steps", b"0 0").split())],
        signal_usage=[*map(int, job.extra.get(b"signals", b"0 0").split())],
    )


def _to_entry(record: Record) -> Entry:
    size = len(record.value) + (len(record.sender) + 1 if record.sender else 0)
    return Entry(record.number, record.name, size, record.saved_at_ms / 1000 - EPOCH)


def _to_time(unix_ms: int | None) -> float | None:
    return None if unix_ms is None else round(unix_ms / 1000 - EPOCH, 3)
