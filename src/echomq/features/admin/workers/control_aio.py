"""Remote control of running workers: pause, resume, drain, stop or resize them, or ask for their stacks.

A request sets one field in a hash on the server, and notifies the worker. The hash is named after the worker's *control
id*, which all processes of one `echomq worker` command share. Each process applies the change and shows it in its
status report. The caller polls those reports until all have confirmed, or the timeout has passed.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq._utils.text import did_you_mean
from echomq._utils.validation import MAX_CONCURRENCY, Duration, to_ms, to_plain_number
from echomq.engine.session.runner_aio import AsyncCallRunner, run_or_raise
from echomq.engine.session.waits import AsyncWaits
from echomq.errors import InvalidOptionError
from echomq.features.admin.workers.activity import WorkerInfo, decode_report
from echomq.features.admin.workers.control import ControlOutcome, StackDump
from echomq.features.admin.workers.grouping import describe_outcomes, group_processes, with_siblings
from echomq.features.audit.aio import AsyncAuditLog
from echomq.protocol.keys import QueueKeys, worker_key
from echomq.protocol.monitoring.calls import ControlField, read_reports, set_control

type Targets = str | WorkerInfo | Iterable[str | WorkerInfo]

_POLL_INTERVAL_S: Final = 0.05


class AsyncWorkers:
    """Controls running workers. Returned by `EchoMQ.aworkers` (asyncio) or `EchoMQ.workers`.

    `workers` is a `WorkerInfo` from the inspector, a name, or several of either. A name is an id, `host:pid`, a host
    name, or the `name` of a worker. Any process of an `echomq worker` command stands for the whole command, including
    the processes that it starts later.

    A request is stored, so a worker that is disconnected applies it when it is back. Each method then waits up to
    `timeout` (seconds or a timedelta) for confirmation, and returns the outcome of each process by `WorkerInfo.id`.

    Every method can raise `InvalidOptionError` before it has changed anything, and `ConnectionFailedError`,
    `OutcomeUnknownError` or `ServerError`. All are safe to repeat.
    """

    def __init__(
        self, runner: AsyncCallRunner, list_workers: Callable[[], Awaitable[list[WorkerInfo]]], namespace: str | None
    ) -> None:
        self._runner = runner
        self._list_workers = list_workers
        self._namespace = namespace

    async def pause(self, workers: Targets, *, timeout: Duration = 10) -> dict[str, ControlOutcome]:
        """Make workers stop fetching. Their running jobs continue, and prefetched ones are returned to the queue."""
        return await self._request("pause_workers", workers, "paused", 1, timeout)

    async def resume(self, workers: Targets, *, timeout: Duration = 10) -> dict[str, ControlOutcome]:
        """Make paused workers fetch again. This does not undo `drain` or `stop`."""
        return await self._request("resume_workers", workers, "paused", 0, timeout)

    async def drain(self, workers: Targets, *, timeout: Duration = 10) -> dict[str, ControlOutcome]:
        """Make workers stop fetching, and exit when their jobs have finished, however long that takes.

        `timeout` only limits the wait for their confirmation.
        """
        return await self._request("drain_workers", workers, "drain", 1, timeout)

    async def stop(self, workers: Targets, *, timeout: Duration = 10) -> dict[str, ControlOutcome]:
        """Shut workers down as SIGTERM does: jobs that outlast `shutdown_timeout` are returned to the queue."""
        return await self._request("stop_workers", workers, "stop", 1, timeout)

    async def set_concurrency(
        self, workers: Targets, concurrency: int | None, *, timeout: Duration = 10
    ) -> dict[str, ControlOutcome]:
        """Set how many jobs each worker runs at a time, from 1 to 10,000. None restores its configured number.

        The number is the total for all processes of a command. Lowering it interrupts no job.
        """
        concurrency = to_plain_number(concurrency)
        if concurrency is not None and not (type(concurrency) is int and 1 <= concurrency <= MAX_CONCURRENCY):
            expected = f"an integer from 1 to {MAX_CONCURRENCY:,}, such as 20"
            raise InvalidOptionError("concurrency", concurrency, expected, hint="To run no jobs, pause the worker.")
        shown = "configured" if concurrency is None else concurrency
        return await self._request("resize_workers", workers, "concurrency", concurrency or 0, timeout, shown)

    async def request_stacks(self, workers: Targets, *, timeout: Duration = 10) -> dict[str, ControlOutcome]:
        """Make workers store the stacks of their running jobs, for `get_stacks`."""
        # A worker stores its stacks whenever this field changes, so each request sets a new random number.
        return await self._request("request_stacks", workers, "stacks", SYSTEM_RANDOM.below(2**48), timeout)

    async def get_stacks(self, worker: WorkerInfo) -> StackDump | None:
        """Return the stacks that one process has stored on request in the last 10 minutes, if any."""
        (stored,) = await self._runner.run(read_reports([self._keys(worker).stacks(worker.id)]))
        try:
            return msgspec.json.decode(stored or b"", type=StackDump)
        except msgspec.DecodeError, UnicodeDecodeError:
            return None

    def _keys(self, worker: WorkerInfo) -> QueueKeys:
        """Return the keys of the worker's first queue, among which its requests and stacks are stored.

        ACLs protect the keys of a queue, unlike the worker registry.
        """
        return QueueKeys(next(iter(worker.queues), ""), self._namespace)

    async def _request(
        self, name: str, targets: Targets, field: ControlField, value: int, wait: Duration, concurrency: object = None
    ) -> dict[str, ControlOutcome]:
        wait_s = to_ms("timeout", wait) / 1000
        workers = await find_workers(targets, self._list_workers)
        # Store the request once for each control id and first queue. During a reload, the processes of the new release
        # have the same control id, but may have other queues.
        controls = {(w.control_id, w.queues[:1]): w for w in workers}.values()
        calls = [set_control(self._keys(w), w.control_id, field, value) for w in controls]
        log, labels = AsyncAuditLog(self._runner, self._namespace), ", ".join(worker.label for worker in workers)
        async with log.action(name, workers=labels, concurrency=concurrency) as action:
            await run_or_raise(self._runner, calls)
            deadline = SYSTEM_CLOCK.monotonic() + wait_s
            outcomes = {worker.id: ControlOutcome.PENDING for worker in workers}
            while ControlOutcome.PENDING in outcomes.values() and SYSTEM_CLOCK.monotonic() < deadline:
                await AsyncWaits.sleep(_POLL_INTERVAL_S)
                await self._update_outcomes(outcomes, workers, field, value)
            action.outcome, action.message = "done" if calls else "no effect", describe_outcomes(workers, outcomes)
        return outcomes

    async def _update_outcomes(
        self, outcomes: dict[str, ControlOutcome], workers: Sequence[WorkerInfo], field: ControlField, value: int
    ) -> None:
        """Mark the processes whose reports show the value, and the processes that need not confirm it.

        A process that has exited has fulfilled a drain or a stop. Also, a process that has exited or is starting need
        not confirm what another process of its worker has confirmed. The starting process reads the request before it
        fetches a job.
        """
        ids = [worker_id for worker_id, outcome in outcomes.items() if outcome is ControlOutcome.PENDING]
        stored = await run_or_raise(self._runner, [read_reports([worker_key(worker_id)]) for worker_id in ids])
        exited, starting = set(), set()
        for worker_id, (data,) in zip(ids, stored, strict=True):
            if (report := decode_report(data)) is None:
                exited.add(worker_id)
            elif getattr(report.control.applied, field) == value:
                outcomes[worker_id] = ControlOutcome.APPLIED
            elif report.state == "starting":
                starting.add(worker_id)
        for group in group_processes(workers):
            if field in ("drain", "stop") or any(outcomes[each.id] is ControlOutcome.APPLIED for each in group):
                outcomes |= {each.id: ControlOutcome.APPLIED for each in group if each.id in exited}
            if any(outcomes[each.id] is ControlOutcome.APPLIED for each in group):
                outcomes |= {each.id: ControlOutcome.APPLIED for each in group if each.id in starting}


async def find_workers(workers: Targets, list_workers: Callable[[], Awaitable[list[WorkerInfo]]]) -> list[WorkerInfo]:
    """Return all processes of the running workers with these names.

    Raises:
        InvalidOptionError: A name matches no worker.
    """
    targets = [workers] if isinstance(workers, str | WorkerInfo) else list(workers)
    running = await list_workers()
    found: list[WorkerInfo] = []
    for target in targets:
        matches = [target] if isinstance(target, WorkerInfo) else [w for w in running if target in _names(w)]
        if not matches:
            example = running[0].label if running else "web-1:4242"
            hint = did_you_mean(str(target), {name for worker in running for name in _names(worker)})
            expected = f"the name of a running worker, such as {example!r}"
            raise InvalidOptionError("worker", target, expected, hint=hint or "`echomq workers` lists them.")
        found += matches
    return with_siblings(found, running)


def _names(worker: WorkerInfo) -> tuple[str, ...]:
    return (worker.id, worker.label, worker.host, worker.name or worker.id)
