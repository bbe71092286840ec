"""Records for the history of completed jobs."""

from msgspec import Struct

from echomq.protocol.ids import JobId

__all__ = ["HistoryBatch", "HistoryBatches", "Retention"]


class Retention(Struct, frozen=True, kw_only=True):
    """The limits that `complete_recorded` applies.

    Attributes:
        receipt_ttl_ms: How long `get_result` confirms the completion of a job that stores no result, or 0.
        max_jobs: The maximum number of jobs in the history.
        max_bytes: The maximum size of the history.
        max_age_ms: How long the new batch is kept.
    """

    receipt_ttl_ms: int
    max_jobs: int
    max_bytes: int
    max_age_ms: int


class HistoryBatch(Struct, frozen=True):
    """Jobs that were completed by one call. `records` may also describe jobs that were rejected; ignore those."""

    number: int
    job_ids: tuple[JobId, ...]
    records: bytes


class HistoryBatches(Struct, frozen=True):
    """Batches of the history, newest first. Pass `before` to the next call until it is None."""

    batches: tuple[HistoryBatch, ...]
    before: int | None
