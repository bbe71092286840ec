"""The clients' helpers for calls that wait for a database commit, or that go through the transactional outbox.

Inside a database transaction, an enqueue must not take effect before the commit. The same holds for a *change*, such as
a signal or a cancellation. The client then hands the function that sends it to a `Deferral`, which is the database
integration's way to run a function after the commit.

An application may also have an *outbox*, a table in its own database whose *rows* are the jobs and changes that have
yet to be sent. Rows are stored in the same transaction, so neither a crash nor an outage of the server loses them. Rows
with the same *order key*, such as the changes of one job, must reach the server in order.

The methods of `Outbox` block, so they go through `for_call` or `for_database`, which use a thread under asyncio.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.producer.minter_aio import AsyncMinter
from echomq.engine.session.retry_aio import check_server
from echomq.engine.session.runner_aio import AsyncCallRunner
from echomq.engine.session.session import SessionManager
from echomq.engine.session.waits import AsyncWaits
from echomq.engine.tasks.handle import JobHandle
from echomq.engine.tasks.message import Message
from echomq.engine.tasks.options.on_commit import Deferral, OnCommit, check_on_commit, missing_integration_error
from echomq.errors import EchoMQError
from echomq.features.audit.entries import ACTOR
from echomq.features.transactions.deferred import (
    MAX_SENDS,
    DeferredSend,
    DeferredSends,
    Outbox,
    OutboxEntry,
    RowOutcome,
)
from echomq.features.transactions.rows import Action, Change, change_row, order_keys_of
from echomq.features.transactions.selection import TransactionalStack
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.outbox.calls import find_duplicated
from echomq.protocol.outbox.records import Relayed
from echomq.serialization.encryption import Keyring


async def mint_ids(minter: AsyncMinter, count: int, outbox: Outbox | None) -> list[JobId]:
    """Return new job ids. With an outbox, that works without the server."""
    if count == 1 and (job_id := minter.try_mint()):  # Faster than `mint_many`.
        return [job_id]
    if outbox is None or not count:
        return await minter.mint_many(count)
    return await AsyncWaits.for_call(partial(outbox.mint_many, count))


async def divert(messages: Sequence[Message[Any]], outbox: Outbox | None) -> Deferral | None:
    """Return a deferral that puts jobs from outside a transaction in the outbox, or None to send them directly.

    Jobs are diverted if the server is down, or if they would overtake rows that have the same order key.
    """
    if outbox is None:
        return None
    keys = {key for message in messages for key in order_keys_of(message, outbox.route)}
    # `on_commit=False` asks for an immediate send, so an outage alone does not divert such a job.
    in_outage = all(message.options.on_commit is not False for message in messages)
    if not (keys or in_outage):
        return None
    return await AsyncWaits.for_database(partial(outbox.divert, keys, in_outage=in_outage))


class AsyncChangeDeferrer:
    """Makes signals, cancellations and the like wait for their transaction, or in the outbox, as enqueues do.

    Args:
        middleware: The application's middleware.
        get_outbox: Returns the transactional outbox, if one is in use.
        apply: The synchronous clients' `apply_change`.
        namespace: The application's namespace.
        keyring: The application's encryption keys.
    """

    def __init__(
        self,
        middleware: TransactionalStack,
        get_outbox: Callable[[], Outbox | None],
        apply: Callable[[Change], None],
        namespace: str | None,
        keyring: Keyring,
    ) -> None:
        self._keyring = keyring
        self._middleware = middleware
        self._get_outbox = get_outbox
        self._apply = apply
        self._namespace = namespace

    async def defer(self, change: Change, on_commit: OnCommit, job: JobHandle[Any] | None = None) -> bool:
        """Defer a change that has been validated, and return True. If this returns False, the caller makes it now.

        An operator's change, such as from the CLI or the dashboard, is never deferred.

        `job` is the handle of the target. If that job waits for the same commit and turns out to be a duplicate, its
        handle gets the id of the existing job, and the change is applied to that job.
        """
        if check_on_commit(on_commit) is False or ACTOR.get() is not None:
            return False
        # Outside a transaction, use the outbox if the server is down or earlier changes of the target wait there.
        if (deferral := self._find_transaction(on_commit)) is None and (outbox := self._get_outbox()) is not None:
            # A cancellation ends its target whichever change comes first, so it need not wait for the database.
            is_strict = change.action not in (Action.CANCEL, Action.CANCEL_WORKFLOW)
            keys = [change.order_key(self._namespace)]
            deferral = await AsyncWaits.for_database(partial(outbox.divert, keys, is_strict=is_strict))
        if deferral is None:
            return False
        send = DeferredSend(
            lambda: self._apply(change if job is None else replace(change, target=str(job.job_id))),
            lambda: [OutboxEntry(change_row(change.encrypted(self._keyring), self._namespace))],
            order_keys=lambda: [change.order_key(self._namespace)],
        )
        await deferral.aapply(send)
        return True

    async def swap_cancel_reason(
        self, unsent: DeferredSends[Any], job_id: JobId, reason: str | None, on_commit: OnCommit
    ) -> tuple[bool, str | None]:
        """Cancel a job or workflow that still waits for its commit. A rollback of the caller's transaction undoes that.

        Returns whether its send has yet to begin, and its previous reason for cancellation, if any.
        """
        if unsent.find(job_id) is None:
            return False, None
        deferral = self._find_transaction(check_on_commit(on_commit))
        is_unsent, previous = unsent.swap_cancel_reason(job_id, reason)
        if is_unsent and deferral is not None:
            await deferral.aapply(unsent.undo_unless_committed(job_id, previous))
        return is_unsent, previous

    def _find_transaction(self, on_commit: OnCommit) -> Deferral | None:
        transactions = self._middleware.transactions
        if on_commit and not transactions.sources:
            raise missing_integration_error(on_commit)
        return transactions.find(on_commit)


async def find_or_send[T](
    job_id: JobId, find: Callable[[], Awaitable[T | None]], outbox: Outbox | None
) -> T | RowOutcome | None:
    """Look up a job or a workflow. If the server does not know it, send its row from the outbox and look again.

    Returns `RowOutcome.WAITING` if the server refuses the row for now, and None if the job or workflow does not exist.
    """
    found, sends = await find(), 0
    while found is None and outbox is not None and sends < MAX_SENDS:
        outcome = await AsyncWaits.for_database(partial(outbox.send_stored, job_id))
        found, sends = await find(), sends + 1
        if found is None and outcome is RowOutcome.WAITING:
            return RowOutcome.WAITING
    return found


async def follow_duplicate(runner: AsyncCallRunner, queues: Sequence[QueueKeys], job_id: JobId) -> JobId:
    """Return the id of the existing job if this job's row was dropped as its duplicate, or else the same id."""
    for outcome in await runner.run_all([find_duplicated(keys, job_id) for keys in queues]):
        # Other errors are ignored, because the server's ACL rules refuse this call to a user who may only read.
        if isinstance(outcome, EchoMQError) and outcome.is_transient:
            raise outcome
        if isinstance(outcome, Relayed) and outcome.duplicate_of:
            return outcome.duplicate_of
    return job_id


