"""Run the durable steps of an attempt. `Context` documents the methods, and `Replay` holds their state and rules."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, NoReturn

from msgspec.structs import replace

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import MissingKeyError, OutOfMemoryError
from echomq.client._async.queue.consumer import AsyncConsumerClient
from echomq.client._async.tasks.graphs import AsyncChildWorkflows
from echomq.client.records.tasks.iteration import create_iteration, identify_item
from echomq.client.records.tasks.replay import JournalReply, Replay, RunningAttempt
from echomq.client.waits import AsyncWaits
from echomq.errors import EchoMQError, WorkflowFailedError
from echomq.protocol.ids import JobId
from echomq.protocol.records import Updated
from echomq.protocol.steps.calls import load_journal
from echomq.protocol.steps.records import (
    SMALL_VALUE_BYTES,
    Journal,
    JournalFull,
    NewRecord,
    Record,
    RecordKind,
    Stage,
    Suspension,
)
from echomq.protocol.validation import check_checkpoint
from echomq.protocol.workflows.records import WorkflowState
from echomq.tasks.context import CURRENT_STEP, RunningStep, Signal
from echomq.tasks.retry import RetryPolicy, Snooze
from echomq.tasks.serialization.encryption import escape_marker
from echomq.tasks.serialization.exceptions import FailedCalls
from echomq.tasks.serialization.steps import describe_shape, return_hint
from echomq.tasks.serialization.values import ValueCodec

_RETRY_DELAY_S: Final = 0.1
_MIN_POLL_S: Final = 0.002
_MAX_POLL_S: Final = 0.1
_FULL_SERVER_WAIT_MS: Final = 5_000
_RECHECK_MS: Final = 2_000
"""How often a parked branch looks for its signal or workflow while other branches keep the job running."""
_CATCH_UP_POLLS: Final = 10
_MAX_WORKFLOW_WAIT_MS: Final = 86_400_000
"""The end of a workflow wakes the job. In case that is lost, it also checks this often."""
_MAX_CHECKPOINT_RESETS: Final = 1_000
"""A checkpoint can change forever, so it only restores the attempts of a job during this many claims."""
_POSITION_BYTES: Final = 64
"""The record that finishes an item ends with its key."""
_REPLIES: Final[dict[type, JournalReply]] = {Updated: Journal(), JournalFull: "full"}

_log: Final = logging.getLogger("echomq.worker")


async def request_journal(jobs: AsyncConsumerClient, attempt: RunningAttempt, record: NewRecord | None) -> JournalReply:
    """Store a step or load the journal. The step's work is done, so wait out an outage while the attempt lasts."""
    while True:
        try:
            if record is None:
                return await jobs.run_for_job(load_journal, attempt.job_id)
            verdict = await jobs.save_step(attempt.job_id, attempt.token, record)
        except EchoMQError as error:
            await _wait_to_repeat(attempt, error)
        else:
            return verdict if isinstance(verdict, Journal) else _REPLIES.get(type(verdict), "lost")


async def _wait_to_repeat(attempt: RunningAttempt, error: EchoMQError) -> None:
    """Pause before a request is sent again, or raise its error if that is permanent or the attempt is over."""
    if not (error.is_transient and attempt.is_leased) or attempt.stop_message is not None:
        raise error
    _log.debug("Job %s: a step failed to reach the server, retrying: %s", attempt.job_id, error)
    await AsyncWaits.sleep(_RETRY_DELAY_S)


async def _call_function(step: RunningStep, function: Callable[[], Any]) -> Any:
    token = CURRENT_STEP.set(step)
    try:
        result = await AsyncWaits.call_step(function)
    finally:
        CURRENT_STEP.reset(token)
    if result is None and step.has_seen_stop:  # As in a task, giving up is not a result.
        raise asyncio.CancelledError
    return result


async def _yield_to_branches() -> None:
    """Pause for long enough, in time and in event loop iterations, for a cancellation to reach this branch."""
    for _ in range(_CATCH_UP_POLLS):
        await AsyncWaits.sleep(_MIN_POLL_S)


