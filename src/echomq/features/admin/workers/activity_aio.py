"""The base class of the inspector, which lists queues and workers and reads their statistics.

Nothing here scans keys. Producers and workers add their queues to the *queue registry*, and each worker process keeps a
report in the *worker registry*. Workers also add their finished attempts to each queue's *series*, which has statistics
by task for each minute.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from echomq._utils.validation import check_number
from echomq.engine.session.runner_aio import AsyncCallRunner, run_or_raise
from echomq.errors import ConnectionFailedError, OutcomeUnknownError
from echomq.features.admin.workers.activity import (
    MinuteStats,
    TaskStats,
    WorkerInfo,
    decode_report,
    decode_task_list,
    minute_stats,
    task_stats,
    worker_info,
)
from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys, check_queue, parse_registered, task_list_key, worker_key
from echomq.protocol.monitoring.calls import (
    MAX_PERIODS_WITH_ALL_TASKS,
    Mark,
    list_marks,
    list_queues,
    list_workers,
    read_reports,
    read_series,
)
from echomq.protocol.series import ALL_TASKS, MAX_MINUTES, MINUTE_MS, covering_periods, minute_period
from echomq.protocol.sizes import PIPELINE_SIZE

_REPORTS_PER_CALL: Final = 100
_MINUTES_PER_CALL: Final = 500


class AsyncActivityReader:
    """The part of the inspector that reads what producers and workers report about themselves."""

    def __init__(
        self, runner: AsyncCallRunner, now_ms: Callable[[], Awaitable[int]], *, namespace: str | None = None
    ) -> None:
        self._runner = runner
        self._now_ms = now_ms
        self._namespace = namespace

    async def queues(self) -> list[str]:
        """Return the sorted names of the registered queues in the application's namespace.

        A queue is registered by the first job, schedule, setting or worker, and stays registered until it is
        obliterated. Register a queue that only other implementations use with `echomq queue list --register NAME`.
        """
        return sorted({keys.queue for keys in await _registered(self._runner) if keys.namespace == self._namespace})

    async def workers(self, queue: str | None = None) -> list[WorkerInfo]:
        """Return the live worker processes in the application's namespace, sorted by host and process id.

        Workers report every `report_interval`, by default 2 seconds. One that was killed is listed until it has
        missed ten reports.

        Args:
            queue: Only return the workers that consume this queue.

        Raises:
            InvalidNameError: The queue name is invalid.
        """
        if queue is not None:
            check_queue(queue)
        expiries = await self._runner.run(list_workers(self._namespace))
        stored = await self._read_reports(map(worker_key, expiries))
        reports = {
            worker_id: report
            for worker_id, report in zip(expiries, map(decode_report, stored), strict=True)
            if report is not None and (queue is None or queue in report.queues)
        }
        # A report only has the digest of its worker's task list. Workers with the same tasks share one stored list.
        digests = list({report.tasks for report in reports.values()})
        stored = await self._read_reports(map(task_list_key, digests))
        task_lists = dict(zip(digests, map(decode_task_list, stored), strict=True))
        workers = [
            worker_info(worker_id, report, task_list, expires_at_ms=expiries[worker_id])
            for worker_id, report in reports.items()
            if (task_list := task_lists[report.tasks]) is not None  # Otherwise the worker is about to send it.
        ]
        return sorted(workers, key=lambda worker: (worker.host, worker.pid, worker.id))

    async def series(
        self, queue: str | None = None, *, task: str | None = None, minutes: int = 60
    ) -> list[MinuteStats]:
        """Return the throughput, failures, wait time and run time of each recent minute.

        An attempt counts in the minute in which it finished, and appears within the worker's `report_interval`.

        Args:
            queue: The queue name. By default, all registered queues are added up.
            task: Only count this task.
            minutes: The number of minutes, from 1 to 1,440.

        Returns:
            One entry per minute, oldest first. The last is the current minute, which is incomplete.

        Raises:
            InvalidNameError: The queue name is invalid.
            InvalidOptionError: `minutes` is out of range.
        """
        queues, window = await self._select(queue, minutes)
        name = ALL_TASKS if task is None else task
        stats: list[MinuteStats] = []
        for part in _split(window, _MINUTES_PER_CALL):
            periods = [minute_period(minute) for minute in part]
            by_queue = await self._run_batches([read_series(keys, periods, task=name) for keys in queues])
            for index, minute in enumerate(part):
                stats.append(minute_stats(minute, [record for found in by_queue for record in found[index].values()]))
        return stats

    async def task_stats(self, queue: str | None = None, *, minutes: int = 60) -> list[TaskStats]:
        """Return the statistics of each task that has finished an attempt recently, sorted by queue and task.

        Args:
            queue: The queue name. Defaults to all registered queues.
            minutes: The number of minutes to add up, from 1 to 1,440, including the current one.

        Raises:
            InvalidNameError: The queue name is invalid.
            InvalidOptionError: `minutes` is out of range.
        """
        queues, window = await self._select(queue, minutes)
        records: defaultdict[tuple[str, str], list[bytes]] = defaultdict(list)
        for periods in _split(covering_periods(window[0], window[-1]), MAX_PERIODS_WITH_ALL_TASKS):
            verdicts = await self._run_batches([read_series(keys, periods, task=None) for keys in queues])
            for keys, found in zip(queues, verdicts, strict=True):
                for by_task in found:
                    for task, record in by_task.items():
                        records[keys.queue, task].append(record)
        return [task_stats(name, task, records[name, task]) for name, task in sorted(records) if task != ALL_TASKS]

    async def _select(self, queue: str | None, minutes: int) -> tuple[list[QueueKeys], range]:
        """Return the queues to read, and the last minutes on the server clock."""
        minutes = check_number("minutes", minutes, minimum=1, maximum=MAX_MINUTES)
        queues = [QueueKeys(name, self._namespace) for name in (await self.queues() if queue is None else [queue])]
        current = await self._now_ms() // MINUTE_MS
        return queues, range(current - minutes + 1, current + 1)

    async def _read_reports(self, keys: Iterable[bytes]) -> list[bytes | None]:
        batches = await self._run_batches([read_reports(batch) for batch in _split(list(keys), _REPORTS_PER_CALL)])
        return [value for batch in batches for value in batch]

    async def _run_batches[T](self, calls: Sequence[Call[T]]) -> list[T]:
        return await run_or_raise(self._runner, calls, pipeline_size=PIPELINE_SIZE)


async def read_namespaces(runner: AsyncCallRunner) -> list[str]:
    """Return the sorted names of all namespaces on the server that have a registered queue."""
    return sorted({keys.namespace for keys in await _registered(runner) if keys.namespace is not None})


async def read_marks(runner: AsyncCallRunner, namespace: str | None) -> list[Mark]:
    """Return the latest deploys and losses of data, oldest first, or none if their cluster node has failed."""
    try:
        return await runner.run(list_marks(namespace))
    except ConnectionFailedError, OutcomeUnknownError:
        return []


async def _registered(runner: AsyncCallRunner) -> list[QueueKeys]:
    return parse_registered(await runner.run(list_queues()))


def _split[T](items: Sequence[T], size: int) -> list[Sequence[T]]:
    return [items[start : start + size] for start in range(0, len(items), size)]
