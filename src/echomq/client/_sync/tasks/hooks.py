# Generated from client/_async/tasks/hooks.py by tools/generate_sync.py. Do not edit.
"""Run the `on_enqueue`, `around_send` and `on_discard` hooks for the jobs that are sent."""

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, TypeVar

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.client._sync.outbox import check_shard_counts, divert, mint_ids
from echomq.client._sync.queue.enqueue import MAX_COLLISION_RETRIES
from echomq.client._sync.queue.jobs import Jobs
from echomq.client._sync.tasks.producer import SyncProducer, shard_of
from echomq.client.deferred import DeferredSends, Outbox, OutboxEntry, Unsent
from echomq.client.records.outbox import message_row
from echomq.client.waits import SyncWaits
from echomq.errors import EchoMQError
from echomq.protocol.notices.records import Subscription
from echomq.protocol.sizes import check_sizes
from echomq.tasks import JobHandle, JobStatus, Message
from echomq.tasks.handle import DeferredHandle, HandleBackend
from echomq.tasks.jobs.states import JobState
from echomq.tasks.middleware import MiddlewareStack, id_of
from echomq.tasks.transactions import Deferral

R = TypeVar("R")
_Handles = list[JobHandle[R]]
_SendAll = Callable[[Sequence[Message[R]]], _Handles[R]]

_RESUBSCRIBE_S: Final = 60

_log: Final = logging.getLogger("echomq.middleware")


