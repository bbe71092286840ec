"""What is asked about jobs whose ends are awaited, and what an answer, a message, or the lack of one means."""

from typing import Final

from echomq.errors import (
    ConnectTimeoutError,
    DisconnectedError,
    EchoMQError,
    OutcomeUnknownError,
    OverloadedError,
    ReadOnlyError,
    ServerLoadingError,
    WrongTypeError,
)
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Failed, Finished, Gone, Removed
from echomq.protocol.transitions.results import decode_notification

__all__ = [
    "MAX_PIPELINED_CALLS",
    "MAX_POLL_INTERVAL_S",
    "MIN_POLL_INTERVAL_S",
    "RECHECK_INTERVAL_S",
    "TerminalState",
    "corrupt_job_error",
    "is_transient",
    "parse_notification",
]

TerminalState = Finished | Failed | Gone | Removed
"""How a job ended. `Gone` is what is found afterwards, `Removed` what was seen."""

RECHECK_INTERVAL_S: Final = 30.0
"""So often all that are awaited are asked about, in seconds: a message can be lost without the link being lost."""

MAX_PIPELINED_CALLS: Final = 16
"""So many calls, of a thousand jobs at most, go out together."""

MIN_POLL_INTERVAL_S: Final = 0.02
"""The first wait before the next question, in seconds, where no messages come; it doubles up to `MAX_POLL_INTERVAL_S`."""

MAX_POLL_INTERVAL_S: Final = 1.0

_TRANSIENT_ERRORS: Final = (
    ConnectTimeoutError,
    DisconnectedError,
    OverloadedError,
    OutcomeUnknownError,
    ServerLoadingError,
    ReadOnlyError,
)


def is_transient(error: EchoMQError) -> bool:
    """Say whether asking again may help: the link was lost, or the server is about to be there again."""
    return isinstance(error, _TRANSIENT_ERRORS)


def parse_notification(message: bytes) -> TerminalState | JobId | None:
    """Return what a message tells: an end; an id, of a job that is to be asked about; or None for any other message."""
    told = decode_notification(message)
    return Removed(told.job_id) if isinstance(told, Gone) else told


def corrupt_job_error(keys: QueueKeys, job_id: JobId) -> EchoMQError:
    """Return what whoever waits for a job gets whose row, or kept result, is no hash."""
    return WrongTypeError(
        f"WRONGTYPE {keys.job(job_id).decode()} or its result is no hash", operation=f"watch_many of {job_id}"
    )
