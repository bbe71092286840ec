"""What is known about an enqueue that is being retried."""

from enum import Enum, auto
from typing import Any

from msgspec import Struct

from echomq.errors import EchoMQError, OutcomeUnknownError
from echomq.protocol.call import Call

__all__ = ["PendingEnqueue", "Presence"]


class Presence(Enum):
    """What the server has under a job id."""

    MISSING = auto()
    SAME_JOB = auto()  # The same payload, or a finished job, whose payload cannot be compared.
    OTHER_JOB = auto()


class PendingEnqueue(Struct):
    """An enqueue call and its latest verdict or error. `unconfirmed` is the error of the last try that may have run."""

    call: Call[Any]
    result: object
    unconfirmed: OutcomeUnknownError | None = None

    def outcome(self) -> Any:
        """Return the verdict or the final error, which is `OutcomeUnknownError` if any try may have run."""
        error = self.result
        if (
            self.unconfirmed is not None
            and isinstance(error, EchoMQError)
            and not isinstance(error, OutcomeUnknownError)
        ):
            reason = f"{self.unconfirmed.reason}, and the last retry failed ({str(error).rstrip('.')})"
            error = OutcomeUnknownError(self.call.description, idempotent=True, reason=reason)
            error.__cause__ = self.result if isinstance(self.result, EchoMQError) else None
        elif isinstance(error, OutcomeUnknownError) and error.operation != self.call.description:  # From a lookup.
            error = type(error)(self.call.description, idempotent=True, reason=error.reason)
        if isinstance(error, OutcomeUnknownError) and not self.call.transition.more_args:
            error.job_id = str(self.call.subject)
        return error