class AsyncStepRunner:
    """Implements `StepRunner`.

    Args:
        replay: The state of the attempt's steps.
        request: Stores a step, or loads the journal if given None.
        get_workflows: Returns the client for the job's workflows.
        is_stopping: Returns whether the worker is shutting down.
    """

    def __init__(
        self,
        replay: Replay,
        request: Callable[[NewRecord | None], Awaitable[JournalReply]],
        get_workflows: Callable[[], AsyncChildWorkflows],
        is_stopping: Callable[[], bool],
    ) -> None:
        self._replay = replay
        self._request = request
        self._get_workflows = get_workflows
        self._is_stopping = is_stopping

    async def step(self, name: str, function: Callable[[], Any], options: Mapping[str, Any]) -> Any:
        """Return the stored result or raise the final error, after calling the function until there is one."""
        replay = self._replay
        async with self._enter(name, RecordKind.RESULT) as stored:
            if options and replay.enclosing_step:
                raise replay.fail(name, "is retried with the step that encloses it. Give the options to that one")
            codec = replay.codec(name, return_hint(function))
            policy = replay.policy.with_options(options) if options else replay.policy
            record = None if stored is None or replay.is_reopened(stored) else stored
            if record is None or record.kind is RecordKind.RETRYING:
                is_cancelled = await self._begin(name, may_have_begun=replay.was_calling)
                # Only another branch can wake the job early by itself. Otherwise someone wants the retry now.
                if record is None or record.due_ms <= replay.now_ms or replay.branches.is_alone():
                    record = await self._call(name, function, codec, policy, record)
                if is_cancelled:
                    await self._raise_cancellation(name)
            while record.kind is RecordKind.RETRYING:
                await self._park(name, Suspension(name, record.due_ms, is_backoff=True))
                replay.log_retry(name)
                record = await self._call(name, function, codec, policy, record)
            if record.kind is RecordKind.FAILED:
                raise await self._final_error(record)
            return replay.decode(name, codec, record.value)  # Every attempt gets the same value.

    async def _call(
        self, name: str, function: Callable[[], Any], codec: ValueCodec, policy: RetryPolicy, previous: Record | None
    ) -> Record:
        """Call the function of a step once, and store the outcome."""
        replay, enclosing = self._replay, self._replay.enclosing_step
        failure = FailedCalls.parse(previous.value) if previous else FailedCalls(earlier_steps=len(replay.steps))
        is_last, outer = failure.calls + 1 >= (policy.max_attempts or 1), replay.check_committed(name)
        step = enclosing or RunningStep(replay.attempt, name, failure.calls, is_last, outer)
        if not replay.is_calling and replay.attempt.cancellation is None:
            await self._announce_calls(name)
        started_at_ms, is_first = SYSTEM_CLOCK.monotonic_ms(), not replay.has_saved_call
        outer_owner = replay.output.enter(name, is_step=True)
        replay.branches.calling.add(name)
        replay.unsaved.add(step.name)
        try:
            try:
                result = await _call_function(step, function)
            except BaseException as error:
                if enclosing:
                    raise
                outcome = replay.classify_failure(
                    step, error, policy, earlier_steps=failure.earlier_steps, is_first=is_first
                )
            else:
                replay.check_committed(name)
                outcome = NewRecord(name, RecordKind.RESULT, replay.encode(name, codec, result))
            record = await self._save(replace(outcome, duration_ms=SYSTEM_CLOCK.monotonic_ms() - started_at_ms))
        finally:
            replay.branches.calling.discard(name)
            replay.output.leave(name, outer_owner)
        if record.kind is RecordKind.RESULT:
            replay.output.finish(name)
        replay.unsaved.discard(name)
        replay.has_saved_call = True
        return record

    async def _announce_calls(self, name: str) -> None:
        """Record that steps may be in progress, so that a cancellation after a crash does not assume otherwise."""
        replay = self._replay
        if not replay.was_calling:
            await self._send(name, Stage.CALLING.record)
        replay.is_calling = True

    async def _final_error(self, record: Record, error: BaseException | None = None) -> BaseException:
        if self._replay.attempt.stop_message is not None:  # Let an attempt handle it that has time to.
            return self._replay.interrupt(Snooze(0))
        if record.revival:  # It has not ended the job after all.
            await self._save(self._replay.mark(record, ends_job=False))
        return self._replay.final_error(record, error)

    async def sleep(self, name: str, delay_ms: int | None, due_ms: int) -> None:
        """Return once the sleep is over."""
        async with self._enter(name, RecordKind.SLEEP) as stored:
            if stored is not None and stored.kind is RecordKind.SLEPT:
                return
            await self._begin(name, is_pause=True)
            sleep = stored or await self._save(NewRecord(name, RecordKind.SLEEP, b"", delay_ms, due_ms))
            if sleep.due_ms > self._replay.now_ms:
                await self._park(name, Suspension(name, sleep.due_ms))
            await self._save(NewRecord(name, RecordKind.SLEPT))

    async def wait_for_signal(
        self, name: str, signals: tuple[str, ...], hint: object, delay_ms: int | None, due_ms: int
    ) -> Signal[Any] | None:
        """Return the signal, or None once the wait has timed out."""
        replay = self._replay
        async with self._enter(name, RecordKind.WAIT) as stored:
            codec, wait = replay.codec(name, hint), stored
            if wait is None or wait.kind is RecordKind.WAIT:
                await self._begin(name, is_pause=True)
                shape = describe_shape(hint).encode()[:SMALL_VALUE_BYTES]
                wait = wait or await self._save(NewRecord(name, RecordKind.WAIT, shape, delay_ms, due_ms))
                signal = await self._take_signal(wait, signals, codec) or await self._await_signal(wait, signals, codec)
                wait = await self._save(NewRecord(name, RecordKind.RECEIVED, signal.name.encode() if signal else b""))
            signal = replay.signals.get(wait.value.decode(errors="replace"))
            return None if signal is None else Signal(signal.signal_name, replay.decode(name, codec, signal.value))

    async def _await_signal(self, wait: Record, names: tuple[str, ...], codec: ValueCodec) -> Record | None:
        while True:
            journal = await self._load(wait.name)
            if (signal := await self._take_signal(wait, names, codec)) is not None or wait.due_ms <= journal.now_ms:
                return signal
            await self._park(wait.name, Suspension(wait.name, wait.due_ms, names, journal.signal_count))

    async def wait_for(self, name: str, workflow: Any) -> Any:
        """Return the result of a child workflow."""
        replay = self._replay
        async with self._enter(name, RecordKind.WORKFLOW):
            while True:
                try:
                    return await self._await_workflow(name, workflow)
                except WorkflowFailedError as error:
                    raise await self._final_error(replay.steps[name], error) from None
                except MissingKeyError as error:
                    raise replay.reject(error) from None
                except OutOfMemoryError:  # Free the slot, because it takes running jobs to make room.
                    await self._park(name, Suspension(name, replay.now_ms + _FULL_SERVER_WAIT_MS))
                except EchoMQError as error:
                    await _wait_to_repeat(replay.attempt, error)
                    await self._load(name)  # Only a reply tells a task process that its attempt is over.

    async def _await_workflow(self, name: str, workflow: Any) -> Any:
        replay, workflows = self._replay, self._get_workflows()
        if (record := replay.steps.get(name)) is None:
            await self._begin(name)
            replay.check_committed(name)
            draft_id, submission = await workflows.draft(workflow)
            record = await self._save(NewRecord(name, RecordKind.WORKFLOW, draft_id.encode(), submission=submission))
        workflow_id = JobId.from_server(record.value)
        info = await workflows.get(workflow_id)
        if (is_cancelled := replay.must_cancel()) and info.state is WorkflowState.RUNNING:
            await workflows.cancel(workflow_id)  # It stays running until its jobs have stopped.
            info = await workflows.get(workflow_id)
        while info.state is WorkflowState.RUNNING or (replay.is_reopened(record) and not is_cancelled):
            if info.state is WorkflowState.RUNNING:
                due_ms = replay.now_ms + _MAX_WORKFLOW_WAIT_MS
                await self._park(name, Suspension(name, due_ms, workflows=(str(workflow_id),)))
            else:
                await workflows.retry(workflow_id)
                record = await self._save(replay.mark(record, ends_job=False))
            info = await workflows.get(workflow_id)
        if is_cancelled and info.state is WorkflowState.CANCELLED:
            await self._save(replay.mark(record, ends_job=True))
            await self._raise_cancellation(name)
        return await workflows.result(info)

    async def iterate(self, name: str, items: Any, key: Callable[[Any], object] | None) -> AsyncIterator[Any]:
        """Yield the remaining items, and store each as finished."""
        replay = self._replay
        iteration = create_iteration(name, items, key, replay)
        async with self._enter(name, RecordKind.CURSOR) as stored:
            if stored is not None and not stored.value:
                return
            if stored is None:
                await self._begin(name)
            iteration.resume(stored or await self._save(iteration.start()))
        is_first = True
        while (query := iteration.next_query()) is not None:
            rows = query if isinstance(query, Sequence) else [row async for row in query]
            for item, finished in iteration.select(rows):
                await self._begin_item(name, is_first=is_first)
                is_first = False
                replay.advance(name, f"\t{finished.value[-_POSITION_BYTES:].hex()}")
                owner = f"{name}\t{identify_item(finished)}"
                # After a `break`, the item is unfinished and stays the owner.
                outer_owner = replay.output.enter(owner, is_step=False)
                yield item
                replay.output.leave(owner, outer_owner)
                replay.check_committed(name)
                await self._save(finished)
                replay.output.finish(owner)
        replay.advance(name)
        for record in iteration.finish():
            await self._save(record)

    async def _begin_item(self, name: str, *, is_first: bool) -> None:
        replay = self._replay
        replay.check_stop()
        if self._is_stopping() and not is_first:
            raise replay.interrupt(Snooze(0))  # Another worker continues.
        if replay.must_cancel():
            cursor = replay.steps[name]
            was_cancelled_here = cursor.revival and not replay.is_reopened(cursor)
            # The item that was in progress may have steps of its own to clean up.
            if was_cancelled_here or not (is_first and (replay.has_unreached_steps or replay.was_calling)):
                replay.branches.start(name)
                try:
                    await self._save(replay.mark(cursor, ends_job=True))
                    await self._raise_cancellation(name)
                finally:
                    replay.branches.finish(name)

    async def checkpoint(self, data: bytes) -> None:
        """Replace the checkpoint. A lost lease only shows in `Context.cancelled`."""
        self._replay.check_committed("checkpoint")
        attempt, data = self._replay.attempt, escape_marker(data)
        is_new = data != attempt.checkpoint_data and attempt.token <= _MAX_CHECKPOINT_RESETS
        output = self._replay.output
        owner = output.announce_checkpoint(data)
        await self._request(NewRecord("checkpoint", RecordKind.CHECKPOINT, check_checkpoint(data), is_progress=is_new))
        attempt.checkpoint_data = data
        output.keep(owner)

    async def conclude(self, error: BaseException) -> BaseException:
        """Let the other branches finish after the task has raised, and return the exception to act on."""
        replay, branches = self._replay, self._replay.branches
        # `asyncio.gather` does not wait for its other members, which may be cleaning up too.
        while branches.are_cancelled and not (replay.is_ending or branches.are_idle()):
            await AsyncWaits.sleep(_MIN_POLL_S)
        if branches.are_cancelled:
            replay.resolve_waits()
        outcome, marks = replay.conclude(error)
        replay.interrupt(asyncio.CancelledError("the task has ended"))
        await self._let_finish(branches.running)  # They could not store their results later.
        if (stage := replay.final_stage(outcome)) is not None:
            marks.insert(0, stage.record)
        with suppress(EchoMQError):  # Then the acknowledgement fails too, and the next attempt comes here again.
            for record in marks:
                await self._request(record)
        return outcome

    async def _let_finish(self, steps: set[str]) -> None:
        while steps and self._replay.may_finish_calls:
            await AsyncWaits.sleep(_MIN_POLL_S)

    async def _take_signal(self, wait: Record, names: Sequence[str], codec: ValueCodec) -> Record | None:
        """Reserve a signal for a wait, and report those whose values are invalid, even if the journal is full."""
        replay = self._replay
        rejections: dict[str, NewRecord] = {}
        signal = replay.take_signal(wait, names, codec, rejections)
        for name, record in rejections.items():
            if (stored := replay.steps.get(record.name)) is None or stored.value != record.value:
                _log.warning(
                    "Job %s: rejected the signal %s, whose value has the wrong type", replay.attempt.job_id, name
                )
                if (reply := await self._request(record)) != "full":
                    replay.apply(wait.name, reply)
        return signal

    @asynccontextmanager
    async def _enter(self, name: str, kind: RecordKind) -> AsyncIterator[Record | None]:
        """Yield what an earlier attempt has stored under this name."""
        replay = self._replay
        try:
            replay.claim(name, kind)
            replay.branches.start(name)
            while replay.journal is None:
                if replay.loader in replay.branches.running:
                    await AsyncWaits.sleep(_MIN_POLL_S)
                else:
                    replay.loader = name
                    await self._load(name)
            yield replay.find(name, kind)
            replay.advance(name)
        except BaseException as error:
            if error is replay.interruption and replay.branches.is_coroutine and not replay.enclosing_step:
                await self._let_finish(replay.branches.calling)  # A `TaskGroup` would cancel them.
            raise
        finally:
            replay.branches.finish(name)
            replay.output.pass_step()

    async def _begin(self, name: str, *, is_pause: bool = False, may_have_begun: bool = False) -> bool:
        """Return once a step that has not finished may run, or raise the exception that takes its place.

        Returns whether the job is cancelled, so that a step which `may_have_begun` runs only to establish its outcome.
        """
        replay = self._replay
        # Stored outcomes come first, so that the same branch wins a race or cancels the others in every attempt.
        if not replay.branches.is_main and SYSTEM_CLOCK.monotonic() - replay.replayed_at < _MAX_POLL_S:
            await _yield_to_branches()
        replay.check_stop()
        while (handled := replay.find_missed(name)) is not None:
            if replay.branches.have_caught_up():
                raise replay.missed_error(handled)
            await AsyncWaits.sleep(_MIN_POLL_S)
            replay.check_stop()
        if (is_cancelled := replay.must_cancel(is_pause=is_pause)) and not may_have_begun:
            await self._raise_cancellation(name)
        if not is_pause and (record := replay.record_handled(name)) is not None:
            await self._save(record)
        return is_cancelled

    async def _park(self, name: str, wait: Suspension) -> None:
        """Wait in the worker for as long as other branches run, and then raise to suspend the job.

        Returns if the wait is due before that, or if it is time to look for its signal or workflow again.
        """
        replay, poll_s = self._replay, _MIN_POLL_S
        until_ms = min(wait.due_ms, replay.now_ms + _RECHECK_MS) if wait.signals or wait.workflows else wait.due_ms
        with replay.branches.park(name, wait):
            replay.check_parked()
            while replay.now_ms < until_ms:
                await AsyncWaits.sleep(poll_s)
                poll_s = min(2 * poll_s, _MAX_POLL_S)
                if replay.is_ending or replay.now_ms < until_ms:
                    replay.check_parked()

    async def _raise_cancellation(self, name: str) -> NoReturn:
        """Wait until the other branches have come as far as they can, so that all clean-ups know what has been done."""
        replay = self._replay
        with replay.branches.park(name, None):
            while not replay.branches.are_cancelled:
                replay.check_parked()
                await AsyncWaits.sleep(_MIN_POLL_S)
            await _yield_to_branches()  # If asyncio cancelled this branch later, that would hit its clean-up.
        raise asyncio.CancelledError(replay.attempt.cancellation)

    async def _load(self, name: str) -> Journal:
        replay = self._replay
        replay.journal = journal = await self._send(name, None)
        replay.replayed_at = SYSTEM_CLOCK.monotonic()
        return journal

    async def _save(self, record: NewRecord) -> Record:
        return (await self._send(record.subject, record)).steps[0]

    async def _send(self, name: str, record: NewRecord | None) -> Journal:
        try:
            return self._replay.apply(name, await self._request(record))
        except EchoMQError as error:  # The task must not compensate for a step that has succeeded.
            self._replay.interrupt(error)
            raise