class SyncHookedProducer:
    """Wraps a producer for applications that have enqueue hooks, and gives each job its id before they run.

    Args:
        producer: Sends the jobs.
        middleware: The application's middleware.
        get_jobs: Returns the jobs client of a queue.
        backend: Serves the handles of deferred jobs.
        send_deferred: The synchronous producer's `send`.
        deferred: Tracks the deferred jobs.
        get_outbox: Returns the transactional outbox, if one is in use.
        subscribed_until: Returns the session's record of when `subscribe_to_discards` is due for each queue.
        max_payload_bytes: The size limit of each payload.
    """

    def __init__(
        self,
        producer: SyncProducer,
        middleware: MiddlewareStack,
        get_jobs: Callable[[str], Jobs],
        backend: HandleBackend,
        send_deferred: Callable[[Sequence[Message[Any]], Sequence[Message[Any] | None]], list[JobHandle[Any]]],
        *,
        deferred: DeferredSends[JobStatus],
        get_outbox: Callable[[], Outbox | None],
        subscribed_until: Callable[[], dict[str, float]],
        max_payload_bytes: int,
    ) -> None:
        self._producer = producer
        self._middleware = middleware
        self._get_jobs = get_jobs
        self._backend = backend
        self._send_deferred = send_deferred
        self._deferred = deferred
        self._get_outbox = get_outbox
        self._subscribed_until = subscribed_until
        self._max_payload_bytes = max_payload_bytes

    def enqueue(self, message: Message[R]) -> JobHandle[R]:
        """Enqueue or defer one job."""
        return (self._enqueue([message], None))[0]

    def enqueue_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Enqueue or defer several jobs."""
        return self._enqueue(messages, self._producer.enqueue_many)

    def send(
        self,
        messages: Sequence[Message[R]],
        originals: Sequence[Message[R] | None],
        send_all: _SendAll[R] | None = None,
        retries: int = MAX_COLLISION_RETRIES,
    ) -> list[JobHandle[R]]:
        """Send jobs that have been through `on_enqueue`.

        Args:
            messages: The jobs, with their ids.
            originals: For each job whose id was never sent before, its message as the caller passed it.
            send_all: Sends the final messages.
            retries: How often a job whose new id turns out to exist starts over with another.
        """
        with self._middleware.run_send_hooks(messages) as (final, job_ids):
            if send_all is None and len(final) == 1:
                handles = [self._producer.enqueue(final[0])]
            else:
                handles = (send_all or self._producer.enqueue_many)(final)
            job_ids += [handle.job_id for handle in handles]
        for index, (message, original, handle) in enumerate(zip(messages, originals, handles, strict=True)):
            if not handle.is_new and handle.job_id == id_of(message) and original is not None and retries:
                # The old id is not discarded: the job that has it will report its own outcome.
                job_id = self._get_jobs(message.definition.queue).mint_after_collision(handle.job_id)
                again, _ = self._middleware.run_enqueue_hooks([original.with_options(job_id=job_id)])
                [handles[index]] = self.send(again, [original], retries=retries - 1)
        if self._middleware.subscription.discards:
            due_at, now = self._subscribed_until(), SYSTEM_CLOCK.monotonic()
            queues = {queue for message in messages if due_at.get(queue := message.definition.queue, 0) <= now}
            due_at.update(dict.fromkeys(queues, now + _RESUBSCRIBE_S))
            subscribe_to_discards(map(self._get_jobs, queues))
        return handles

    def _enqueue(self, originals: Sequence[Message[R]], send_all: _SendAll[R] | None) -> list[JobHandle[R]]:
        if not originals:
            return []
        unnamed = [message if message.options.job_id is None else None for message in originals]
        with self._middleware.minting(originals):
            jobs = self._get_jobs(originals[0].definition.queue)
            ids = iter(mint_ids(jobs, len(unnamed) - unnamed.count(None), self._get_outbox()))
        messages, deferral = self._middleware.run_enqueue_hooks(
            [message if message.options.job_id else message.with_options(job_id=next(ids)) for message in originals]
        )
        deferral = deferral or divert(messages, self._get_outbox())
        if deferral is None:
            return self.send(messages, unnamed, send_all)
        return self._defer(messages, unnamed, deferral)

    def _defer(
        self, messages: Sequence[Message[R]], originals: Sequence[Message[R] | None], deferral: Deferral
    ) -> list[JobHandle[R]]:
        """Do everything that can fail before the send, then give the hook a function that sends the jobs."""
        with self._middleware.reporting_unsent(messages):
            payloads = [message.payload() for message in messages]
            check_sizes("payload", payloads, self._max_payload_bytes)
            handles = [self._deferred_handle(message) for message in messages]
        entries = {
            id_of(message): _describe_unsent(message, payload)
            for message, payload in zip(messages, payloads, strict=True)
        }
        is_first_try, is_sent = True, False

        def find_kept() -> list[int]:
            return [index for index, message in enumerate(messages) if entries[id_of(message)].cancel_reason is None]

        def send() -> None:
            nonlocal is_first_try, is_sent
            if is_sent or not (kept := find_kept()):
                return
            # After a failed try, an existing id is probably our own job.
            unsent, is_first_try = [originals[index] if is_first_try else None for index in kept], False
            for index, sent in zip(kept, self._send_deferred([messages[index] for index in kept], unsent), strict=True):
                if sent.job_id != handles[index].job_id:
                    handles[index].resolve(sent)
            is_sent = True

        outbox, now_ms = self._get_outbox(), 0
        with self._middleware.reporting_unsent(messages):
            check_shard_counts(messages, outbox)
        if outbox is not None and any(message.options.expires_in_ms for message in messages):
            now_ms = SyncWaits.for_call(outbox.server_time_ms)

        def to_outbox() -> list[OutboxEntry]:
            assert outbox is not None
            if not (kept := find_kept()):
                return []
            with self._middleware.run_send_hooks([messages[index] for index in kept]) as (final, job_ids):
                layouts = [outbox.layout(message.definition.queue) for message in final]
                rows = [
                    message_row(message, layout, now_ms, has_chosen_id=originals[index] is None)
                    for index, message, layout in zip(kept, final, layouts, strict=True)
                ]
                job_ids.extend(map(id_of, final))
            return [OutboxEntry(row, handles[index].resolve_duplicate) for index, row in zip(kept, rows, strict=True)]

        deferral.apply(self._deferred.add(entries, send, to_outbox))
        return [*handles]

    def _deferred_handle(self, message: Message[R]) -> DeferredHandle[R]:
        jobs, job = self._get_jobs(message.definition.queue), message.to_job(id_of(message), b"")
        if self._get_outbox() is None:
            self._producer.references.check([message.definition])
            jobs.keys_for(job.job_id, job.lane, job.unique)  # Checks the shard count.
        shard = shard_of(jobs, job, job.job_id)
        return DeferredHandle.expecting(
            JobHandle[R](job.job_id, message.definition, backend=self._backend, shard=shard)
        )


def _describe_unsent(message: Message[Any], payload: bytes) -> Unsent[JobStatus]:
    definition, options = message.definition, message.options
    status = JobStatus(
        job_id=id_of(message),
        state=JobState.PENDING,
        queue=definition.queue,
        task=definition.name,
        lane=options.lane,
        priority=options.priority,
        awaits_commit=True,
    )
    return Unsent(definition.name, status, payload)


def subscribe_to_discards(queues: Iterable[Jobs]) -> None:
    """Have queues keep notices of discarded jobs even before a worker has started. Errors are only logged."""
    for jobs in queues:
        try:
            jobs.subscribe_to_notices(Subscription(discards=True))
        except EchoMQError as error:
            _log.debug("Queue %s: failed to subscribe to discarded jobs: %s", jobs.queue, error)
