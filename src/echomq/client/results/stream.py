"""Following one job live: what is told of it, and where it stands, until it has ended."""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Final, assert_never

import msgspec

from echomq.client._async.status import AsyncStatusReader
from echomq.client.results.async_waiter import AioResults
from echomq.client.results.common import TerminalState, is_transient
from echomq.errors import EchoMQError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Failed, Finished, Gone, Removed
from echomq.protocol.states import JobState
from echomq.tasks import JobChanged, JobEvent, JobLogged, JobProgressed, JobStatus

__all__ = ["stream_events"]

_log: Final = logging.getLogger("echomq.results")

# Nobody tells when a job begins to run, so it is looked at so often.
_POLL_INTERVAL_S: Final = 0.5
# So many events wait for a reader; of further ones only the number is told, in the log.
_MAX_BUFFERED_EVENTS: Final = 10_000


async def stream_events(
    results: AioResults, statuses: AsyncStatusReader, keys: QueueKeys, job_id: JobId, task: str
) -> AsyncGenerator[JobEvent, None]:
    """Yield what happens to a job; see `JobHandle.events`. Raises what looking at it can raise, but for what will pass."""
    heard = _EventBuffer(job_id)
    ears = results.ears()
    ears.add(keys.events, heard.handle_message)
    end = asyncio.ensure_future(results.wait(keys, job_id))
    end.add_done_callback(lambda _: heard.changed.set())
    try:
        with suppress(EchoMQError):  # then nothing is told, and the looks remain; the wait for the end sees to the link
            await ears.listen()
        last: JobStatus | None = None
        while not end.done():
            heard.changed.clear()
            status = await _read_status(statuses, keys, job_id, task)
            if status is not None and not status.state.is_terminal and _has_changed(last, status):
                last = status
                yield JobChanged(status)
            for event in heard.drain():
                yield event
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_INTERVAL_S):
                    await heard.changed.wait()
        for event in heard.drain():
            yield event
        yield JobChanged(_final_status(end.result()))
    finally:
        ears.drop(keys.events, heard.handle_message)
        if not end.cancel():
            with suppress(asyncio.CancelledError):
                end.exception()  # looked at, so that it is not told as forgotten: whoever left has no use for it


class _EventBuffer:
    """What was told of one job, and not taken yet."""

    def __init__(self, job_id: JobId) -> None:
        self.changed = asyncio.Event()
        self._job_id = str(job_id)
        self._events: deque[JobEvent] = deque()
        self._dropped = 0

    def handle_message(self, message: bytes) -> None:
        """Take a message of the queue's channel."""
        try:
            told = _DECODER.decode(message)
        except msgspec.MsgspecError:
            return  # another speaker's
        if told.job != self._job_id:
            return
        if told.event == "progress" and told.progress is not None:
            self._append(JobProgressed(told.progress))
        elif told.event == "log":
            self._append(JobLogged(told.line))

    def drain(self) -> list[JobEvent]:
        """Return what was told, in order, and forget it."""
        if self._dropped:
            _log.warning(
                "%d events of the job %s were dropped, since whoever follows it is too slow",
                self._dropped,
                self._job_id,
            )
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


class _EventMessage(msgspec.Struct, frozen=True):
    event: str
    job: str
    progress: str | None = None
    line: str | None = None


_DECODER: Final = msgspec.json.Decoder(_EventMessage)


async def _read_status(statuses: AsyncStatusReader, keys: QueueKeys, job_id: JobId, task: str) -> JobStatus | None:
    try:
        return await statuses.status(keys.queue, job_id, task=task)
    except EchoMQError as error:
        if not is_transient(error):
            raise
        return None


def _has_changed(last: JobStatus | None, status: JobStatus) -> bool:
    return last is None or (last.state, last.attempts) != (status.state, status.attempts)


def _final_status(end: TerminalState) -> JobStatus:
    match end:
        case Finished(job_id=job, attempts=attempts):
            return JobStatus(job_id=job, state=JobState.COMPLETED, attempts=attempts)
        case Failed(job_id=job, attempts=attempts, error=error):
            return JobStatus(job_id=job, state=JobState.DEAD, attempts=attempts, error=error)
        case Gone(job_id=job) | Removed(job_id=job):
            return JobStatus(job_id=job, state=JobState.ABSENT)
        case _:
            assert_never(end)
