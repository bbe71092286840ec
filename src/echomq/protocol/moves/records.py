"""Records for moving jobs to another queue."""

from msgspec import Struct

from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys


class JobCopy(Struct, frozen=True):
    """A detached job. Clients pass it on unchanged. `fields` alternates between the names and values of its row."""

    job_id: JobId
    state: bytes
    due: bytes
    fields: tuple[bytes, ...]
    logs: tuple[bytes, ...]
    output: tuple[bytes, ...] = ()


class Move(Struct, frozen=True):
    """Jobs that are detached in their queue until `target` has them. `target` is None if the record was lost."""

    move_id: str
    target: QueueKeys | None
    jobs: tuple[JobCopy, ...]
