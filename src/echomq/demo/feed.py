"""Files become jobs: slice by slice, each into its folder's lane, and it is remembered which job is for which file."""

from echomq.blocking_jobs import SyncJobs
from echomq.clock import SYSTEM_CLOCK, Clock
from echomq.demo.files import FileSet
from echomq.demo.handler import encode_job
from echomq.demo.lanes import lane_of, largest_first
from echomq.ids import JobId
from echomq.records import NewJob

__all__ = ["ENQUEUE_BATCH_SIZE", "FileEnqueuer"]

ENQUEUE_BATCH_SIZE = 500
"""How many jobs go into the queue in one call."""


class FileEnqueuer:
    """The way of all files into the queue.

    `paths` and `folders` are those of the jobs that are in it. `fed_ms` is when the last job of a folder was, by this
    machine's clock.
    """

    def __init__(self, jobs: SyncJobs, found: FileSet, *, clock: Clock = SYSTEM_CLOCK) -> None:
        self._jobs = jobs
        self._clock = clock
        self._files = largest_first(found.files, found.directory)
        self.paths: dict[JobId, bytes] = {}
        self.folders: dict[JobId, bytes | None] = {}
        self.enqueued_at_ms: dict[bytes | None, int] = {}

    @property
    def is_done(self) -> bool:
        """Whether every file has its job."""
        return len(self.paths) == len(self._files)

    def enqueue_batch(self) -> None:
        """Enqueue the next slice, if there is one."""
        part = self._files[len(self.paths) : len(self.paths) + ENQUEUE_BATCH_SIZE]
        if not part:
            return
        new = [NewJob(self._jobs.mint(), encode_job(path), lane=lane_of(folder)) for path, folder in part]
        for job, (path, folder) in zip(new, part, strict=True):
            self.paths[job.job_id] = path
            self.folders[job.job_id] = folder
        self._jobs.enqueue_many(new)
        self.enqueued_at_ms |= dict.fromkeys({folder for _, folder in part}, self._clock.unix_ms())
