"""The cursor of a job listing, which callers pass back as a string."""

import re
from typing import Final, NamedTuple

from echomq.errors import InvalidOptionError
from echomq.protocol import BrowsedJob
from echomq.protocol.ids import JobId

__all__ = ["JobCursor", "parse_job_cursor"]

_CURSOR: Final = re.compile(r"(?:(-?(?:inf|[0-9]+(?:\.[0-9]+)?(?:e[+-]?[0-9]{1,2})?)),([^,]+))?(?:,,(.*))?", re.DOTALL)


class JobCursor(NamedTuple):
    """A position after a job, or at the start. With `lane`, it is in the first lane from that name on."""

    after: BrowsedJob | None = None
    lane: str | None = None

    def __str__(self) -> str:
        job = b"" if self.after is None else b"%b,%b" % (self.after.score or b"0", self.after.job_id.encode())
        return job.decode("latin-1") + ("" if self.lane is None else f",,{self.lane}")


def parse_job_cursor(cursor: str | None) -> JobCursor:
    """Parse `str(cursor)`, or raise `InvalidOptionError`."""
    if cursor is None:
        return JobCursor()
    if not (isinstance(cursor, str) and cursor and (match := _CURSOR.fullmatch(cursor))):
        raise InvalidOptionError("cursor", cursor, "the `cursor` of the previous page")
    score, job_id, lane = match.groups()
    if job_id is None:
        return JobCursor(lane=lane)
    return JobCursor(BrowsedJob(JobId.from_server(job_id.encode("latin-1", "replace")), None, score.encode()), lane)
