"""The inputs and decoded replies of the calls with which a worker ends an attempt, such as `complete` and `retry`."""

from msgspec import Struct

from echomq.protocol.ids import JobId
from echomq.protocol.records import Token


class Completion(Struct, frozen=True, gc=False):
    """An item of `complete_many`. The result is only stored if `result_ttl_ms` is set."""

    job_id: JobId
    token: Token
    result: bytes | None = None
    result_ttl_ms: int | None = None


class Retention(Struct, frozen=True, kw_only=True):
    """The limits that `complete_recorded` applies to the history, which is the queue's log of completed jobs. Internal.

    Attributes:
        receipt_ttl_ms: How long `get_result` confirms the completion of a job that stores no result, or 0.
        max_jobs: The maximum number of jobs in the history.
        max_bytes: The maximum size of the history.
        max_age_ms: How long the history keeps the jobs that this call adds.
    """

    receipt_ttl_ms: int
    max_jobs: int
    max_bytes: int
    max_age_ms: int


class Completed(Struct, frozen=True, gc=False):
    """The job was completed and deleted."""

    job_id: JobId


class Dead(Struct, frozen=True):
    """The job was dead-lettered."""

    job_id: JobId


class Released(Struct, frozen=True):
    """The job is ready again, and the attempt was not counted."""

    job_id: JobId


class Abandoned(Struct, frozen=True):
    """The job was not released, and the attempt counts. Internal.

    The server has made the job's lease expire, so the next `reap`, which recovers expired leases, ends the attempt.
    """

    job_id: JobId


class Delayed(Struct, frozen=True):
    """The attempt ended and the job is scheduled to run again."""

    job_id: JobId
