"""An asyncio connection for the durability levels "fsync" and "replicated".

At these levels, a write only succeeds once it is on disk or on the replicas. A *wait*, which is `WAITAOF` or `WAIT`,
confirms that for all earlier writes of the connection. A call goes through three stages:

1. On a new connection or after a failed wait, the call stays in `_unsent` while the server is checked for whether it
   can provide the level.
2. The call is sent. Its reply is kept in `_held`, instead of going to the caller.
3. One wait confirms all held calls, whose callers then get their replies or an error.

`Confirmer` (`connector/durability.py`) chooses the commands of stages 1 and 3, and this file sends them. A *raw* call
is an ordinary Valkey command, whose reply is never held.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from echomq.connector.aio.connection import (
    AsyncConnection,
    Pending,
    PendingBatchItem,
    PendingCall,
    PendingInternal,
)
from echomq.connector.durability import Confirmation, Confirmer, Steps, needs_wait, unconfirmed_error
from echomq.connector.resp import pack
from echomq.connector.topology.router import NotSentError
from echomq.errors import ClosedError, EchoMQError
from echomq.protocol.call import Reply

_Write = PendingCall | PendingBatchItem

_MAX_CLOSE_WAIT_S: Final = 2.0


class AsyncDurableConnection(AsyncConnection):
    """Holds back replies until a *wait* (`WAIT` or `WAITAOF`) confirms them. All calls share one wait at a time."""

    def __init__(self, *args: Any, confirmer: Confirmer, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._confirmer = confirmer
        self._is_waiting = False
        self._unsent: list[tuple[list[_Write], Callable[[], None]]] = []  # Calls that await the availability check.
        self._held: list[tuple[_Write, Reply]] = []

    def submit(self, pending: PendingCall | PendingBatchItem) -> None:
        """Queue a call, once the server is known to provide the level."""
        if self._confirmer.is_available or pending.is_raw:
            super().submit(pending)
        else:
            self._submit_later([pending], partial(super().submit, pending))

    def submit_all(self, batch: list[PendingBatchItem]) -> None:
        """Queue the calls of a batch, once the server is known to provide the level."""
        if self._confirmer.is_available:
            super().submit_all(batch)
        else:
            self._submit_later([*batch], partial(super().submit_all, batch))

    def close(self) -> None:
        """Close after the outstanding replies have arrived, but do not let missing replicas hold up a shutdown."""
        super().close()
        if self._is_waiting:
            error = ClosedError(f"The connection to {self._name} was closed")
            self._loop.call_later(_MAX_CLOSE_WAIT_S, self.abort, error)

    def _submit_later(self, writes: list[_Write], submit: Callable[[], None]) -> None:
        if not self._is_waiting:
            self._run_steps(self._confirmer.check(), self._submit_unsent)
        self._unsent.append((writes, submit))

    def _deliver(self, replies: list[tuple[Pending | None, Reply]]) -> None:
        for pending, reply in replies:
            if pending is None or pending.call is None or pending.is_raw or not needs_wait(pending.call, reply):
                super()._deliver([(pending, reply)])
            elif self.protocol.is_dead:
                pending.fail(unconfirmed_error(pending.call, reply, str(self.protocol.error)))
            else:
                self._held.append((pending, reply))
        if self._is_waiting or self.protocol.is_dead:
            return
        if self._held:
            self._run_steps(self._confirmer.confirm((write.call, reply) for write, reply in self._held), self._release)
        elif self._unsent:
            self._run_steps(self._confirmer.check(), self._submit_unsent)

    def _run_steps[T](
        self, steps: Steps[T], on_result: Callable[[T], None], replies: list[Reply] | None = None
    ) -> None:
        """Send the next commands that a `Confirmer` generator yields, and resume it when their replies have arrived."""
        try:
            commands = next(steps) if replies is None else steps.send(replies)
        except StopIteration as stop:
            self._is_waiting = False
            on_result(stop.value)
            return
        if replies is not None and self.protocol.is_dead:
            return
        received: list[Reply] = []

        def on_reply(reply: Reply) -> None:
            received.append(reply)
            if len(received) == len(commands):
                self._run_steps(steps, on_result, received)

        deadline = self._loop.time() + self._reply_timeout
        for command in commands:
            self.protocol.send_internal(PendingInternal(deadline, on_reply), pack(command.args))
        self._is_waiting = True
        self._set_timer(min(deadline, self._timer_at))
        self._flush_soon()

    def _release(self, confirmation: Confirmation) -> None:
        """Resolve or fail the held calls after a wait.

        A reply that arrived before the wait's reply belongs to a call that ran before the wait. The wait therefore also
        covers calls that were added to `_held` after the wait was sent.
        """
        held, self._held = self._held, []
        for write, reply in held:
            # A call that may have written nothing needs a dummy write before its wait. If this wait had none, the call
            # is held for the next wait.
            if not confirmation.applies_to(write.call, reply):
                self._held.append((write, reply))
            elif (error := confirmation.error_for(write.call, reply)) is None:
                write.resolve(reply)
            else:
                write.fail(error)

    def _submit_unsent(self, unavailable_error: EchoMQError | None) -> None:
        unsent, self._unsent = self._unsent, []
        for writes, submit in unsent:
            error = unavailable_error or self._try_submit(submit)
            if error is not None:
                for write in writes:
                    write.fail(error)

    def _try_submit(self, submit: Callable[[], None]) -> EchoMQError | None:
        if not self.protocol.is_ready:
            return NotSentError(f"The connection to {self._name} was closed before the call was sent")
        try:
            submit()
        except EchoMQError as error:
            return error
        return None

    def _fail_pending(self, error: EchoMQError) -> None:
        held, unsent, self._held, self._unsent = self._held, self._unsent, [], []
        for write, reply in held:
            write.fail(unconfirmed_error(write.call, reply, str(error)))
        for writes, _ in unsent:
            for write in writes:
                write.fail(NotSentError(f"{write.call.description} was not sent: {error}"))
        super()._fail_pending(error)
