"""Hold jobs back until their database transaction commits, or store them in the outbox.

A job that is sent before the commit could run before its data is visible, or despite a rollback. The producer therefore
calls `defer` before it sends jobs. Inside a transaction, the caller gets its job handles at once, and the database
integration gets two functions through its `Deferral`:

- `send` enqueues the jobs. The integration calls it after the commit.
- `to_outbox` is used instead if the application has an *outbox*, a table in its own database from which workers send
  jobs. It returns the rows to insert just before the commit.

Both functions leave out the jobs that were cancelled while they waited.
"""

from collections.abc import Callable, Sequence
from typing import Any

from echomq.engine.producer.aio import AsyncRouter
from echomq.engine.producer.minter_aio import AsyncMinter
from echomq.engine.session.session import SessionManager
from echomq.engine.session.waits import AsyncWaits
from echomq.engine.tasks.handle import DeferredHandle, HandleBackend, JobHandle
from echomq.engine.tasks.message import Message, build_job
from echomq.engine.tasks.middleware import MiddlewareStack, id_of
from echomq.engine.tasks.options.on_commit import Deferral
from echomq.engine.tasks.states import JobState
from echomq.engine.tasks.status import JobStatus
from echomq.features.limits.references_aio import AsyncReferenceChecker
from echomq.features.transactions.aio import check_references, check_routes, check_servers, divert, mint_ids
from echomq.features.transactions.deferred import DeferredSends, Outbox, OutboxEntry, Unsent
from echomq.features.transactions.rows import message_row, order_keys_of
from echomq.protocol.ids import JobId
from echomq.protocol.sizes import check_sizes


class AsyncJobDeferrer:
    """Implements the producer's `AsyncDeferrer`.

    Args:
        sessions: Holds the current session.
        middleware: The application's middleware.
        minter: Creates job ids.
        backend: Serves the handles of deferred jobs.
        send_deferred: The synchronous producer's `send`.
        router: Finds the keys of queues.
        references: Checks the jobs that are enqueued by task name, without the task's definition.
        deferred: Tracks the deferred jobs.
        get_outbox: Returns the transactional outbox, if one is in use.
        max_payload_bytes: The size limit of each payload.
    """

    def __init__(
        self,
        sessions: SessionManager,
        middleware: MiddlewareStack,
        minter: AsyncMinter,
        backend: HandleBackend,
        send_deferred: Callable[[Sequence[Message[Any]], Sequence[Message[Any] | None]], list[JobHandle[Any]]],
        *,
        router: AsyncRouter,
        references: AsyncReferenceChecker,
        deferred: DeferredSends[JobStatus],
        get_outbox: Callable[[], Outbox | None],
        max_payload_bytes: int,
    ) -> None:
        self._sessions = sessions
        self._references = references
        self._middleware = middleware
        self._minter = minter
        self._router = router
        self._backend = backend
        self._send_deferred = send_deferred
        self._deferred = deferred
        self._get_outbox = get_outbox
        self._max_payload_bytes = max_payload_bytes

    async def mint_ids(self, count: int) -> list[JobId]:
        """Return new job ids. With an outbox, that works without the server."""
        return await mint_ids(self._minter, count, self._get_outbox())

    async def defer[R](
        self, messages: Sequence[Message[R]], originals: Sequence[Message[R] | None], deferral: Deferral | None
    ) -> list[JobHandle[R]] | None:
        """Return the handles of jobs that will be sent later, or None if the caller has to send them now."""
        deferral = deferral or await divert(messages, self._get_outbox())
        return None if deferral is None else await self._hand_over(messages, originals, deferral)

    async def _hand_over[R](
        self, messages: Sequence[Message[R]], originals: Sequence[Message[R] | None], deferral: Deferral
    ) -> list[JobHandle[R]]:
        """Validate the jobs now, while an error can still roll the transaction back, and pass them to the deferral.

        `originals` has each message as it was before the middleware ran, or None if the caller chose the job's id. If a
        generated id turns out to be taken, the producer uses the original to enqueue the job with a new id.
        """
        with self._middleware.reporting_unsent(messages):
            payloads = [message.payload() for message in messages]
            check_sizes("payload", payloads, self._max_payload_bytes)
            await check_servers(messages, self._sessions, self._get_outbox())
            entries = {
                id_of(message): _describe_unsent(message, payload)
                for message, payload in zip(messages, payloads, strict=True)
            }
            handles = [await self._deferred_handle(message, entries[id_of(message)]) for message in messages]
        is_first_try, is_sent = True, False

        def find_kept() -> list[int]:
            return [index for index, message in enumerate(messages) if entries[id_of(message)].cancel_reason is None]

        def send() -> None:
            nonlocal is_first_try, is_sent
            if is_sent or not (kept := find_kept()):
                return
            # On a second try, a taken id probably belongs to our own job from the first try. Pass no originals then, so
            # that the producer does not enqueue the job again with a new id.
            unsent, is_first_try = [originals[index] if is_first_try else None for index in kept], False
            for index, sent in zip(kept, self._send_deferred([messages[index] for index in kept], unsent), strict=True):
                # The id has changed, or the job is a duplicate. Point the caller's handle at the actual job.
                if sent.job_id != id_of(messages[index]):
                    handles[index].resolve(sent)
            is_sent = True

        outbox, now_ms = self._get_outbox(), 0
        with self._middleware.reporting_unsent(messages):
            await check_routes(messages, outbox)
            await check_references(messages, outbox)
        # A row may be sent much later, so its expiry is stored as an absolute time on the server's clock.
        if outbox is not None and any(message.options.expires_in_ms for message in messages):
            now_ms = await AsyncWaits.for_call(outbox.server_time_ms)

        def to_outbox() -> list[OutboxEntry]:
            assert outbox is not None
            if not (kept := find_kept()):
                return []
            with self._middleware.run_send_hooks([messages[index] for index in kept]) as (final, job_ids):
                rows = [
                    message_row(message, outbox.route, now_ms, has_chosen_id=originals[index] is None)
                    for index, message in zip(kept, final, strict=True)
                ]
                job_ids.extend(map(id_of, final))
            return [
                OutboxEntry(row, handles[index].resolve_duplicate, messages[index].options.wait_for_capacity_ms)
                for index, row in zip(kept, rows, strict=True)
            ]

        def order_keys() -> set[str]:
            assert outbox is not None
            return {key for message in messages for key in order_keys_of(message, outbox.route)}

        await deferral.aapply(self._deferred.add(entries, send, to_outbox, order_keys))
        return [*handles]

    async def _deferred_handle[R](self, message: Message[R], entry: Unsent[JobStatus]) -> DeferredHandle[R]:
        queue, job = message.definition.queue, build_job(message, id_of(message), b"")
        # These checks need the server. With an outbox, an enqueue must also work while the server is down.
        if self._get_outbox() is None:
            await self._references.check([message.definition])
            await self._router.find_destination(queue, job)  # Raises now what the send would.
        keys = self._router.expected_keys(queue, job)
        return DeferredHandle.expecting(
            JobHandle[R](job.job_id, message.definition, backend=self._backend, routed_to=keys),
            # A unique job may turn out to be a duplicate, so its id is not final while this function returns True.
            None if job.unique is None else lambda: self._deferred.find(job.job_id) is entry,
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
