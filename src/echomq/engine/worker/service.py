"""Base classes and shared error handling for the worker's background loops.

A *service* is one such loop, for example the one that fetches jobs. A `PeriodicService` calls a *step* function, which
processes one batch of work, such as up to 100 expired leases. It repeats the step until no work is left, and then
sleeps until its next interval or until `trigger` is called.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from math import inf
from typing import Final

from msgspec import Struct

from echomq._utils.backoff import backoff_delay_ms
from echomq._utils.clock import Clock, RandomSource
from echomq._utils.event_loop import wait_event
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.text import pluralize
from echomq.engine.worker.log import LOG
from echomq.engine.worker.stats import WorkerStats
from echomq.errors import DurabilityError, EchoMQError

MAX_OUTAGE_BACKOFF_MS: Final = 500
"""The longest delay, before jitter, between retries during an outage. It adds to the duration of a failover."""

_MAX_RETRY_DELAY_MS: Final = 10_000


class Service(ABC):
    """A background loop that runs as an asyncio task for the duration of one `Worker.run`.

    A service handles transient server and connection errors itself. If it exits for any reason other than `stop`, it
    has crashed. It is not restarted, because its in-memory state can no longer be trusted: the worker shuts down and
    raises the error.

    Attributes:
        is_stopping: Whether `stop` has been called.
        exit_timeout_ms: If the service is used in `async with`, how long the end of the block waits for it to exit.
    """

    exit_timeout_ms = 0

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_stopping = False
        self._stopping = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> None:
        self.start()

    async def __aexit__(self, *_exc_info: object) -> None:
        self.stop()
        await self.join(timeout_ms=self.exit_timeout_ms)

    @abstractmethod
    async def _serve(self) -> None:
        """Run until `is_stopping` is true, then clean up and return."""

    def start(self) -> None:
        """Start the service. Does nothing if it has already been started or stopped."""
        if self._task is None and not self.is_stopping:
            self._task = asyncio.get_running_loop().create_task(self._serve(), name=f"echomq {self.name}")

    def stop(self) -> None:
        """Request a stop without waiting for it. Idempotent."""
        self.is_stopping = True
        self._stopping.set()

    async def join(self, *, timeout_ms: int) -> bool:
        """Wait for the service to exit, cancelling it after `timeout_ms`.

        Returns:
            False if the service was cancelled. Its exceptions are not raised here; see `wait_for_crash`.
        """
        task = self._task
        if task is None:
            return True
        _, pending = await asyncio.wait({task}, timeout=timeout_ms / 1000)
        if pending:
            task.cancel()
            await asyncio.wait({task})
        return not pending and not task.cancelled()

    async def wait_for_crash(self) -> BaseException | None:
        """Wait for the service to exit and return the error, or None after a clean stop."""
        task = self._task
        if task is None:
            return None
        await asyncio.wait({task})
        if task.cancelled():
            return _crash_error(self.name, "was cancelled by code outside the worker")
        error = task.exception()
        if error is None and not self.is_stopping:
            return _crash_error(self.name, "exited unexpectedly, which is a bug in echomq")
        return error

    async def _sleep(self, wait_ms: float) -> None:
        """Sleep, returning early if the service is stopped."""
        await wait_event(self._stopping, wait_ms / 1000)


async def stop_services(*services: Service, timeout_ms: int) -> None:
    """Stop services together, and cancel those that have not exited in time."""
    for service in services:
        service.stop()
    await asyncio.gather(*(service.join(timeout_ms=timeout_ms) for service in services))


async def wait_for_first_crash(services: Iterable[Service]) -> BaseException:
    """Wait until one of the services crashes and return its error."""
    waiters = {asyncio.ensure_future(service.wait_for_crash()) for service in services}
    try:
        while waiters:
            done, waiters = await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
            for waiter in done:
                if (error := waiter.result()) is not None:
                    return error
        return _crash_error("last", "exited while the worker was running")
    finally:
        for waiter in waiters:
            waiter.cancel()


class OutageLogger:
    """Logs a server outage once per worker rather than once per queue and service.

    The warning is repeated at intervals that grow from 10 seconds to 10 minutes. In a cluster, some queues may work
    throughout, so the outage lasts until every queue in `failing` has recovered.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._started_ms = 0
        self.failing: set[str] = set()
        self._log_throttle = LogThrottle(initial=10_000, maximum=600_000)

    def report(self, queue: str, operation: str, error: EchoMQError) -> bool:
        """Log `error` if it means that the server or its replicas are unreachable, and return whether it does."""
        if not (error.is_unreachable or (isinstance(error, DurabilityError) and error.is_transient)):
            return False
        now_ms = self._clock.monotonic_ms()
        if not self.failing:
            self._started_ms = now_ms
        self.failing.add(queue)
        elapsed_s = (now_ms - self._started_ms) // 1000
        LOG.log(
            logging.WARNING if self._log_throttle.should_log(now=now_ms) else logging.DEBUG,
            "%s%s, retrying; %s on queue %s failed: %s",
            "Server unreachable" if error.is_unreachable else "Replicas unreachable",
            f" for {elapsed_s}s" if elapsed_s else "",
            operation,
            queue,
            error,
        )
        return True

    def recovered(self, queue: str) -> None:
        """Record a successful call for a queue."""
        if queue not in self.failing:
            return
        self.failing.remove(queue)
        if not self.failing:
            LOG.info("Server connection restored after %d ms", self._clock.monotonic_ms() - self._started_ms)
            self._log_throttle.reset()


