"""Runs the task of a stored job in the calling thread, for `echomq job debug`.

A developer uses this to reproduce a job's failure under a debugger. The call passes through the same decoding,
dependencies and `around` middleware as in a worker, and the application's *lifespans* (its setup and teardown code) are
entered first.

A job's *journal* records the outcomes of its durable steps, such as `ctx.step(...)`. As in a worker, finished steps are
*replayed*: they return their recorded results instead of running again.

The job is never claimed, and whatever the task writes to the job through its `Context` stays in memory. The
steps that run here would therefore run again in a worker. The run stops where the task has to wait or to start a child
workflow. Timeouts, limits, retries, undos and outcome hooks do not apply, and a batch task gets a batch of one job.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from contextvars import Context as Variables
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, NoReturn

import msgspec
from msgspec.structs import replace

from echomq._redaction import Redactor
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.event_loop import new_event_loop
from echomq.app import EchoMQ, state_of
from echomq.engine.tasks.batch import ITEM_PARAMETER, BatchItem
from echomq.engine.tasks.context import Context
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.tasks.retry import Fail, Retry
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.dependencies import enter_lifespans
from echomq.engine.worker.execution.hooks import ProcessHooks
from echomq.engine.worker.execution.invoke import BatchInvoker, Invoker, MiddlewareChain, TaskResolver
from echomq.engine.worker.job import CURRENT_JOB, ActiveBatch, ActiveJob, EarlierAttempts, Tick
from echomq.engine.worker.options import WorkerOptions
from echomq.engine.worker.telemetry.log import finish_logging_setup
from echomq.engine.worker.telemetry.sentry import enter_scope
from echomq.errors import EchoMQError
from echomq.features.history.record import JobRecord
from echomq.features.output.writer import OutputChange
from echomq.features.steps.aio import AsyncStepRunner
from echomq.features.steps.attempt import StepBackend
from echomq.features.steps.sync import SyncStepRunner
from echomq.features.workflows.queue_sync import Workflows, pin_for_job
from echomq.features.workflows.submission_sync import load_inputs
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.records import Token
from echomq.protocol.states import StoredState
from echomq.protocol.steps.calls import load_journal
from echomq.protocol.steps.records import Journal, NewRecord, Record, RecordKind
from echomq.serialization.encryption import check_decrypted
from echomq.serialization.envelope import peek_node_link


class Outcome(NamedTuple):
    """What a call has returned or raised."""

    value: object = None
    error: BaseException | None = None
    redactor: Redactor | None = None


OnOutput = Callable[[str, object, Redactor], None]
"""Receives the type and the value of a progress report, a log line or an emitted value, and the job's redactor."""


@contextmanager
def run_in_foreground(app: EchoMQ, record: JobRecord, on_output: OnOutput) -> Iterator[Outcome]:
    """Call a job's task. The lifespans stay open during the block, so that a debugger can use their resources.

    Args:
        app: The application that has the task.
        record: The job, with its payload.
        on_output: Receives each progress report, log line and emitted value.

    Raises:
        EchoMQError: The job cannot be decoded, or its steps cannot be replayed.
    """
    job, keys, journal = _load(app, record)
    with (
        asyncio.Runner(loop_factory=new_event_loop) as runner,
        _open_resources(app, record.queue, runner) as (resources, variables),
    ):
        resolver = TaskResolver(app.registry, resources)
        job.set_request(variables.run(resolver.decode, job.payload))
        job.max_attempts = job.max_attempts or WorkerOptions().max_attempts
        job.timeout_ms = None  # A debugger can take any time.
        invoker = resolver.invokers[job.task_name]
        backend = _MemoryBackend(app, keys, journal, resources, on_output)
        call = _Call(job, invoker, MiddlewareChain(state_of(app).middleware), backend)
        if invoker.is_async:
            outcome = runner.run(call.arun(), context=variables)
        else:
            with _run_loop_in_thread(runner.get_loop()):
                outcome = variables.run(call.run)
        yield outcome._replace(redactor=job.redactor)


