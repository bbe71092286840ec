"""The async and sync lane APIs."""

from typing import assert_never

from echomq import EchoMQ, JobId
from echomq.client import Lanes
from echomq.protocol import AlreadyInLane, Claimed, Empty, Gone, NewJob, NotInLane, Paused, Taken
from echomq.protocol.lanes.records import LaneInfo, LaneUpdated, Reassigned
from echomq.protocol.queries.records import Page


async def serve(app: EchoMQ) -> list[str | None]:
    mail = app.ajobs("mail")
    await mail.enqueue(b"1", lane="acme")
    await mail.enqueue_at(b"2", at_ms=0, lane="acme")
    await mail.enqueue_in(b"3", delay_ms=10, lane=None)
    await mail.enqueue_many([b"4", NewJob(await mail.mint(), b"5", lane="zoo")], lane="acme")
    await mail.set_limits(concurrency=None)
    limit: int | None = (await mail.get_limits()).concurrency
    match await mail.consumer.take(lease_ms=1000, size=10):
        case Taken(jobs=jobs, more=True):
            return [job.lane for job in jobs]
        case Taken() | Paused():
            return [str(limit)]
        case never:
            assert_never(never)


async def move(app: EchoMQ, job: JobId) -> str | None:
    match await app.alanes("mail").reassign(job, "zoo"):
        case Reassigned(_, lane) | AlreadyInLane(_, lane):
            return lane
        case NotInLane() | Gone():
            return None
        case never:
            assert_never(never)


async def total_depth(app: EchoMQ) -> int:
    waiting = 0
    async for info in app.alanes("mail").list_all():
        waiting += info.depth
    return waiting


def use_sync_api(app: EchoMQ) -> list[LaneInfo]:
    lanes: Lanes = app.lanes("mail")
    done: LaneUpdated = lanes.set_weight("acme", 3)
    lanes.set_limits(done.lane, concurrency=None)
    match lanes.claim(lease_ms=1000):
        case Claimed(lane=lane):
            print(lane)
        case Empty() | Paused():
            pass
        case never:
            assert_never(never)
    batch = lanes.claim_lane(lease_ms=1000, size=10)
    if not isinstance(batch, Paused):
        print([job.token for job in batch])
    waiting: Page = app.jobs("mail").browse("pending", lane="acme", limit=10, newest_first=False, after=None)
    more: Page = app.jobs("mail").browse("pending", lane="acme", after=waiting.after)
    print(len(more.jobs))
    return [*lanes.list_all(), lanes.get("acme")]
