"""Drives a multi-tenant queue with direct protocol calls and records the order in which jobs start.

These runners are faster than those of the contract tests because they do not compare the state after each call.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from echomq.protocol import Claimed, Completed, Completion, NewJob, Scheduled, Taken
from echomq.protocol.ack.calls import complete_many, retry
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import enqueue_many
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import promote, reap
from echomq.protocol.scripts import load_script
from echomq.protocol.sizes import MAX_BATCH_SIZE
from tests.support.connection import RawConnection
from tests.support.memory_body import MemoryDatabase
from tests.support.module_body import is_declined, native_commands, runs_natively
from tests.support.state import HOUR, make_job_id

__all__ = ["CallRunner", "LuaRunner", "MemoryRunner", "ModuleRunner", "TenantQueue", "batched"]


UNLIMITED_ATTEMPTS = 10**9


class CallRunner(Protocol):
    """Runs protocol calls against one implementation."""

    def run[Verdict](self, call: Call[Verdict]) -> Verdict:
        """Run the call and return its verdict."""
        ...


class LuaRunner:
    """Runs calls as Lua scripts on a real server."""

    def __init__(self, unix_path: str) -> None:
        self.connection = RawConnection(unix_path)

    def run[Verdict](self, call: Call[Verdict]) -> Verdict:
        script = load_script(call.transition)
        arguments = (len(call.keys), *call.keys, *call.args)
        reply = self.connection.execute(b"EVALSHA", script.sha1, *arguments)
        if isinstance(reply, ErrorReply) and reply.code == "NOSCRIPT":
            reply = self.connection.execute(b"EVAL", script.text, *arguments)
        return call.decode(reply)


class ModuleRunner(LuaRunner):
    """Runs calls as native commands where the module has them, and as Lua scripts otherwise."""

    def __init__(self, unix_path: str) -> None:
        super().__init__(unix_path)
        self.commands = native_commands(self.connection)

    def run[Verdict](self, call: Call[Verdict]) -> Verdict:
        if not runs_natively(self.commands, call):
            return super().run(call)
        reply = self.connection.execute(f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args)
        return super().run(call) if is_declined(reply) else call.decode(reply)


class MemoryRunner:
    """Runs calls in memory, advancing the clock by one millisecond per call."""

    def __init__(self) -> None:
        self._database = MemoryDatabase()

    def run[Verdict](self, call: Call[Verdict]) -> Verdict:
        self._database.advance(1)
        return self._database.run(call)


class TenantQueue:
    """Acts as both producer and worker for a queue. `starts` lists the lane of every claimed job, in order."""

    def __init__(self, runner: CallRunner, keys: QueueKeys) -> None:
        self.runner = runner
        self.keys = keys
        self.starts: list[str | None] = []
        self.attempts: list[Claimed] = []
        self.completed = 0
        self._numbers = itertools.count(1)

    def run[Verdict](self, call: Call[Verdict]) -> Verdict:
        return self.runner.run(call)

    def enqueue(self, lane: str | None, count: int) -> list[JobId]:
        """Enqueue `count` jobs with increasing ids."""
        ids = [make_job_id(next(self._numbers)) for _ in range(count)]
        for batch in batched(ids, MAX_BATCH_SIZE):
            self.run(enqueue_many(self.keys, [NewJob(job, b"", lane=lane) for job in batch]))
        return ids

    def take(self, size: int, *, lease_ms: int = HOUR) -> tuple[Claimed, ...]:
        """Claim up to `size` jobs and record them."""
        taken = self.run(take(self.keys, lease_ms=lease_ms, size=size))
        assert isinstance(taken, Taken), taken
        self.starts += [job.lane for job in taken.jobs]
        self.attempts += taken.jobs
        return taken.jobs

    def complete(self, jobs: Iterable[Claimed]) -> None:
        for batch in batched(list(jobs), MAX_BATCH_SIZE):
            verdicts = self.run(complete_many(self.keys, [Completion(job.job_id, job.token) for job in batch]))
            assert all(isinstance(verdict, Completed) for verdict in verdicts), verdicts
            self.completed += len(batch)

    def fail(self, jobs: Iterable[Claimed]) -> None:
        """Fail the jobs and make them pending again immediately."""
        failed = list(jobs)
        for job in failed:
            call = retry(self.keys, job.job_id, job.token, delay_ms=0, max_attempts=UNLIMITED_ATTEMPTS, error="boom")
            assert isinstance(self.run(call), Scheduled)
        for _ in batched(failed, MAX_BATCH_SIZE):
            self.run(promote(self.keys, limit=MAX_BATCH_SIZE))

    def reap(self) -> int:
        """Requeue the jobs whose lease has expired and return how many there were."""
        return len(self.run(reap(self.keys, limit=MAX_BATCH_SIZE, max_attempts=UNLIMITED_ATTEMPTS)).recovered)


def batched[Item](items: Sequence[Item], size: int) -> Iterator[Sequence[Item]]:
    return (items[start : start + size] for start in range(0, len(items), size))
