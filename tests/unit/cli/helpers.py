"""What the tests of the commands share: a queue in memory, a view that keeps what is written, a server's keys."""

import io
import json
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cache
from typing import TypeVar

from echomq.cli.output import View
from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.lanes import SyncLanes
from echomq.client._sync.schedules import SyncSchedules
from echomq.client.node_lease import NodeIdLease
from echomq.errors import EchoMQError, OutcomeUnknownError
from echomq.protocol.call import Call, Reply
from echomq.protocol.limits import MAX_PAYLOAD_BYTES
from echomq.protocol.records import Claimed
from tests.support.model_body import ModelBody

__all__ = [
    "ABSENT",
    "Answer",
    "Keys",
    "Lossy",
    "Memory",
    "Said",
    "Server",
    "added",
    "claimed",
    "killed",
    "never_asked",
]

ABSENT = "JOB0NgWefAEJfs"
"""The id of a job that nobody has added."""

Answer = TypeVar("Answer")


class Memory:
    """Runs calls on the model: a server in memory, whose clock stands still."""

    def __init__(self) -> None:
        self.body = ModelBody()

    def run(self, call: Call[Answer]) -> Answer:
        return self.body.run_exact(call)

    def run_all(self, calls: Sequence[Call[Answer]]) -> list[Answer | EchoMQError]:
        return [self.body.run_exact(call) for call in calls]

    def wait(self, future: Future[None]) -> None:
        future.result(0)

    def jobs(self, queue: str = "mail") -> SyncJobs:
        return SyncJobs(queue, self, cache(lambda: NodeIdLease(node_id=1)), max_payload_bytes=MAX_PAYLOAD_BYTES)

    def schedules(self, queue: str = "mail") -> SyncSchedules:
        nodes = NodeIdLease(node_id=1)
        jobs = SyncJobs(queue, self, lambda: nodes, max_payload_bytes=MAX_PAYLOAD_BYTES)
        return SyncSchedules(jobs, self, lambda: nodes, max_payload_bytes=MAX_PAYLOAD_BYTES)

    def lanes(self, queue: str = "mail") -> SyncLanes:
        return SyncLanes(queue, self)


class Lossy(Memory):
    """Loses the link after these transitions were done and before their answers came."""

    def __init__(self, *losing: str) -> None:
        super().__init__()
        self.losing = losing

    def run(self, call: Call[Answer]) -> Answer:
        answer = super().run(call)
        if call.transition.name in self.losing:
            raise OutcomeUnknownError(call.description, idempotent=True, reason="the link was lost (closed)")
        return answer


@dataclass
class Keys:
    """A server that knows its keys: answers SCAN with `step` keys at a time, and all else from its memory."""

    keys: Sequence[bytes] = ()
    step: int = 2
    asked: int = 0
    trips: int = 0
    memory: Memory = field(default_factory=Memory)
    server: str = "valkey://here:6379/0"

    def run(self, call: Call[Answer]) -> Answer:
        self.trips += 1
        return self.memory.run(call)

    def run_all(self, calls: Sequence[Call[Answer]]) -> Sequence[Answer | EchoMQError]:
        self.trips += 1
        return self.memory.run_all(calls)

    def command(self, *parts: bytes | str | int) -> Reply:
        match parts:
            case ["ZCARD", bytes(key)]:
                return len(self.memory.body.keyspace.zset(key))
            case ["HGET", bytes(key), str(name)]:
                return self.memory.body.keyspace.hash(key).get(name.encode())
            case ["ZSCORE", bytes(key), bytes(member)]:
                score = self.memory.body.keyspace.zset(key).score(member)
                return None if score is None else b"%d" % score
            case ["SCAN", cursor, *_]:
                return self._scan(cursor)
            case _:
                raise AssertionError(f"nobody should send {parts}")

    def _scan(self, cursor: bytes | str | int) -> Reply:
        assert isinstance(cursor, bytes)
        self.asked += 1
        at = int(cursor)
        following = at + self.step
        return [b"%d" % (following if following < len(self.keys) else 0), list(self.keys[at:following])]


class Server(Keys):
    """Its walk finds the keys that its memory got meanwhile too."""

    def command(self, *parts: bytes | str | int) -> Reply:
        if parts[0] == "SCAN":
            return [b"0", [*self.keys, *self.memory.body.dump()]]
        return super().command(*parts)


@dataclass
class Said:
    """What a command wrote, and what a person answers when asked (None: nobody is there)."""

    answer: bool | None = None
    is_json: bool = False
    out: io.StringIO = field(default_factory=io.StringIO)
    err: io.StringIO = field(default_factory=io.StringIO)
    questions: list[str] = field(default_factory=list)

    @property
    def view(self) -> View:
        return View(out=self.out, err=self.err, is_json=self.is_json, ask=self._ask())

    @property
    def lines(self) -> list[list[str]]:
        """The words of each line of data."""
        return [line.split() for line in self.out.getvalue().splitlines()]

    @property
    def data(self) -> dict[str, object]:
        value = json.loads(self.out.getvalue())
        assert isinstance(value, dict)
        return value

    def rows(self, name: str) -> list[dict[str, object]]:
        """The list of this name in the data."""
        found = self.data[name]
        assert isinstance(found, list)
        return found

    @property
    def talk(self) -> str:
        return self.err.getvalue()

    def _ask(self) -> Callable[[str], bool] | None:
        answer = self.answer
        if answer is None:
            return None

        def ask(question: str) -> bool:
            self.questions.append(question)
            return answer

        return ask


def never_asked(question: str) -> bool:
    raise AssertionError(f"nobody should be asked: {question}")


def added(jobs: SyncJobs, payload: bytes = b"x") -> str:
    return str(jobs.enqueue(payload).job_id)


def claimed(jobs: SyncJobs) -> Claimed:
    answer = jobs.claim(lease_ms=1000)
    assert isinstance(answer, Claimed)
    return answer


def killed(jobs: SyncJobs, error: str = "boom", payload: bytes = b"x") -> str:
    job = added(jobs, payload)
    jobs.retry(job, claimed(jobs).token, delay_ms=0, max_attempts=1, error=error)
    return job