async def check_references(messages: Iterable[Message[Any]], outbox: Outbox | None) -> None:
    """Raise `InvalidTaskError` for a task that cannot be enqueued by name, unless the server does not respond."""
    if outbox is not None and (named := [each.definition for each in messages if each.definition.is_reference]):
        await AsyncWaits.for_call(partial(outbox.check_references, named))


async def check_servers(messages: Iterable[Message[Any]], sessions: SessionManager, outbox: Outbox | None) -> None:
    """Raise a `ValidationError` if producers refuse the server, while that can still roll the transaction back.

    Nothing is refused after the commit. The eviction policy is not checked if the server does not respond.
    """
    session, now = sessions.current, SYSTEM_CLOCK.monotonic()
    session.address.check_fallback()
    if session.address.url is None or now < session.address.safe_until or session.breaker.failure is not None:
        return
    for queue in dict.fromkeys(message.definition.queue for message in messages):
        if not session.address.needs_check(key := QueueKeys(queue, sessions.namespace).base, now):
            continue
        try:
            if outbox is None:
                await check_server(session, key)
            else:
                await AsyncWaits.for_call(partial(outbox.check_server, key))
        except EchoMQError as error:
            if not error.is_transient:
                raise
            return


async def check_routes(messages: Iterable[Message[Any]], outbox: Outbox | None) -> None:
    """Raise a `ValidationError` if the application's shard count for a queue differs from the server's.

    A row names its shard, so this has to happen before rows are stored. It is skipped if the server does not respond.
    """
    if outbox is not None:
        for queue in outbox.unchecked_queues(dict.fromkeys(message.definition.queue for message in messages)):
            await AsyncWaits.for_call(partial(outbox.check_routes, queue))
