"""The jobs of one queue: the protocol face for asyncio.

Each method is one transition: it builds the call with the transition's handle and has it run. What a method promises,
which answers it can give and whether it is safe to repeat stand at the handle, in `echomq.transitions`. The methods lie
in parts, by what a caller asks; one class has them all.

`blocking_jobs/__init__.py` is made from this file by `tools/blocking.py`; change this one.
"""

from echomq.jobs.admission import Admission
from echomq.jobs.attempts import Attempts
from echomq.jobs.data import Data
from echomq.jobs.endings import Endings
from echomq.jobs.moving import Moving
from echomq.jobs.reading import Reading
from echomq.jobs.whole import Whole

__all__ = ["AsyncJobs"]


class AsyncJobs(Admission, Attempts, Moving, Data, Reading, Endings, Whole):
    """The jobs of one queue.

    Made by `EchoMQ.jobs`.

    Ids may be given as `JobId` or as text; text is checked first. Payloads, results, progress and log lines are bytes
    of at most `max_payload_bytes`. Every method can raise `ConnectionFailedError` (nothing was sent), `OutcomeUnknownError` (sent, but
    the link was lost: the exception says whether repeating is safe) and `ServerError` (the server refused the
    transition as a whole).
    """
