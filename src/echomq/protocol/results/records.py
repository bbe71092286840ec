"""Records for job results and the history of completed jobs.

The history is the queue's bounded log of completed jobs. It has one batch for the jobs that a worker has acknowledged
together.
"""

from msgspec import Struct

from echomq.protocol.ids import JobId
from echomq.protocol.states import StoredState


class Finished(Struct, frozen=True):
    """The stored result of a completed job. If it has stored none, `result` is empty and `completed_at_ms` 0.

    `progress` is the last progress report, if that was kept. Only `get_result` reads it.
    """

    job_id: JobId
    result: bytes
    attempts: int
    completed_at_ms: int
    progress: bytes | None = None


class Failed(Struct, frozen=True):
    """The job is dead or cancelled, as `error` explains. `get_result` only counts `attempts` that started."""

    job_id: JobId
    error: str
    attempts: int
    is_cancelled: bool = False


class Waiting(Struct, frozen=True):
    """The job has not finished yet."""

    job_id: JobId
    state: StoredState
    attempts: int


class HistoryBatch(Struct, frozen=True):
    """Jobs that were completed by one call.

    The worker encodes `records` before it knows which completions the server accepts. Ignore the record of any job that
    is not in `job_ids`.
    """

    number: int
    job_ids: tuple[JobId, ...]
    records: bytes


class HistoryBatches(Struct, frozen=True):
    """Batches of the history, newest first. Pass `before` to the next call until it is None. Internal."""

    batches: tuple[HistoryBatch, ...]
    before: int | None
