"""The event stream behind `JobHandle.events`, which follows one job until it finishes.

The stream has two sources. Progress reports arrive through pub/sub, on the events channel of the job's queue. Changes
of state are found by polling twice a second. The async version also waits for the job's result, and so notices the end
without waiting for the next poll.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, Final, assert_never

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.event_loop import wait_event
from echomq._utils.interrupts import limit_wait
from echomq.engine.session.encryption import decrypt_verdict
from echomq.engine.session.results.common import TerminalState
from echomq.engine.session.session import Session, SessionManager
from echomq.engine.tasks.handle import JobHandle
from echomq.engine.tasks.states import JobState
from echomq.engine.tasks.status import JobChanged, JobEvent, JobProgressed, JobStatus, decode_progress_data
from echomq.errors import EchoMQError
from echomq.features.events.subscription import Subscription
from echomq.protocol import Failed, Finished, Gone
from echomq.protocol.events import EventType, QueueEvent, decode_event
from echomq.protocol.jobs.records import Removed
from echomq.protocol.keys import QueueKeys

_log: Final = logging.getLogger("echomq.results")

# No event is published when a worker claims a job, so changes of state are detected by polling.
_POLL_INTERVAL_S: Final = 0.5
# Further events are dropped, with a warning, until the consumer catches up.
_MAX_BUFFERED_EVENTS: Final = 10_000


def stream_events(
    sessions: SessionManager,
    list_keys: Callable[[str], Sequence[QueueKeys]],
    handle: JobHandle[Any],
    read_phase: Callable[[JobHandle[Any]], object],
) -> Generator[JobEvent, None, None]:
    """Yield a job's state changes and progress updates until it finishes.

    `read_phase` is a cheap poll whose result changes with the job's state. Reading the status transfers the payload, so
    that is only done when `read_phase` returns None or something new.
    """
    buffer = _EventBuffer(handle.queue, handle)
    last: JobStatus | None = None
    last_phase = None
    with closing(Subscription(sessions, list_keys, [handle.queue], types=None, on_gap=lambda _: None)) as subscription:
        _receive(subscription, buffer, 0)  # Subscribe before the first poll.
        while True:
            status = None
            with _tolerate_outage():
                if (phase := read_phase(handle)) is None or phase != last_phase:
                    status, last_phase = handle.status(), phase
            if status is not None and status.state.is_terminal:
                _receive(subscription, buffer, 0)
                yield from (*buffer.drain(), JobChanged(status))
                return
            if status is not None and _has_changed(last, status):
                last = status
                yield JobChanged(status)
            yield from buffer.drain()
            _receive(subscription, buffer, limit_wait(_POLL_INTERVAL_S))


async def astream_events(
    session: Session, keys: QueueKeys, handle: JobHandle[Any], read_phase: Callable[[JobHandle[Any]], Awaitable[object]]
) -> AsyncGenerator[JobEvent, None]:
    """Asynchronous version of `stream_events`."""
    buffer = _EventBuffer(keys.queue, handle)
    waiter = await session.aresult_waiter(keys)
    waiter.pubsub.add_handler(keys.events, buffer.handle_message)
    finished = asyncio.ensure_future(waiter.wait(keys, handle.job_id))
    finished.add_done_callback(lambda _: buffer.changed.set())
    try:
        with suppress(EchoMQError):  # Polling still works, and the waiter resubscribes after a reconnect.
            await waiter.pubsub.subscribe()
        last: JobStatus | None = None
        status: JobStatus | None = None
        last_phase = None
        # Loop until the waiter has the job's outcome, which the `else` turns into the final status. If the waiter
        # reports `Gone`, the job may have been moved or still be in the transactional outbox. Only the job's status
        # shows that, so keep polling until the status is terminal.
        while not (is_gone := finished.done()) or isinstance(finished.result(), Gone):
            buffer.changed.clear()
            status = None
            with _tolerate_outage():
                if (phase := await read_phase(handle)) is None or phase != last_phase or is_gone:
                    status, last_phase = await handle.astatus(), phase
            if status is not None and status.state.is_terminal and is_gone:
                break
            if status is not None and not status.state.is_terminal and _has_changed(last, status):
                last = status
                yield JobChanged(status)
            for event in buffer.drain():
                yield event
            await wait_event(buffer.changed, _POLL_INTERVAL_S)
        else:
            status = _final_status(decrypt_verdict(handle.definition.get_keyring(), finished.result()))
        for event in buffer.drain():
            yield event
        yield JobChanged(status)
    finally:
        waiter.pubsub.remove_handler(keys.events, buffer.handle_message)
        if not finished.cancel():
            with suppress(asyncio.CancelledError):
                finished.exception()  # Avoid asyncio's "exception was never retrieved" warning.


class _EventBuffer:
    """Buffers the published events of one job until the consumer reads them."""

    def __init__(self, queue: str, handle: JobHandle[Any]) -> None:
        self.changed = asyncio.Event()
        self._queue = queue
        self._job_id = handle.job_id
        self._keyring = handle.definition.get_keyring()
        self._types = handle.definition.schema.types
        self._events: deque[JobEvent] = deque()
        self._dropped = 0

    def handle_message(self, message: bytes) -> None:
        """Buffer a message from the queue's events channel if it is about this job."""
        # Every stream sees the events of the whole queue, so the cheap test comes first.
        if self._job_id.encode() in message and (event := decode_event(self._queue, message)):
            self.add(decrypt_verdict(self._keyring, event))

    def add(self, event: QueueEvent) -> None:
        """Buffer an event if it is a progress report of this job."""
        if event.job_id != self._job_id:
            return
        if event.type == EventType.PROGRESS and "progress" in event.fields:
            report = event.fields["progress"]
            self._append(JobProgressed(report, decode_progress_data(report, self._types)))

    def drain(self) -> list[JobEvent]:
        """Return and clear the buffered events."""
        if self._dropped:
            _log.warning("Dropped %d events of job %s because the consumer is too slow", self._dropped, self._job_id)
            self._dropped = 0
        events = list(self._events)
        self._events.clear()
        return events

    def _append(self, event: JobEvent) -> None:
        if len(self._events) < _MAX_BUFFERED_EVENTS:
            self._events.append(event)
        else:
            self._dropped += 1
        self.changed.set()


