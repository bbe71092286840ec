"""Constants and helpers of the async and sync result waiters, which `JobHandle.result` uses to wait for a job.

A waiter *watches* a job with the script `watch_many`, which makes the server publish a *notification* on pub/sub when
the job finishes.
"""

from typing import Final

from echomq._utils.errors import WrongTypeError
from echomq.errors import EchoMQError
from echomq.protocol import Failed, Finished, Gone
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.records import Removed
from echomq.protocol.keys import QueueKeys
from echomq.protocol.results.calls import decode_notification

TerminalState = Finished | Failed | Gone | Removed
"""How a job ended. `Removed` means the removal was observed; `Gone` means the job was already missing when checked."""

RECHECK_INTERVAL_S: Final = 30.0
"""How often all watched jobs are checked again. Notifications can be missed even on a healthy connection."""

MAX_PIPELINED_CALLS: Final = 16
"""The number of `watch_many` calls sent in one round trip."""

MIN_POLL_INTERVAL_S: Final = 0.02
"""The initial polling interval when pub/sub is unavailable. Doubles up to `MAX_POLL_INTERVAL_S`."""

MAX_POLL_INTERVAL_S: Final = 1.0


def parse_notification(message: bytes) -> TerminalState | JobId | None:
    """Return the terminal state, the job id if the state must be fetched separately, or None for unrelated messages."""
    notification = decode_notification(message)
    # The count in a notification may include claims whose task never started. Fetch the state to get the number of real
    # attempts.
    if isinstance(notification, Failed) and notification.attempts > 1:
        return notification.job_id
    return Removed(notification.job_id) if isinstance(notification, Gone) else notification


def corrupt_job_error(keys: QueueKeys, job_id: JobId) -> EchoMQError:
    """Return the error for a job whose hash or stored result has the wrong type."""
    return WrongTypeError(
        f"WRONGTYPE {keys.job(job_id).decode()} or its result is not a hash", operation=f"watch_many of {job_id}"
    )
