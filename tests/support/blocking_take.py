"""Callers of EMQ.TAKE … BLOCK over raw lines, each on a connection of its own, and a way to know that they wait."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import cast

from echomq.protocol.call import ErrorReply, Reply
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

_DEADLINE_S = 20.0
_LEASE_MS = 60_000


def take_command(keys: QueueKeys, *args: CommandPart) -> tuple[CommandPart, ...]:
    """Return the words of EMQ.TAKE with these arguments."""
    lists = (keys.ring, keys.pending, keys.active, keys.meta, keys.wake, keys.dead, keys.base)
    return ("EMQ.TAKE", *lists, *args)


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeRequest:
    """The arguments of a take that blocks. Its lease is a minute."""

    size: int = 1
    wakeups: bytes = b""
    watcher: str = ""
    park_ms: int | bytes = 60_000
    block_ms: int = 30_000

    def command(self, keys: QueueKeys) -> tuple[CommandPart, ...]:
        """Return the whole command."""
        args = (_LEASE_MS, self.size, self.wakeups, self.watcher, self.park_ms, "BLOCK", self.block_ms)
        return take_command(keys, *args)


@dataclass(frozen=True, slots=True)
class TakeReply:
    """An answer: `word` is ``paused`` as well; jobs are (id, token, lane)."""

    status: bytes
    waited_ms: int
    more: bool = False
    due: bool = False
    wait_ms: int = 0
    corrupt: tuple[bytes, ...] = ()
    jobs: tuple[tuple[bytes, int, bytes], ...] = ()

    @property
    def ids(self) -> list[bytes]:
        return [job for job, _, _ in self.jobs]

    @classmethod
    def decode(cls, reply: Reply) -> "TakeReply":
        """Read a reply with its further element; anything else fails the test."""
        assert isinstance(reply, list), reply
        if len(reply) == 2:
            word, waited = cast("tuple[bytes, int]", reply)
            assert word == b"paused"
            return cls(word, waited)
        assert len(reply) == 7, reply
        word, more, due, wait_ms, broken, jobs, waited = cast(
            "tuple[bytes, int, int, int, list[bytes], list[tuple[bytes, bytes, int, bytes]], int]", reply
        )
        got = tuple((job, token, lane) for job, _, token, lane in jobs)
        return cls(word, waited, more == 1, due == 1, wait_ms, tuple(broken), got)


class BlockingTaker:
    """One connection that asks with BLOCK, and reads the reply when it comes."""

    def __init__(self, unix_path: str, *, db: int = 0) -> None:
        self.connection = RawConnection(unix_path)
        self.id = cast("int", self.connection.execute("CLIENT", "ID"))
        if db:
            assert self.connection.execute("SELECT", db) == b"OK"

    def send(self, keys: QueueKeys, asked: TakeRequest | None = None) -> None:
        """Send the command; nothing is read."""
        self.connection.send([(asked or TakeRequest()).command(keys)])

    def has_reply(self) -> bool:
        """Whether a reply lies there. The server has to have gone round since: ask it something before."""
        return self.connection.has_reply()

    def receive(self) -> TakeReply:
        """Return the reply, once there is one, which is no error."""
        return TakeReply.decode(self.connection.receive())

    def take(self, keys: QueueKeys, asked: TakeRequest) -> TakeReply:
        """Ask, and return the answer, once there is one."""
        self.send(keys, asked)
        return self.receive()

    def receive_error(self) -> ErrorReply:
        """Return the reply, once there is one, which is an error."""
        reply = self.connection.receive()
        assert isinstance(reply, ErrorReply), reply
        return reply

    def close(self) -> None:
        self.connection.close()


def blocked_clients(connection: RawConnection) -> int:
    """Return how many clients of the server wait for keys."""
    told = cast("bytes", connection.execute("INFO", "clients"))
    return int(told.split(b"blocked_clients:")[1].split()[0])


def wait_for_blocked(connection: RawConnection, count: int) -> None:
    """Return once so many clients wait; raise when the server never says so."""
    deadline = time.monotonic() + _DEADLINE_S
    while (now := blocked_clients(connection)) != count:
        assert time.monotonic() < deadline, f"{now} clients wait in place of {count}"


@contextmanager
def blocked_takers(
    server: RealServer, keys: QueueKeys, *asked: TakeRequest, db: int = 0
) -> Iterator[list[BlockingTaker]]:
    """Callers that wait, in this order."""
    with ExitStack() as stack, RawConnection(server.unix_path) as connection:
        before, waiters = blocked_clients(connection), []
        for number, each in enumerate(asked, 1):
            waiter = stack.enter_context(closing(BlockingTaker(server.unix_path, db=db)))
            waiter.send(keys, each)
            wait_for_blocked(connection, before + number)
            waiters.append(waiter)
        yield waiters
