"""`echomq job cancel`: a job is taken back, as `JobHandle.cancel` does it. The verb returns the exit code."""

from typing import assert_never

from echomq.blocking_jobs import SyncJobs
from echomq.cli.exits import ExitCode
from echomq.cli.job import no_such, say_locked
from echomq.cli.names import Asker
from echomq.cli.render import View
from echomq.ids import JobId
from echomq.records import AlreadyDead, Cancelled, CancelRequested, Finished, Gone, Locked

__all__ = ["cancel"]


def cancel(jobs: SyncJobs, client: Asker, view: View, job: str, *, reason: str) -> int:
    """Delete a job that waits, and have the worker of one that runs end it. What has ended is left as it is."""
    jid = JobId.parse(job)
    answer = jobs.cancel(jid, reason=reason)
    match answer:
        case Cancelled():
            view.record({"queue": jobs.queue, "job": str(jid), "answer": "cancelled"})
            view.say("echomq: it waited, and is deleted: it will not run")
            return ExitCode.OK
        case CancelRequested():
            view.record({"queue": jobs.queue, "job": str(jid), "answer": "asked"})
            view.say(
                "echomq: it runs, and its worker is told to end it: then it is dead, as cancelled (`echomq job state`)"
            )
            return ExitCode.OK
        case AlreadyDead():
            view.say(f"echomq: job {jid} is dead already, and is left as it is")
            return ExitCode.PRECONDITION_FAILED
        case Gone():
            if isinstance(jobs.get_result(jid), Finished):
                view.say(f"echomq: job {jid} is completed already, and is left as it is")
                return ExitCode.PRECONDITION_FAILED
            return no_such(jobs, client, view, jid)
        case Locked():
            return say_locked(view, jid)
        case _:
            assert_never(answer)
