"""Misuse of ids, tokens and verdicts in the low-level API."""

from typing import assert_never

from echomq import EchoMQ, JobId
from echomq.protocol import Claimed, Empty
from echomq.protocol.ack.calls import complete
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.ids import BrandedId
from echomq.protocol.keys import QueueKeys


async def misuse(app: EchoMQ, claimed: Claimed, event: BrandedId) -> None:
    keys = QueueKeys("mail")
    enqueue(keys, "JOB0JZGkP8smrw", b"")  # error: arg-type
    enqueue(keys, event, b"")  # error: arg-type
    enqueue(keys, claimed.job_id, "text")  # error: arg-type
    complete(keys, claimed.job_id, 7)  # error: arg-type
    claimed.token = claimed.token  # error: misc
    await app.ajobs("mail").enqueue(b"", None)  # error: call-arg
    app.jobs("mail").consumer.claim()  # error: call-arg
    job_id: JobId = await app.ajobs("mail").enqueue(b"")  # error: assignment
    match await app.ajobs("mail").consumer.claim(lease_ms=1):
        case Claimed() | Empty():
            pass
        case unhandled:
            assert_never(unhandled)  # error: arg-type
    print(job_id)
