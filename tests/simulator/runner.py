"""Carries out a plan, lets the deployment finish its work, and returns the history."""

import asyncio
import logging
import traceback
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial
from itertools import count
from math import inf
from random import Random
from typing import Any
from unittest import mock

from echomq import Backoff, ConnectionFailedError, EchoMQ, JobFilter, OutcomeUnknownError, Worker, WorkerOptions
from echomq._utils.errors import OutOfMemoryError
from echomq._utils.event_loop import run_in_thread, wait_event
from echomq.app import state_of
from echomq.contrib.sqlalchemy import install
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.errors import (
    DurabilityError,
    PartialEnqueueError,
    QueueFullError,
    ServerError,
    ValidationError,
    WorkflowNotFoundError,
)
from echomq.features.history.policy import check_policies
from echomq.features.queue_clients.advance_aio import advance_queues
from echomq.features.queue_clients.purge_aio import shrink
from echomq.protocol import MoreToObliterate
from echomq.protocol.keys import QueueKeys
from echomq.protocol.retention.calls import index_results, retention_policy
from echomq.protocol.retention.records import RetentionPolicy
from echomq.tasks import RetentionOptions
from echomq.workflows import WorkflowState
from tests.simulator import actions
from tests.simulator.application import Behavior, Release, is_refusal
from tests.simulator.history import (
    Action,
    BareToken,
    ChildEnqueue,
    ChildListing,
    Deploy,
    Emit,
    Enqueue,
    Erasure,
    Exposure,
    Fault,
    History,
    KeptFailures,
    KeptResults,
    Leftovers,
    Listed,
    Note,
    Problem,
    Read,
    Run,
    Stay,
    TaskErasure,
    Usage,
)
from tests.simulator.jumps import JumpSimulation
from tests.simulator.moves import merge_copies
from tests.simulator.observer import Observer
from tests.simulator.output import follow
from tests.simulator.plan import (
    BACKOFF,
    CANCEL_TIMEOUT,
    FAILOVER,
    LEASE,
    MAIN,
    MARKER,
    MAX_ATTEMPTS,
    PAUSE_KEY,
    REFUSAL,
    RESUME_KEY,
    SHUTDOWN_TIMEOUT,
    UNSERVED,
    Event,
    Plan,
)
from tests.simulator.producer import ROUTES, Database, Producer
from tests.simulator.siblings import SiblingSimulation, load_model
from tests.simulator.world.kernel import Kernel, Process, current_thread
from tests.simulator.world.network import REPLY_LOSS_RATE, Network
from tests.simulator.world.replication import ReplicatedServer
from tests.simulator.world.runtime import deferred_collection, virtual_runtime
from tests.simulator.world.server import Server, name_command
from tests.simulator.world.stays import RecordingStore
from tests.simulator.world.task_processes import simulated_task_processes

FAULTS = ("kill", "freeze", "partition", "lose_replies", "outage", "deploy", "full", "evict")

_DAY = 86_400
_PATIENCE = 70
"""For how long no job may start before the simulation gives up. A limit lasts a minute after its removal."""
_MAX_DURATION = 400
_WORKER_OPTIONS = WorkerOptions(
    lease=LEASE,
    backoff=Backoff.fixed(BACKOFF),
    max_attempts=MAX_ATTEMPTS,
    shutdown_timeout=SHUTDOWN_TIMEOUT,
    cancel_timeout=CANCEL_TIMEOUT,
    cleanup_interval=5,
    report_interval=10,
)
_RETRIES = ("jobs.reprocess", "bulk.retry", "workflows.retry")
_UNDO = {
    "jobs.pause": "jobs.resume",
    "jobs.pause_task": "jobs.resume_task",
    PAUSE_KEY: RESUME_KEY,
    "lanes.pause": "lanes.resume",
    "workers.pause": "workers.resume",
    "schedule": "schedules.remove",
}


@mock.patch("echomq.engine.worker.execution.executor.thread_time", float)  # Real CPU time would differ between runs.
def simulate(plan: Plan, *, verbose: bool = False) -> History:
    """Run a plan. With `verbose`, the history also has every script call and warning."""
    history = History(plan)
    with deferred_collection():
        _Simulation(history, verbose=verbose).run()
    merge_copies(history)
    if plan.jump:
        with deferred_collection():
            JumpSimulation(history, plan.jump).run()
    if plan.siblings:
        with deferred_collection():
            SiblingSimulation(history).run()
    return history


