"""The blocking face has the same types, without `await`."""

from echomq import EchoMQ
from echomq.client._sync.jobs import SyncJobs
from echomq.protocol.records import Claimed, NewJob, Page


def use(app: EchoMQ) -> int:
    jobs: SyncJobs = app.jobs_sync("mail")
    job = jobs.mint()
    jobs.enqueue_many([b"one", NewJob(job, b"two", max_attempts=2)])
    page: Page = jobs.browse("pending")
    answer = jobs.claim(lease_ms=1000)
    if isinstance(answer, Claimed):
        jobs.retry(answer.job_id, answer.token, delay_ms=10, max_attempts=3, error="late")
    return len(page.jobs)