def _load(app: EchoMQ, record: JobRecord) -> tuple[ActiveJob, QueueKeys, Journal]:
    """Return the job as a worker would hold it, with the keys of its queue or shard, and its journal.

    A waiting job is set up for its next attempt. Any other job repeats its latest attempt.
    """
    runner, jobs = state_of(app).backend.sync.runner, app.jobs(record.queue)
    job = ActiveJob(record.job_id, Token(max(record.attempt_count, 1)), record.payload, record.lane, record.queue)
    if job.payload and (link := peek_node_link(job.payload)) is not None and link.inputs:
        workflows = pin_for_job(Workflows(link.queue, runner), QueueKeys(link.queue, app.namespace, link.shard))
        job.payload = load_inputs(workflows, job.payload, link)
    for shard in jobs.shards():
        if isinstance(row := shard.get_job(job.job_id), StoredJob):
            break
    else:  # A completed job is no longer stored and has no journal, so all of its steps run again.
        return job, jobs.keys, Journal()

    is_waiting = row.state not in (StoredState.DEAD, StoredState.ACTIVE)
    # The token is the number of claims. Some claims do not count as attempts, and the attempt number must be at least
    # 1.
    job.token = Token(max(row.attempts + is_waiting, row.uncounted + 1))
    job.earlier, job.max_attempts = EarlierAttempts(row.unstarted_claims, row.uncounted), row.max_attempts
    job.checkpoint_data = row.checkpoint and check_decrypted(record.task, row.checkpoint, "checkpoint")
    job.tick = Tick.of(shard.keys, row, row.tick_zone)
    journal = runner.run(load_journal(shard.keys, job.job_id))
    # The job has already undone its steps (`stage`), or it is ending and has undos left to run.
    if journal.stage or (journal.outstanding and b"ending" in row.extra):
        raise EchoMQError(f"Cannot run job {job.job_id}: it has begun to undo its steps, so their results are invalid")
    # As after a manual retry, a failed step is called again at once. A step that waits for its next attempt becomes due
    # now. For a dead job, counting one more *revival* (a retry after its death) does the same for the step that has
    # ended the job.
    steps = [
        replace(step, due_ms=journal.now_ms) if step.kind is RecordKind.RETRYING else step for step in journal.steps
    ]
    revivals = journal.revivals + (row.state is StoredState.DEAD)
    return job, shard.keys, replace(journal, steps=tuple(steps), revivals=revivals)


@contextmanager
def _open_resources(app: EchoMQ, queue: str, runner: asyncio.Runner) -> Iterator[tuple[LifespanResources, Variables]]:
    """Start up as a worker for `queue` does, and yield the lifespans' resources and context variables."""
    state, loop = state_of(app), runner.get_loop()
    opened, finished = loop.create_future(), asyncio.Event()

    async def hold_open() -> None:  # A lifespan may have to exit in the asyncio task that has entered it.
        async with app, ProcessHooks(state.middleware), AsyncExitStack() as stack:
            stack.enter_context(state.backend.sessions.keep_open())
            resources = LifespanResources(state.lifespans)
            await enter_lifespans(resources, [queue], stack)
            opened.set_result((resources, copy_context()))
            await finished.wait()

    holder = loop.create_task(hold_open())
    runner.run(asyncio.wait([opened, holder], return_when=asyncio.FIRST_COMPLETED))
    if holder.done():
        holder.result()
    try:
        finish_logging_setup()
        yield opened.result()
    finally:
        finished.set()
        loop.run_until_complete(holder)


