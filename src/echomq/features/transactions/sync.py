# Generated from aio.py by tools/generate_sync.py. Do not edit.
"""The clients' helpers for calls that wait for a database commit, or that go through the transactional outbox.

The outbox is a table in the application's database, whose *rows* are jobs and changes that have yet to be sent. A
`Deferral` takes the function that sends them, and arranges when it runs. `Outbox` blocks, so asyncio uses a thread.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace

from echomq.engine.producer.minter_sync import SyncMinter
from echomq.engine.session.runner_sync import SyncCallRunner
from echomq.engine.session.waits import SyncWaits
from echomq.engine.tasks.handle import JobHandle
from echomq.engine.tasks.message import Message
from echomq.engine.tasks.options.on_commit import Deferral, OnCommit, check_on_commit, missing_integration_error
from echomq.errors import EchoMQError
from echomq.features.audit.entries import ACTOR
from echomq.features.transactions.deferred import MAX_SENDS, DeferredSend, DeferredSends, Outbox, OutboxEntry
from echomq.features.transactions.rows import Change, change_row, order_keys_of
from echomq.features.transactions.selection import TransactionalStack
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.outbox.calls import find_duplicated
from echomq.protocol.outbox.records import Relayed
from echomq.serialization.encryption import Keyring

T = TypeVar("T")


def mint_ids(minter: SyncMinter, count: int, outbox: Outbox | None) -> list[JobId]:
    """Return new job ids. With an outbox, that works without the server."""
    if count == 1 and (job_id := minter.try_mint()):  # Faster than `mint_many`.
        return [job_id]
    if outbox is None or not count:
        return minter.mint_many(count)
    return SyncWaits.for_call(partial(outbox.mint_many, count))


def divert(messages: Sequence[Message[Any]], outbox: Outbox | None) -> Deferral | None:
    """Send jobs outside a transaction through the outbox too, if the server is down or they must follow its rows."""
    if outbox is None:
        return None
    keys = {key for message in messages for key in order_keys_of(message, outbox.route)}
    in_outage = all(message.options.on_commit is not False for message in messages)
    return SyncWaits.for_call(partial(outbox.divert, keys, in_outage=in_outage)) if keys or in_outage else None


class SyncChangeDeferrer:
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

    def defer(self, change: Change, on_commit: OnCommit, job: JobHandle[Any] | None = None) -> bool:
        """Return whether a valid change will be made later. If not, the caller makes it now, as operators always do.

        The change follows `job`, whose id changes if the same commit finds it to be a duplicate.
        """
        if check_on_commit(on_commit) is False or ACTOR.get() is not None:
            return False
        if (deferral := self._find_transaction(on_commit)) is None and (outbox := self._get_outbox()) is not None:
            deferral = SyncWaits.for_call(partial(outbox.divert, [change.order_key(self._namespace)]))
        if deferral is None:
            return False
        send = DeferredSend(
            lambda: self._apply(change if job is None else replace(change, target=str(job.job_id))),
            lambda: [OutboxEntry(change_row(change.encrypted(self._keyring), self._namespace))],
        )
        deferral.apply(send)
        return True

    def swap_cancel_reason(
        self, unsent: DeferredSends[Any], job_id: JobId, reason: str | None, on_commit: OnCommit
    ) -> tuple[bool, str | None]:
        """Cancel an unsent job or workflow, as `DeferredSends.swap_cancel_reason` does. A rollback undoes that."""
        if unsent.find(job_id) is None:
            return False, None
        deferral = self._find_transaction(check_on_commit(on_commit))
        is_unsent, previous = unsent.swap_cancel_reason(job_id, reason)
        if is_unsent and deferral is not None:
            deferral.apply(unsent.undo_unless_committed(job_id, previous))
        return is_unsent, previous

    def _find_transaction(self, on_commit: OnCommit) -> Deferral | None:
        transactions = self._middleware.transactions
        if on_commit and not transactions.sources:
            raise missing_integration_error(on_commit)
        return transactions.find(on_commit)


def find_or_send(job_id: JobId, find: Callable[[], T | None], outbox: Outbox | None) -> T | None:
    """Look up a job or a workflow. If the server does not know it, send its row and look again."""
    found, sends = find(), 0
    while found is None and outbox is not None and sends < MAX_SENDS:
        SyncWaits.for_call(partial(outbox.send_stored, job_id))
        found, sends = find(), sends + 1
    return found


def follow_duplicate(runner: SyncCallRunner, queues: Sequence[QueueKeys], job_id: JobId) -> JobId:
    """Return the id of the existing job if this one left the outbox as its duplicate, or else the same id."""
    for outcome in runner.run_all([find_duplicated(keys, job_id) for keys in queues]):
        if isinstance(outcome, EchoMQError) and outcome.is_transient:  # A user who may only read is refused.
            raise outcome
        if isinstance(outcome, Relayed) and outcome.duplicate_of:
            return outcome.duplicate_of
    return job_id


def check_routes(messages: Iterable[Message[Any]], outbox: Outbox | None) -> None:
    """Raise a `ValidationError` before rows are stored with the wrong keys, if the server responds."""
    if outbox is not None:
        for queue in outbox.unchecked_queues(dict.fromkeys(message.definition.queue for message in messages)):
            SyncWaits.for_call(partial(outbox.check_routes, queue))
