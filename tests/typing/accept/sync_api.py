"""The sync client has the same types as the async client."""

from echomq import EchoMQ
from echomq.client import Jobs
from echomq.protocol import Claimed, NewJob
from echomq.protocol.queries.records import Page


def use(app: EchoMQ) -> int:
    jobs: Jobs = app.jobs("mail")
    job_id = jobs.mint()
    jobs.enqueue_many([b"one", NewJob(job_id, b"two", max_attempts=2)])
    page: Page = jobs.browse("pending")
    verdict = jobs.consumer.claim(lease_ms=1000)
    if isinstance(verdict, Claimed):
        jobs.consumer.retry(verdict.job_id, verdict.token, delay_ms=10, max_attempts=3, error="late")
    return len(page.jobs)