def _receive(subscription: Subscription, buffer: _EventBuffer, timeout_s: float) -> None:
    """Wait for an event of the job, and buffer the messages that have already arrived."""
    deadline = SYSTEM_CLOCK.monotonic() + timeout_s
    try:
        subscription.__enter__()
        for _ in range(_MAX_BUFFERED_EVENTS):
            wait_s = 0 if buffer.changed.is_set() else max(0, deadline - SYSTEM_CLOCK.monotonic())
            if (event := subscription.get(wait_s)) is None:
                break
            buffer.add(event)
    except EchoMQError:  # Polling still works, and the next call subscribes again.
        SYSTEM_CLOCK.sleep(max(0, deadline - SYSTEM_CLOCK.monotonic()))
    buffer.changed.clear()


@contextmanager
def _tolerate_outage() -> Iterator[None]:
    try:
        yield
    except EchoMQError as error:
        if not error.is_transient:
            raise


def _has_changed(last: JobStatus | None, status: JobStatus) -> bool:
    return last is None or (last.state, last.attempts) != (status.state, status.attempts)


def _final_status(terminal: TerminalState) -> JobStatus:
    match terminal:
        case Finished(job_id=job_id, attempts=attempts):
            return JobStatus(job_id=job_id, state=JobState.COMPLETED, attempts=attempts)
        case Failed(job_id=job_id, attempts=attempts, error=error):
            state = JobState.CANCELLED if terminal.is_cancelled else JobState.DEAD
            return JobStatus(job_id=job_id, state=state, attempts=attempts, error=error)
        case Gone(job_id=job_id) | Removed(job_id=job_id):
            return JobStatus(job_id=job_id, state=JobState.ABSENT)
        case _:
            assert_never(terminal)
