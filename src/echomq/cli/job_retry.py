"""`echomq job retry`: dead jobs run again, one or all that failed. Each verb returns the exit code.

A job that somebody cancelled is dead as well, and whoever repeats what failed does not mean it. For one that expired it
is too late. So all means those that failed, unless told otherwise.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final, assert_never

from echomq.batches import MAX_BATCH_SIZE
from echomq.blocking_jobs import SyncJobs
from echomq.cli.exits import ExitCode
from echomq.cli.job import no_such
from echomq.cli.names import Asker
from echomq.cli.render import Plain, View
from echomq.counted import pluralize
from echomq.deaths import CANCELLED, EXPIRED, parse_dead_reason
from echomq.ids import JobId
from echomq.records import BrowsedJob, Gone, JobSummary, NotDead, Reprocessed
from echomq.states import SetName

__all__ = ["retry", "retry_all"]

_WORD_BYTES: Final = 32
"""How much of an error is read to tell whether it is one: more than the longest word and a colon."""


def retry(jobs: SyncJobs, client: Asker, view: View, job: str, *, fresh: bool) -> int:
    """Make a dead job ready again, however it ended: it was named."""
    jid = JobId.parse(job)
    answer = jobs.reprocess(jid, reset_attempts=fresh)
    match answer:
        case Reprocessed():
            view.record({"queue": jobs.queue, "job": str(jid), "ready": True})
            return ExitCode.OK
        case NotDead():
            view.say(f"echomq: job {jid} is {jobs.get_state(jid)} and not dead, so there is nothing to retry")
            return ExitCode.PRECONDITION_FAILED
        case Gone():
            return no_such(jobs, client, view, jid)
        case _:
            assert_never(answer)


def retry_all(jobs: SyncJobs, view: View, *, fresh: bool, yes: bool, cancelled: bool = False) -> int:
    """Make all dead jobs ready again that failed, oldest first; with `cancelled` those too that somebody cancelled.

    What is cancelled between the question and the retry stays dead as well: the server judges each job as it moves it.
    """
    found = _count(jobs)
    due = found[""] + (found[CANCELLED] if cancelled else 0)
    spared = (EXPIRED,) if cancelled else (CANCELLED, EXPIRED)
    if due and not view.may(_question(jobs.queue, found, due, spared), yes=yes):
        return ExitCode.NOT_CONFIRMED
    count = 0
    after: JobId | None = None
    while due:
        step = jobs.reprocess_many(limit=MAX_BATCH_SIZE, after=after, reset_attempts=fresh, skip_reasons=spared)
        count += step.count
        after = step.after
        if after is None:
            break
    left: dict[str, Plain] = {f"{word}_left": found[word] for word in spared if found[word] or view.is_json}
    view.record({"queue": jobs.queue, "ready": count, **left})
    if CANCELLED in spared and found[CANCELLED]:
        view.say("echomq: what was cancelled stays dead: --cancelled runs that again too")
    return ExitCode.OK


def _count(jobs: SyncJobs) -> Counter[str]:
    """Count the dead jobs by how they ended, under the words of `deaths`, and those that failed under none."""
    found = Counter[str]()
    after: BrowsedJob | None = None
    while True:
        page = jobs.browse(SetName.DEAD, limit=MAX_BATCH_SIZE, newest_first=False, after=after)
        for told in jobs.get_summaries([one.job_id for one in page.jobs], error_bytes=_WORD_BYTES):
            if isinstance(told, JobSummary):
                death = parse_dead_reason(told.error or "")
                found["" if death is None else death.kind] += 1
        after = page.after
        if after is None:
            return found


def _question(queue: str, found: Counter[str], due: int, spared: Sequence[str]) -> str:
    again = f"run {pluralize(due, 'dead job')} of {queue} again"
    if CANCELLED not in spared and found[CANCELLED]:
        again += f", of which {found[CANCELLED]:,} {_was(found[CANCELLED])} cancelled"
    staying = [f"{found[word]:,} {word}" for word in spared if found[word]]
    if staying:
        again += f" (not the {' and '.join(staying)})"
    return again


def _was(count: int) -> str:
    return "was" if count == 1 else "were"
