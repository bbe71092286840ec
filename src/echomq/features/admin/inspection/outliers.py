"""Finds the workers that fail far more often than their peers on the same tasks. No I/O.

The health check of a queue reports such an *outlier*, because the cause is probably the worker's machine and not the
jobs. An outlier has recently failed at least ten attempts, at least half of its attempts, and at least four times as
many as its peers would have.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from echomq.features.admin.workers.activity import WorkerInfo

_MIN_FAILURES: Final = 10
_MIN_FAILURE_RATE: Final = 0.5
_MIN_PEER_ATTEMPTS: Final = 5
_MIN_RATIO: Final = 4


class Outlier(NamedTuple):
    """A worker's recent attempts of a task, and the share of such attempts that its peers fail.

    `task` is empty if the figures cover several tasks.
    """

    worker: WorkerInfo
    task: str
    failed: int
    attempts: int
    peer_rate: float


class _Tally(NamedTuple):
    failed: int
    attempts: int


def find_outliers(workers: Sequence[WorkerInfo], queue: str) -> list[Outlier]:
    """Return the outliers among the workers of a queue, those with the most failures first."""
    tallies = [
        {task: _Tally(failed, done + failed) for name, task, done, failed in worker.recent if name == queue}
        for worker in workers
    ]
    by_task = defaultdict[str, list[_Tally]](list)
    for own in tallies:
        for task, tally in own.items():
            by_task[task].append(tally)
    peers = {task: pooled for task, found in by_task.items() if (pooled := _pool_better_half(found)).attempts}
    outliers = (_compare(worker, own, peers) for worker, own in zip(workers, tallies, strict=True))
    return sorted(filter(None, outliers), key=lambda outlier: -outlier.failed)


def _pool_better_half(tallies: Sequence[_Tally]) -> _Tally:
    """Add up the attempts of the half of the workers that fail least. These workers are the peers.

    Broken workers fail quickly and so make most of the attempts. In a total of all workers, two broken workers would
    hide each other.
    """
    # The added 1 and 2 favor larger samples, so that 0 failures in 100 attempts rank before 0 in 1.
    ranked = sorted(tallies, key=lambda tally: (tally.failed + 1) / (tally.attempts + 2))
    return _add(ranked[: len(ranked) // 2])


def _compare(worker: WorkerInfo, own: dict[str, _Tally], peers: dict[str, _Tally]) -> Outlier | None:
    """Compare a worker with its peers on all tasks that both have run, and then on each of those tasks alone."""
    shared = [task for task in own if task in peers]
    for tasks in (shared, *([task] for task in shared)):
        failed, attempts = _add([own[task] for task in tasks])
        expected = sum(own[task].attempts * peers[task].failed / peers[task].attempts for task in tasks)
        has_evidence = sum(peers[task].attempts for task in tasks) >= _MIN_PEER_ATTEMPTS
        if has_evidence and failed >= max(_MIN_FAILURES, _MIN_FAILURE_RATE * attempts, _MIN_RATIO * expected):
            return Outlier(worker, tasks[0] if len(tasks) == 1 else "", failed, attempts, expected / attempts)
    return None


def _add(tallies: Sequence[_Tally]) -> _Tally:
    return _Tally(sum(tally.failed for tally in tallies), sum(tally.attempts for tally in tallies))
