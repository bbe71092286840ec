"""The jobs and workflows that wait for a commit, so that their handles can answer before the server knows them.

A job that is enqueued inside a database transaction is *deferred*: the caller gets a handle at once, but the job is
only sent after the commit. Until then, the job has an entry in `DeferredSends`, through which the handle can report its
status, cancel it or wait for the send.

The database integration or middleware hook that defers the enqueue gets a `DeferredSend` to call after the commit.
Nothing reports a rollback. But a rollback discards the `DeferredSend`, whose finalizer then removes the entries. From
then on, the handles ask the server, which correctly says that the jobs do not exist.

`Outbox` is the interface to the optional *transactional outbox*, a table in the application's database that stores
deferred jobs as *rows* until they have been sent.
"""

import asyncio
import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar, copy_context
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple, Protocol

from msgspec import Struct, field

from echomq._stopping.interrupts import limit_wait
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.event_loop import running_task
from echomq.engine.session.connections import IS_ACCEPTED
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.options.on_commit import Deferral
from echomq.errors import ResultTimeoutError, UsageError
from echomq.features.transactions.rows import OutboxRow, RowData
from echomq.protocol import NewJob
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys

CALLER_LOOP: Final = ContextVar[asyncio.AbstractEventLoop | None]("echomq_caller_loop", default=None)
"""The event loop of the original enqueue. It is set during a deferred send, which may run in another thread."""

_POLL_INTERVAL_S: Final = 0.01


class Unsent[T](Struct, eq=False):
    """A job or workflow whose send has been deferred.

    Attributes:
        name: The name of its task or workflow.
        status: What its handle reports.
        payload: The payload of a job.
        cancel_reason: Set if it has been cancelled. It does not change once the send has begun.
        owner: The thread that enqueued it.
        sender: The thread that is sending it.
    """

    name: str
    status: T
    payload: bytes | None = None
    cancel_reason: str | None = None
    owner: int = field(default_factory=threading.get_ident)
    sender: int | None = None


MAX_SENDS: Final = 3
"""How often a caller sends the row of a missing job before it gives up. A failover can undo a send, but not the row."""

OUTBOX_POLL_INTERVAL_MS: Final = 200
"""How long a caller that waits for a result pauses before it sends a row that the server has refused again."""


class RowOutcome(Enum):
    """Why the server does not have the job of a row in the outbox."""

    WAITING = auto()
    """The server has refused it for now."""
    CANCELLED = auto()
    """This call has kept it from being sent."""


class Outbox(Protocol):
    """What an enqueue uses in place of the server if the application has a transactional outbox."""

    def mint_many(self, count: int) -> list[JobId]:
        """Return new job ids. Blocks for a moment at most."""
        ...

    def server_time_ms(self) -> int:
        """Return an estimate of the server's time. Blocks for a moment at most."""
        ...

    def route(self, queue: str, job: NewJob) -> QueueKeys:
        """Return the keys for a job's row, from the application's settings alone."""
        ...

    def unchecked_queues(self, queues: Iterable[str]) -> list[str]:
        """Return the queues for which `check_routes` has yet to be called."""
        ...

    def check_routes(self, queue: str) -> None:
        """Raise a `ValidationError` if the server has another shard count. Blocks for a moment at most."""
        ...

    def check_server(self, key: bytes) -> None:
        """Raise a `ValidationError` if the server of a key can evict jobs. Blocks for a moment at most."""
        ...

    def check_references(self, definitions: Sequence[TaskDefinition]) -> None:
        """Raise `InvalidTaskError` for a task that cannot be enqueued by name. Blocks for a moment at most."""
        ...

    def divert(self, order_keys: Collection[str], *, in_outage: bool = True, is_strict: bool = True) -> Deferral | None:
        """Return a deferral that stores jobs from outside a transaction, or None to send them directly. Blocks."""
        ...

    def find_stored(self, job_id: JobId) -> tuple[OutboxRow, RowData] | None:
        """Return the committed row of a job or workflow that has yet to be sent, and the row's data. Blocks."""
        ...

    def send_stored(self, job_id: JobId, *, cancel: Collection[str] = ()) -> JobId | RowOutcome:
        """Send the committed row of a job or workflow, if it has one. Blocks."""
        ...


class OutboxEntry(NamedTuple):
    """The row of a job or workflow.

    Attributes:
        on_duplicate: Is called with the id of the job that the row turns out to duplicate.
        wait_for_capacity_ms: How long the caller waits after the commit if the queue is full.
    """

    row: OutboxRow
    on_duplicate: Callable[[JobId], None] | None = None
    wait_for_capacity_ms: int = 0