class BatchResult(Struct, frozen=True):
    """The result of one step of a `PeriodicService`.

    Attributes:
        moved: Whether the step changed any job or schedule.
        more: Whether more work is due now.
        next_ms: Time until more work is due, if known.
    """

    moved: bool
    more: bool
    next_ms: float = inf


class ServiceContext(Struct, frozen=True, kw_only=True):
    """What the services of one queue have in common.

    Attributes:
        queue: The queue name, for logging.
        stats: The worker's counters.
        rng: Source of jitter.
        outage: Logs connection failures.
    """

    queue: str
    stats: WorkerStats
    rng: RandomSource
    outage: OutageLogger


class BatchCounter:
    """Lets other tasks wait for the batches of a service, which processes one at a time.

    Attributes:
        started: The number of batches that have started. The service increments it.
    """

    def __init__(self) -> None:
        self.started = self._ended = 0
        self._changed = asyncio.Event()

    def record_end(self) -> None:
        """Record that a batch has succeeded or failed."""
        self._ended += 1
        self._changed.set()

    async def wait(self, *, includes_next: bool, unless: Callable[[], bool]) -> None:
        """Wait for any batch in progress, and optionally for the next batch. Stop waiting if `unless()` is true."""
        target = self.started + includes_next
        while self._ended < target and not unless():
            self._changed.clear()
            await self._changed.wait()


