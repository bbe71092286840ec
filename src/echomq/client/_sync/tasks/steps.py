# Generated from client/_async/tasks/steps.py by tools/generate_sync.py. Do not edit.
"""Run the durable steps of an attempt. `Context` documents the methods, and `Replay` holds their state and rules."""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, Final

from echomq.client._sync.queue.consumer import ConsumerClient
from echomq.client.records.iteration import check_iterable, next_page, pk_reader, resume_sequence
from echomq.client.records.replay import JournalReply, Replay, RunningAttempt
from echomq.client.waits import SyncWaits
from echomq.errors import EchoMQError, WorkflowFailedError
from echomq.protocol import Updated
from echomq.protocol.ids import JobId
from echomq.protocol.steps.records import Journal, JournalFull, NewRecord, Record, RecordKind, Suspension
from echomq.protocol.validation import check_checkpoint
from echomq.tasks.context import Signal
from echomq.tasks.retry import Snooze, Suspend
from echomq.tasks.serialization.steps import return_hint
from echomq.tasks.serialization.values import ValueCodec

__all__ = ["SyncStepRunner", "request_journal"]

_RETRY_DELAY_S: Final = 0.1
_SETTLE_INTERVAL_S: Final = 0.005
_REPLIES: Final[dict[type, JournalReply]] = {Updated: Journal(), JournalFull: "full"}

_log: Final = logging.getLogger("echomq.worker")


def request_journal(jobs: ConsumerClient, attempt: RunningAttempt, record: NewRecord | None) -> JournalReply:
    """Store a step or load the journal. The step's work is done, so wait out an outage while the attempt lasts."""
    while True:
        try:
            if record is None:
                return jobs.load_journal(attempt.job_id)
            verdict = jobs.save_step(attempt.job_id, attempt.token, record)
        except EchoMQError as error:
            _wait_to_repeat(attempt, error)
        else:
            return verdict if isinstance(verdict, Journal) else _REPLIES.get(type(verdict), "lost")


def _wait_to_repeat(attempt: RunningAttempt, error: EchoMQError) -> None:
    """Pause before a request is sent again, or raise its error if that is permanent or the attempt is over."""
    if not (error.is_transient and attempt.is_leased) or attempt.observe_abort() is not None:
        raise error
    _log.debug("Job %s: a step failed to reach the server, retrying: %s", attempt.job_id, error)
    SyncWaits.sleep(_RETRY_DELAY_S)


