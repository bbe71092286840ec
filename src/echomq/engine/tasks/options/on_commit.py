"""The `on_commit` option, which delays an enqueue until a database commit. `features/transactions/` implements it.

Without the delay, a worker could start the job before the rows that it needs are committed, or after a rollback. This
module only has the types and the validation that the engine needs.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol, runtime_checkable

from echomq.errors import InvalidOptionError

_Send = Callable[[], None]


@runtime_checkable
class _Committable(Protocol):
    def commit(self) -> object: ...


OnCommit = bool | str | _Committable | None
"""The transaction to wait for: a SQLAlchemy session or connection, or a Django alias. False sends at once."""


class Deferral(NamedTuple):
    """The callbacks that arrange for jobs to be sent later. Internal.

    `schedule` is a function such as Django's `transaction.on_commit`. It receives a function that sends the jobs, and
    has it called when the time has come. Async callers use `schedule_async` instead, if it is set.
    """

    schedule: Callable[[_Send], object]
    schedule_async: Callable[[_Send], Awaitable[object]] | None = None

    def apply(self, send: _Send) -> None:
        """Hand over the function that sends the jobs."""
        self.schedule(send)

    async def aapply(self, send: _Send) -> None:
        """Asynchronous version of `apply`."""
        if self.schedule_async is None:
            self.schedule(send)
        else:
            await self.schedule_async(send)


def check_on_commit(value: object) -> OnCommit:
    """Validate the `on_commit` option."""
    if value is None or isinstance(value, bool | str | _Committable):
        return value
    raise InvalidOptionError("on_commit", value, "a SQLAlchemy session or connection, a Django alias, a bool or None")


def missing_integration_error(on_commit: OnCommit) -> InvalidOptionError:
    """Return the error for an `on_commit` option that is set although no integration handles its database."""
    hint = "Use `echomq.contrib.django`, or call `echomq.contrib.sqlalchemy.install`."
    return InvalidOptionError("on_commit", on_commit, "unset without an integration for its database", hint=hint)
