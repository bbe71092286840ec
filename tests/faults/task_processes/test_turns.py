"""The queues of a worker take turns at its task processes."""

from itertools import groupby
from types import ModuleType

import pytest

from echomq import Worker
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.two_queues:app"


async def test_backlog_of_one_queue_does_not_keep_the_only_process_from_another(tasks: ModuleType) -> None:
    jobs = [(task.name, job) for task in (tasks.first, tasks.second) for job in await task.aenqueue_many([()] * 7)]
    async with running_worker(Worker(tasks.app, ["first", "second"], options=fast_options(process_pool_size=1))):
        starts = sorted([(await job.aresult(timeout=WAIT_TIMEOUT_S), name) for name, job in jobs])
    turns = [len(list(turn)) for _, turn in groupby(name for _, name in starts)]
    assert max(turns[:-1]) <= 3  # During the last turn, the other queue is empty.
