"""A queue of tenants on one body, driven call by call without waiting, and what was started, in order.

The bodies here are not those of `tests/harness`: nothing compares whole states, so calls may follow at full speed.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol, TypeVar

from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import Claimed, Completed, Completion, NewJob, Scheduled, Taken
from echomq.protocol.scripts import load_script
from echomq.protocol.transitions.ack import complete_many, retry
from echomq.protocol.transitions.claim import take
from echomq.protocol.transitions.enqueue import enqueue_many
from echomq.protocol.transitions.maintenance import promote, reap
from echomq.testing.model.engine import Model
from echomq.testing.model.store.keyspace import Keyspace
from tests.support.connection import RawConnection
from tests.support.module_body import native_commands, runs_natively
from tests.support.state import HOUR, make_job_id

__all__ = ["CallRunner", "LuaRunner", "ModelRunner", "ModuleRunner", "TenantQueue", "batched"]

Answer = TypeVar("Answer")
Item = TypeVar("Item")

UNLIMITED_ATTEMPTS = 10**9
"""A cap that no job of a test reaches."""


class CallRunner(Protocol):
    """One body over a database of its own."""

    def run(self, call: Call[Answer]) -> Answer:
        """Run the call and return its answer. Raises what the handle raises."""
        ...


class LuaRunner:
    """The Lua bodies on a real server."""

    def __init__(self, unix_path: str) -> None:
        self.wire = RawConnection(unix_path)

    def run(self, call: Call[Answer]) -> Answer:
        body = load_script(call.transition)
        rest = (len(call.keys), *call.keys, *call.args)
        reply = self.wire.execute(b"EVALSHA", body.sha1, *rest)
        if isinstance(reply, ErrorReply) and reply.code == "NOSCRIPT":
            reply = self.wire.execute(b"EVAL", body.text, *rest)
        return call.decode(reply)


class ModuleRunner(LuaRunner):
    """The commands of the module on a real server that has it loaded; what it lacks runs by its script."""

    def __init__(self, unix_path: str) -> None:
        super().__init__(unix_path)
        self.commands = native_commands(self.wire)

    def run(self, call: Call[Answer]) -> Answer:
        if not runs_natively(self.commands, call):
            return super().run(call)
        return call.decode(self.wire.execute(f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args))


class ModelRunner:
    """The model. Each call takes a millisecond."""

    def __init__(self) -> None:
        self.keyspace = Keyspace()
        self._model = Model(self.keyspace)

    def run(self, call: Call[Answer]) -> Answer:
        self.keyspace.advance(1)
        return self._model.run(call)


class TenantQueue:
    """Lanes with jobs, and claimers that take them. `starts` are the lanes of all jobs taken so far, in order."""

    def __init__(self, runner: CallRunner, keys: QueueKeys) -> None:
        self.runner = runner
        self.keys = keys
        self.starts: list[str | None] = []
        self.attempts: list[Claimed] = []
        self.completed = 0
        self._numbers = itertools.count(1)

    def run(self, call: Call[Answer]) -> Answer:
        return self.runner.run(call)

    def enqueue(self, lane: str | None, count: int) -> list[JobId]:
        """Let so many new jobs wait in the lane, minted after all others."""
        ids = [make_job_id(next(self._numbers)) for _ in range(count)]
        for batch in batched(ids, MAX_BATCH_SIZE):
            self.run(enqueue_many(self.keys, [NewJob(job, b"", lane=lane) for job in batch]))
        return ids

    def take(self, size: int, *, lease_ms: int = HOUR) -> tuple[Claimed, ...]:
        """Claim as a worker does, and note what was started."""
        taken = self.run(take(self.keys, lease_ms=lease_ms, size=size))
        assert isinstance(taken, Taken), taken
        self.starts += [one.lane for one in taken.jobs]
        self.attempts += taken.jobs
        return taken.jobs

    def complete(self, jobs: Iterable[Claimed]) -> None:
        """The jobs are done."""
        for batch in batched(list(jobs), MAX_BATCH_SIZE):
            answers = self.run(complete_many(self.keys, [Completion(one.job_id, one.token) for one in batch]))
            assert all(isinstance(answer, Completed) for answer in answers), answers
            self.completed += len(batch)

    def fail(self, jobs: Iterable[Claimed]) -> None:
        """The jobs fail, and return to their lanes at once."""
        failed = list(jobs)
        for one in failed:
            call = retry(self.keys, one.job_id, one.token, delay_ms=0, max_attempts=UNLIMITED_ATTEMPTS, error="boom")
            assert isinstance(self.run(call), Scheduled)
        for _ in batched(failed, MAX_BATCH_SIZE):
            self.run(promote(self.keys, limit=MAX_BATCH_SIZE))

    def reap(self) -> int:
        """Take back what claimers that died held, as far as their leases have lapsed. Return how many."""
        return len(self.run(reap(self.keys, limit=MAX_BATCH_SIZE, max_attempts=UNLIMITED_ATTEMPTS)).recovered)


def batched(items: Sequence[Item], size: int) -> Iterator[Sequence[Item]]:
    """Return the items in slices of at most `size`."""
    return (items[at : at + size] for at in range(0, len(items), size))
