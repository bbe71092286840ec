"""A common interface over echomq and the foreign client, so that either can play any role in a scenario."""

from typing import Protocol

from echomq.protocol import AlreadyInLane, Claimed, Empty, Enqueued, Gone, NotInLane, Paused
from echomq.protocol.ack.calls import complete
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.claim.calls import gbclaim, gclaim, gwclaim
from echomq.protocol.enqueue.calls import genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.lanes.calls import depth, gdrain, glimit, gpause, greassign, gresume, gweight
from echomq.protocol.lanes.records import Reassigned
from echomq.protocol.maintenance.calls import greap_group, reap
from echomq.protocol.queues.calls import pause, resume
from echomq.protocol.records import Token
from tests.interop.foreign_client import ForeignClient
from tests.support.case import Case
from tests.support.state import HOUR

__all__ = ["ClaimedJob", "EchoMQAdapter", "ForeignAdapter", "LaneClient"]

ClaimedJob = tuple[bytes, int, str]
"""A claimed job: id, token, group."""


class LaneClient(Protocol):
    """Lane operations, with results reduced to built-in types."""

    def put(self, job: JobId, group: str) -> bool: ...
    def claim(self, lease_ms: int = HOUR) -> list[ClaimedJob]: ...
    def claim_weighted(self, lease_ms: int = HOUR) -> list[ClaimedJob]: ...
    def claim_lane(self, lease_ms: int = HOUR) -> list[ClaimedJob]: ...
    def complete(self, job: bytes, token: int) -> bool: ...
    def weight(self, group: str, weight: int) -> None: ...
    def limit(self, group: str, maximum: int) -> None: ...
    def pause(self, group: str) -> None: ...
    def resume(self, group: str) -> None: ...
    def pause_queue(self) -> None: ...
    def resume_queue(self) -> None: ...
    def reassign(self, job: JobId, group: str) -> int: ...
    def drain(self, group: str) -> int: ...
    def reap(self) -> int: ...
    def reap_group(self, group: str) -> int: ...
    def depth(self, group: str) -> int: ...


class EchoMQAdapter:
    """Runs the operations through echomq's transitions."""

    def __init__(self, case: Case) -> None:
        self.body, self.keys = case.body, case.keys

    def put(self, job: JobId, group: str) -> bool:
        return self.body.run(genqueue(self.keys, job, b"p", lane=group)) == Enqueued(job)

    def claim(self, lease_ms: int = HOUR) -> list[ClaimedJob]:
        verdict = self.body.run(gclaim(self.keys, lease_ms=lease_ms))
        return [] if isinstance(verdict, Empty | Paused) else [_from_verdict(verdict)]

    def claim_weighted(self, lease_ms: int = HOUR) -> list[ClaimedJob]:
        verdict = self.body.run(gwclaim(self.keys, lease_ms=lease_ms))
        return [] if isinstance(verdict, Paused) else [_from_verdict(item) for item in verdict]

    def claim_lane(self, lease_ms: int = HOUR) -> list[ClaimedJob]:
        verdict = self.body.run(gbclaim(self.keys, lease_ms=lease_ms))
        return [] if isinstance(verdict, Paused) else [_from_verdict(item) for item in verdict]

    def complete(self, job: bytes, token: int) -> bool:
        return type(self.body.run(complete(self.keys, JobId.from_server(job), Token(token)))).__name__ == "Completed"

    def weight(self, group: str, weight: int) -> None:
        self.body.run(gweight(self.keys, group, weight))

    def limit(self, group: str, maximum: int) -> None:
        self.body.run(glimit(self.keys, group, maximum))

    def pause(self, group: str) -> None:
        self.body.run(gpause(self.keys, group))

    def resume(self, group: str) -> None:
        self.body.run(gresume(self.keys, group))

    def pause_queue(self) -> None:
        self.body.run(pause(self.keys))

    def resume_queue(self) -> None:
        self.body.run(resume(self.keys))

    def reassign(self, job: JobId, group: str) -> int:
        match self.body.run(greassign(self.keys, job, group)):
            case Reassigned():
                return 1
            case AlreadyInLane():
                return 0
            case Gone():
                return -1
            case NotInLane():
                return -2

    def drain(self, group: str) -> int:
        return self.body.run(gdrain(self.keys, group)).count

    def reap(self) -> int:
        return len(self.body.run(reap(self.keys)).recovered)

    def reap_group(self, group: str) -> int:
        return self.body.run(greap_group(self.keys, group))

    def depth(self, group: str) -> int:
        return self.body.run(depth(self.keys, group))


def _from_verdict(claimed: Claimed) -> ClaimedJob:
    assert claimed.payload == b"p"
    assert claimed.lane is not None
    return claimed.job_id.encode(), claimed.token, claimed.lane


class ForeignAdapter:
    """Runs the operations through the foreign client."""

    def __init__(self, foreign: ForeignClient) -> None:
        self.foreign = foreign

    def put(self, job: JobId, group: str) -> bool:
        return self.foreign.genqueue(job, b"p", group) == 1

    def claim(self, lease_ms: int = HOUR) -> list[ClaimedJob]:
        reply = _expect_success(self.foreign.gclaim(lease_ms))
        return _from_reply([reply] if reply else [])

    def claim_weighted(self, lease_ms: int = HOUR) -> list[ClaimedJob]:
        return _from_reply(_expect_success(self.foreign.gwclaim(lease_ms)))

    def claim_lane(self, lease_ms: int = HOUR) -> list[ClaimedJob]:
        return _from_reply(_expect_success(self.foreign.gbclaim(lease_ms)))

    def complete(self, job: bytes, token: int) -> bool:
        return self.foreign.complete(job.decode(), token) == 1

    def weight(self, group: str, weight: int) -> None:
        assert self.foreign.gweight(group, weight) == 1

    def limit(self, group: str, maximum: int) -> None:
        assert self.foreign.glimit(group, maximum) == 1

    def pause(self, group: str) -> None:
        assert self.foreign.gpause(group) == 1

    def resume(self, group: str) -> None:
        assert self.foreign.gresume(group) == 1

    def pause_queue(self) -> None:
        self.foreign.connection.execute("HSET", self.foreign.key("meta"), "paused", "1")

    def resume_queue(self) -> None:
        self.foreign.connection.execute("HDEL", self.foreign.key("meta"), "paused")

    def reassign(self, job: JobId, group: str) -> int:
        return _expect_int(self.foreign.greassign(job, group))

    def drain(self, group: str) -> int:
        return _expect_int(self.foreign.gdrain(group))

    def reap(self) -> int:
        return _expect_int(self.foreign.reap())

    def reap_group(self, group: str) -> int:
        return _expect_int(self.foreign.greap_group(group))

    def depth(self, group: str) -> int:
        return _expect_int(self.foreign.depth(group))


def _expect_success(reply: Reply) -> Reply:
    assert not isinstance(reply, ErrorReply), reply
    return reply


def _expect_int(reply: Reply) -> int:
    assert isinstance(reply, int), reply
    return reply


def _from_reply(reply: Reply) -> list[ClaimedJob]:
    assert isinstance(reply, list)
    found: list[ClaimedJob] = []
    for item in reply:
        match item:
            case [bytes(job), b"p", int(token), bytes(group)]:
                found.append((job, token, group.decode()))
            case _:
                raise AssertionError(item)
    return found
