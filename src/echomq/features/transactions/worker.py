"""Runs the relays of the application's transactional outbox, each in a thread, because database drivers block.

The *outbox* is a table in the application's database that holds committed jobs until they have reached the queue's
server. A *relay* sends the rows of one such table and deletes them. A worker keeps `OutboxRelays` open while it runs,
so each table is polled about once a second, and continuously while it has a backlog.
"""

import asyncio
import contextlib
import itertools
import logging
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, Self

from echomq._utils.clock import SYSTEM_CLOCK, RandomSource
from echomq._utils.event_loop import run_in_thread
from echomq._utils.log_throttle import LogThrottle
from echomq.errors import EchoMQError
from echomq.features.transactions.database import describe_error
from echomq.features.transactions.relay import Relay
from echomq.features.transactions.sender import LOG
from echomq.features.transactions.table import OutboxStatus

POLL_INTERVAL_S = 1.0

_STATUS_INTERVAL_S: Final = 5.0
_PROBE_INTERVALS_S: Final = (15, 60, 600)  # The last is long enough for a serverless database to sleep.
_START_TIMEOUT_S: Final = 2.0
_STOP_TIMEOUT_S: Final = 1.0
_MAX_UNRELAYED_SERVERS: Final = 10


class OutboxRelays(contextlib.AbstractAsyncContextManager["OutboxRelays"]):
    """Runs the relays for the duration of an `async with` block.

    Entering waits briefly until the existing rows have been sent. A burst worker, which exits when its queues are
    empty, would otherwise miss those jobs.
    """

    def __init__(self, relays: Sequence[Relay], rng: RandomSource) -> None:
        self._stopping = threading.Event()
        self._threads = [_RelayThread(relay, self._stopping, rng) for relay in relays]
        self._starter = _Starter(self._threads, self._stopping, rng)

    def status(self) -> OutboxStatus | None:
        """Return the sum of the latest readings of all tables, or None if there are none."""
        if not (readings := [status for thread in self._threads if (status := thread.status()) is not None]):
            return None
        return OutboxStatus(
            sum(status.pending for status in readings),
            sum(status.failed for status in readings),
            max(status.lag for status in readings),
            next((status.error for status in readings if status.error), None),
            dict(
                sum((Counter(status.unrelayed) for status in readings), Counter()).most_common(_MAX_UNRELAYED_SERVERS)
            ),
        )

    async def __aenter__(self) -> Self:
        if self._threads:
            self._starter.start_used()
            self._starter.start()
            try:
                await run_in_thread(self._wait_until_caught_up)
            except BaseException:
                await self.__aexit__()
                raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stopping.set()
        running = [thread for thread in (self._starter, *self._threads) if thread.is_alive()]
        await asyncio.gather(*(run_in_thread(partial(thread.join, _STOP_TIMEOUT_S)) for thread in running))

    def _wait_until_caught_up(self) -> None:
        deadline = SYSTEM_CLOCK.monotonic() + _START_TIMEOUT_S
        for thread in (self._starter, *self._threads):
            if thread.is_alive():
                thread.caught_up.wait(deadline - SYSTEM_CLOCK.monotonic())


class _Poller(threading.Thread):
    """A thread that polls. It does not keep the process alive if a database hangs."""

    def __init__(self, stopping: threading.Event, rng: RandomSource) -> None:
        super().__init__(name="echomq-relay", daemon=True)
        self.caught_up = threading.Event()
        self._stopping = stopping
        self._rng = rng

    def _rest(self) -> None:
        self.caught_up.set()
        self._stopping.wait(POLL_INTERVAL_S * (0.5 + self._rng.fraction()))


class _Starter(_Poller):
    """Starts the thread of each database once that database is in use.

    It asks the server, and at growing intervals the databases, in case the server has lost what it knew.
    """

    def __init__(self, threads: Sequence["_RelayThread"], stopping: threading.Event, rng: RandomSource) -> None:
        super().__init__(stopping, rng)
        self._unused = threads

    def start_used(self) -> None:
        for thread in self._unused:
            if thread.relay.is_in_use:
                thread.start()
        self._unused = [thread for thread in self._unused if thread.ident is None]

    def run(self) -> None:
        probe_at, intervals_s = 0.0, itertools.chain(_PROBE_INTERVALS_S, itertools.repeat(_PROBE_INTERVALS_S[-1]))
        try:
            while self._unused and not self._stopping.is_set():
                relays = [thread.relay for thread in self._unused]
                with contextlib.suppress(Exception):  # The next round asks again.
                    relays[0].tags.look_up_databases([relay.database_tag for relay in relays])
                self.start_used()
                if SYSTEM_CLOCK.monotonic() >= probe_at:
                    probe_at = SYSTEM_CLOCK.monotonic() + next(intervals_s)
                    for relay in itertools.takewhile(lambda _: not self._stopping.is_set(), relays):
                        relay.probe_use()
                        self.start_used()
                self._rest()
        finally:
            self.caught_up.set()
            for thread in self._unused:
                thread.relay.close()


class _RelayThread(_Poller):
    """Polls one table. No error ends it."""

    def __init__(self, relay: Relay, stopping: threading.Event, rng: RandomSource) -> None:
        super().__init__(stopping, rng)
        self.relay = relay
        self._status: OutboxStatus | None = None
        self._read_at = SYSTEM_CLOCK.monotonic()
        self._log_throttle = LogThrottle()
        self._unrelayed: set[str] = set()

    def status(self) -> OutboxStatus | None:
        return self._status

    def run(self) -> None:
        try:
            while not self._stopping.is_set():
                if not self._step():
                    self._rest()
        finally:
            self.relay.close()

    def _step(self) -> bool:
        """Relay a batch, and return whether to continue at once."""
        has_more = False
        try:
            with self._tolerating_server_errors():
                has_more = self.relay.step()
            is_outdated = SYSTEM_CLOCK.monotonic() - self._read_at > _STATUS_INTERVAL_S
            if self._status is None or self._status.error or is_outdated:
                with self._tolerating_server_errors():
                    self._status, self._read_at = self.relay.status(), SYSTEM_CLOCK.monotonic()
                    self._report_unrelayed(self._status)
        except BaseException as error:  # Drivers, and the application's code that they call, can raise anything.
            reason = describe_error(error)
            self._status, self._read_at = OutboxStatus(error=reason), SYSTEM_CLOCK.monotonic()
            LOG.log(self._log_throttle.level(reason), "Failed to use the outbox table, retrying: %s", reason)
            with contextlib.suppress(Exception):
                self.relay.close()
            return False
        return has_more

    @contextlib.contextmanager
    def _tolerating_server_errors(self) -> Iterator[None]:
        try:
            yield
        except EchoMQError as error:
            # The worker's other services already log an outage of the server, so only log that for debugging.
            level = logging.DEBUG if error.is_transient else self._log_throttle.level(error.__class__.__name__)
            LOG.log(level, "Failed to relay the outbox, retrying: %s", error)

    def _report_unrelayed(self, status: OutboxStatus) -> None:
        if status.unrelayed.keys() - self._unrelayed:
            LOG.warning("The outbox has jobs for another server, which no worker relays. See `echomq doctor`.")
        self._unrelayed = {*status.unrelayed}
