"""Waiting for the ends of jobs in plain code. No thread is started: those who wait listen, and ask."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

from echomq.errors import EchoMQError
from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.links import SyncConnectionManager
from echomq.records import Waiting
from echomq.results.ends import MAX_POLL_INTERVAL_S, MIN_POLL_INTERVAL_S, TerminalState, is_transient
from echomq.results.threads import SyncResultWaiter, WaitingThread
from echomq.transitions.get_result import get_result

__all__ = ["BlockingResults"]


class BlockingResults:
    """Waits for ends of jobs, in any number of threads, and in forked children."""

    def __init__(self, link: SyncConnectionManager) -> None:
        self._link = link
        self._by_process: dict[int, SyncResultWaiter] = {}

    def wait(self, keys: QueueKeys, job_id: JobId, *, deadline: float) -> TerminalState | None:
        """Wait until a job has ended, and return how; None when the time was up before.

        A lost link is waited out until `deadline`, on the monotonic clock, and raised after it; raises whatever else
        asking can raise.
        """
        threads = self._by_process.setdefault(os.getpid(), SyncResultWaiter(self._link))
        waiter = WaitingThread(keys, job_id, deadline)
        try:
            threads._register(waiter)
            while not threads.use_polling:
                threads._step(waiter, max(deadline - time.monotonic(), 0.0))
                if waiter.error is not None:
                    raise waiter.error
                if waiter.state is not None or waiter.is_timed_out:
                    return waiter.state
        finally:
            try:
                threads._unregister(waiter)
            except BaseException:  # a signal handler has raised, and the others need somebody who leads
                threads._unregister(waiter)
                raise
        return self._polled(keys, job_id, deadline)

    def reopen(self) -> None:
        """Begin anew, after `close`."""
        self._by_process = {}

    @contextmanager
    def replaced(self) -> Iterator[None]:
        """Begin anew in the block, with another server, and go on afterwards as before it."""
        before, self._by_process = self._by_process, {}
        try:
            yield
        finally:
            self.close()
            self._by_process = before

    def close(self) -> None:
        """Close what listens. May be repeated."""
        threads = self._by_process.get(os.getpid())
        if threads is not None:
            threads.close()

    def _polled(self, keys: QueueKeys, job_id: JobId, deadline: float) -> TerminalState | None:
        """Ask in short intervals: the server tells of no end."""
        pause_s = MIN_POLL_INTERVAL_S
        while True:
            try:
                answer = self._link.run(get_result(keys, job_id))
                if not isinstance(answer, Waiting):
                    return answer
            except EchoMQError as error:
                if not is_transient(error) or time.monotonic() >= deadline:
                    raise
            pause_s = min(pause_s, deadline - time.monotonic())
            if pause_s <= 0:
                return None
            time.sleep(pause_s)
            pause_s = min(pause_s * 2, MAX_POLL_INTERVAL_S)