@contextmanager
def _run_loop_in_thread(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Keep async resources working while a sync task has the main thread, where Ctrl-C reaches it."""
    thread = threading.Thread(target=loop.run_forever, name="echomq-lifespans", daemon=True)
    asyncio.set_event_loop(None)  # As in a worker, the task's thread has no loop.
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


class _Call:
    """One call of a decoded job's task. A batch task gets a batch of that one job."""

    def __init__(
        self, job: ActiveJob, invoker: Invoker, middleware: MiddlewareChain, backend: "_MemoryBackend"
    ) -> None:
        # `_unit` is what the task is called for: the job itself, or the batch around it.
        self._job = self._unit = job
        self._invoker = invoker
        self._middleware = middleware
        self._backend = backend
        self._item: BatchItem[Any, Any] | None = None
        if isinstance(invoker, BatchInvoker):
            assert job.request is not None
            self._unit = batch = ActiveBatch.of(job)
            self._item = BatchItem(getattr(job.request.arguments, ITEM_PARAMETER), Context(job, backend))
            batch.jobs[job] = self._item
            batch.seal()

    def run(self) -> Outcome:
        self._unit.thread_id = threading.get_ident()
        try:
            return Outcome(self._middleware.call_sync(self._invoker, self._unit, self._start(), self._check_result))
        except BaseException as error:
            return Outcome(error=self._backend.conclude(self._unit, error))

    async def arun(self) -> Outcome:
        unit, backend = self._unit, self._backend
        task = unit.asyncio_task = asyncio.current_task()
        try:
            return Outcome(
                await self._middleware.call_async(self._invoker, unit, self._start(), backend, self._acheck_result)
            )
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():  # Ctrl-C.
                raise
            return Outcome(error=await backend.aconclude(unit, error))

    async def _acheck_result(self, value: object) -> object:
        return self._check_result(value)

    def _start(self) -> Context:
        """Put the job into the state of a running job, as a worker would, and return its `Context`."""
        CURRENT_JOB.set(self._unit)
        for each in (self._job, self._unit):
            each.apply(Event.ASSIGN_SLOT)
            each.started_at = SYSTEM_CLOCK.monotonic()
        self._unit.start()
        enter_scope(self._unit)
        return Context(self._unit, self._backend)

    def _check_result(self, value: object) -> object:
        """Return the job's result, or raise the error with which a worker would fail it."""
        if (item := self._item) is not None:
            if item.error is not None:
                raise item.error
            if isinstance(self._invoker, BatchInvoker) and self._invoker.needs_results and not item.is_completed:
                raise Retry(reason="the batch task reported no outcome for this job")
            value = item.result
        self._job.return_completes()
        self._invoker.encode_result(self._job, value)
        return value


class _MemoryBackend(StepBackend):
    """A `Context` backend that works on a copy of the job's journal, and passes its output to a callback."""

    stopping = False

    def __init__(
        self,
        app: EchoMQ,
        keys: QueueKeys,
        journal: Journal,
        lifespan_resources: LifespanResources,
        on_output: OnOutput,
    ) -> None:
        super().__init__(state_of(app).backend.workflow_backend, keys, WorkerOptions().retry_backoff)
        self.lifespan_resources = lifespan_resources
        self._journal = journal
        self._steps = {step.name: step for step in journal.steps}
        now_ms = journal.now_ms or int(SYSTEM_CLOCK.time() * 1000)
        self._clock_offset_ms = now_ms - SYSTEM_CLOCK.monotonic_ms()
        self._on_output = on_output

    def _always_loads_journal(self) -> bool:
        return True

    def steps(self, job: ActiveJob) -> SyncStepRunner:
        children: Any = _ReadOnlyWorkflows(self._workflow_backend.children(self.keys, job.job_id))
        return SyncStepRunner(self._replay(job), partial(self.request_journal, job), lambda: children, lambda: False)

    def asteps(self, job: ActiveJob) -> AsyncStepRunner:
        children: Any = _ReadOnlyWorkflows(self._workflow_backend.achildren(self.keys, job.job_id))
        return AsyncStepRunner(self._replay(job), partial(self.arequest_journal, job), lambda: children, lambda: False)

    def update(self, job: ActiveJob, data: bytes) -> None:
        self._on_output("progress", msgspec.json.decode(data), job.redactor)

    async def aupdate(self, job: ActiveJob, data: bytes) -> None:
        self.update(job, data)

    def emit(self, job: ActiveJob, type_name: str, value: object) -> None:
        self._chunk(job, type_name, value)  # Raises if a worker could not encode the value.
        self._on_output(type_name, value, job.redactor)

    async def aemit(self, job: ActiveJob, type_name: str, value: object) -> None:
        self.emit(job, type_name, value)

    def _change_output(self, job: ActiveJob, change: OutputChange) -> None:
        """Do nothing, because output that has been printed cannot be replaced."""

    def request_journal(self, job: ActiveJob, record: NewRecord | None) -> Journal:
        """Stand in for the server: return the whole journal if `record` is None, or else save the record in memory."""
        now_ms, reply = SYSTEM_CLOCK.monotonic_ms() + self._clock_offset_ms, Journal()
        with self._lock:
            if record is None:
                reply = replace(self._journal, now_ms=now_ms, steps=tuple(self._steps.values()))
            elif record.kind not in (RecordKind.CHECKPOINT, RecordKind.STAGE):
                number = self._steps[record.name].number if record.name in self._steps else len(self._steps) + 1
                due_ms = record.due_ms if record.delay_ms is None else now_ms + record.delay_ms
                step = Record(record.name, number, record.kind, now_ms, due_ms, record.value, revival=record.revival)
                self._steps[step.name], reply = step, Journal(now_ms, (step,))
        self._record_journal(job, record, reply)
        return reply

    async def arequest_journal(self, job: ActiveJob, record: NewRecord | None) -> Journal:
        return self.request_journal(job, record)


class _ReadOnlyWorkflows:
    """Lets `ctx.wait_for` read the result of a child workflow, through a sync or an async client."""

    def __init__(self, children: Any) -> None:
        self.get, self.result = children.get, children.result

    def draft(self, _workflow: object) -> NoReturn:
        raise Fail("Only a worker can start or retry the workflow of `ctx.wait_for`, because that changes the job")

    retry = draft
