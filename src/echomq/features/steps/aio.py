"""Implements `ctx.step`, `ctx.sleep` and the other durable calls, which `Context` documents.

Each call looks up its name in the job's *journal*, the outcomes that earlier attempts have stored on the server. If the
name is not there, the call does its work and stores the outcome. A later attempt *replays* the task: it runs the task
from the top, and gets the stored outcomes. This module does the I/O, and `Replay` holds the state and the rules.

A *branch* is an asyncio task or thread that calls steps. A branch that has to wait, such as for a step's retry, is
*parked* in the worker until no other branch is in a step. The job is then *suspended*: the attempt ends and frees its
slot, and a later attempt replays the task.

An *undo* is a function that reverses a finished step. After a job has failed for good or was cancelled, one more
attempt replays the task only to run its undos. If a step's failure dead-letters the job, the step is *marked*, so that
an explicit retry of the dead job (a *revival*) *reopens* the step and calls its function again.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, NoReturn, cast

from msgspec.structs import replace

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import MissingKeyError, OutOfMemoryError
from echomq._utils.log_throttle import LogThrottle
from echomq.engine.session.runner_aio import AsyncCallRunner
from echomq.engine.session.waits import AsyncWaits
from echomq.engine.tasks.context import CURRENT_STEP, Loop, RunningStep, Signal
from echomq.engine.tasks.retry import ControlFlow, Snooze
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.exits import is_success
from echomq.engine.worker.job import ActiveJob
from echomq.errors import DurabilityError, EchoMQError, ServerError, WorkflowFailedError
from echomq.features.steps.exceptions import FailedCalls
from echomq.features.steps.iteration import PagedIteration, StreamIteration, has_finished_items
from echomq.features.steps.order import AsyncStepOrder
from echomq.features.steps.replay import JournalReply, Replay, may_finish_steps
from echomq.features.steps.sources import check_iterable, plan_iteration
from echomq.features.steps.undo import StepCall
from echomq.features.workflows.submission_aio import AsyncChildWorkflows
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Updated
from echomq.protocol.steps.calls import load_journal, save_step
from echomq.protocol.steps.records import (
    IN_BRANCH,
    SMALL_VALUE_BYTES,
    Journal,
    JournalFull,
    NewRecord,
    Record,
    RecordKind,
    StepFinished,
    StepMissing,
    Suspension,
    UndoChange,
    undo_name,
)
from echomq.protocol.workflows.calls import start_child
from echomq.protocol.workflows.records import WorkflowState
from echomq.serialization.durable import OVERSIZED_RESULT, describe_shape, return_hint
from echomq.serialization.values import ValueCodec

_RETRY_DELAY_S: Final = 0.1
_MIN_POLL_S: Final = 0.002
_MAX_POLL_S: Final = 0.1
_KEPT_STEP_POLL_S: Final = 0.02
_PROGRESS_INTERVAL_S: Final = 0.5
_SKIP_SLICE_S: Final = 0.002
"""How long a loop skips finished items before it lets the event loop run, and looks for a request to stop."""
_FULL_SERVER_WAIT_MS: Final = 5_000
_RECHECK_MS: Final = 2_000
"""How often a parked branch looks for its signal or workflow while other branches keep the job running."""
MAX_WORKFLOW_WAIT_MS: Final = 86_400_000
"""The end of a workflow wakes the job that waits for it. In case that wake-up is lost, the job checks this often."""
_REPLIES: Final[dict[type, JournalReply]] = {Updated: Journal(), JournalFull: "full", StepMissing: "missing"}
_FINISHED_WORK: Final = (RecordKind.RESULT, RecordKind.FAILED, RecordKind.RETRYING, RecordKind.CURSOR, RecordKind.KEYS)
"""The records that are stored even while the disk or the replicas cannot confirm a write (`DurabilityError`).

