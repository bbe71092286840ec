"""Sends raw calls to the scripts in memory, bypassing the protocol layer's validation and decoding."""

from echomq.protocol.call import Arg, Call, ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.testing.server.store import SortedSet
from tests.support.memory_body import MemoryDatabase

__all__ = ["MINTED_MS", "RawClient"]

MINTED_MS = 1_767_225_600_000


class RawClient:
    """One queue on an audited database."""

    def __init__(self) -> None:
        self.database = MemoryDatabase(MINTED_MS, audit=True)
        self.keys = QueueKeys("q")

    def job(self, number: int) -> bytes:
        return JobId.from_snowflake(JobId.smallest_at(MINTED_MS).snowflake + number).encode()

    def job_key(self, job: bytes) -> bytes:
        return self.keys.job(JobId(job.decode()))

    def send(
        self,
        name: str,
        keys: dict[str, bytes],
        args: dict[str, Arg],
        *,
        more_args: tuple[Arg, ...] = (),
    ) -> Reply:
        """Send keys and arguments by name. Omitted arguments are empty."""
        (transition,) = (transition for transition in TRANSITIONS if transition.name == name)
        assert args.keys() <= set(transition.args)
        key_values = [keys[key] for key in transition.keys if key in keys]
        arg_values = [*(args.get(arg, b"") for arg in transition.args), *more_args]
        reply = self.database.reply(Call(transition, key_values, arg_values, lambda reply: reply, name))
        return reply.text if isinstance(reply, ErrorReply) else reply

    # --- common transitions -------------------------------------------------------------------------------------------

    def enqueue(self, job: bytes, payload: bytes = b"p", *, max_attempts: Arg = b"") -> Reply:
        keys = {"job": self.job_key(job), "pending": self.keys.pending}
        args = {"id": job, "payload": payload, "max_attempts": max_attempts, "options": b""}
        return self.send("enqueue", keys, args)

    def enqueue_grouped(self, job: bytes, group: str = "g") -> None:
        """Add a job to a lane like a foreign `genqueue`, without updating the ring."""
        row = self.job_key(job)
        for name, value in (
            (b"state", b"pending"),
            (b"attempts", b"0"),
            (b"payload", b"p"),
            (b"group", group.encode()),
        ):
            self.database.execute("HSET", row, name, value)
        self.database.execute("ZADD", self.keys.lane(group), 0, job)

    def claim(self, *, lease_ms: int = 1000) -> Reply:
        keys = {"pending": self.keys.pending, "active": self.keys.active, "base": self.keys.base}
        return self.send("claim", keys, {"lease_ms": lease_ms})

    def lease_grouped(self, job: bytes, group: str = "g", *, lease_ms: int = 1000) -> None:
        """Lease a lane's job like a foreign `gclaim`, without updating the ring."""
        row = self.job_key(job)
        self.database.execute("ZREM", self.keys.lane(group), job)
        self.database.execute("HINCRBY", row, b"attempts", 1)
        self.database.execute("HSET", row, b"state", b"active")
        self.database.execute("ZADD", self.keys.active, self.database.now_ms + lease_ms, job)
        self.database.execute("HINCRBY", self.keys.group_active, group.encode(), 1)

    def complete(self, job: bytes, token: Arg = 1, *, result: bytes = b"", result_ttl_ms: Arg = b"") -> Reply:
        keys = {"active": self.keys.active, "job": self.job_key(job)}
        args = {"id": job, "token": token, "base": self.keys.base, "result_ttl_ms": result_ttl_ms, "result": result}
        return self.send("complete", keys, args)

    def retry(self, job: bytes, token: Arg = 1, *, max_attempts: int = 3, error: bytes = b"boom") -> Reply:
        keys = {"active": self.keys.active, "schedule": self.keys.schedule, "dead": self.keys.dead}
        args: dict[str, Arg] = {"id": job, "token": token, "delay_ms": 500, "max_attempts": max_attempts}
        return self.send("retry", keys | {"job": self.job_key(job)}, args | {"reason": error, "base": self.keys.base})

    def reap(self, *, limit: Arg = b"", max_attempts: Arg = b"", ids: bytes = b"ids") -> Reply:
        args = {"base": self.keys.base, "limit": limit, "max_attempts": max_attempts, "naming": ids}
        return self.send("reap", {"active": self.keys.active, "pending": self.keys.pending}, args)

    def promote(self, *, limit: Arg = b"") -> Reply:
        keys = {"schedule": self.keys.schedule, "pending": self.keys.pending}
        return self.send("promote", keys, {"base": self.keys.base, "limit": limit})

    # --- inspection ---------------------------------------------------------------------------------------------------

    def row(self, job: bytes) -> dict[bytes, bytes]:
        return self.database.get(self.job_key(job), dict)

    def members(self, key: bytes) -> list[bytes]:
        return [member for _, member in self.database.get(key, SortedSet).order]
