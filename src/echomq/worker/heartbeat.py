"""Keeps leases alive, from its own thread with its own connection.

A handler that blocks the event loop, or a loop that is overloaded, therefore does not lose its jobs. The thread is
started by `Worker.run` and ends with it.

A lease is renewed before a third of it has passed, all that are due in one call. Its local deadline is dated from
before the claim or the renewal was sent, on the monotonic clock, so that we take it for lapsed no later than the server
does.
An attempt whose renewal is refused, or whose deadline passes without one, is lost: its handler is told, and its result
is refused here as well as by the server.

Measures from another thread how long the event loop does not turn, and says which job holds it up, and where.
"""

import asyncio
import logging
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from echomq._utils.clock import Clock
from echomq._utils.log_throttle import LogThrottle
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import EchoMQError
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.transitions.attempt import extend_many
from echomq.protocol.transitions.queues import is_paused
from echomq.worker.execution.tracebacks import user_frames
from echomq.worker.job import ActiveJob, ActiveJobSet
from echomq.worker.log import LOG
from echomq.worker.options import WorkerOptions
from echomq.worker.service import Service, is_fatal

__all__ = ["Heartbeat", "LoopLagMonitor"]


_JOBS_NAMED_MAX: Final = 10
_FRAMES_MAX: Final = 12
_STACK_MAX: Final = 4_000


class LoopLagMonitor:
    """Sends the loop a ping and looks whether it came back. `look` is called by the watching thread, again and again.

    A warning is logged when the loop did not answer for `warn_ms`, again each time the lag has doubled, and once more
    when the loop is back. Made in the loop's thread.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, thread_id: int, *, queue: str, warn_ms: int, clock: Clock
    ) -> None:
        self._loop = loop
        self._thread_id = thread_id
        self._queue = queue
        self._warn_ms = warn_ms
        self._clock = clock
        self._sent_ms: int | None = None
        self._back_ms: int | None = None
        self._next_warning_ms = warn_ms
        self._stack_told = ""
        self.largest_ms = 0

    def check(self, running: Callable[[], list[ActiveJob]]) -> None:
        """Send a ping, or judge the one on its way. `running` gives the jobs to name. Raises on a closed loop."""
        now_ms = self._clock.monotonic_ms()
        if self._sent_ms is not None:
            lag_ms = (now_ms if self._back_ms is None else self._back_ms) - self._sent_ms
            self.largest_ms = max(self.largest_ms, lag_ms)
            if self._back_ms is None:
                if lag_ms >= self._next_warning_ms:
                    self._next_warning_ms = 2 * lag_ms
                    self._warn(lag_ms, running())
                return
            if self._next_warning_ms > self._warn_ms:
                LOG.warning("queue %s: the event loop turns again, after %d ms", self._queue, lag_ms)
                self._next_warning_ms = self._warn_ms
                self._stack_told = ""
        self._sent_ms, self._back_ms = now_ms, None
        self._loop.call_soon_threadsafe(self._answer)

    def _answer(self) -> None:
        self._back_ms = self._clock.monotonic_ms()

    def _warn(self, lag_ms: int, running: list[ActiveJob]) -> None:
        current = asyncio.current_task(self._loop)
        culprits = [
            hold for hold in running if hold.asyncio_task is not None and hold.asyncio_task is current
        ] or running
        names = ", ".join(map(repr, culprits[:_JOBS_NAMED_MAX]))
        more = "" if len(culprits) <= _JOBS_NAMED_MAX else f" and {len(culprits) - _JOBS_NAMED_MAX} more"
        stack = self._stack()
        where = "where it stood before" if stack == self._stack_told else f"at\n{stack}"
        self._stack_told = stack
        LOG.warning(
            "queue %s: the event loop has not turned for %d ms while it ran %s%s; leases are renewed all the same, but"
            " nothing else runs: use a plain function for blocking work. It stands %s",
            self._queue,
            lag_ms,
            names or "no job",
            more,
            where,
        )

    def _stack(self) -> str:
        """Return where the loop stands, the innermost frame last: the program's own frames, where it has some."""
        frame = sys._current_frames().get(self._thread_id)  # noqa: SLF001 - documented, and there is no other way
        if frame is None:
            return "an unknown place"
        stack = traceback.StackSummary.extract(traceback.walk_stack(frame), lookup_lines=False)
        own = user_frames(stack[::-1])[-_FRAMES_MAX:]
        return "".join(traceback.format_list(own))[-_STACK_MAX:].rstrip()


_TICK_MS_MAX: Final = 500
_PATIENCE_MS_MAX: Final = 5_000


