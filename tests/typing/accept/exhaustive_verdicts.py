"""Verdict unions support exhaustive `match` statements."""

from typing import assert_never

from echomq import EchoMQ, JobId
from echomq.protocol import Claimed, Completed, Duplicate, Empty, Enqueued, Gone, Paused, Stale
from echomq.protocol.records import Token


async def enqueue_and_claim(app: EchoMQ) -> JobId | None:
    jobs = app.ajobs("mail")
    match await jobs.enqueue(b"payload", max_attempts=3):
        case Enqueued(job) | Duplicate(job):
            pass
        case never:
            assert_never(never)
    match await jobs.consumer.claim(lease_ms=1000):
        case Claimed(job, _, token):
            return await acknowledge(app, job, token)
        case Empty() | Paused():
            return None
        case never_:
            assert_never(never_)


async def acknowledge(app: EchoMQ, job: JobId, token: Token) -> JobId | None:
    match await app.ajobs("mail").consumer.complete(job, token, result=b"done", result_ttl_ms=1000):
        case Completed():
            return job
        case Gone() | Stale():
            return None
        case never:
            assert_never(never)