class SyncStepRunner:
    """Implements `StepRunner`.

    Args:
        replay: The state of the attempt's steps.
        request: Stores a step, or loads the journal if given None.
        run_workflow: Returns the result of a child workflow, or raises `Suspend`.
        is_stopping: Returns whether the worker is shutting down.
    """

    def __init__(
        self,
        replay: Replay,
        request: Callable[[NewRecord | None], JournalReply],
        run_workflow: Callable[..., Any],
        is_stopping: Callable[[], bool],
    ) -> None:
        self._replay = replay
        self._request = request
        self._run_workflow = run_workflow
        self._is_stopping = is_stopping

    def step(self, name: str, function: Callable[[], Any]) -> Any:
        """Return the stored result, after calling the function if there is none."""
        replay = self._replay
        # An enclosing step stores the outcome of its whole function, including any failure that it catches.
        call = nullcontext() if replay.is_in_step else replay.track_call(name)
        with self._enter(name, RecordKind.RESULT) as record:
            codec = replay.codec(name, return_hint(function))
            with call as stored_error:
                if stored_error is not None:
                    raise stored_error
                result = record.value if record else replay.encode(name, codec, SyncWaits.call_step(function))
            if record is None:
                self._save(NewRecord(name, RecordKind.RESULT, result))
            return replay.decode(name, codec, result)  # Every attempt gets the same value.

    def fail_attempt(self, error: BaseException) -> None:
        """Make the retry run the steps whose exceptions have ended this attempt.

        If that is not stored, the retry gets the same exceptions and comes here again.
        """
        with suppress(EchoMQError):
            for record in self._replay.calls_to_repeat(error):
                self._request(record)

    def sleep(self, name: str, delay_ms: int | None, due_ms: int) -> None:
        """Return if the sleep is over, or else suspend the job."""
        with self._enter(name, RecordKind.SLEEP) as stored:
            sleep = stored or self._save(NewRecord(name, RecordKind.SLEEP, b"", delay_ms, due_ms))
            if stored is not None and sleep.due_ms > self._replay.now_ms:
                self._load(name)  # Other steps may have taken long.
            if sleep.due_ms > self._replay.now_ms:
                raise Suspend(Suspension(name, sleep.due_ms), self._replay.now_ms)

    def wait_for_signal(
        self, name: str, signals: tuple[str, ...], hint: object, delay_ms: int | None, due_ms: int
    ) -> Signal[Any] | None:
        """Return the signal or None if the wait is over, or else suspend the job."""
        replay = self._replay
        with self._enter(name, RecordKind.WAIT) as stored:
            codec = replay.codec(name, hint)
            wait = stored or self._save(NewRecord(name, RecordKind.WAIT, b"", delay_ms, due_ms))
            if wait.kind is RecordKind.WAIT:
                if (signal := self._take_signal(wait, signals, codec)) is None:
                    journal = self._load(name)
                    signal = self._take_signal(wait, signals, codec)
                    if signal is None and wait.due_ms > journal.now_ms:
                        raise Suspend(Suspension(name, wait.due_ms, signals, journal.signal_count), journal.now_ms)
                wait = self._save(NewRecord(name, RecordKind.RECEIVED, signal.name.encode() if signal else b""))
            signal = replay.signals.get(wait.value.decode(errors="replace"))
            return None if signal is None else Signal(signal.signal_name, replay.decode(name, codec, signal.value))

    def wait_for(self, name: str, workflow: Any) -> Any:
        """Return the result of a child workflow, or else suspend the job."""
        with self._enter(name, RecordKind.WORKFLOW) as record:
            started = None if record is None else JobId.from_server(record.value)
            continues = record is not None and self._replay.continues_workflow(record)
            while True:
                try:
                    return self._run_workflow(name, workflow, started, continues=continues)
                except WorkflowFailedError as error:
                    error.is_awaited = True
                    raise
                except EchoMQError as error:
                    _wait_to_repeat(self._replay.attempt, error)
                    self._load(name)  # Only a reply tells a task process that its attempt is over.

    def iterate(self, name: str, items: Any) -> Iterator[Any]:
        """Yield the remaining items, and store the position after each."""
        replay = self._replay
        check_iterable(items)
        with self._enter(name, RecordKind.CURSOR) as record:
            codec = replay.codec(name, Any)
        if record is not None and not record.value:
            return
        start = None if record is None else replay.decode(name, codec, record.value)
        is_first = True
        for item, position in self._resume(items, start):
            replay.check_stop()
            if self._is_stopping() and not is_first:
                raise replay.interrupt(Snooze(0))  # Another worker continues.
            is_first = False
            yield item
            self._save(NewRecord(name, RecordKind.CURSOR, replay.encode(name, codec, position)))
        self._save(NewRecord(name, RecordKind.CURSOR))

    def checkpoint(self, data: bytes) -> None:
        """Replace the checkpoint. A lost lease only shows in `Context.cancelled`."""
        record = NewRecord("checkpoint", RecordKind.CHECKPOINT, check_checkpoint(data))
        self._save_failures()
        self._request(record)
        self._replay.attempt.checkpoint_data = data

    def _take_signal(self, wait: Record, names: Sequence[str], codec: ValueCodec) -> Record | None:
        """Reserve a signal for a wait, and report those whose values are invalid, even if the journal is full."""
        replay = self._replay
        rejections: dict[str, NewRecord] = {}
        signal = replay.take_signal(wait, names, codec, rejections)
        for name, record in rejections.items():
            if (stored := replay.steps.get(record.name)) is None or stored.value != record.value:
                _log.warning(
                    "Job %s: rejected the signal %s, whose value has the wrong type", replay.attempt.job_id, name
                )
                if (reply := self._request(record)) != "full":
                    replay.apply(wait.name, reply)
        return signal

    def _resume(self, items: Any, start: object) -> Iterator[tuple[Any, object]]:
        if isinstance(items, Sequence):
            yield from resume_sequence(items, start, self._replay.types)
            return
        read_pk = pk_reader(items)
        while page := list(next_page(items, start)):
            for row in page:
                start = read_pk(row)  # Deleting the row clears it.
                yield row, start

    @contextmanager
    def _enter(self, name: str, kind: RecordKind) -> Iterator[Record | None]:
        """Yield what an earlier attempt has stored under this name."""
        replay = self._replay
        try:
            with replay.track(name, kind):
                if replay.journal is None:
                    self._load(name)
                self._save_failures(repeated=name)
                yield replay.find(name, kind)
        except Suspend:
            while replay.running:  # Concurrent steps could not store their results once the attempt has ended.
                SyncWaits.sleep(_SETTLE_INTERVAL_S)
            self._save_failures()
            raise

    def _load(self, name: str) -> Journal:
        self._replay.journal = journal = self._replay.apply(name, self._request(None))
        return journal

    def _save_failures(self, repeated: str | None = None) -> None:
        """Store the exceptions that the task has gone past. Merely repeating the failed step does not count as that."""
        unsaved = self._replay.unsaved
        for record in list(unsaved.values()):
            if record.subject != repeated:
                self._replay.apply(record.subject, self._request(record))
                unsaved.pop(record.name, None)

    def _save(self, record: NewRecord) -> Record:
        self._save_failures()
        return self._replay.apply(record.name, self._request(record)).steps[0]
