"""Waiting for the ends of jobs in plain code. No thread is started: those who wait listen, and ask.

Waiting for the ends of jobs in the threads of one process: they share one connection, and none is started.

One of those who wait leads: it listens for all, and tells each what it hears. When its own job ends, or its time is up,
another takes over. Whoever comes while somebody leads asks about its own job, once the leader listens to the channel of
its queue: a leader that does not yet is woken by a message of ours to itself.

After a lost link, which may have lost messages, and every half minute the leader asks about all again: see `hub`, which
does the same for an event loop.

Whoever waits may be broken off anywhere by what a signal handler raises. So each step leaves what the next leader can
go on from: a channel counts as heard only once it is, and whoever leaves sees to it that somebody leads.
"""

import logging
import os
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from echomq.client.connections import SyncConnectionManager
from echomq.client.results.common import (
    MAX_PIPELINED_CALLS,
    MAX_POLL_INTERVAL_S,
    MIN_POLL_INTERVAL_S,
    RECHECK_INTERVAL_S,
    TerminalState,
    corrupt_job_error,
    is_transient,
    parse_notification,
)
from echomq.connector.sync.pubsub import SyncPubSub
from echomq.errors import ConnectionFailedError, EchoMQError, OutcomeUnknownError, RequiresResp3Error, ServerError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import Corrupt, Waiting
from echomq.protocol.transitions.results import get_result, watch_many

__all__ = ["BlockingResults", "SyncResultWaiter", "WaitingThread"]


# A leader looks up so often: whether the application was closed, or somebody came whose message it missed.
_LEADER_POLL_S: Final = 1.0
_RETRY_DELAY_S: Final = 0.1

_log: Final = logging.getLogger("echomq.results")


class WaitingThread:
    """A thread that waits for the end of a job, until `deadline` on the monotonic clock."""

    __slots__ = ("_wakeup", "deadline", "error", "job_id", "keys", "state")

    def __init__(self, keys: QueueKeys, job_id: JobId, deadline: float) -> None:
        self.keys = keys
        self.job_id = job_id
        self.deadline = deadline
        self.state: TerminalState | None = None
        self.error: EchoMQError | None = None
        # Not an `Event`, whose own lock may stay taken when a signal handler raises.
        self._wakeup = threading.Lock()
        self._wakeup.acquire()

    @property
    def key(self) -> tuple[str, JobId]:
        """The job, as the server knows it."""
        return self.keys.queue, self.job_id

    @property
    def is_done(self) -> bool:
        """Whether it need not wait any more."""
        return self.state is not None or self.error is not None

    @property
    def is_timed_out(self) -> bool:
        """Whether its time is up, and it was told nothing."""
        return not self.is_done and time.monotonic() >= self.deadline

    def sleep(self, seconds: float) -> None:
        """Wait until it is woken, or was since it last slept."""
        self._wakeup.acquire(timeout=seconds)

    def wake(self) -> None:
        """Let it look again. One thread at a time may do so."""
        if self._wakeup.locked():
            self._wakeup.release()