class DeferredSend:
    """The function to call after the commit. It sends the jobs of one enqueue, with that call's context variables.

    `on_begin` runs before the jobs are sent or stored. `forget` runs once: after the send, or when this object is
    garbage collected. `order_keys` returns the order keys that the rows would have.
    """

    def __init__(
        self,
        send: Callable[[], None],
        to_outbox: Callable[[], Sequence[OutboxEntry]],
        *,
        on_begin: Callable[[], None] = lambda: None,
        forget: Callable[[], None] = lambda: None,
        order_keys: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._context = copy_context()  # By the time of the send, the caller may have left its span or request.
        self._context.run(IS_ACCEPTED.set, True)  # noqa: FBT003
        if (task := running_task()) is not None:
            self._context.run(CALLER_LOOP.set, task.get_loop())
        self._send = send
        self._to_outbox = to_outbox
        self._on_begin = on_begin
        self._order_keys = order_keys
        self._forget = weakref.finalize(self, forget)

    def __call__(self) -> None:
        """Send the jobs."""
        self._on_begin()
        try:
            self._context.copy().run(self._send)
        finally:
            self._forget()

    def to_outbox(self) -> Sequence[OutboxEntry]:
        """Return the rows to store instead of sending the jobs, which can then no longer be cancelled locally."""
        self._on_begin()
        return self._context.copy().run(self._to_outbox)

    def replace(self, send: Callable[[], None]) -> None:
        """Run `send` after the commit instead of the original function, because the jobs are now in the outbox."""
        self._send = send

    def bypass(self, outbox: Outbox) -> None:
        """Treat the call as one that is made just after the commit, because its transaction cannot store rows."""
        send, to_outbox, order_keys = self._send, self._to_outbox, self._order_keys

        def send_or_divert() -> None:
            # The data has been committed, so an error would lose the jobs.
            if (deferral := outbox.divert(order_keys(), is_strict=False)) is None:
                send()
            else:
                deferral.apply(DeferredSend(send, to_outbox))

        self._send = send_or_divert


class DeferredSends[T]:
    """The unsent jobs, or workflows, of an application by id. Thread-safe."""

    def __init__(self) -> None:
        self._unsent: dict[JobId, Unsent[T]] = {}
        self._lock = threading.Lock()

    def add(
        self,
        entries: Mapping[JobId, Unsent[T]],
        send: Callable[[], None],
        to_outbox: Callable[[], Sequence[OutboxEntry]],
        order_keys: Callable[[], Collection[str]] = tuple,
    ) -> DeferredSend:
        """Track unsent jobs, and return the function that sends them. They stay until it is called or discarded."""

        def begin() -> None:
            with self._lock:
                for entry in entries.values():
                    entry.sender = threading.get_ident()

        self._unsent.update(entries)
        return DeferredSend(
            send, to_outbox, on_begin=begin, forget=partial(self._forget, entries), order_keys=order_keys
        )

    def find(self, job_id: JobId) -> Unsent[T] | None:
        """Return the entry of an unsent job, or None if the caller should ask the server.

        The thread that is sending the job also gets None, so that it never waits for its own send.
        """
        entry = self._unsent.get(job_id)
        return None if entry is None or entry.sender == threading.get_ident() else entry

    def swap_cancel_reason(self, job_id: JobId, reason: str | None) -> tuple[bool, str | None]:
        """Cancel an unsent job, or undo that by passing None. Nothing changes once the job's send has begun.

        Returns whether the send has yet to begin, and the previous reason.
        """
        with self._lock:
            if (entry := self.find(job_id)) is None or entry.sender is not None:
                return False, None
            previous, entry.cancel_reason = entry.cancel_reason, reason
            return True, previous

    def undo_unless_committed(self, job_id: JobId, previous: str | None) -> DeferredSend:
        """Return a function to register with the transaction in which an unsent job was cancelled.

        A commit calls the function, which keeps the cancellation. A rollback discards it, and its finalizer then
        restores the `previous` reason.
        """
        to_restore = [entry] if (entry := self.find(job_id)) else []

        def restore() -> None:
            for each in to_restore:
                if each.sender is None:
                    each.cancel_reason = previous

        return DeferredSend(lambda: None, list, on_begin=to_restore.clear, forget=restore)

    def wait(self, job_id: JobId, timeout_ms: int | None = None) -> int | None:
        """Wait until an id has been sent, dropped or cancelled, and return what is left of the timeout.

        Raises:
            UsageError: This thread enqueued it, and so would be waiting for its own commit.
            ResultTimeoutError: The timeout has passed.
        """
        for timeout_ms in self._poll(job_id, timeout_ms):  # noqa: B007, B020 - the last value is returned
            SYSTEM_CLOCK.sleep(limit_wait(_POLL_INTERVAL_S))
        return timeout_ms

    async def await_(self, job_id: JobId, timeout_ms: int | None = None) -> int | None:
        """Asynchronous version of `wait`."""
        for timeout_ms in self._poll(job_id, timeout_ms):  # noqa: B007, B020 - the last value is returned
            await asyncio.sleep(_POLL_INTERVAL_S)
        return timeout_ms

    def _poll(self, job_id: JobId, timeout_ms: int | None) -> Iterator[int | None]:
        """Yield the remaining timeout for as long as the caller has to wait."""
        start = SYSTEM_CLOCK.monotonic()
        while (entry := self.find(job_id)) and (entry.cancel_reason is None or entry.sender is not None):
            if entry.sender is None and entry.owner == threading.get_ident():
                raise UsageError(
                    f"Cannot wait for {job_id} ({entry.name}), which is only sent when the current transaction commits."
                    " Wait after the commit, or enqueue it with `on_commit=False`."
                )
            elapsed_ms = int((SYSTEM_CLOCK.monotonic() - start) * 1000)
            if timeout_ms is not None and elapsed_ms >= timeout_ms:
                raise ResultTimeoutError(str(job_id), entry.name, timeout_ms, "its transaction has not committed")
            yield None if timeout_ms is None else timeout_ms - elapsed_ms

    def _forget(self, entries: Mapping[JobId, Unsent[T]]) -> None:
        """Takes no lock, because the garbage collector can call this at any point."""
        for job_id, entry in entries.items():
            if self._unsent.get(job_id) is entry:
                self._unsent.pop(job_id, None)