class Heartbeat(Service):
    """Renews what is in `holds`. `on_lost` and `on_error` are called in the loop."""

    def __init__(
        self,
        keys: QueueKeys,
        holds: ActiveJobSet,
        options: WorkerOptions,
        *,
        clock: Clock,
        new_connector: Callable[[], SyncConnector],
        on_lost: Callable[[ActiveJob], None],
        on_error: Callable[[], None],
    ) -> None:
        super().__init__("lease")
        self._keys = keys
        self._holds = holds
        self._lease_ms = options.lease_ms
        self._clock = clock
        self._new_client = new_connector
        self._on_lost = on_lost
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._client: SyncConnector | None = None
        self._told_to_stop = threading.Event()
        self._repeats = LogThrottle()
        warn_ms = options.loop_lag_threshold_ms or min(1_000, options.lease_ms // 3)
        # A silent server is given up in time for a second try.
        self._patience_ms = min(max(100, options.lease_ms // 3), _PATIENCE_MS_MAX)
        self._tick_ms = min(options.lease_ms // 6, warn_ms, _TICK_MS_MAX)
        self._lag = LoopLagMonitor(self._loop, threading.get_ident(), queue=keys.queue, warn_ms=warn_ms, clock=clock)

    def stop(self) -> None:
        """Renew no more."""
        super().stop()
        self._told_to_stop.set()

    async def _serve(self) -> None:
        ended: asyncio.Future[None] = self._loop.create_future()
        # A daemon, so that a process whose loop was torn down can end all the same.
        thread = threading.Thread(target=self._run, args=(ended,), name="echomq-lease", daemon=True)
        thread.start()
        try:
            while not ended.done():
                # The thread may be waiting for a silent server, so lapsed leases are looked for here as well. It gets
                # one tick more: after a pause of the whole process it may still renew what nobody else took.
                await asyncio.wait({ended}, timeout=self._tick_ms / 1000)
                self._find_lost(slack_ms=self._tick_ms)
            thread.join()  # it has said its last word
            ended.result()
        finally:
            self._told_to_stop.set()

    # --- in the thread ----------------------------------------------------------------------------------------------

    def _run(self, ended: "asyncio.Future[None]") -> None:
        crash: BaseException | None = None
        try:
            self._connect()
            while not self._told_to_stop.wait(self._tick_ms / 1000):
                self._lag.check(self._running_in_loop)
                self._renew_due()
                self._find_lost()
        except BaseException as error:
            crash = error
        finally:
            if self._client is not None:
                self._client.close()
        with suppress(RuntimeError):  # the loop was closed under us: nobody is left to be told
            self._loop.call_soon_threadsafe(_end, ended, crash)

    def _connect(self) -> None:
        """Connect before the first lease is due. A failure is nothing yet: the first renewal tries again."""
        self._client = self._new_client()
        with suppress(EchoMQError):
            self._client.run(is_paused(self._keys), reply_timeout_ms=self._patience_ms)

    def _renew_due(self) -> None:
        # What is due before the next look is due now: a third of the lease is the latest, not the earliest.
        due_ms = self._clock.monotonic_ms() + self._lease_ms * 2 // 3 + self._tick_ms
        due = [hold for hold in self._holds.snapshot() if hold.deadline_ms <= due_ms and hold.lost_reason is None]
        for start in range(0, len(due), MAX_BATCH_SIZE):
            if self._told_to_stop.is_set():
                return
            try:
                self._renew(due[start : start + MAX_BATCH_SIZE])
            except EchoMQError as error:
                if is_fatal(error):
                    raise
                level = (
                    logging.WARNING if self._repeats.should_log(f"{type(error).__name__} {error}") else logging.DEBUG
                )
                LOG.log(level, "queue %s: renewing leases failed and is tried again: %s", self._keys.queue, error)
                self._loop.call_soon_threadsafe(self._on_error)
                return
        if due:
            self._repeats.reset()

    def _renew(self, holds: Sequence[ActiveJob]) -> None:
        call = extend_many(self._keys, [(hold.job_id, hold.token) for hold in holds], lease_ms=self._lease_ms)
        assert self._client is not None
        sent_ms = self._clock.monotonic_ms()
        answer = self._client.run(call, reply_timeout_ms=self._patience_ms)
        taken_ms = self._clock.monotonic_ms() - sent_ms
        LOG.debug("queue %s: %d leases renewed in %d ms", self._keys.queue, len(holds), taken_ms)
        refused = set(answer.job_ids)
        for hold in holds:
            if hold.job_id not in refused:
                hold.deadline_ms = sent_ms + self._lease_ms
            elif not hold.is_resolved:
                self._lose(hold, "its renewal was refused: the job is gone or another attempt holds it")

    def _find_lost(self, *, slack_ms: int = 0) -> None:
        now_ms = self._clock.monotonic_ms() - slack_ms
        for hold in self._holds.snapshot():
            # One whose report was refused is lost already, and nobody else has its handler ended.
            if not hold.is_resolved and (hold.lost_reason is not None or hold.deadline_ms <= now_ms):
                self._lose(hold, hold.lost_reason or "its lease ran out before it could be renewed")

    def _lose(self, hold: ActiveJob, why: str) -> None:
        hold.lost_reason = why
        self._holds.discard([hold])
        self._loop.call_soon_threadsafe(self._on_lost, hold)

    def _running_in_loop(self) -> list[ActiveJob]:
        return [hold for hold in self._holds.snapshot() if hold.asyncio_task is not None and not hold.is_resolved]


def _end(ended: "asyncio.Future[None]", crash: BaseException | None) -> None:
    if ended.done():
        return
    if crash is None:
        ended.set_result(None)
    else:
        ended.set_exception(crash)
