"""What a call tells of each job that it names, and where such a reply ends."""

from collections.abc import Callable
from typing import Final

from echomq.model.given import CallArgs
from echomq.model.jobs import Job, NoJob, inspect_job
from echomq.model.keyspace import Keyspace
from echomq.model.script import Script
from echomq.resp.reply import Reply

__all__ = ["MAX_REPLY_BYTES", "describe_jobs"]

MAX_REPLY_BYTES: Final = 4 * 1024 * 1024
"""How many bytes that were read a reply ends behind."""


def describe_jobs(space: Keyspace, given: CallArgs, tell: Callable[[Job], tuple[Reply, int]]) -> Reply:
    """Return of each of the first ids what is told, gone or broken. `tell` also says how many bytes it has read."""
    script, answers, weight = Script(space, given.names), list[Reply](), 0
    for (job_id,) in given.more_args:
        found = inspect_job(script, job_id)
        if isinstance(found, NoJob):
            answers.append(b"gone" if found is NoJob.GHOST else b"broken")
            continue
        answer, read_bytes = tell(found)
        answers.append(answer)
        weight += read_bytes
        if weight > MAX_REPLY_BYTES:
            break
    return answers
