"""One run of a task, from the reading of its payload to its end."""

from msgspec import Struct

from echomq.tasks import Context, TaskDefinition, TaskRequest
from echomq.worker.hold import ActiveJob

__all__ = ["Attempt"]


class Attempt(Struct, eq=False):  # cheap to make: there is one for each job
    """What is known about a run while it lasts.

    `spent` is how many attempts count, this one included. `checkpoint` is what an earlier attempt has left.
    `is_watched`: its time is watched, or it has a turn. `since_lapse` is the how-manieth attempt it is since the one
    whose lapse left the job its last; 0: it is not its last, or did not come to that by a lapse. `expires_s` is the
    instant of the loop's clock from which it must not begin; None: there is none.
    """

    hold: ActiveJob
    request: TaskRequest
    definition: TaskDefinition
    timeout_ms: int | None
    spent: int
    checkpoint: bytes | None = None
    since_lapse: int = 0
    context: Context | None = None
    is_watched: bool = False
    expires_s: float | None = None