class SyncResultWaiter:
    """Those who wait in one process."""

    def __init__(self, connections: SyncConnectionManager) -> None:
        self.use_polling = False
        self._connections = connections
        self._listener = secrets.token_urlsafe(12)
        self._lock = threading.Lock()
        self._waiting: dict[tuple[str, JobId], list[WaitingThread]] = {}
        self._unchecked: dict[WaitingThread, None] = {}  # in the order in which they came
        self._leader: WaitingThread | None = None
        self._subscription: SyncPubSub | None = None
        self._subscribed: dict[str, bytes] = {}  # the channels that are listened to, by their queues
        self._to_subscribe: dict[str, bytes] = {}
        self._is_receiving = False
        self._reconnects = 0
        self._recheck_at = 0.0
        self._is_closed = False

    def _register(self, waiter: WaitingThread) -> None:
        """Let a thread wait. Raises what has failed for longer than its time."""
        queue = waiter.keys.queue
        with self._lock:
            self._waiting.setdefault(waiter.key, []).append(waiter)
            self._unchecked[waiter] = None
            if queue in self._subscribed:
                return
            self._to_subscribe[queue] = waiter.keys.done(self._listener)
            channel = next(iter(self._subscribed.values())) if self._is_receiving else None
        if channel is not None:
            try:
                self._connections.command("PUBLISH", channel, b"")
            except (
                ConnectionFailedError,
                OutcomeUnknownError,
                ServerError,
            ) as error:  # the leader looks up by itself too
                if is_transient(error) and waiter.is_timed_out:
                    raise

    def _unregister(self, waiter: WaitingThread) -> None:
        """Let it wait no more; if it led, or was to lead next, another does. To be repeated when it was broken off."""
        with self._lock:
            self._unchecked.pop(waiter, None)
            left = [each for each in self._waiting.get(waiter.key, ()) if each is not waiter]
            if left:
                self._waiting[waiter.key] = left
            else:
                self._waiting.pop(waiter.key, None)
            if self._leader is None or self._leader is waiter:
                self._hand_over(has_end=waiter.state is not None)

    def _step(self, waiter: WaitingThread, left_s: float) -> None:
        """Do what this thread can do next, for about `left_s` at most. Then look whether it is settled."""
        try:
            if self._try_lead(waiter):
                self._lead(waiter, left_s)
            elif waiter in self._unchecked and waiter.keys.queue in self._subscribed:
                self._check_jobs([waiter])
            else:
                waiter.sleep(left_s)
        except EchoMQError as error:
            if not is_transient(error) or waiter.is_timed_out:
                raise
            waiter.sleep(min(_RETRY_DELAY_S, left_s))

    def close(self) -> None:
        """Close the connection; a leader does so within a second. May be repeated."""
        with self._lock:
            self._is_closed = True
            if self._leader is None:
                self._close_subscription()

    # --- leading ----------------------------------------------------------------------------------------------------

    def _try_lead(self, waiter: WaitingThread) -> bool:
        with self._lock:
            if self._leader is None:
                self._leader = waiter
            return self._leader is waiter

    def _hand_over(self, *, has_end: bool) -> None:
        """Let the leader be another. With nobody left, listening ends if a message is still to come, or for good."""
        self._leader = None
        for some in self._waiting.values():
            for other in some:
                if not other.is_done:
                    other.wake()
                    return
        if self._is_closed or not has_end:
            self._close_subscription()

    def _lead(self, waiter: WaitingThread, left_s: float) -> None:
        """Listen, ask about what is due, and hear for a while. Tells all what concerns all."""
        try:
            subscription = self._subscribe()
        except EchoMQError as error:
            if is_transient(error):
                raise
            if isinstance(error, RequiresResp3Error | ServerError):
                self.use_polling = True
                _log.warning("results are asked for in short intervals, since the server tells of none: %s", error)
            self._resolve_all(None if self.use_polling else error)
            return
        now = time.monotonic()
        with self._lock:
            if now >= self._recheck_at:
                self._recheck_at = now + RECHECK_INTERVAL_S
                self._mark_all_unchecked()
            due = list(self._unchecked)
        self._check_jobs(due)
        with self._lock:
            self._is_receiving = not self._to_subscribe and not waiter.is_done
        if self._is_receiving:
            try:
                self._receive(subscription, min(left_s, _LEADER_POLL_S, self._recheck_at - now))
            except BaseException:
                self._recheck_at = 0.0  # it may have heard what nobody was told of yet
                raise
            finally:
                self._is_receiving = False

    def _subscribe(self) -> SyncPubSub:
        """Return what hears all queues that somebody waits for a job of. What may have been missed becomes due."""
        self._connections.connector()  # raises `ClosedError` as soon as the application was closed
        with self._lock:
            new = dict(self._to_subscribe)
        subscription = self._subscription
        if subscription is None:
            subscription = self._open_subscription(list({**self._subscribed, **new}.values()))
        elif new:
            subscription.add(*new.values())
        with self._lock:
            self._subscribed.update(new)
            for queue in new:
                self._to_subscribe.pop(queue, None)
            if subscription is not self._subscription or subscription.reconnects != self._reconnects:
                self._subscription, self._reconnects = subscription, subscription.reconnects
                self._mark_all_unchecked()
        return subscription

    def _open_subscription(self, channels: Sequence[bytes]) -> SyncPubSub:
        subscription = self._connections.subscription(*channels)
        try:
            return subscription.__enter__()
        except BaseException:
            subscription.close()
            raise

    def _receive(self, subscription: SyncPubSub, seconds: float) -> None:
        """Take messages: how jobs ended, or that they did, and have to be asked about."""
        message = subscription.get(timeout_ms=max(round(seconds * 1000), 1), return_on_reconnect=True)
        while message is not None:
            told = parse_notification(message.payload)
            queue = self._queue_for(message.channel)
            if told is not None and queue is not None:
                job = told if isinstance(told, JobId) else told.job_id
                self._notify((queue, job), None if isinstance(told, JobId) else told)
            message = subscription.get(timeout_ms=0)

    def _queue_for(self, channel: bytes) -> str | None:
        return next((queue for queue, each in self._subscribed.items() if each == channel), None)

    def _close_subscription(self) -> None:
        subscription, self._subscription = self._subscription, None
        self._to_subscribe.update(self._subscribed)
        self._subscribed = {}
        if subscription is not None:
            subscription.close()

    # --- asking and telling -----------------------------------------------------------------------------------------

    def _check_jobs(self, waiters: Iterable[WaitingThread]) -> None:
        """Ask about the jobs of these, and tell the answers. What was not answered stays due."""
        by_queue: defaultdict[str, dict[JobId, WaitingThread]] = defaultdict(dict)
        for waiter in waiters:
            by_queue[waiter.keys.queue][waiter.job_id] = waiter
        parts = [
            list(some.values())[at : at + MAX_BATCH_SIZE]
            for some in by_queue.values()
            for at in range(0, len(some), MAX_BATCH_SIZE)
        ]
        for at in range(0, len(parts), MAX_PIPELINED_CALLS):
            self._check_batches(parts[at : at + MAX_PIPELINED_CALLS])

    def _check_batches(self, parts: Sequence[Sequence[WaitingThread]]) -> None:
        calls = [watch_many(part[0].keys, self._listener, [each.job_id for each in part]) for part in parts]
        for part, answer in zip(parts, self._connections.run_all(calls), strict=True):
            if isinstance(answer, EchoMQError):
                if is_transient(answer):
                    raise answer
                for each in part:
                    self._notify(each.key, answer)
                continue
            for each, said in zip(part, answer, strict=False):
                if isinstance(said, Waiting):
                    self._mark_checked(each.key)
                else:
                    self._notify(
                        each.key, corrupt_job_error(each.keys, each.job_id) if isinstance(said, Corrupt) else said
                    )

    def _mark_checked(self, place: tuple[str, JobId]) -> None:
        with self._lock:
            for waiter in self._waiting.get(place, ()):
                self._unchecked.pop(waiter, None)

    def _notify(self, place: tuple[str, JobId], told: TerminalState | EchoMQError | None) -> None:
        """Tell those who wait for a job how it ended, or why nobody knows; None: it has to be asked about."""
        with self._lock:
            for waiter in self._waiting.get(place, ()):
                self._resolve(waiter, told)

    def _resolve(self, waiter: WaitingThread, told: TerminalState | EchoMQError | None) -> None:
        if told is None:
            self._unchecked[waiter] = None
        elif isinstance(told, EchoMQError):
            waiter.error = told
            self._unchecked.pop(waiter, None)
        else:
            waiter.state = told
            self._unchecked.pop(waiter, None)
        waiter.wake()

    def _resolve_all(self, error: EchoMQError | None) -> None:
        with self._lock:
            for some in self._waiting.values():
                for waiter in some:
                    self._resolve(waiter, error)

    def _mark_all_unchecked(self) -> None:
        for some in self._waiting.values():
            self._unchecked.update(dict.fromkeys(some))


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
