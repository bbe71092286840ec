"""Waiting for the ends of jobs in the threads of one process: they share one connection, and none is started.

One of those who wait leads: it listens for all, and tells each what it hears. When its own job ends, or its time is up,
another takes over. Whoever comes while somebody leads asks about its own job, once the leader listens to the channel of
its queue: a leader that does not yet is woken by a message of ours to itself.

After a lost link, which may have lost messages, and every half minute the leader asks about all again: see `hub`, which
does the same for an event loop.

Whoever waits may be broken off anywhere by what a signal handler raises. So each step leaves what the next leader can
go on from: a channel counts as heard only once it is, and whoever leaves sees to it that somebody leads.
"""

import logging
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from echomq.batches import BATCH_MAX
from echomq.drivers.blocking_subscription import BlockingSubscription
from echomq.errors import ConnectionFailed, EchoMQError, RequiresResp3, ServerError, Unknown
from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.links import BlockingLink
from echomq.records import Broken, Waiting
from echomq.results.ends import ASK_AGAIN_S, CALLS_AT_ONCE, End, broken, end_told, will_pass
from echomq.transitions.watch_many import watch_many

__all__ = ["Threads", "Waiter"]

# A leader looks up so often: whether the application was closed, or somebody came whose message it missed.
_LOOK_UP_S: Final = 1.0
_PAUSE_S: Final = 0.1

_log: Final = logging.getLogger("echomq.results")


class Waiter:
    """A thread that waits for the end of a job, until `deadline` on the monotonic clock."""

    __slots__ = ("_sleeps", "deadline", "end", "error", "job", "keys")

    def __init__(self, keys: QueueKeys, job: JobId, deadline: float) -> None:
        self.keys = keys
        self.job = job
        self.deadline = deadline
        self.end: End | None = None
        self.error: EchoMQError | None = None
        # Not an `Event`, whose own lock may stay taken when a signal handler raises.
        self._sleeps = threading.Lock()
        self._sleeps.acquire()

    @property
    def place(self) -> tuple[str, JobId]:
        """The job, as the server knows it."""
        return self.keys.queue, self.job

    @property
    def is_settled(self) -> bool:
        """Whether it need not wait any more."""
        return self.end is not None or self.error is not None

    @property
    def is_late(self) -> bool:
        """Whether its time is up, and it was told nothing."""
        return not self.is_settled and time.monotonic() >= self.deadline

    def sleep(self, seconds: float) -> None:
        """Wait until it is woken, or was since it last slept."""
        self._sleeps.acquire(timeout=seconds)

    def wake(self) -> None:
        """Let it look again. One thread at a time may do so."""
        if self._sleeps.locked():
            self._sleeps.release()


