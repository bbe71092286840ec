"""Remember which jobs an operator has confirmed, so that a bulk action changes no others. No I/O.

The same filter can match other jobs by the time that the operator confirms. A preview therefore keeps a *fingerprint*
of each job: a short hash of the job's id and state. The confirmed action searches again, and only takes the jobs that
still have one of those fingerprints. Fingerprints contain no job data, and a million of them take 8 MB.
"""

import sys
from array import array
from bisect import bisect_left
from hashlib import blake2b
from typing import Final

from echomq.features.history.record import JobRecord
from echomq.protocol.ids import JobId

FINGERPRINT_BYTES: Final = 8


def fingerprint_job(job: JobRecord) -> bytes:
    """Identify a job in its state. The finish time tells a dead job from the same job after another failed retry."""
    return _hash(
        b"%b %b %r" % (job.job_id.encode(), job.state.encode(), job.finished_at and job.finished_at.timestamp())
    )


def fingerprint_id(job_id: JobId) -> bytes:
    """Identify a job in any state, for an erasure."""
    return _hash(job_id.encode())


def _hash(data: bytes) -> bytes:
    return blake2b(data, digest_size=FINGERPRINT_BYTES).digest()


class PreviewedJobs:
    """The jobs of a preview, given as their joined fingerprints, which one search checks off.

    Attributes:
        missing: How many of the jobs have not been checked off.
    """

    def __init__(self, fingerprints: bytes | bytearray) -> None:
        self._sorted = array("Q", sorted(array("Q", fingerprints)))
        self._is_found = bytearray(len(self._sorted))
        self.missing = len(self._sorted)

    def __len__(self) -> int:
        return len(self._sorted)

    def check_off(self, fingerprint: bytes) -> bool:
        """Return whether a job was previewed and has not been checked off before."""
        number = int.from_bytes(fingerprint, sys.byteorder)
        index = bisect_left(self._sorted, number)
        if index == len(self._sorted) or self._sorted[index] != number or self._is_found[index]:
            return False
        self._is_found[index] = True
        self.missing -= 1
        return True
