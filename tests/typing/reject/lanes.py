"""Misuse of the lane API."""

from typing import assert_never

from echomq import EchoMQ, JobId
from echomq.protocol import Taken
from echomq.protocol.lanes.records import Reassigned


async def misuse(app: EchoMQ, job_id: JobId) -> None:
    lanes = app.alanes("mail")
    await app.ajobs("mail").enqueue(b"", lane=7.5)  # error: arg-type
    await app.ajobs("mail").enqueue(b"", "acme")  # error: call-arg
    await lanes.set_weight("acme")  # error: call-arg
    await lanes.set_limits("acme", concurrency="3")  # error: arg-type
    await lanes.pause()  # error: call-arg
    await lanes.claim()  # error: call-arg
    for info in lanes.list_all():  # error: attr-defined
        print(info)
    taken: Taken = await app.ajobs("mail").consumer.take(lease_ms=1, size=1)  # error: assignment
    match await lanes.reassign(job_id, "zoo"):
        case Reassigned():
            pass
        case unhandled:
            assert_never(unhandled)  # error: arg-type
    app.lanes("mail").claim_weighted(lease_ms=1)[0]  # error: index
    print(taken.jobs)
