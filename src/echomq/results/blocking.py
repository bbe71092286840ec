"""Waiting for the ends of jobs in plain code. No thread is started: those who wait listen, and ask."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

from echomq.errors import EchoMQError
from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.links import BlockingLink
from echomq.records import Waiting
from echomq.results.ends import POLL_FIRST_S, POLL_LAST_S, End, will_pass
from echomq.results.threads import Threads, Waiter
from echomq.transitions.get_result import get_result

__all__ = ["BlockingResults"]


class BlockingResults:
    """Waits for ends of jobs, in any number of threads, and in forked children."""

    def __init__(self, link: BlockingLink) -> None:
        self._link = link
        self._by_process: dict[int, Threads] = {}

    def end_of(self, keys: QueueKeys, job: JobId, *, deadline: float) -> End | None:
        """Wait until a job has ended, and return how; None when the time was up before.

        A lost link is waited out until `deadline`, on the monotonic clock, and raised after it; raises whatever else
        asking can raise.
        """
        threads = self._by_process.setdefault(os.getpid(), Threads(self._link))
        waiter = Waiter(keys, job, deadline)
        try:
            threads.come(waiter)
            while not threads.is_deaf:
                threads.step(waiter, max(deadline - time.monotonic(), 0.0))
                if waiter.error is not None:
                    raise waiter.error
                if waiter.end is not None or waiter.is_late:
                    return waiter.end
        finally:
            try:
                threads.go(waiter)
            except BaseException:  # a signal handler has raised, and the others need somebody who leads
                threads.go(waiter)
                raise
        return self._polled(keys, job, deadline)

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

    def _polled(self, keys: QueueKeys, job: JobId, deadline: float) -> End | None:
        """Ask in short intervals: the server tells of no end."""
        pause_s = POLL_FIRST_S
        while True:
            try:
                answer = self._link.run(get_result(keys, job))
                if not isinstance(answer, Waiting):
                    return answer
            except EchoMQError as error:
                if not will_pass(error) or time.monotonic() >= deadline:
                    raise
            pause_s = min(pause_s, deadline - time.monotonic())
            if pause_s <= 0:
                return None
            time.sleep(pause_s)
            pause_s = min(pause_s * 2, POLL_LAST_S)
