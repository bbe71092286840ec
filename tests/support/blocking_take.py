"""Helpers for sending EMQ.TAKE ... BLOCK over raw connections."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import cast

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from tests.support.connection import CommandPart, RawConnection
from tests.support.servers import RealServer

__all__ = [
    "BlockingTaker",
    "TakeReply",
    "TakeRequest",
    "blocked_clients",
    "blocked_takers",
    "take_command",
    "wait_for_blocked",
]

_TIMEOUT_S = 20.0
_LEASE_MS = 60_000


def take_command(keys: QueueKeys, *args: CommandPart) -> tuple[CommandPart, ...]:
    """Build an EMQ.TAKE command with these arguments."""
    key_names = (keys.ring, keys.pending, keys.active, keys.meta, keys.wake, keys.dead, keys.base)
    return ("EMQ.TAKE", *key_names, *args)


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeRequest:
    """The arguments of a blocking take with a one-minute lease."""

    size: int = 1
    wakeups: bytes = b""
    watcher: str = ""
    park_ms: int | bytes = 60_000
    block_ms: int = 30_000

    def command(self, keys: QueueKeys) -> tuple[CommandPart, ...]:
        """Build the command."""
        args = (_LEASE_MS, self.size, self.wakeups, self.watcher, self.park_ms, "", "BLOCK", self.block_ms)
        return take_command(keys, *args)


@dataclass(frozen=True, slots=True)
class TakeReply:
    """A decoded reply. Each job is (id, token, lane)."""

    status: bytes
    waited_ms: int
    more: bool = False
    due: bool = False
    wait_ms: int = 0
    corrupt: tuple[JobId, ...] = ()
    jobs: tuple[tuple[JobId, int, bytes], ...] = ()

    @property
    def ids(self) -> list[JobId]:
        return [job for job, _, _ in self.jobs]

    @classmethod
    def decode(cls, reply: Reply) -> "TakeReply":
        """Decode the reply to a take with BLOCK, asserting its shape."""
        assert isinstance(reply, list), reply
        if len(reply) == 2:
            status, waited = cast("tuple[bytes, int]", reply)
            assert status == b"paused"
            return cls(status, waited)
        assert len(reply) == 7, reply
        status, more, due, wait_ms, corrupt, jobs, waited = cast(
            "tuple[bytes, int, int, int, list[bytes], list[tuple[bytes, bytes, int, bytes]], int]", reply
        )
        leased = tuple((JobId.from_server(job), token, lane) for job, _, token, lane in jobs)
        return cls(status, waited, more == 1, due == 1, wait_ms, tuple(map(JobId.from_server, corrupt)), leased)


class BlockingTaker:
    """A connection that sends blocking takes and reads their replies separately."""

    def __init__(self, unix_path: str, *, db: int = 0) -> None:
        self.connection = RawConnection(unix_path)
        self.id = cast("int", self.connection.execute("CLIENT", "ID"))
        if db:
            assert self.connection.execute("SELECT", db) == b"OK"

    def send(self, keys: QueueKeys, request: TakeRequest | None = None) -> None:
        """Send a take without waiting for the reply."""
        self.connection.send([(request or TakeRequest()).command(keys)])

    def has_reply(self) -> bool:
        """Return whether a reply has arrived. Run a command on another connection first to flush replies."""
        return self.connection.has_reply()

    def receive(self) -> TakeReply:
        """Wait for a successful reply."""
        return TakeReply.decode(self.connection.receive())

    def take(self, keys: QueueKeys, request: TakeRequest) -> TakeReply:
        """Send a take and wait for the reply."""
        self.send(keys, request)
        return self.receive()

    def receive_error(self) -> ErrorReply:
        """Wait for an error reply."""
        reply = self.connection.receive()
        assert isinstance(reply, ErrorReply), reply
        return reply

    def close(self) -> None:
        self.connection.close()


def blocked_clients(connection: RawConnection) -> int:
    """Return the number of blocked clients."""
    info = cast("bytes", connection.execute("INFO", "clients"))
    return int(info.split(b"blocked_clients:")[1].split()[0])


def wait_for_blocked(connection: RawConnection, count: int) -> None:
    """Wait until exactly `count` clients are blocked."""
    deadline = time.monotonic() + _TIMEOUT_S
    while (actual := blocked_clients(connection)) != count:
        assert time.monotonic() < deadline, f"expected {count} blocked clients, found {actual}"


@contextmanager
def blocked_takers(
    server: RealServer, keys: QueueKeys, *requests: TakeRequest, db: int = 0
) -> Iterator[list[BlockingTaker]]:
    """Block one client per request, in order."""
    with ExitStack() as stack, RawConnection(server.unix_path) as connection:
        before, waiters = blocked_clients(connection), []
        for number, request in enumerate(requests, 1):
            waiter = stack.enter_context(closing(BlockingTaker(server.unix_path, db=db)))
            waiter.send(keys, request)
            wait_for_blocked(connection, before + number)
            waiters.append(waiter)
        yield waiters
