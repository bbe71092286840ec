"""The fetch loop of one queue, or of one shard of a queue.

Each iteration waits for free slots and claims a batch of jobs. `fetch/plan.py` chooses the next step from the reply.

A wake-up token reaches only one worker, so it must never be dropped. Its unused count goes with the next fetch, and the
server wakes other workers for the jobs that remain. A worker that has no free slots or is shutting down returns the
token instead. If a token is lost anyway, for example in a crash, `poll_interval` bounds the delay.

`fetch/idle.py` describes the two ways to wait. A long poll is the normal one. The loop parks instead if it has no slot
to spare, or if a `BLPOP` would have to end at a due time, which the server's timer is too coarse for.

A worker with several queues or shards always parks, on one connection for all of them. See `fetch/wakeups.py`.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from echomq._utils.backoff import ExponentialBackoff
from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM, Clock, RandomSource
from echomq._utils.log_throttle import LogThrottle
from echomq.client._async.queue.consumer import AsyncConsumerClient
from echomq.client._async.queue.limits import AsyncLimitDeclarer
from echomq.client.session import Session
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.long_poll import SERVER_TIMER_RESOLUTION_MS
from echomq.errors import EchoMQError, OutcomeUnknownError
from echomq.protocol import Paused, Taken
from echomq.protocol.claim.calls import MAX_PARK_MS, take
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.worker.attempt.lease import Lease, failover_grace_ms
from echomq.worker.fetch.batching import Linger
from echomq.worker.fetch.idle import NOT_WOKEN, DueTimer, IdleWaiter, add_wakeups, parse_wakeup_count
from echomq.worker.fetch.plan import Step, next_step
from echomq.worker.fetch.wakeups import SharedWakeups
from echomq.worker.job import ActiveJob
from echomq.worker.log import LOG, describe_shard
from echomq.worker.options import WorkerOptions
from echomq.worker.run_queue import RunQueue
from echomq.worker.service import MAX_OUTAGE_BACKOFF_MS, OutageLogger, Service
from echomq.worker.services.maintenance import Maintenance
from echomq.worker.stats import FetchStatus, WorkerStats

_MAX_BACKOFF_MS: Final = 2_000
_FORWARD_TIMEOUT_S: Final = 1.0

# How long a fetch may reserve slots that other queues and shards could use, in case its server has stopped responding.
_MAX_RESERVATION_S: Final = 0.2

# How long a queue or shard keeps a wake-up token while it waits for its turn.
_MAX_TOKEN_HOLD_MS: Final = 50

# How often a worker with a backlog has the server wake parked workers. This recovers from a lost token, and from
# clients that push a single token for many jobs.
_BACKLOG_WAKEUP_INTERVAL_MS: Final = 100


class _State(Enum):
    """What the loop is waiting for. This determines how `Fetcher._on_due` reacts to the due timer."""

    FETCHING = auto()
    WAITING_FOR_SLOTS = auto()
    LONG_POLLING = auto()
    PARKED = auto()
    LINGERING = auto()
    BACKING_OFF = auto()


@dataclass(slots=True)
class _FetchRequest:
    size: int
    wakeups: bytes
    park_ms: int  # how long the worker intends to wait if the queue is empty
    sent_ms: int
    is_prefetch: bool
    is_long_poll: bool


@dataclass(frozen=True, slots=True)
class _IdleWait:
    timeout_ms: float
    park_only: bool = False  # set if a long poll would return immediately and make the loop spin


class Fetcher(Service):
    """Claims as many jobs as the run queue has capacity for, and adds them to it.

    `stop` does not abandon a fetch in flight, because its jobs are already leased. The run queue releases them.
    The declared `limits` are stored before the first fetch, and again after an error, which may have been a restart.

    Attributes:
        status: Shows the other components what the latest fetch found.
    """

    def __init__(
        self,
        jobs: AsyncConsumerClient,
        options: WorkerOptions,
        stats: WorkerStats,
        maintenance: Maintenance,
        run_queue: RunQueue,
        *,
        status: FetchStatus,
        session: Session,
        clock: Clock,
        rng: RandomSource,
        outage: OutageLogger,
        limits: AsyncLimitDeclarer | None = None,
        wakeups: SharedWakeups | None = None,
    ) -> None:
        super().__init__("fetcher")
        self._jobs = jobs
        self._queue = describe_shard(jobs.keys)
        self._stats = stats
        self._maintenance = maintenance
        self._clock = clock
        self._run_queue = run_queue
        self._slots = run_queue.slots
        self._capacity = run_queue.capacity
        self._options = options
        self._session = session
        self.status = status
        self._outage = outage
        self._limits = limits
        self._limits_stored_at: tuple[AsyncConnector, int] | None = None  # With its disconnects at that time.
        self._lease_ms = options.lease_ms
        self._poll_interval_ms = min(options.poll_interval_ms, MAX_PARK_MS)
        # The server assigns the next due time to one idle worker, the watcher, which it identifies by this id.
        self._watcher_id = SYSTEM_RANDOM.token_hex(8)

        self._linger = Linger(options.batch_window_ms)
        self._waiter = IdleWaiter(jobs.keys, wakeups or session, stats, self._capacity)
        self._due_timer = DueTimer(self._on_due)
        self._handovers: list[asyncio.Task[None]] = []

        # A few rounds without progress are normal, since another worker may have been faster.
        max_ms = min(max(1, options.poll_interval_ms // 2), _MAX_BACKOFF_MS)
        self._stall_backoff = ExponentialBackoff(rng, initial_ms=20, max_ms=max_ms, immediate_retries=3)
        self._error_backoff = ExponentialBackoff(rng, initial_ms=50, max_ms=MAX_OUTAGE_BACKOFF_MS)
        self._corrupt_lane_throttle = LogThrottle()
        self._error_throttle = LogThrottle()

        self._state = _State.FETCHING
        self._next_wait: _IdleWait | None = None
        self._skip_batching = False  # whether the next fetch is urgent enough to go with a single free slot
        self._is_due = False  # whether the due timer has fired and has not been acted on
        self._expects_job = False  # whether `expect_job` was called since the fetcher last caught up
        self._wakeups = b""  # sent with the next fetch: a wake-up count, NOT_WOKEN or nothing
        self._backlog_since_ms: int | None = None

    def expect_job(self) -> None:
        """Report that the calls that are being sent will probably enqueue the next node of a workflow.

        A fetch that is pipelined behind them claims it without a wake-up and a second round trip. A parked worker
        would receive the token anyway, so the fetcher lingers instead for as long as such nodes keep arriving.
        """
        self._expects_job = True
        self._linger.interrupt()

    def job_scheduled(self, delay_ms: int) -> None:
        """Report that this worker has rescheduled a job. Once it stops, it wakes another to keep the due time."""
        if self.is_stopping:
            self._handovers.append(asyncio.create_task(self._forward_wakeups(b"", watcher=self._watcher_id)))
        else:
            self._due_timer.add(delay_ms)

    async def wait_for_handovers(self) -> None:
        """Wait until other workers know of the jobs that were rescheduled after `stop`."""
        await asyncio.gather(*self._handovers)

    def end_long_poll(self) -> None:
        """Stop waiting for as many jobs as there was capacity for when the wait began."""
        self._waiter.interrupt()

    def stop(self) -> None:
        """Stop fetching and interrupt any wait."""
        super().stop()
        self._waiter.interrupt()
        self._linger.interrupt()
        self._capacity.interrupt()

    async def _serve(self) -> None:
        try:
            while not self.is_stopping:
                wait, self._next_wait = self._next_wait, None
                try:
                    await (self._fetch_when_free() if wait is None else self._wait_for_jobs(wait))
                except EchoMQError as error:
                    if error.is_fatal:
                        raise
                    await self._handle_error(error)
        finally:
            has_due_time = self._due_timer.remaining_ms is not None
            self._due_timer.cancel()
            self._wakeups = add_wakeups(self._wakeups, await self._waiter.close())
        if (self._waiter.has_waited or has_due_time) and not self._error_backoff.failures:
            # Always wake another worker: a token may have been lost while closing, and the watcher role is now vacant.
            await self._forward_wakeups(self._wakeups, watcher=self._watcher_id)

    # States and the due timer

    def _enter(self, state: _State) -> None:
        self._state = state
        self.status.is_waiting_for_slots = state is _State.WAITING_FOR_SLOTS
        if self._is_due and state in (_State.WAITING_FOR_SLOTS, _State.BACKING_OFF):
            self._on_due()  # the timer fired during a fetch, and no other fetch is about to follow

    def _on_due(self) -> None:
        self._is_due = True
        match self._state:
            case _State.FETCHING:
                pass  # the reply reports what is due
            case _State.PARKED:
                self._waiter.interrupt()
            case _State.LINGERING:
                self._linger.interrupt()
            case _State.WAITING_FOR_SLOTS | _State.BACKING_OFF | _State.LONG_POLLING:
                # The loop cannot fetch now. An open long poll receives the jobs that maintenance makes pending.
                self._is_due = False
                self._maintenance.trigger()

    # Waiting

    async def _wait_for_slots(self) -> int:
        """Wait until a fetch is worthwhile and return the number of free slots, or 0 when stopping."""
        capacity = self._capacity
        needed = 1 if self._skip_batching else capacity.min_batch
        self._skip_batching = False
        self._request_turn()
        if (free := capacity.free()) >= needed:
            return free
        self._enter(_State.WAITING_FOR_SLOTS)
        return await self._collect_slots()

    async def _collect_slots(self) -> int:
        while not self.is_stopping:
            self._capacity.start_batch()
            await self._wait_for_first_slot()
            await self._capacity.wait_for_batch()
            # Another queue may have taken the slots in the meantime.
            if (free := self._capacity.free()) > 0 and not self.is_stopping:
                return free
        return 0

    async def _wait_for_first_slot(self) -> None:
        hold_until_ms = self._clock.monotonic_ms() + _MAX_TOKEN_HOLD_MS
        while not self.is_stopping:
            self._request_turn()
            if self._capacity.free() > 0:
                return
            self._wakeups = add_wakeups(self._wakeups, self._waiter.take_buffered_wakeup())
            if self._wakeups not in (b"", NOT_WOKEN):
                if self._slots.is_waiting_for_turn() and (hold_ms := hold_until_ms - self._clock.monotonic_ms()) > 0:
                    await self._capacity.wait_for_change(hold_ms / 1000)
                else:
                    wakeups, self._wakeups = self._wakeups, b""
                    await self._forward_wakeups(wakeups)
                continue
            self._wakeups = b""
            if self._slots.free() > 0:  # something other than the slots is the limit
                if self._run_queue.is_blocked:
                    self._slots.fetch_finished(is_backlogged=False)
                else:
                    self._slots.yield_share()
            await self._capacity.wait_for_change()

    def _request_turn(self) -> None:
        if self._slots.takes_turns and not self._run_queue.is_blocked:
            self._slots.request_turn()

    async def _wait_for_jobs(self, wait: _IdleWait) -> None:
        if self._may_lack_limits():
            return  # A fetch stores them.
        slots, free = self._slots, self._capacity.free()
        if free <= 0 and not slots.takes_turns:
            return  # The last reply will be outdated by the time a slot is free, so a fetch has to follow.
        size = 0 if wait.park_only or slots.is_shared else min(free, self._capacity.max_batch)
        deadline_ms = self._clock.monotonic_ms() + wait.timeout_ms
        if size <= 0 or not await self._long_poll(size, wait.timeout_ms):
            await self._park(max(0, deadline_ms - self._clock.monotonic_ms()))

    async def _park(self, timeout_ms: float) -> None:
        self._enter(_State.PARKED)
        self._wakeups = await self._waiter.park(self._due_timer.cap(timeout_ms))
        self._enter(_State.FETCHING)
        self._skip_batching = True
        if self._wakeups == NOT_WOKEN:
            self._linger.reset()
            return
        self._linger.record_wakeup()
        if self._linger.is_active:
            # Do not delay a token that already stands for a full batch. Other workers may be needed for it too.
            full_batch = min(self._capacity.free(), max(2, self._capacity.min_batch))
            if parse_wakeup_count(self._wakeups) < full_batch:
                await self._linger_for(timeout_ms)

    async def _linger_for(self, max_ms: float) -> None:
        if not self._is_due and not self.is_stopping:
            self._enter(_State.LINGERING)
            await self._linger.wait(max_ms)
            self._enter(_State.FETCHING)

    async def _back_off(self, delay_ms: float) -> None:
        self._enter(_State.BACKING_OFF)
        await self._sleep(delay_ms)

    # Requests

    async def _fetch_when_free(self) -> None:
        free = await self._wait_for_slots()
        self._enter(_State.FETCHING)
        if free <= 0:
            return
        if self._slots.is_full():  # Other queues use every slot, so ask for a share of them.
            self._slots.fetch_finished(is_backlogged=True)
            return
        is_prefetch = self._slots.is_prefetching()
        size = min(free, MAX_BATCH_SIZE if is_prefetch else self._capacity.max_batch)
        await self._fetch(size, is_prefetch=is_prefetch)

    async def _fetch(self, size: int, *, is_prefetch: bool) -> None:
        slots, expiry = self._slots, None
        if self._error_backoff.failures:  # this fetch will probably fail too, and slowly
            size = min(size, slots.max_unreserved_size)
            self._cancel_reservation()
        elif slots.is_shared:
            slots.reserve(size)
            expiry = asyncio.get_running_loop().call_later(_MAX_RESERVATION_S, self._cancel_reservation)
        try:
            if not is_prefetch:
                await self._run_queue.send_acks()
            if self._limits is not None:  # Last, because the connection can be lost during any wait.
                await self._store_limits(self._limits)
            request = self._new_request(size, self._poll_interval_ms, is_prefetch=is_prefetch)
            verdict = await self._jobs.take(
                lease_ms=self._lease_ms,
                size=size,
                wakeups=request.wakeups,
                watcher=self._watcher_id,
                park_ms=request.park_ms,
                prefetch=True,  # Any job may have to wait, or fail to arrive.
            )
        finally:
            if expiry is not None:
                expiry.cancel()
        await self._handle_reply(verdict, request)

    async def _store_limits(self, limits: AsyncLimitDeclarer) -> None:
        """Store the declared limits at the start, and whenever the server may have come back without them."""
        while self._may_lack_limits():
            connector = await self._session.aio.connector()
            disconnects = connector.disconnects
            self.status.last_fetch_ms = self._clock.monotonic_ms()
            await limits.store(self._jobs.queue, self._jobs.keys.shard)
            self._limits_stored_at = connector, disconnects

    def _may_lack_limits(self) -> bool:
        if self._limits_stored_at is None:
            return self._limits is not None
        connector, disconnects = self._limits_stored_at
        return connector.disconnects != disconnects

    def _cancel_reservation(self) -> None:
        """Give up the slots and the turn. Jobs that still arrive wait for a slot inside the worker."""
        self._slots.fetch_finished(is_backlogged=False)

    async def _long_poll(self, size: int, connect_timeout_ms: float) -> bool:
        """Send a fetch that waits for jobs, and handle its reply. Return False if the worker has to park instead."""
        waiter = self._waiter
        self._enter(_State.PARKED)  # until it is connected
        if not await waiter.prepare_long_poll(self._due_timer.cap(connect_timeout_ms)):
            return False
        if self._due_timer.remaining_ms is not None:
            return False  # No token marks the time when a rate limit admits a job, and a BLPOP would end too late.
        self._enter(_State.LONG_POLLING)
        # The wait may end late, so ask for due times that much further ahead.
        park_ms = min(self._poll_interval_ms + SERVER_TIMER_RESOLUTION_MS, MAX_PARK_MS)
        block_ms = park_ms - SERVER_TIMER_RESOLUTION_MS
        request = self._new_request(size, park_ms, is_long_poll=True)
        call = take(
            self._jobs.keys,
            lease_ms=self._lease_ms,
            size=size,
            wakeups=request.wakeups,
            watcher=self._watcher_id,
            park_ms=park_ms,
            prefetch=True,
        )
        result = await waiter.long_poll(call, block_ms)
        if result is not None:
            await self._handle_long_poll_reply(result, request)
        return result is not None

    async def _handle_long_poll_reply(self, verdict: Taken | Paused, request: _FetchRequest) -> None:
        """Handle a fetch that ran behind a BLPOP, and so was told neither of the token nor of the time it waited."""
        wakeups = request.wakeups = self._waiter.take_buffered_wakeup() or NOT_WOKEN
        if not (isinstance(verdict, Taken) and verdict.jobs):
            await self._handle_reply(verdict, request)
            return
        if self._clock.monotonic_ms() - request.sent_ms > self._lease_ms // 3:
            await self._renew_leases(verdict, request)
        await self._handle_reply(verdict, request)
        # The server could not forward the unused wake-ups, so they go with the next fetch.
        if verdict.more and wakeups == NOT_WOKEN:
            self._wakeups = NOT_WOKEN
        elif verdict.more and (unused := parse_wakeup_count(wakeups) - len(verdict.jobs)) > 0:
            self._wakeups = b"%d" % unused

    async def _renew_leases(self, verdict: Taken, request: _FetchRequest) -> None:
        """Restart leases that would otherwise have to be counted from the beginning of a long wait."""
        sent_ms, leases = self._clock.monotonic_ms(), [(job.job_id, job.token) for job in verdict.jobs]
        with suppress(EchoMQError):  # The earlier deadline then applies, and the jobs are released if it has passed.
            if not (await self._jobs.extend_many(leases, lease_ms=self._lease_ms)).job_ids:
                request.sent_ms = sent_ms

    def _new_request(
        self, size: int, park_ms: int, *, is_prefetch: bool = False, is_long_poll: bool = False
    ) -> _FetchRequest:
        self._due_timer.fetch_started()
        now_ms = self.status.last_fetch_ms = self._clock.monotonic_ms()
        buffered = self._waiter.take_buffered_wakeup()
        self._wakeups = add_wakeups(self._wakeups, buffered)  # cleared by the reply, so a retry sends it again
        since_ms = self._backlog_since_ms
        if not self._wakeups and since_ms is not None and now_ms - since_ms >= _BACKLOG_WAKEUP_INTERVAL_MS:
            # If a worker finds a backlog without having been woken, the server wakes the parked workers.
            self._wakeups = NOT_WOKEN
            self._backlog_since_ms = now_ms
        return _FetchRequest(size, self._wakeups, park_ms, now_ms, is_prefetch, is_long_poll)

    async def _forward_wakeups(self, wakeups: bytes, *, watcher: str | None = None) -> None:
        """Push tokens for other workers. A failure delays jobs by at most one poll interval."""
        count = parse_wakeup_count(wakeups)
        try:
            async with asyncio.timeout(_FORWARD_TIMEOUT_S):
                await self._jobs.wake(wakeups=count if watcher else count - count // 2, watcher=watcher)
                if count > 1 and not watcher:  # With two tokens, the number of woken workers grows exponentially.
                    await self._jobs.wake(wakeups=count // 2, watcher=None)
        except (EchoMQError, TimeoutError) as error:
            LOG.debug("Queue %s: failed to forward a wake-up: %r", self._queue, error)

    # Replies

    async def _handle_reply(self, verdict: Taken | Paused, request: _FetchRequest) -> None:
        self._enter(_State.FETCHING)
        self._record_success(has_backlog=isinstance(verdict, Taken) and verdict.more)
        self.status.is_queue_empty = not isinstance(verdict, Taken)
        self._maintenance.record_fetch()
        if isinstance(verdict, Paused):
            self.status.is_idle = False
            self._slots.fetch_finished(is_backlogged=False)
            self._plan_wait(self._poll_interval_ms)
            return

        self._update_stats(verdict, request)
        if verdict.jobs:
            self.status.ruled_tasks = verdict.ruled_tasks
            self._deliver(verdict, request)
        self.status.is_idle = len(verdict.jobs) < request.size and not verdict.more
        self._slots.fetch_finished(is_backlogged=verdict.more)
        if verdict.jobs and not (verdict.more and self._capacity.free() >= self._capacity.min_batch):
            await asyncio.sleep(0)  # the next fetch is not urgent, so let the handlers start first
        self._update_pacing(verdict, request)
        step = next_step(verdict, request.size, is_streaming=self._linger.is_active, expects_job=self._expects_job)
        if self.status.is_idle:
            self._is_due = self._expects_job = False  # superseded by the reply
            self._skip_batching = True
        match step:
            case Step.BACK_OFF:
                await self._handle_corrupt_lanes()
            case Step.MAINTAIN:
                await self._maintain()
            case Step.LINGER | Step.WAIT:
                await self._become_idle(verdict, request, lingers=step is Step.LINGER)

    def _deliver(self, verdict: Taken, request: _FetchRequest) -> None:
        # The local deadline must not be later than the server's.
        deadline_ms = request.sent_ms + self._lease_ms
        queue, is_prefetch = self._jobs.queue, request.is_prefetch
        grace_ms, now = failover_grace_ms(self._options, self._session), SYSTEM_CLOCK.monotonic()
        jobs = [
            ActiveJob(
                job.job_id,
                job.token,
                job.payload,
                job.lane,
                queue,
                Lease(deadline_ms, grace_ms, is_provisional=True, received_at=now),
                is_prefetch,
            )
            for job in verdict.jobs
        ]
        # A request that was not sent before the connection was lost goes to whichever server comes back.
        self._run_queue.add(jobs, may_start=not self._may_lack_limits())

    async def _become_idle(self, verdict: Taken, request: _FetchRequest, *, lingers: bool) -> None:
        self.status.is_queue_empty = not verdict.jobs
        is_watcher = verdict.wait_ms < request.park_ms
        self._due_timer.fetch_finished(verdict.wait_ms if is_watcher else None)
        if lingers:
            await self._linger_for(verdict.wait_ms)
        if not (self._linger.is_active or self._expects_job or self._is_due):
            self._plan_wait(verdict.wait_ms)

    async def _maintain(self) -> None:
        if await self._maintenance.catch_up():
            self._stall_backoff.reset()
        elif delay_ms := self._stall_backoff.next_delay_ms():
            # Something is due but cannot be moved. It hides later due times, so periodic maintenance has to resume.
            self.status.is_idle = False
            self._next_wait = _IdleWait(delay_ms, park_only=True)

    def _plan_wait(self, timeout_ms: float) -> None:
        """Make the next iteration wait for jobs."""
        self._skip_batching = True
        self._next_wait = _IdleWait(timeout_ms)

    async def _handle_corrupt_lanes(self) -> None:
        """Back off if the server repeatedly reports pending jobs without returning any."""
        if delay_ms := self._stall_backoff.next_delay_ms():
            self._stats.errors += 1
            level = logging.ERROR if self._corrupt_lane_throttle.should_log() else logging.DEBUG
            LOG.log(level, "Queue %s: cannot claim pending jobs because their lane keys are corrupt", self._queue)
            self._cancel_reservation()
            # Parking would spin: the server pushes the unused token again, and this worker would receive it.
            await self._back_off(delay_ms)

    async def _handle_error(self, error: EchoMQError) -> None:
        self.status.is_idle, self._limits_stored_at = False, None
        self._stats.errors += 1
        if not self._outage.report(self._queue, "fetch", error):
            if isinstance(error, OutcomeUnknownError):
                problem = "fetch reply lost, any jobs it claimed will run after their lease expires"
            else:
                problem = "fetch failed, retrying"
            LOG.log(self._error_throttle.level(error), "Queue %s: %s: %s", self._queue, problem, error)
        self._slots.fetch_finished(is_backlogged=False)
        if not self.is_stopping:  # an error caused by the shutdown itself must not count as a server failure
            await self._back_off(self._error_backoff.next_delay_ms())

    # Bookkeeping

    def _record_success(self, *, has_backlog: bool) -> None:
        self.status.last_successful_fetch_ms = self.status.last_fetch_ms
        self.status.has_backlog = has_backlog
        self._wakeups = b""
        self._outage.recovered(self._queue)
        if self._error_backoff.failures:
            self._error_backoff.reset()
            self._error_throttle.reset()
        if not has_backlog:
            self._backlog_since_ms = None
        elif self._backlog_since_ms is None:
            self._backlog_since_ms = self._clock.monotonic_ms()

    def _update_stats(self, verdict: Taken, request: _FetchRequest) -> None:
        self._stats.claimed += len(verdict.jobs)
        if not verdict.jobs and request.wakeups not in (b"", NOT_WOKEN):
            self._stats.spurious_wakeups += 1
        if verdict.corrupt:
            self._stats.corrupt += len(verdict.corrupt)
            LOG.error("Queue %s: dead-lettered corrupt jobs: %s", self._queue, ", ".join(map(str, verdict.corrupt)))

    def _update_pacing(self, verdict: Taken, request: _FetchRequest) -> None:
        """Update the arrival rate estimate and reset the backoff if its cause has gone away."""
        if not request.is_long_poll:
            self._linger.record_fetch(len(verdict.jobs))
        elif verdict.jobs:
            self._linger.record_wakeup(len(verdict.jobs))
        if verdict.jobs or verdict.corrupt or not (verdict.more or verdict.due):
            self._stall_backoff.reset()
            self._corrupt_lane_throttle.reset()