class PeriodicService(Service):
    """Periodically processes batches of work until none is left.

    Unlike other services, this one survives unexpected exceptions and retries with backoff. Steps are atomic on the
    server and hold no jobs in memory, so retrying is safe, whereas crashing would let one bad job stop maintenance of
    the whole queue. Only a fatal connection error ends the service.

    Args:
        context: Where its failures are counted and logged.
        name: The service name, for logging.
        step: Processes one batch.
        interval_ms: Time between runs, unless a step reports an earlier `next_ms`. By default, it only runs when it is
            triggered.
        is_suspended: Periodic runs are skipped while this returns true. `trigger` still works.
        min_gap_ms: Returns the minimum time since the last run. A periodic run that would come sooner is skipped.
    """

    def __init__(
        self,
        context: ServiceContext,
        name: str,
        step: Callable[[], Awaitable[BatchResult]],
        *,
        interval_ms: float = inf,
        is_suspended: Callable[[], bool] = lambda: False,
        min_gap_ms: Callable[[], float] = lambda: 0,
    ) -> None:
        super().__init__(name)
        self._step = step
        self._context = context
        self._queue = context.queue
        self._interval_ms = interval_ms
        self._is_suspended = is_suspended
        self._min_gap_ms = min_gap_ms
        self._ran_at_s = -inf
        self._timer: asyncio.Handle | None = None
        self._timer_at_s = inf
        self._next_ms = inf
        self._triggered = asyncio.Event()
        self._batches = BatchCounter()
        self._failures = 0
        self._is_outage = False
        self._has_logged_failure = False
        self._log_throttle = LogThrottle()

    def start(self) -> None:
        """Start running in the background."""
        super().start()
        if self._task is not None:
            # A fatal error ends several services, and the worker raises the first. asyncio need not log the others.
            self._task.add_done_callback(lambda task: task.cancelled() or task.exception())

    def stop(self) -> None:
        """Stop after the current batch."""
        super().stop()
        self._fire_timer()

    def trigger(self) -> None:
        """Run as soon as possible, even if suspended."""
        self._triggered.set()

    def trigger_in(self, delay_ms: float) -> None:
        """Call `trigger` after a delay. Only the earliest such request is kept."""
        loop = asyncio.get_running_loop()
        if (at_s := loop.time() + delay_ms / 1000) < self._timer_at_s and not self.is_stopping:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_at_s = loop.call_at(at_s, self._fire_timer), at_s

    def _fire_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at_s = None, inf
        self.trigger()

    async def wait_for_batches(self) -> None:
        """Wait for the batch in progress, and for the next if it has been triggered, unless the service is failing."""
        is_triggered = self._triggered.is_set()
        await self._batches.wait(includes_next=is_triggered, unless=lambda: self._failures > 0 or self.is_stopping)

    async def run_batch_now(self) -> bool:
        """Process one batch in the caller's task and leave any remaining work to the background loop.

        Returns:
            Whether anything was moved. Non-fatal errors are logged and return False.
        """
        result = await self._run_batch()
        if result is None:
            return False
        if result.more:
            self.trigger()
        return result.moved

    async def _serve(self) -> None:
        loop, is_periodic = asyncio.get_running_loop(), self._interval_ms < inf
        # A random initial delay staggers workers that start at the same time.
        triggered = await self._wait_for_trigger(
            self._interval_ms * self._context.rng.fraction() if is_periodic else inf
        )
        while not self.is_stopping:
            if triggered or (not self._is_suspended() and (loop.time() - self._ran_at_s) * 1000 >= self._min_gap_ms()):
                await self._run_until_done()
            triggered = await self._wait_for_trigger(min(self._interval_ms, self._next_ms))
            self._next_ms = inf

    async def _wait_for_trigger(self, timeout_ms: float) -> bool:
        triggered = await wait_event(self._triggered, timeout_ms / 1000 if timeout_ms < inf else None)
        if triggered:
            self._triggered.clear()
        return triggered

    async def _run_until_done(self) -> None:
        while not self.is_stopping:
            self._batches.started += 1
            result = await self._run_batch()
            self._batches.record_end()
            if result is None:
                max_ms = MAX_OUTAGE_BACKOFF_MS if self._is_outage else _MAX_RETRY_DELAY_MS
                # A service with a long interval may back off for as long as that interval.
                max_ms = max(max_ms, int(self._interval_ms)) if self._interval_ms < inf else max_ms
                await self._sleep(
                    backoff_delay_ms(self._failures - 1, self._context.rng, initial_ms=100, max_ms=max_ms)
                )
            elif not result.more:
                return

    async def _run_batch(self) -> BatchResult | None:
        """Run one step and return None if it fails."""
        if self.is_stopping:
            return BatchResult(moved=False, more=False)
        self._ran_at_s = asyncio.get_running_loop().time()
        try:
            result = await self._step()
        except Exception as error:
            if isinstance(error, EchoMQError) and error.is_fatal:
                raise
            self._record_failure(error)
            return None
        if self._failures:
            self._record_recovery()
        self._next_ms = result.next_ms
        return result

    def _record_failure(self, error: Exception) -> None:
        self._context.stats.errors += 1
        self._failures += 1
        self._is_outage = isinstance(error, EchoMQError) and error.is_transient
        if isinstance(error, EchoMQError):
            if self._context.outage.report(self._queue, self.name, error):
                return
            LOG.log(self._log_throttle.level(error), "Queue %s: %s failed, retrying: %s", self._queue, self.name, error)
        else:
            LOG.log(
                self._log_throttle.level(error, logging.ERROR),
                "Queue %s: unexpected error in %s, retrying; please report this bug: %r",
                self._queue,
                self.name,
                error,
                exc_info=error,
            )
        self._has_logged_failure = True

    def _record_recovery(self) -> None:
        self._context.outage.recovered(self._queue)
        if self._has_logged_failure:
            LOG.info("Queue %s: %s recovered after %s", self._queue, self.name, pluralize(self._failures, "failure"))
        self._failures = 0
        self._has_logged_failure = False
        self._log_throttle.reset()


def _crash_error(service: str, reason: str) -> EchoMQError:
    return EchoMQError(f"The worker stopped because its {service} service {reason}. Restart the worker.")