def _plan_policies(plan: Plan) -> tuple[RetentionOptions, RetentionOptions]:
    """Return the retention that the worker in the first slot declares, and that of all others."""
    history: RetentionOptions = {"history_jobs": plan.max_history} if plan.max_history else {}
    first: RetentionOptions = {**history, "keep_results": True} if plan.keeps_results else history
    if not plan.keeps_failures:
        return first, first if history else {}
    other: RetentionOptions = {"failed": _DAY, "keep_results": True, "history_age": _DAY}
    return {**first, "failed": "forever"}, other if plan.policies_conflict else {}


class _Simulation:
    """The methods run in the operator's process, which has no latency and suffers no faults, unless noted."""

    def __init__(self, history: History, *, verbose: bool) -> None:
        self._history = history
        self._plan = plan = history.plan
        self._verbose = verbose
        self._kernel = Kernel()
        self._random = Random(plan.seed)
        store = RecordingStore(history)
        server_class = ReplicatedServer if plan.has_failover or plan.durability == "replicated" else Server
        self._server = server_class(self._kernel, self._report, self._note if verbose else None, store)
        self._server.after_script = store.record_changes
        self._server.on_bare_token = lambda name: history.add(BareToken(start=self._kernel.now, transition=name))
        self._network = Network(self._kernel, self._server, self._random, plan.latency)
        self._behavior = Behavior(self._kernel, history, self._on_run, self._on_run_end)
        self._database = Database() if plan.has_outbox else None
        self._declared = plan.tasks
        self._limits = plan.limits
        self._policies = _plan_policies(plan)
        self._schedules: list[Event] = []
        self._worker_numbers = count()
        self._slots: dict[int, Process] = {}
        self._workers: dict[Process, Worker] = {}
        self._releases: dict[Process, Release] = {}
        self._producer_process = Process("producer")
        self._operations: list[asyncio.Future[None]] = []
        self._outage_ends = self._faults_end = 0.0
        self._run_ended = asyncio.Event()
        self._reading = asyncio.Lock()
        self._stage = min(1, len(plan.keys) - 1)
        self._stages: dict[Process, int] = {}
        self._exposing: set[str] = set()
        self._server.on_command = self._on_command

    def run(self) -> None:
        operator = Process("operator")
        self._network.routes[operator].is_instant = True
        with (
            simulated_task_processes(self._network, self._import_in_task_process, self._behavior.record_kill),
            virtual_runtime(self._network, self._random, self._log),
        ):
            try:
                self._kernel.run(self._spawn(operator, self._direct()))
            except Exception:
                self._report(traceback.format_exc())

    async def _direct(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._app = Release(self._behavior, self._declared, self._limits).app
        self._observer = Observer(self._app, self._behavior)
        self._app_without_tasks = Release(self._behavior, {}).app
        self._producer = Producer(self._behavior, self._release_for(self._producer_process), self._database)
        self._spawn(self._producer_process, self._serve_producer())
        for slot in range(self._plan.workers):
            self._start_worker(slot)
        await self._app.aopen()
        lag = 0.0
        for event in self._plan.events:
            await asyncio.sleep(max(event.at + lag - self._kernel.now, 0.0001))
            if event.races:
                self._run_ended.clear()
                await wait_event(self._run_ended, 1)
                lag = self._kernel.now - event.at
            await self._dispatch(event)
        await asyncio.sleep(0.5)
        self._history.has_settled = await self._settle()
        if self._history.has_settled:
            await self._read_all_output()
            await self._observer.look_up_jobs()
            await self._list_children()
            self._record_leftovers(is_after_retention=False)
            await self._read_usage()
            for process in (self._producer_process, *self._workers):
                self._end_process(process)
            if self._plan.keeps_results:
                await self._try_to_drop_results()
            if self._plan.erases:
                await self._erase_all()
            if self._plan.keeps_failures:
                await self._try_to_drop_failures()
            await (self._obliterate(self._plan.queues) if self._plan.obliterates else self._outlast_retention())
            self._record_leftovers(is_after_retention=True)

    async def _dispatch(self, event: Event) -> None:
        if "declared" in event.options:
            self._deploy_schedule(event)
        elif event.do in ROUTES:
            self._operations.append(self._in_producer(self._producer.enqueue(event)))
        elif event.do in (*FAULTS, REFUSAL):
            (self._kill_replaced_workers if "old" in event.options else self._inject)(event)
        elif event.do == FAILOVER:
            self._operations.append(asyncio.create_task(self._fail_over(event)))
        elif event.do == "missing_key":
            self._add_worker_without_key(event.seconds)
        elif event.do == "inspect":
            await self._observer.take_snapshot(self._kernel.now)
        elif event.do == "erase_completed":
            await self._erase_completed(event.task)
        elif event.do == "consume":
            await self._behavior.consume(self._app, await self._observer.list_jobs())
        elif event.remote:
            self._operations.append(asyncio.create_task(self._act(event)))
        else:
            await self._act(event)

    # Processes

    def _spawn(self, process: Process, main: Coroutine[Any, Any, None]) -> Any:
        return self._kernel.spawn(process, lambda: asyncio.run(main))

    def _release_for(self, process: Process) -> Release:
        """Give a process the current keys. At the start, every other one still has the previous keys."""
        if not self._plan.keys:
            return self._create_release()
        lags = self._kernel.now < self._plan.events[0].at and (self._plan.seed + len(self._stages)) % 2
        self._stages[process] = 0 if lags else self._stage
        return self._create_release(self._plan.keys[self._stages[process]])

    def _create_release(self, keys: str | None = None) -> Release:
        release = Release(self._behavior, self._declared, self._limits, keys)
        if self._plan.model_queues:
            release.app.lifespan(load_model, queues=self._plan.model_queues, concurrency=self._plan.model_concurrency)
        for event in self._schedules:
            release.declare_schedule(event)
        if self._database is not None:
            install(release.app, self._database.engine, outbox=True)
        return release

    def _import_in_task_process(self) -> EchoMQ:
        """Run in a new task process, which has the release of its worker."""
        thread = current_thread()
        self._behavior.task_processes[thread] = thread.ident
        app = self._releases[thread.process].copy().app
        if self._database is not None:  # Without the worker's middleware, the process would refuse every task.
            install(app, self._database.engine, outbox=True)
        return app

    async def _serve_producer(self) -> None:
        """Run in the producer's process."""
        self._producer_loop = asyncio.get_running_loop()
        await self._producer.release.app.aopen()
        await asyncio.Event().wait()

    def _in_producer[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self._producer_loop))

    def _start_worker(self, slot: int, delay: float = 0) -> None:
        self._slots[slot] = process = Process(f"worker{next(self._worker_numbers)}")
        process.frozen_until = self._kernel.now + delay
        self._run_worker(process, self._release_for(process), slot)

    def _run_worker(self, process: Process, release: Release, slot: int) -> None:
        options = replace(
            _WORKER_OPTIONS,
            concurrency=self._plan.concurrency,
            queue_concurrency=self._plan.caps,
            failover_grace=self._plan.failover_grace,
            name=process.name,
        )
        first_policy, other_policy = self._policies
        if policy := first_policy if slot == 0 else other_policy:
            state_of(release.app).retention = check_policies({"*": policy})
        self._workers[process] = Worker(release.app, self._plan.queues, options=options)
        self._workers[process]._prefers_task_processes = self._plan.task_processes
        self._releases[process] = release
        if self._kernel.now < self._outage_ends:
            self._cut_off(process)
        if self._kernel.now < self._server.refuses_until:
            self._record_fault(REFUSAL, process, self._server.refuses_until)
        self._spawn(process, self._serve_worker(slot, process))

    async def _serve_worker(self, slot: int, process: Process) -> None:
        """Run in a worker's process, and replace it if an operator has stopped it."""
        await self._workers[process].arun(ctrl_c_raises=False)
        # As in Python, the process lasts until its threads have exited, such as that of a task which has not stopped.
        others = [thread for thread in self._kernel.threads if thread.process is process][1:]
        while not all(thread.dead or thread.is_daemon for thread in others):  # noqa: ASYNC110 - they are not tasks
            await asyncio.sleep(0.01)
        self._end_process(process)
        if self._slots.get(slot) is process:
            self._start_worker(slot)

    def _end_process(self, process: Process) -> None:
        self._workers.pop(process, None)
        self._network.kill(process)
        calling = self._history.find_runs_in_steps()
        for run in self._history.all(Run):
            if run.worker == process.name:
                if run.serial in calling:
                    run.end, run.outcome = inf, "killed"
                run.end = min(run.end, self._kernel.now)
        for fault in self._history.all(Fault):
            if fault.process == process.name and fault.end == inf:
                fault.end = self._kernel.now

    # Faults

    def _inject(self, event: Event) -> None:
        end = self._kernel.now + event.seconds
        self._faults_end = max(self._faults_end, end)
        slot = (event.worker or 0) % self._plan.workers
        process = self._producer_process if event.worker is None and event.do != "kill" else self._slots[slot]
        route = self._network.routes[process]
        match event.do:
            case "kill":
                self._record_fault("kill", process, end)
                self._end_process(process)
                self._start_worker(slot, event.seconds)
            case "freeze":
                self._record_fault("freeze", process, end)
                process.frozen_until = max(process.frozen_until, end)
                if "reap" in event.options:
                    self._operations.append(asyncio.create_task(self._reap_before_thaw(event.seconds)))
            case "partition":
                self._record_fault("partition", process, end)
                route.silent_until = max(route.silent_until, end)
            case "lose_replies":
                route.lose_reply = lambda: self._kernel.now < end and self._loses_reply(process)
            case "outage":
                self._begin_outage(end)
            case "refuse_writes":
                self._refuse_writes(event.options["code"], end)
            case "full" | "evict":
                self._exhaust_memory(event.do, end)
            case "deploy":
                self._deploy(event)

    def _kill_replaced_workers(self, event: Event) -> None:
        """Act as a platform whose grace period is over."""
        stopped = {fault.process for fault in self._history.all(Fault) if fault.kind == "shutdown"}
        for process in list(self._workers):
            if process.name in stopped and process not in self._slots.values():
                self._record_fault(event.do, process, self._kernel.now)
                self._end_process(process)

    def _begin_outage(self, end: float) -> None:
        self._outage_ends = max(self._outage_ends, end)
        self._server.flush_scripts()
        for process in (self._producer_process, *self._workers):
            self._cut_off(process)

    def _refuse_writes(self, code: str, end: float) -> None:
        end = max(self._server.refuses_until, end)
        self._server.refuses_until, self._server.refusal_code = end, code
        for process in (self._producer_process, *self._workers):
            self._record_fault(REFUSAL, process, end)

    async def _fail_over(self, event: Event) -> None:
        assert isinstance(self._server, ReplicatedServer)
        for process in (self._producer_process, *self._workers):
            self._record_fault(FAILOVER, process, self._kernel.now + event.seconds)
        self._server.lag(is_detached=event.options.get("detached", False))
        await asyncio.sleep(event.seconds)
        async with self._reading:
            self._server.promote()
            self._begin_outage(self._kernel.now + event.options.get("downtime", 0))
        self._faults_end = max(self._faults_end, self._outage_ends)

    def _add_worker_without_key(self, seconds: float) -> None:
        process = Process(f"worker{next(self._worker_numbers)}")
        self._record_fault("missing_key", process, inf, stops_at=self._kernel.now + seconds)
        self._faults_end = max(self._faults_end, self._kernel.now + seconds)
        self._run_worker(process, self._create_release("old"), slot=-1)
        self._loop.call_later(seconds, self._workers[process].stop)

    def _exhaust_memory(self, kind: str, end: float) -> None:
        self._record_fault(kind, Process("server"), end if kind == "full" else self._kernel.now)
        if kind == "full":
            self._server.full_until = max(self._server.full_until, end)
        else:
            share = self._random.choice((0.3, 1))
            self._server.evict(lambda: self._random.random() < share)

    async def _reap_before_thaw(self, seconds: float) -> None:
        """Make the jobs of a frozen worker ready again, just before it acknowledges them."""
        await asyncio.sleep(seconds - 0.0001)
        for queue in self._plan.queues:
            for shard in await self._app.ajobs(queue).shards():
                await shard.reap()
        await asyncio.sleep(0.05)
        await self._observer.take_snapshot(self._kernel.now)

    def _loses_reply(self, process: Process) -> bool:
        if is_lost := self._random.random() < REPLY_LOSS_RATE:
            self._record_fault("lost_reply", process, self._kernel.now)
        return is_lost

    def _cut_off(self, process: Process) -> None:
        self._record_fault("outage", process, self._outage_ends)
        self._network.cut_off(process, self._outage_ends)

    def _deploy(self, event: Event) -> None:
        """Start a new release, in which a task or the queue may have other options, and stop the old one later."""
        if event.task is not None:
            declared = self._declared | {event.task: event.options}
            if Release(self._behavior, declared).tasks.keys() != self._producer.release.tasks.keys():
                return  # A release that cannot be imported is not deployed.
            self._declared = self._behavior.copies.declared = declared
            self._history.add(Deploy(start=self._kernel.now, tasks=declared))
        elif event.options:
            change = Event(0, "jobs.set_limits", options=dict.fromkeys(self._limits) | event.options)
            self._history.add(Action(start=self._kernel.now, end=self._kernel.now, event=change, verdict="deployed"))
            self._limits = event.options
        stages = {self._stages.get(process) for process in (self._producer_process, *self._workers)}
        calls = [*self._operations, *(self._producer.waiters if self._plan.seed % 2 else ())]  # With the first keys.
        if stages == {self._stage} and all(call.done() for call in calls):
            self._stage = min(self._stage + 1, len(self._plan.keys) - 1)
        self._producer.release = self._release_for(self._producer_process)
        for slot, process in list(self._slots.items()):
            self._record_fault("shutdown", process, inf, stops_at=self._kernel.now + event.seconds)
            self._loop.call_later(event.seconds, self._workers[process].shut_down, ShutdownPhase.GRACEFUL)
            self._start_worker(slot)

    def _deploy_schedule(self, event: Event) -> None:
        [call], now = event.calls, self._kernel.now
        record = Enqueue(start=now, end=now, call=call, route=event.do, declared=self._declared[call.task])
        self._history.add(record)
        try:
            self._create_release().declare_schedule(event)
        except ValidationError:
            record.outcome = "refused"
        else:
            record.outcome = "accepted"
            self._schedules.append(event)
            self._deploy(Event(0, "deploy", seconds=0.1))

    def _record_fault(self, kind: str, process: Process, end: float, stops_at: float = inf) -> None:
        self._history.add(Fault(start=self._kernel.now, end=end, kind=kind, process=process.name, stops_at=stops_at))

    # Operator actions

    async def _act(self, event: Event) -> None:
        if event.do in _RETRIES and any(call.program for call in self._plan.calls.values()):
            await self._observer.take_snapshot(self._kernel.now)  # A retry clears the error, which a listing shortens.
        before = await self._observer.list_jobs() if event.do in actions.ON_JOBS else {}
        queue, target = self._find_target(event, before)
        if target is None:
            return
        action = self._history.add(Action(start=self._kernel.now, event=event, target=target, before=before))
        if "transaction" in event.options:
            await self._in_producer(run_in_thread(partial(self._producer.change_in_transaction, event, target)))
        elif event.remote:
            request = actions.Request(self._producer.release.app, event, queue, target)
            action.verdict = await self._in_producer(_perform(request, action))
        else:
            app = self._app_without_tasks if "by_name" in event.options else self._app
            async with self._reading:  # A remote action that has ended in this instant may be taking its snapshot.
                pass
            action.verdict = await _perform(actions.Request(app, event, queue, target), action)
        action.end = self._kernel.now
        if event.do in ("workers.stop", "workers.drain") and action.verdict != "refused":
            stops_at = self._kernel.now if event.do == "workers.stop" else inf
            self._record_fault("shutdown", Process(target), inf, stops_at=stops_at)
        if event.do in actions.ON_JOBS:
            async with self._reading:
                action.after = (await self._observer.take_snapshot(self._kernel.now)).jobs

    async def _erase_completed(self, task: str | None) -> None:
        start, completed = self._kernel.now, JobFilter(queues=self._plan.queues, states=["completed"])

        async def list_records() -> dict[str, str | None]:
            found = await self._app.ainspector().jobs(completed, limit=10_000)
            live = {stay.stored_id for stay in self._history.all(Stay) if stay.end == inf}  # They were sent again.
            return {str(job.record.job_id): job.record.task for job in found.jobs if str(job.record.job_id) not in live}

        def list_keys() -> list[str]:
            keys = self._keys_with_data()
            return [key for key in keys if ":job:" in key and any(job_id in key for job_id in tasks)]

        async with self._reading:
            tasks = await list_records()
            job_ids, before = [job_id for job_id in tasks if tasks[job_id] == task], [*tasks, *list_keys()]
            await self._app.abulk().erase(replace(completed, task=task))
            after = [*await list_records(), *list_keys()]
        self._history.add(TaskErasure(start=start, erased=job_ids, before=before, after=after))

    def _keys_with_data(self) -> list[str]:
        """Return the keys that hold a job's data, whether plain or encrypted."""
        return self._server.keys_with(MARKER.encode(), b"encrypted")

    def _find_target(self, event: Event, jobs: dict[str, Listed]) -> tuple[str, str | None]:
        if event.do in actions.ON_WORKERS:
            return event.queue, self._slots[(event.worker or 0) % self._plan.workers].name
        if (event.do in actions.ON_MANY_JOBS and event.job is None) or event.do in actions.ON_SETTINGS:
            return event.queue, ""
        if event.do in actions.ON_ONE_JOB:
            matches = [job_id for job_id, job in jobs.items() if job.state == event.state]
            if matches := matches or [job_id for job_id, job in jobs.items() if job.number == event.job]:
                return jobs[max(matches)].queue, max(matches)
        for record in self._history.all(Enqueue):
            if record.call.number == event.job:
                queue = (record.declared | record.call.options).get("queue", MAIN)
                if event.do in actions.ON_WORKFLOWS:
                    return queue, self._producer.workflow_ids.get(event.job)
                return queue, f"s{event.job}" if event.do in actions.ON_SCHEDULES else record.job_id
        return event.queue, None

    # The end

    async def _undo(self, *names: str) -> None:
        for event in self._plan.events:
            if event.do in names:
                undo = Event(0, _UNDO[event.do], queue=event.queue, task=event.task, lane=event.lane)
                undo.job, undo.worker = event.calls[0].number if event.calls else None, event.worker
                undo.options = event.options if event.do == PAUSE_KEY else {}
                await self._act(undo)

    async def _remove_schedules(self) -> None:
        """Remove them again after the outbox has emptied, because one may have been waiting there."""
        await self._undo("schedule")
        if self._database and self._database.has_rows() and any(event.do == "schedule" for event in self._plan.events):
            deadline = self._kernel.now + _PATIENCE
            while self._database.has_rows() and self._kernel.now < deadline:  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.5)
            await self._undo("schedule")

    async def _settle(self) -> bool:
        """End all pauses and schedules, and return whether the remaining work then gets done."""
        if self._server.full_until > self._kernel.now:
            await asyncio.sleep(self._server.full_until - self._kernel.now + 0.001)
        await self._undo("jobs.pause", "jobs.pause_task", PAUSE_KEY, "lanes.pause", "workers.pause")
        await asyncio.wait_for(asyncio.gather(*self._operations), _MAX_DURATION)
        if self._schedules:
            self._schedules.clear()
            self._deploy(Event(0, "deploy", seconds=0.1))
            await asyncio.sleep(2 * SHUTDOWN_TIMEOUT)
        await self._remove_schedules()
        if {"evict", "workers.pause"} <= {event.do for event in self._plan.events}:
            # An evicted worker cannot be addressed until it reports again: when idle, every fourth time.
            await asyncio.sleep(4 * _WORKER_OPTIONS.report_interval_ms / 1000 + 1)
            await self._undo("workers.pause")
        await asyncio.sleep(self._faults_end - self._kernel.now)
        progress_at, run_count, was_idle = self._kernel.now, self._behavior.run_count, False
        while self._kernel.now < min(progress_at + _PATIENCE, _MAX_DURATION):
            if run_count != self._behavior.run_count:
                progress_at, run_count, was_idle = self._kernel.now, self._behavior.run_count, False
                await asyncio.sleep(1)
                continue
            snapshot = await self._observer.take_snapshot(self._kernel.now)
            states = {job.state for job in snapshot.jobs.values()}
            if await self._observer.count_moving(self._plan.queues):
                states.add("moving")  # The run fails unless the workers finish every move.
            if was_idle and states == {"dead", "blocked"}:
                snapshot.is_settled = True
                progress_at = self._kernel.now  # The next job may expire without a run, and block the rest in turn.
                for queue in self._plan.queues:
                    await self._act(Event(0, "bulk.remove", queue=queue, options={"force": True}))
            elif was_idle and states <= {"dead"} and not await self._has_other_work():
                return True
            was_idle = states <= {"dead", "blocked"} and not snapshot.is_settled
            await asyncio.sleep(2)
        return False

    async def _has_other_work(self) -> bool:
        if not all(waiter.done() for waiter in self._producer.waiters) or (
            self._database and self._database.has_rows()
        ):
            return True
        for queue in self._plan.queues if self._producer.workflow_ids else ():
            if (await self._app.aworkflows(queue).list(state=WorkflowState.RUNNING)).workflows:
                return True
        return any(run.end == inf for run in self._history.all(Run))

    async def _read_all_output(self) -> None:
        runs = self._history.all(Run)
        emitting = {emit.serial for emit in self._history.all(Emit)}
        release = self._create_release()
        for job_id, run in {run.job_id: run for run in runs if run.serial in emitting}.items():
            task = release.tasks[self._behavior.copies.calls[run.number].task]
            read = self._history.add(Read(start=self._kernel.now, job_id=job_id, kind="fresh"))
            await follow(task.handle(self._history.latest(job_id), queue=run.queue), read, self._kernel)
        await release.app.aclose()

    async def _list_children(self) -> None:
        if self._history.all(ChildEnqueue):
            found = await self._app.ainspector().jobs(JobFilter(queues=[UNSERVED], states=["pending"]), limit=1000)
            lanes = {str(job.record.job_id): job.record.lane for job in found.jobs}
            self._history.add(ChildListing(start=self._kernel.now, lanes=lanes))
            await self._obliterate([UNSERVED])

    async def _read_usage(self) -> None:
        ends = [each.end for each in self._history.records if isinstance(each, Run | Stay) and each.lane]
        if ends := [end for end in ends if end < inf]:
            await asyncio.sleep(max(ends) + _WORKER_OPTIONS.report_interval_ms / 1000 + 0.5 - self._kernel.now)
        lanes = {
            (queue, lane.lane): (lane.worker_time, lane.completed, lane.failed)
            for queue in self._plan.queues
            for lane in (await self._app.ainspector().lane_usage(queue, minutes=15)).lanes
        }
        self._history.add(Usage(start=self._kernel.now, lanes=lanes))

    async def _erase_all(self) -> None:
        await asyncio.sleep(0.1)  # The last commands of the workers are still under way.
        start, bulk = self._kernel.now, self._app.abulk()
        result = await bulk.erase(JobFilter(queues=self._plan.queues))
        if any("erase them by id" in note for note in result.notes):
            await bulk.erase([stay.stored_id for stay in self._history.all(Stay) if stay.state == "active"])
        keys = self._keys_with_data()
        self._history.add(Erasure(start=start, skipped=dict(result.skipped), keys=keys))

    async def _try_to_drop_results(self) -> None:
        """Only indexed results can be dropped, and those of a plan are too small for a worker to index them."""
        run = state_of(self._app).session.aio.run
        before = [key for key in self._server.keys_with(b"") if key.endswith(":result")]
        for key in before:
            keys = QueueKeys.from_key(key.encode())
            await run(index_results(keys, "task", [key.split(":")[-2]], size=100, ttl_ms=600_000))
            await shrink(state_of(self._app).session.aio, keys, "results", 0)
        after = [key for key in self._server.keys_with(b"") if key in before]
        self._history.add(KeptResults(start=self._kernel.now, before=before, after=after))

    async def _try_to_drop_failures(self) -> None:
        """Drop whatever the server allows, and run a worker without a policy after the default period."""
        before = await self._list_failures()
        if self._plan.policies_conflict:  # The older release has the last chance to store its shorter period.
            self._policies = {"failed": 200 * _DAY}, {"failed": 2 * _DAY}
            for slot in (1, 0):
                self._start_worker(slot)
                current_thread().block(2)
            self._end_process(self._slots[0])
            current_thread().block(7)
            self._end_process(self._slots[1])
            self._policies = {}, {}
        for queue in self._plan.queues:
            for shard in await self._app.ajobs(queue).shards():
                await shrink(state_of(self._app).session.aio, shard.keys, "dead", 0)
        current_thread().block(100 * _DAY)
        self._start_worker(1)
        current_thread().block(12)
        self._end_process(self._slots[1])
        self._history.add(KeptFailures(start=self._kernel.now, before=before, after=await self._list_failures()))

    async def _list_failures(self) -> list[str]:
        ids = list(await self._observer.list_jobs())
        expiring = [call.number for event in self._plan.events if "retention" in event.options for call in event.calls]
        for queue in self._plan.queues:
            for state in (WorkflowState.FAILED, WorkflowState.CANCELLED):
                page = await self._app.aworkflows(queue).list(state=state)
                ids += [str(workflow.workflow_id) for workflow in page.workflows]
        return sorted({*ids} - {self._producer.workflow_ids.get(number) for number in expiring})

    async def _outlast_retention(self) -> None:
        """Wait for over a week, and then let one worker clean up."""
        for job_id, job in (await self._observer.list_jobs()).items():
            if job.error.startswith("undo incomplete"):  # It is kept until an operator has dealt with it.
                await self._app.ajobs(job.queue).remove(job_id, force=True)
        connections = state_of(self._app).session.aio
        shards = [shard.keys for queue in self._plan.queues for shard in await self._app.ajobs(queue).shards()]
        for keys in shards:
            await connections.run(retention_policy(keys, RetentionPolicy(_DAY * 1000)))
        await advance_queues(state_of(self._app).backend.aio.runner, shards)
        current_thread().block(8 * _DAY)
        self._policies = {"failed": _DAY}, {}
        self._start_worker(0)
        for _ in range(3):  # Each round of sweeps can leave work for the next, such as the tags of purged jobs.
            current_thread().block(0.2)
            self._slots[0].frozen_until = self._kernel.now + 12 * _DAY  # The receipt of a move is kept for 30.
            current_thread().block(12 * _DAY)

    async def _obliterate(self, queues: list[str]) -> None:
        await asyncio.sleep(0.1)  # The last commands of the workers are still under way.
        for queue in queues:
            jobs = self._app.ajobs(queue)
            await jobs.pause()
            verdict = await jobs.obliterate(budget=10)
            while isinstance(verdict, MoreToObliterate):
                verdict = await jobs.obliterate(budget=10, cursor=verdict.cursor)

    def _record_leftovers(self, *, is_after_retention: bool) -> None:
        keys = self._server.permanent_keys()
        self._history.add(Leftovers(start=self._kernel.now, keys=keys, is_after_retention=is_after_retention))

    # These run in any process.

    def _on_run(self, run: Run) -> None:
        if self._plan.stale_writes:
            self._kernel.call_at(
                run.start, self._server.repeat_stale_writes, self._history.latest(run.job_id), run.token
            )

    def _on_command(self, command: list[bytes]) -> None:
        if (name := name_command(command)) == "rerun_job":
            copy_id, source_id = (key.decode().rpartition(":")[2] for key in command[3:5])
            self._history.sources[copy_id] = self._history.original(source_id)
        if MARKER.encode() in b" ".join(command) and name not in self._exposing:
            self._exposing.add(name)
            self._history.add(Exposure(start=self._kernel.now, command=name))

    def _on_run_end(self) -> None:
        self._loop.call_soon_threadsafe(self._run_ended.set)

    def _report(self, text: str) -> None:
        self._history.add(Problem(start=self._kernel.now, text=text))

    def _log(self, record: logging.LogRecord) -> None:
        if self._kernel.is_closed:
            return
        error = record.exc_info[1] if record.exc_info else None
        if record.name == "asyncio" or isinstance(error, AssertionError | AttributeError | KeyError | TypeError):
            self._report(logging.Formatter().format(record))
        elif self._verbose:
            self._note(record.getMessage().partition("\n")[0])

    def _note(self, text: str) -> None:
        self._history.add(Note(start=self._kernel.now, text=text))


async def _perform(request: actions.Request, action: Action) -> str:
    """Return the name of the verdict, and record its details."""
    try:
        verdict = await actions.ACTIONS[request.event.do](request)
    except ValidationError, WorkflowNotFoundError, OutOfMemoryError, DurabilityError:
        return "refused"
    except QueueFullError:
        return "full"
    except PartialEnqueueError as error:
        return "full" if isinstance(error.cause, QueueFullError) else "unknown"
    except ConnectionFailedError, OutcomeUnknownError:
        return "unknown"
    except ServerError as error:
        if not is_refusal(error):
            raise
        return "unknown"  # A bulk action may have changed some of its jobs.
    action.awaited_instead = getattr(verdict, "awaited_instead", ())
    return str(verdict) if isinstance(verdict, int) else type(verdict).__name__