class Threads:
    """Those who wait in one process."""

    def __init__(self, link: BlockingLink) -> None:
        self.is_deaf = False
        self._link = link
        self._listener = secrets.token_urlsafe(12)
        self._lock = threading.Lock()
        self._waiting: dict[tuple[str, JobId], list[Waiter]] = {}
        self._due: dict[Waiter, None] = {}  # in the order in which they came
        self._leader: Waiter | None = None
        self._subscription: BlockingSubscription | None = None
        self._heard: dict[str, bytes] = {}  # the channels that are listened to, by their queues
        self._unheard: dict[str, bytes] = {}
        self._is_hearing = False
        self._gaps = 0
        self._ask_again_at = 0.0
        self._is_closed = False

    def come(self, waiter: Waiter) -> None:
        """Let a thread wait. Raises what has failed for longer than its time."""
        queue = waiter.keys.queue
        with self._lock:
            self._waiting.setdefault(waiter.place, []).append(waiter)
            self._due[waiter] = None
            if queue in self._heard:
                return
            self._unheard[queue] = waiter.keys.done(self._listener)
            channel = next(iter(self._heard.values())) if self._is_hearing else None
        if channel is not None:
            try:
                self._link.command("PUBLISH", channel, b"")
            except (ConnectionFailed, Unknown, ServerError) as error:  # the leader looks up by itself too
                if will_pass(error) and waiter.is_late:
                    raise

    def go(self, waiter: Waiter) -> None:
        """Let it wait no more; if it led, or was to lead next, another does. To be repeated when it was broken off."""
        with self._lock:
            self._due.pop(waiter, None)
            left = [each for each in self._waiting.get(waiter.place, ()) if each is not waiter]
            if left:
                self._waiting[waiter.place] = left
            else:
                self._waiting.pop(waiter.place, None)
            if self._leader is None or self._leader is waiter:
                self._hand_over(has_end=waiter.end is not None)

    def step(self, waiter: Waiter, left_s: float) -> None:
        """Do what this thread can do next, for about `left_s` at most. Then look whether it is settled."""
        try:
            if self._leads(waiter):
                self._lead(waiter, left_s)
            elif waiter in self._due and waiter.keys.queue in self._heard:
                self._ask([waiter])
            else:
                waiter.sleep(left_s)
        except EchoMQError as error:
            if not will_pass(error) or waiter.is_late:
                raise
            waiter.sleep(min(_PAUSE_S, left_s))

    def close(self) -> None:
        """Close the connection; a leader does so within a second. May be repeated."""
        with self._lock:
            self._is_closed = True
            if self._leader is None:
                self._silence()

    # --- leading ----------------------------------------------------------------------------------------------------

    def _leads(self, waiter: Waiter) -> bool:
        with self._lock:
            if self._leader is None:
                self._leader = waiter
            return self._leader is waiter

    def _hand_over(self, *, has_end: bool) -> None:
        """Let the leader be another. With nobody left, listening ends if a message is still to come, or for good."""
        self._leader = None
        for some in self._waiting.values():
            for other in some:
                if not other.is_settled:
                    other.wake()
                    return
        if self._is_closed or not has_end:
            self._silence()

    def _lead(self, waiter: Waiter, left_s: float) -> None:
        """Listen, ask about what is due, and hear for a while. Tells all what concerns all."""
        try:
            subscription = self._listen()
        except EchoMQError as error:
            if will_pass(error):
                raise
            if isinstance(error, RequiresResp3 | ServerError):
                self.is_deaf = True
                _log.warning("results are asked for in short intervals, since the server tells of none: %s", error)
            self._settle_all(None if self.is_deaf else error)
            return
        now = time.monotonic()
        with self._lock:
            if now >= self._ask_again_at:
                self._ask_again_at = now + ASK_AGAIN_S
                self._make_all_due()
            due = list(self._due)
        self._ask(due)
        with self._lock:
            self._is_hearing = not self._unheard and not waiter.is_settled
        if self._is_hearing:
            try:
                self._hear(subscription, min(left_s, _LOOK_UP_S, self._ask_again_at - now))
            except BaseException:
                self._ask_again_at = 0.0  # it may have heard what nobody was told of yet
                raise
            finally:
                self._is_hearing = False

    def _listen(self) -> BlockingSubscription:
        """Return what hears all queues that somebody waits for a job of. What may have been missed becomes due."""
        self._link.client()  # raises `Closed` as soon as the application was closed
        with self._lock:
            new = dict(self._unheard)
        subscription = self._subscription
        if subscription is None:
            subscription = self._opened(list({**self._heard, **new}.values()))
        elif new:
            subscription.add(*new.values())
        with self._lock:
            self._heard.update(new)
            for queue in new:
                self._unheard.pop(queue, None)
            if subscription is not self._subscription or subscription.gaps != self._gaps:
                self._subscription, self._gaps = subscription, subscription.gaps
                self._make_all_due()
        return subscription

    def _opened(self, channels: Sequence[bytes]) -> BlockingSubscription:
        subscription = self._link.subscription(*channels)
        try:
            return subscription.__enter__()
        except BaseException:
            subscription.close()
            raise

    def _hear(self, subscription: BlockingSubscription, seconds: float) -> None:
        """Take messages: how jobs ended, or that they did, and have to be asked about."""
        message = subscription.get(timeout_ms=max(round(seconds * 1000), 1), or_gap=True)
        while message is not None:
            told = end_told(message.payload)
            queue = self._queue_of(message.channel)
            if told is not None and queue is not None:
                job = told if isinstance(told, JobId) else told.job
                self._tell((queue, job), None if isinstance(told, JobId) else told)
            message = subscription.get(timeout_ms=0)

    def _queue_of(self, channel: bytes) -> str | None:
        return next((queue for queue, each in self._heard.items() if each == channel), None)

    def _silence(self) -> None:
        subscription, self._subscription = self._subscription, None
        self._unheard.update(self._heard)
        self._heard = {}
        if subscription is not None:
            subscription.close()

    # --- asking and telling -----------------------------------------------------------------------------------------

    def _ask(self, waiters: Iterable[Waiter]) -> None:
        """Ask about the jobs of these, and tell the answers. What was not answered stays due."""
        by_queue: defaultdict[str, dict[JobId, Waiter]] = defaultdict(dict)
        for waiter in waiters:
            by_queue[waiter.keys.queue][waiter.job] = waiter
        parts = [
            list(some.values())[at : at + BATCH_MAX]
            for some in by_queue.values()
            for at in range(0, len(some), BATCH_MAX)
        ]
        for at in range(0, len(parts), CALLS_AT_ONCE):
            self._ask_in_one_trip(parts[at : at + CALLS_AT_ONCE])

    def _ask_in_one_trip(self, parts: Sequence[Sequence[Waiter]]) -> None:
        calls = [watch_many(part[0].keys, self._listener, [each.job for each in part]) for part in parts]
        for part, answer in zip(parts, self._link.run_all(calls), strict=True):
            if isinstance(answer, EchoMQError):
                if will_pass(answer):
                    raise answer
                for each in part:
                    self._tell(each.place, answer)
                continue
            for each, said in zip(part, answer, strict=False):
                if isinstance(said, Waiting):
                    self._answered(each.place)
                else:
                    self._tell(each.place, broken(each.keys, each.job) if isinstance(said, Broken) else said)

    def _answered(self, place: tuple[str, JobId]) -> None:
        with self._lock:
            for waiter in self._waiting.get(place, ()):
                self._due.pop(waiter, None)

    def _tell(self, place: tuple[str, JobId], told: End | EchoMQError | None) -> None:
        """Tell those who wait for a job how it ended, or why nobody knows; None: it has to be asked about."""
        with self._lock:
            for waiter in self._waiting.get(place, ()):
                self._settle(waiter, told)

    def _settle(self, waiter: Waiter, told: End | EchoMQError | None) -> None:
        if told is None:
            self._due[waiter] = None
        elif isinstance(told, EchoMQError):
            waiter.error = told
            self._due.pop(waiter, None)
        else:
            waiter.end = told
            self._due.pop(waiter, None)
        waiter.wake()

    def _settle_all(self, error: EchoMQError | None) -> None:
        with self._lock:
            for some in self._waiting.values():
                for waiter in some:
                    self._settle(waiter, error)

    def _make_all_due(self) -> None:
        for some in self._waiting.values():
            self._due.update(dict.fromkeys(some))
