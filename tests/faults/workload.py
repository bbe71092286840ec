"""A random workload that uses every module command, with lanes, limits, flows, lease expiries and dead jobs."""

from collections import Counter
from collections.abc import Callable, Sequence
from random import Random

from echomq.connector.sync.connector import SyncConnector
from echomq.protocol import Claimed, Completed, Completion, Enqueued, NewJob, Taken
from echomq.protocol.ack.calls import complete, complete_many, complete_recorded, release, retry
from echomq.protocol.ack.records import Retention
from echomq.protocol.attempt.calls import extend, extend_many
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import claim, gbclaim, gclaim, gwclaim, take, wake
from echomq.protocol.enqueue.calls import enqueue, enqueue_many, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import reprocess
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import glimit, gweight
from echomq.protocol.maintenance.calls import promote, reap
from echomq.protocol.queries.calls import browse
from echomq.protocol.queues.calls import set_concurrency
from echomq.protocol.records import Token
from echomq.protocol.states import SetName
from tests.support.connection import CommandPart, RawConnection
from tests.support.state import make_job_id

__all__ = ["Workload"]

_LANES = ["red", "blue", "green", None]
_LONG_MS = 600_000
_FLOWS = 12
_ROUNDS = 20_000


class Workload:
    """Runs random calls on one queue and tracks enqueued, leased and completed jobs.

    `client` may be replaced between steps, for example after a failover.
    """

    def __init__(self, client: SyncConnector, keys: QueueKeys, rng: Random) -> None:
        self.client, self.keys, self.rng = client, keys, rng
        self.enqueued: set[JobId] = set()
        self.completed: Counter[JobId] = Counter()
        self.leased: dict[JobId, Token] = {}
        self._steps: Sequence[Callable[[], None]] = (
            *[
                self.enqueue,
                self.enqueue,
                self.enqueue_in_lane,
                self.enqueue_many,
                self.enqueue_many,
                self.take,
                self.claim,
            ],
            *[self.take, self.complete, self.complete, self.complete_many, self.fail, self.release],
            *[self.extend, self.run_maintenance, self.claim_lanes, self.wake],
        )

    def step(self) -> None:
        """Run one random action."""
        self.rng.choice(self._steps)()

    def set_up(self, connection: RawConnection) -> None:
        """Configure the queue, and create parent and child jobs with raw commands."""
        self.client.run(set_concurrency(self.keys, 40))
        self.client.run(glimit(self.keys, "red", 3))
        self.client.run(gweight(self.keys, "blue", 2))
        for number in range(_FLOWS):
            parent, children = self._new_job_id(), [self._new_job_id(), self._new_job_id()]
            row = self.keys.job(parent)
            lane = self.rng.choice(["", "red", "blue"])
            fields: list[CommandPart] = [
                "state",
                "awaiting_children",
                "attempts",
                0,
                "payload",
                "p",
                *(["group", lane] if lane else []),
            ]
            connection.execute("HSET", row, *fields)
            connection.execute("SET", row + b":dependencies", len(children))
            self.client.run(enqueue_many(self.keys, [NewJob(child, b"c", 2) for child in children]))
            for child in children:
                policy = ["parent_policy", "id"] if number % 2 else []
                connection.execute("HSET", self.keys.job(child), "parent", parent.encode(), *policy)

    def finish(self) -> None:
        """Complete all remaining jobs."""
        for _ in range(_ROUNDS):
            while self.leased:
                self.complete_many()
            if self.completed.keys() >= self.enqueued:
                return
            self.client.run(promote(self.keys))
            self.client.run(reap(self.keys))
            for dead in self.client.run(browse(self.keys, SetName.DEAD)).jobs:
                self.client.run(reprocess(self.keys, dead.job_id, reset_attempts=True))
            taken = self.client.run(take(self.keys, lease_ms=_LONG_MS, size=50))
            assert isinstance(taken, Taken)
            self._record_leases(taken.jobs)
        raise AssertionError(f"never completed: {self.enqueued - self.completed.keys()}")

    # Steps

    def _new_job_id(self) -> JobId:
        job = make_job_id(len(self.enqueued) + 1)
        self.enqueued.add(job)
        return job

    def _record_leases(self, jobs: Sequence[Claimed]) -> None:
        self.leased.update((job.job_id, job.token) for job in jobs)

    def _random_lease(self) -> tuple[JobId, Token] | None:
        return self.rng.choice(list(self.leased.items())) if self.leased else None

    def _count(self, job: JobId, verdict: object) -> None:
        if isinstance(verdict, Completed):
            self.completed[job] += 1

    def _lease_ms(self) -> int:
        return self.rng.choice([1, _LONG_MS, _LONG_MS, _LONG_MS])

    def enqueue(self) -> None:
        job = make_job_id(len(self.enqueued) + 1)
        assert isinstance(self.client.run(enqueue(self.keys, job, b"x", max_attempts=3)), Enqueued)
        self.enqueued.add(job)

    def enqueue_in_lane(self) -> None:
        job, lane = make_job_id(len(self.enqueued) + 1), self.rng.choice(["red", "blue", "green"])
        assert isinstance(self.client.run(genqueue(self.keys, job, b"x", lane=lane)), Enqueued)
        self.enqueued.add(job)

    def enqueue_many(self) -> None:
        first, count = len(self.enqueued) + 1, self.rng.randint(1, 9)
        lanes = self.rng.choices(_LANES, k=count)
        jobs = [NewJob(make_job_id(first + n), b"x", lane=lane) for n, lane in enumerate(lanes)]
        assert all(isinstance(verdict, Enqueued) for verdict in self.client.run(enqueue_many(self.keys, jobs)))
        self.enqueued.update(job.job_id for job in jobs)

    def take(self) -> None:
        taken = self.client.run(
            take(self.keys, lease_ms=self._lease_ms(), size=self.rng.randint(1, 8), wakeups=b"3", timekeeper="load")
        )
        assert isinstance(taken, Taken)
        self._record_leases(taken.jobs)

    def claim(self) -> None:
        verdict = self.client.run(claim(self.keys, lease_ms=self._lease_ms()))
        self._record_leases([verdict] if isinstance(verdict, Claimed) else [])

    def claim_lanes(self) -> None:
        verdict = self.client.run(gclaim(self.keys, lease_ms=self._lease_ms()))
        self._record_leases([verdict] if isinstance(verdict, Claimed) else [])
        for call in (gwclaim(self.keys, lease_ms=_LONG_MS), gbclaim(self.keys, lease_ms=_LONG_MS, size=3)):
            jobs = self.client.run(call)
            assert isinstance(jobs, tuple)
            self._record_leases(jobs)

    def _ack[VerdictT](self, job: JobId, call: Call[VerdictT]) -> VerdictT:
        verdict = self.client.run(call)
        self.leased.pop(job, None)
        return verdict

    def complete(self) -> None:
        if lease := self._random_lease():
            verdict = self._ack(lease[0], complete(self.keys, *lease, result=b"r", result_ttl_ms=_LONG_MS))
            self._count(lease[0], verdict)

    def complete_many(self) -> None:
        completions = [Completion(job, token) for job, token in list(self.leased.items())[:9]]
        if not completions:
            return
        retention = Retention(receipt_ttl_ms=_LONG_MS, max_jobs=20, max_bytes=_LONG_MS, max_age_ms=_LONG_MS)
        calls = [complete_many(self.keys, completions), complete_recorded(self.keys, completions, b"r", retention)]
        verdicts = self.client.run(self.rng.choice(calls))
        for lease, verdict in zip(completions, verdicts, strict=True):
            self._count(lease.job_id, verdict)
            del self.leased[lease.job_id]

    def fail(self) -> None:
        if lease := self._random_lease():
            self._ack(
                lease[0], retry(self.keys, *lease, delay_ms=self.rng.choice([0, 300]), max_attempts=2, error="no")
            )

    def release(self) -> None:
        if lease := self._random_lease():
            self._ack(lease[0], release(self.keys, *lease))

    def extend(self) -> None:
        if lease := self._random_lease():
            self.client.run(extend(self.keys, *lease, lease_ms=_LONG_MS))
            self.client.run(extend_many(self.keys, list(self.leased.items())[:9], lease_ms=_LONG_MS))

    def run_maintenance(self) -> None:
        self.client.run(promote(self.keys))
        self.client.run(reap(self.keys, max_attempts=3))

    def wake(self) -> None:
        self.client.run(wake(self.keys, wakeups=self.rng.randint(1, 5), timekeeper=self.rng.choice([None, "load"])))