Their work has been done, and would be repeated if the attempt ended without the record. A checkpoint is not among them,
since it may announce work that has yet to start.
"""

_log: Final = logging.getLogger("echomq.worker")
_log_throttle: Final = LogThrottle(initial=100, maximum=10_000)


async def request_journal(
    runner: AsyncCallRunner, keys: QueueKeys, attempt: ActiveJob, record: NewRecord | None, *, max_bytes: int
) -> JournalReply:
    """Store a step's record, or load the journal if `record` is None.

    The step's work is done, and would be repeated if the attempt failed. While the server is unreachable or refuses
    writes, the request is therefore sent again, for as long as the attempt lasts.
    """
    while True:
        try:
            if record is None:
                return await runner.run(load_journal(keys, attempt.job_id).from_primary())
            # The record of `ctx.wait_for` also starts the child workflow, in the same write.
            if record.submission is not None:
                call = start_child(keys, attempt.job_id, attempt.token, record)
            else:
                call = save_step(keys, attempt.job_id, attempt.token, record, max_bytes)
            verdict = await runner.run(call)
            # The step already has a final record, which never changes, so continue with that record. Usually an earlier
            # try of this request stored it, and the reply was lost.
            if isinstance(verdict, StepFinished):
                journal = await runner.run(load_journal(keys, attempt.job_id).from_primary())
                stored = tuple(step for step in journal.steps if step.name == record.name)
                return Journal(journal.now_ms, stored) if stored else "missing"
        except EchoMQError as error:
            # Store the record without waiting for confirmation. The loop still repeats the confirmed write.
            if isinstance(error, DurabilityError) and record is not None and record.kind in _FINISHED_WORK:
                with suppress(EchoMQError):
                    await runner.run(save_step(keys, attempt.job_id, attempt.token, record, max_bytes).exempt())
            await _wait_to_repeat(attempt, error, is_write=record is not None)
        else:
            return verdict if isinstance(verdict, Journal) else _REPLIES.get(type(verdict), "lost")


async def _wait_to_repeat(attempt: ActiveJob, error: EchoMQError, *, is_write: bool = False) -> None:
    """Pause before a request is sent again, or raise its error if the error is permanent or the attempt is over.

    A write to the journal is repeated even after the job has been cancelled. Like an acknowledgement, a write is also
    repeated after a server-wide error that an operator has to fix, such as a missing permission.
    """
    is_stopped = attempt.stop_message is not None and not is_write
    may_pass = error.is_transient or (is_write and isinstance(error, ServerError) and error.is_server_wide)
    if is_stopped or not (may_pass and may_finish_steps(attempt)):
        raise error
    # The worker reports an outage elsewhere, but a step may be the only write that lacks a permission.
    level = logging.DEBUG if error.is_transient else _log_throttle.level(type(error).__name__)
    _log.log(level, "Job %s: failed to store or load a step, retrying: %s", attempt.job_id, error)
    await AsyncWaits.sleep(_RETRY_DELAY_S)


async def _call_function(job: ActiveJob, step: RunningStep, function: Callable[[], Any]) -> Any:
    previous = CURRENT_STEP.set(step)
    try:
        result = await AsyncWaits.call_step(function)
    except SystemExit as error:
        if not is_success(error):
            raise
        result = None
    finally:
        CURRENT_STEP.reset(previous)
    # A function that has seen a request to stop may have returned early, so its result must not count as finished work.
    # The exception is a cancelled job: no later step runs, and the step's undo needs any partial result.
    if step.has_seen_stop and (result is None or job.stop_event is not Event.CANCEL):
        raise asyncio.CancelledError
    return result


async def _read_pages(iteration: PagedIteration) -> AsyncIterator[tuple[Any, NewRecord]]:
    """Yield the unfinished items of a sequence or a QuerySet, each with the record that finishes it."""
    if (remaining := iteration.query_to_count()) is not None:
        iteration.set_remaining(await remaining.acount())
    while (query := iteration.next_query()) is not None:
        rows = query if isinstance(query, Sequence) else [row async for row in query]
        for selected in iteration.select(rows):
            yield selected


async def read_chunks[T](items: AsyncIterator[T], size: int) -> AsyncIterator[list[T]]:
    """Yield lists of `size` items, and then the rest."""
    chunk = []
    async for item in items:
        chunk.append(item)
        if len(chunk) == size:
            yield chunk
            chunk = []
    if chunk:
        yield chunk


async def _run_queries[T](plan: Generator[Any, Any, T]) -> T:
    """Send a generator the rows of each QuerySet that it yields, and return its result."""
    rows = None
    while True:
        try:
            query = plan.send(rows)
        except StopIteration as end:
            return cast("T", end.value)
        rows = [row async for row in query]


class AsyncStepRunner:
    """Makes the durable calls of one attempt. Implements `StepRunner`.

    Args:
        replay: The state of the attempt's steps.
        request: Stores a step, or loads the journal if given None.
        get_workflows: Returns the client for the job's workflows.
        is_stopping: Returns whether the worker is shutting down, for whatever reason.
        is_asked_to_stop: Returns whether the worker has been asked to shut down or to drain.
    """

    def __init__(
        self,
        replay: Replay,
        request: Callable[[NewRecord | None], Awaitable[JournalReply]],
        get_workflows: Callable[[], AsyncChildWorkflows],
        is_stopping: Callable[[], bool],
        is_asked_to_stop: Callable[[], bool] = lambda: False,
    ) -> None:
        self._replay = replay
        self._order = AsyncStepOrder(replay)
        self._request = request
        self._get_workflows = get_workflows
        self._is_stopping = is_stopping
        self._is_asked_to_stop = is_asked_to_stop

    async def step(self, name: str, function: Callable[[], Any], options: Mapping[str, Any]) -> Any:
        """Call the function until the step has a final outcome, and then return its result or raise its error."""
        replay = self._replay
        async with self._enter(name, RecordKind.RESULT):
            codec = replay.codec(name, return_hint(function))
            policy = replay.policy.with_options(options) if options else replay.policy
            call = StepCall(name, function, codec, policy, options.get("undo"), bool(options.get("irreversible")))
            replay.declare(call, has_options=bool(options))
            stored = await self._find(name, RecordKind.RESULT)
            record = None if stored is None or replay.is_reopened(stored) else stored
            if record is None or record.kind is RecordKind.RETRYING:
                if replay.is_concurrent:
                    await self._order.catch_up()
                await self._check_may_start(name)
                if record is None or replay.is_due(record):
                    record = await self._call(call, record)
            while record.kind is RecordKind.RETRYING:
                await self._park(Suspension(name, record.due_ms, is_backoff=True))
                replay.log_retry(name)
                record = await self._call(call, record)
            if replay.is_concurrent:
                await self._order.wait(record, is_replayed=record is stored)
            if record.kind is RecordKind.FAILED:
                raise await self._final_error(record)
            # Decode the stored result even in the attempt that has produced it, so that every attempt gets the same
            # value.
            return replay.decode(name, codec, record.value)

    async def _call(self, call: StepCall, previous: Record | None) -> Record:
        """Call the function of a step or an undo once, and store the outcome."""
        replay, enclosing, name = self._replay, self._replay.enclosing_step, call.name
        failure = FailedCalls.parse(previous.value) if previous else FailedCalls(earlier_steps=len(replay.steps))
        is_last, outer = failure.calls + 1 >= (call.policy.max_attempts or 1), replay.check_committed(name)
        step = enclosing or RunningStep(replay.attempt, name, failure.calls, is_last, outer)
        outer_owner = replay.output.enter(name, is_step=True)
        replay.branches.begin_call(name)
        try:
            # Record that the call begins. If the worker dies during the call, the attempt that runs the undos then
            # knows that the step may have had an effect.
            if call.affects_undos and not replay.is_undoing:
                where = b"" if replay.branches.is_main else IN_BRANCH.encode()
                declared = NewRecord(undo_name(name), RecordKind.DECLARED, where, is_progress=False)
                await self._save(replace(declared, undo=UndoChange.BEGIN))
            replay.check_room(name)
            started_at_ms, is_first = SYSTEM_CLOCK.monotonic_ms(), not replay.has_saved_call
            try:
                result = await _call_function(replay.attempt, step, call.function)
            except BaseException as error:
                # A step inside another step has no retries of its own. The enclosing step handles the error.
                if enclosing:
                    raise
                outcome = replay.classify_failure(
                    step, error, call.policy, earlier_steps=failure.earlier_steps, is_first=is_first
                )
            else:
                replay.check_committed(name)
                value = b"" if call.codec is None else replay.encode(name, call.codec, result)
                outcome = NewRecord(name, RecordKind.RESULT, value)
            change = call.change_for(outcome.kind, is_undoing=replay.is_undoing)
            duration_ms = SYSTEM_CLOCK.monotonic_ms() - started_at_ms
            record = await self._save(replace(outcome, duration_ms=duration_ms, undo=change))
        finally:
            replay.branches.calling.pop(name, None)
            replay.output.leave(name, outer_owner)
        if record.kind is RecordKind.RESULT:
            replay.output.finish(name)
        replay.has_saved_call = True
        return record

    async def _final_error(self, record: Record, error: BaseException | None = None) -> BaseException:
        """Return the exception that a step's final failure raises in the task, or raise to end the attempt."""
        replay = self._replay
        if replay.attempt.starts_once and replay.attempt.stop_event in (Event.TIME_OUT, Event.RELEASE):
            # With `max_attempts=1`, this timeout or shutdown ends the job before the task gets the error. Mark the
            # step, so that a retry of the dead job calls the step again instead of raising this error.
            await self._save(replay.mark(record, ends_job=True))
            replay.check_stop()
        replay.postpone_if_stopped()
        if replay.is_undoing:
            # Once the error is raised, a `TaskGroup` cancels the other branches. Let them reach their undos first.
            await self._let_branches_catch_up(record)
            await self._run_undos_once_reached(before=record.number)
        elif record.revival:
            # The step was marked as having ended the job, but the task may handle the error this time.
            await self._save(replay.mark(record, ends_job=False))
        return replay.final_error(record, error)

    async def sleep(self, name: str, delay_ms: int | None, due_ms: int) -> None:
        """Return once the sleep is over."""
        async with self._enter(name, RecordKind.SLEEP):
            sleep = stored = await self._find(name, RecordKind.SLEEP)
            if sleep is None or sleep.kind is RecordKind.SLEEP:
                await self._check_may_start(name)
                sleep = sleep or await self._save(NewRecord(name, RecordKind.SLEEP, b"", delay_ms, due_ms))
                if sleep.due_ms > self._replay.now_ms:
                    await self._park(Suspension(name, sleep.due_ms))
                sleep = await self._save(NewRecord(name, RecordKind.SLEPT))
            if self._replay.is_concurrent:
                await self._order.wait(sleep, is_replayed=sleep is stored)

    async def wait_for_signal(
        self, name: str, signals: tuple[str, ...], hint: object, delay_ms: int | None, due_ms: int
    ) -> Signal[Any] | None:
        """Return the signal, or None once the wait has timed out."""
        replay = self._replay
        async with self._enter(name, RecordKind.WAIT):
            codec = replay.codec(name, hint)
            wait = stored = await self._find(name, RecordKind.WAIT)
            if wait is None or wait.kind is RecordKind.WAIT:
                await self._check_may_start(name)
                shape = describe_shape(hint).encode()[:SMALL_VALUE_BYTES]
                wait = wait or await self._save(NewRecord(name, RecordKind.WAIT, shape, delay_ms, due_ms))
                signal = await self._take_signal(wait, signals, codec) or await self._await_signal(wait, signals, codec)
                wait = await self._save(NewRecord(name, RecordKind.RECEIVED, signal.name.encode() if signal else b""))
            if self._replay.is_concurrent:
                await self._order.wait(wait, is_replayed=wait is stored)
            signal = replay.signals.get(wait.value.decode(errors="replace"))
            return None if signal is None else Signal(signal.signal_name, replay.decode(name, codec, signal.value))

    async def _await_signal(self, wait: Record, names: tuple[str, ...], codec: ValueCodec) -> Record | None:
        while True:
            journal = await self._load(wait.name)
            if (signal := await self._take_signal(wait, names, codec)) is not None or wait.due_ms <= journal.now_ms:
                return signal
            await self._park(Suspension(wait.name, wait.due_ms, names, journal.signal_count))

    async def wait_for(self, name: str, workflow: Any) -> Any:
        """Return the result of a child workflow."""
        replay = self._replay
        async with self._enter(name, RecordKind.WORKFLOW):
            await self._find(name, RecordKind.WORKFLOW)
            while True:
                try:
                    return await self._await_workflow(name, workflow)
                except WorkflowFailedError as error:
                    raise await self._final_error(replay.steps[name], error) from None
                except MissingKeyError as error:
                    raise replay.reject(error) from None
                except OutOfMemoryError:  # Free the slot, because it takes running jobs to make room.
                    await self._park(Suspension(name, replay.now_ms + _FULL_SERVER_WAIT_MS))
                except EchoMQError as error:
                    await _wait_to_repeat(replay.attempt, error)
                    # A task process only learns from a reply that its attempt is over, so make a request.
                    await self._load(name)

    async def _await_workflow(self, name: str, workflow: Any) -> Any:
        replay, workflows = self._replay, self._get_workflows()
        if (record := replay.steps.get(name)) is None:
            await self._check_may_start(name)
            replay.check_committed(name)
            draft_id, submission = await workflows.draft(workflow)
            record = await self._save(NewRecord(name, RecordKind.WORKFLOW, draft_id.encode(), submission=submission))
        workflow_id = JobId.from_server(record.value)
        info = await workflows.get(workflow_id)
        while info.state is WorkflowState.RUNNING or replay.is_reopened(record):
            if info.state is WorkflowState.RUNNING:
                due_ms = replay.now_ms + MAX_WORKFLOW_WAIT_MS
                await self._park(Suspension(name, due_ms, workflows=(str(workflow_id),)))
            else:
                await workflows.retry(workflow_id)
                record = await self._save(replay.mark(record, ends_job=False))
            info = await workflows.get(workflow_id)
        return await workflows.result(info)

    async def iterate(self, loop: Loop) -> AsyncIterator[Any]:
        """Yield the remaining items, store them as finished, and report the progress."""
        replay, name = self._replay, loop.name
        if (iteration := await self._resume(loop)) is None:
            return
        is_first, saved_at = True, SYSTEM_CLOCK.monotonic()
        reported_at = saved_at
        unsaved_owners: list[str] = []
        with replay.run_loop(name):
            unfinished = (
                self._read_stream(iteration) if isinstance(iteration, StreamIteration) else _read_pages(iteration)
            )
            async for chunk in read_chunks(unfinished, loop.chunk_size or 1):
                replay.check_stop()
                # During a shutdown, hand the rest of the loop to another worker. Each attempt runs at least one item,
                # so that the job makes progress.
                if self._is_stopping() and not is_first:
                    raise replay.interrupt(Snooze(0))
                is_first = False
                owner = f"{name}\t{iteration.identify(chunk[0][1])}"
                # Chunks from `ctx.emit` now belong to this item, their *owner*. After a `break`, the code below the
                # `yield` never runs, so the item is unfinished and stays the owner.
                outer_owner = replay.output.enter(owner, is_step=False)
                yield [item for item, _ in chunk] if loop.chunk_size else chunk[0][0]
                replay.output.leave(owner, outer_owner)
                replay.check_committed(name)
                unsaved_owners.append(owner)
                if not iteration.is_save_due(len(unsaved_owners), SYSTEM_CLOCK.monotonic() - saved_at):
                    replay.unsaved[name] = chunk[-1][1]
                    continue
                await self._save_items(name, {record.name: record for _, record in chunk}.values(), unsaved_owners)
                saved_at = SYSTEM_CLOCK.monotonic()
                if iteration.total and saved_at - reported_at >= _PROGRESS_INTERVAL_S:
                    await self._report(loop, iteration.count / iteration.total)
                    reported_at = SYSTEM_CLOCK.monotonic()
            # Report first, because a replay skips a loop that has ended.
            if iteration.total is not None:
                await self._report(loop, 1.0)
            await self._save_items(name, iteration.finish(), unsaved_owners)

    async def _resume(self, loop: Loop) -> PagedIteration | StreamIteration | None:
        """Return a loop's iteration at its stored position, or None if an earlier attempt has finished the loop."""
        check_iterable(loop)
        async with self._enter(loop.name, RecordKind.CURSOR):
            stored = await self._find(loop.name, RecordKind.CURSOR)
            if stored is not None and not stored.value:
                return None
            await self._check_may_start(loop.name)
            # Until an item has finished, the task is free to change the kind of its items.
            cursor = stored if stored is not None and has_finished_items(stored, self._replay) else None
            iteration = await _run_queries(plan_iteration(loop, cursor, self._replay))
            if cursor is not None:
                iteration.resume(cursor)
            elif not self._replay.has_stored(iteration.start()):
                await self._save(iteration.start())
            if (extent := iteration.extent) is not None and not self._replay.has_stored(extent):
                await self._save(extent)
            return iteration

    async def _read_stream(self, iteration: StreamIteration) -> AsyncIterator[tuple[Any, NewRecord]]:
        """Like `_read_pages`, for any other iterable, whose finished items have to be read again."""
        pause_at = 0.0
        async for item in AsyncWaits.iterate(iteration.items):
            if (finished := iteration.advance(item)) is not None:
                yield item, finished
            elif SYSTEM_CLOCK.monotonic() >= pause_at:
                await AsyncWaits.sleep(0)
                self._replay.check_stop()
                if self._is_asked_to_stop():
                    raise self._replay.interrupt(Snooze(0))
                pause_at = SYSTEM_CLOCK.monotonic() + _SKIP_SLICE_S
        iteration.check_end()

    async def _report(self, loop: Loop, fraction: float) -> None:
        """Report a loop's progress, unless an enclosing or concurrent loop has begun before it."""
        replay = self._replay
        if replay.loops[0] == loop.name and (report := replay.attempt.reports.report_iteration(fraction)) is not None:
            await loop.send_progress(report)

    async def _save_items(self, name: str, records: Iterable[NewRecord], owners: list[str]) -> None:
        """Store the records that cover the items with these owners, make their output final, and empty the list."""
        self._replay.unsaved.pop(name, None)
        for record in records:
            await self._save(record)
        while owners:
            self._replay.output.finish(owners.pop())

    async def conclude(self, error: BaseException) -> BaseException:
        """Let the other branches finish after the task has raised, and return the exception to act on."""
        replay = self._replay
        if replay.is_undoing and replay.interruption is None and replay.attempt.stop_message is None:
            try:
                await self._run_undos_after_task(error)
            except BaseException as outcome:
                error = outcome
        interruption = replay.interruption
        replay.interrupt(asyncio.CancelledError("the task has ended"))
        try:
            # Wait for the running steps, because they cannot store their results once the attempt has ended.
            await self._let_finish(replay.branches.running)
        finally:
            # A timeout only cancels the task's own function, and not the steps that `asyncio.gather` has left running.
            replay.branches.cancel_calls()
        # A thread cannot be cancelled, and its step must not overlap with the next attempt or with its undo. If the
        # step takes too long, the worker deals with the job as with any handler that is blocked.
        while replay.branches.has_thread_calls:
            await AsyncWaits.sleep(_MIN_POLL_S)
        # If such a write fails, the next attempt repeats the items since the last write.
        with suppress(EchoMQError):
            for record in list(replay.unsaved.values()):
                await self._request(record)
        if interruption is not None or replay.is_undoing:
            return replay.respect_backoff(interruption) if isinstance(interruption, ControlFlow) else error
        error, marks = replay.conclude(error)
        # If these writes fail, the acknowledgement fails too, and the next attempt repeats them.
        with suppress(EchoMQError):
            for record in marks:
                await self._request(record)
        return error

    async def _let_finish(self, steps: Collection[str]) -> None:
        while steps and may_finish_steps(self._replay.attempt):
            await AsyncWaits.sleep(_MIN_POLL_S)

    async def _take_signal(self, wait: Record, names: Sequence[str], codec: ValueCodec) -> Record | None:
        """Reserve a signal for a wait, and report those whose values are invalid, even if the journal is full."""
        replay = self._replay
        rejections: dict[str, NewRecord] = {}
        signal = replay.take_signal(wait, names, codec, rejections)
        for name, record in rejections.items():
            if not replay.has_stored(record):
                _log.warning(
                    "Job %s: rejected the signal %s, whose value has the wrong type", replay.attempt.job_id, name
                )
                if (reply := await self._request(record)) != "full":
                    replay.apply(wait.name, reply)
        return signal

    @asynccontextmanager
    async def _enter(self, name: str, kind: RecordKind) -> AsyncIterator[None]:
        """Reserve a step's name, and count the step as running for the duration of the block."""
        replay, branches = self._replay, self._replay.branches
        try:
            replay.claim(name, kind)
            branches.running.add(name)
            yield
        except BaseException as error:
            if error is replay.interruption and branches.is_coroutine and not replay.enclosing_step:
                # Raising would make a `TaskGroup` cancel the steps of the other branches, so wait for those steps.
                await self._let_finish(branches.calling)
                if isinstance(error, asyncio.CancelledError) and error.args == (replay.attempt.stop_message,):
                    branches.pass_on_cancellation(replay.attempt.stop_message)
            raise
        finally:
            branches.running.discard(name)
            replay.output.pass_step()

    async def _find(self, name: str, kind: RecordKind) -> Record | None:
        """Return what an earlier attempt has stored under this name."""
        replay = self._replay
        if replay.journal is None:
            load = partial(self._await_journal, name)
            if replay.is_undoing:
                # The branch that gets the journal first may raise at once, so that its `TaskGroup` cancels this one.
                # This branch still has to pass its stored steps, to reach its undos.
                await AsyncWaits.ignore_cancellation(load, partial(may_finish_steps, replay.attempt))
            else:
                await load()
        if replay.is_undoing and not replay.enclosing_step:
            # If the task has raised because of a step's result, and a `TaskGroup` has cancelled the other branches,
            # that result is the last one. Let those branches reach their undos before the task raises again.
            if name in replay.latest_results:
                await self._let_branches_catch_up(replay.steps[name])
            await self._run_undos_once_reached(before=0)
        return replay.find(name, kind)

    async def _await_journal(self, name: str) -> None:
        """Load the journal, or wait for the concurrent step that is loading it."""
        replay = self._replay
        with self._order.request(), self._order.replay():
            while replay.journal is None:
                if replay.loader in replay.branches.running:
                    await AsyncWaits.sleep(_MIN_POLL_S)
                else:
                    replay.loader = name
                    await self._load(name)

    async def _check_may_start(self, name: str) -> None:
        """Raise unless a step that has not finished may run."""
        replay = self._replay
        replay.check_stop()
        if replay.is_undoing and not replay.enclosing_step:
            # An attempt that only runs undos must not start new work, so this branch ends here.
            replay.undos.refused = replay.undos.refused or name
            await self._run_undos_once_reached(before=math.inf)
            raise asyncio.CancelledError(replay.attempt.earlier.ending)
        while replay.awaits_kept_steps(name):
            await AsyncWaits.sleep(_KEPT_STEP_POLL_S)
            replay.check_waiting()
        replay.check_room(name)

    async def _park(self, wait: Suspension) -> None:
        """Wait in the worker for as long as other steps are in progress, and then raise to suspend the job.

        Returns if the wait is due before that, or if it is time to look for its signal or workflow again.
        """
        replay, poll_s = self._replay, _MIN_POLL_S
        until_ms = min(wait.due_ms, replay.now_ms + _RECHECK_MS) if wait.signals or wait.workflows else wait.due_ms
        with replay.branches.park(wait):
            await AsyncWaits.sleep(0)  # The asyncio tasks that were created with this one get to start their steps.
            replay.check_parked()
            while replay.now_ms < until_ms:
                await AsyncWaits.sleep(poll_s)
                poll_s = min(2 * poll_s, _MAX_POLL_S)
                replay.check_waiting()
                if replay.now_ms < until_ms:
                    replay.check_parked()

    # After a job has failed for good or was cancelled, one more attempt replays the task to run its undos.

    async def _let_branches_catch_up(self, step: Record) -> None:
        """Briefly wait for other branches to reach the undos that they had declared when a step got its outcome.

        The first attempts did not wait here, so a timeout around the step must not fire. Threads are never cancelled
        by another branch, and do not wait.
        """
        replay, undos, branches = self._replay, self._replay.undos, self._replay.branches
        if not branches.is_coroutine:
            return
        assert replay.journal is not None
        before, is_main = replay.bound_earlier_undos(step), branches.is_main
        is_expected = partial(undos.expects_any, replay.journal, replay.steps, before=before, is_main=is_main)
        if not is_expected():
            return
        deadline = undos.start_catching_up()

        async def wait() -> None:
            while is_expected() and SYSTEM_CLOCK.monotonic() < deadline:
                await AsyncWaits.sleep(_MIN_POLL_S)
                replay.check_waiting()

        if SYSTEM_CLOCK.monotonic() < deadline:
            with self._order.hold(step):
                await AsyncWaits.ignore_cancellation(wait, partial(may_finish_steps, replay.attempt))

    async def _run_undos_once_reached(self, *, before: float) -> None:
        """If the replay has reached every step with an outstanding undo, run the undos and raise. Otherwise return.

        A step is *reached* once the task has called it again in this attempt, which supplies its undo function. The
        undos run from within a step's call, so that they stay within the task's middleware. Before returning, this
        waits for other branches to reach the missing steps whose record numbers are less than `before`.
        """
        replay, undos, branches = self._replay, self._replay.undos, self._replay.branches
        # The undos of an async task may need its event loop, so a thread of such a task must not run them.
        may_run = branches.is_coroutine or replay.attempt.asyncio_task is None
        while True:
            replay.check_waiting()
            if not replay.missing_undos and may_run and undos.lock.acquire(blocking=False):
                # Protect the undos from an `asyncio.timeout` around the caller, and from a `TaskGroup` whose other
                # branch is about to raise.
                await AsyncWaits.ignore_cancellation(self._run_undos, partial(may_finish_steps, replay.attempt))
            # While another branch runs the undos, a coroutine keeps waiting. If the coroutine raised, its `TaskGroup`
            # could cancel that branch.
            if not ((undos.lock.locked() and branches.is_coroutine) or replay.expects_undos(before)):
                break
            await AsyncWaits.sleep(_MIN_POLL_S)
        if not replay.missing_undos:
            raise asyncio.CancelledError(replay.attempt.earlier.ending)

    async def _run_undos_after_task(self, error: BaseException) -> NoReturn:
        """Run the undos that the replay has reached, if the task has ended before a step could run them."""
        replay = self._replay
        if replay.journal is None:
            await self._load("undo")
        while replay.expects_undos(math.inf) or not replay.undos.lock.acquire(blocking=False):
            await AsyncWaits.sleep(_MIN_POLL_S)
            replay.check_waiting()
        if replay.missing_undos and replay.may_reach_undos(error):
            raise error
        await self._run_undos()

    async def _run_undos(self) -> NoReturn:
        """Run the undos, latest step first, and end the job. The caller holds `Undos.lock`, which this releases."""
        replay, reached = self._replay, self._replay.undos.reached
        try:
            replay.check_stop()
            assert replay.journal is not None
            # An *unsettled* step was called but has no stored outcome, so it is not yet known whether it needs undoing.
            await self._settle([reached[name] for name in replay.journal.unsettled if name in reached])
            journal = await self._load("undo") if replay.journal.unsettled else replay.journal
            failed, missing = [], replay.missing_undos
            # Run no undo while a step is still unsettled. That step may be irreversible, which would drop the undos.
            for name in () if journal.unsettled else reversed(journal.outstanding):
                if name in missing:
                    continue
                step, record = reached[name], replay.steps[undo_name(name)]
                if record.kind is not RecordKind.FAILED or replay.is_reopened(record):
                    undo = partial(step.call_undo, replay.steps[name].value)
                    record = await self._call_until_final(StepCall(record.name, undo, None, step.policy))
                if record.kind is RecordKind.FAILED:
                    failed.append(await self._save(replay.mark(record, ends_job=True)))
            raise replay.end_undos(failed, missing)
        finally:
            replay.undos.lock.release()

    async def _settle(self, calls: Sequence[StepCall]) -> None:
        """Call interrupted steps again to learn their outcome. With `max_attempts=1`, that takes a manual retry."""
        replay, refused = self._replay, []
        for call in calls:
            if replay.policy.max_attempts == call.policy.max_attempts == 1:
                declared = replay.steps[undo_name(call.name)]
                is_allowed = replay.is_reopened(declared)
                await self._save(replay.mark(declared, ends_job=not is_allowed))
                if not is_allowed:
                    refused.append(call.name)
                    continue
            await self._call_until_final(call)
        if refused:
            raise replay.refuse_second_call(refused)

    async def _call_until_final(self, call: StepCall) -> Record:
        """Return the final outcome of an undo or an interrupted step, or suspend the job until its retry."""
        replay, previous = self._replay, self._replay.steps.get(call.name)
        replay.postpone_if_stopped()
        call = call._replace(function=partial(AsyncWaits.call_and_await, call.function))
        record = await self._call(call, previous if previous and previous.kind is RecordKind.RETRYING else None)
        if record.kind is RecordKind.RETRYING:
            raise replay.suspend(Suspension(record.subject, record.due_ms, is_backoff=True, is_cleanup=True), call.name)
        return record

    async def _load(self, name: str) -> Journal:
        self._replay.journal = journal = await self._send(name, None)
        return journal

    async def _save(self, record: NewRecord) -> Record:
        record = replace(record, place=self._replay.places.get(record.name, ""))
        if not (self._replay.is_concurrent and record.kind.is_outcome):
            return (await self._send(record.subject, record)).steps[0]
        with self._order.request():
            return (await self._send(record.subject, self._order.place_last(record))).steps[0]

    async def _send(self, name: str, record: NewRecord | None) -> Journal:
        try:
            reply = await self._request(record)
            # The result does not fit, but the step has had its effect. Store a small placeholder instead, so that no
            # attempt calls the function again.
            if reply == "full" and record is not None and record.kind is RecordKind.RESULT:
                reply = await self._request(replace(record, value=OVERSIZED_RESULT))
            return self._replay.apply(name, reply)
        # End the attempt even if the task catches this error. The task could otherwise take the error for the step's
        # failure, and compensate for a step that has succeeded.
        except EchoMQError as error:
            self._replay.interrupt(error)
            raise
