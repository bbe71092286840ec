"""Fuzz EMQ.TAKE ... BLOCK by building a corrupt queue while clients are blocked on it.

The database is written one command at a time, mixed with module calls, client kills and unblocks. The server must not
crash, every request must get exactly one reply, and a replica without the module must end up identical. The options
are those of differential.py.
"""

import sys
import time
from random import Random
from typing import cast

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.claim.calls import TAKE
from tests.fuzz.calls import random_call
from tests.fuzz.databases import BASE, IDS, random_key
from tests.fuzz.differential import ALLOCATION_FAILED, Fuzzer, main
from tests.fuzz.state import FuzzError, compare_replica, dump, tokens
from tests.support.connection import RawConnection

_WAITERS = 3
_TIMEOUT_S = 20.0
_STATUSES_BY_LENGTH = {1: (b"paused",), 7: (b"taken", b"empty", b"full")}


def _disturbance(rng: Random) -> list[list[bytes]]:
    """Return commands that another application or an operator might run."""
    keys = [BASE + b"pending", BASE + b"ring", BASE + b"wake", random_key(rng)]
    key, other, job = rng.choice(keys), rng.choice(keys), rng.choice(IDS)
    choices: list[list[list[bytes]]] = [
        [[b"SET", key, b"text"]],
        [[b"RENAME", key, other]],
        [[b"COPY", key, other, b"REPLACE"]],
        [[b"PEXPIRE", key, b"1"]],
        [[b"SWAPDB", b"0", b"1"]],
        [[b"FLUSHDB"]],
        [[b"HSET", BASE + b"meta", rng.choice([b"paused", b"concurrency"]), b"1"]],
        [[b"MULTI"], [b"RPUSH", key, b"a"], [b"DEL", key], [b"ZADD", key, b"0", job], [b"EXEC"]],
        [[b"EVAL", b"redis.call('ZADD', KEYS[1], 0, ARGV[1]) redis.call('DEL', KEYS[1])", b"1", key, job]],
        [[b"CONFIG", b"SET", b"echomq.blocking", rng.choice([b"yes", b"no"])]],
    ]
    return rng.choice(choices)


class _Waiter:
    """A client that repeatedly sends a blocking take."""

    def __init__(self, path: str) -> None:
        self.connection = RawConnection(path)
        self.id = cast("int", self.connection.execute("CLIENT", "ID"))
        self.is_waiting = False


class BlockingFuzzer(Fuzzer):
    """Runs each random database against several blocked clients."""

    waiters: list[_Waiter]
    replies = 0

    @property
    def summary(self) -> str:
        return (
            f"{self.cases} databases, {self.calls} commands, {self.replies} replies, "
            f"{self.allocation_failures} allocation failures"
        )

    def run_case(self, number: int) -> None:
        rng = Random(f"{self.seed}/waiting/{number}")
        commands = self.reset(rng)
        self.history = []
        self.waiters = [_Waiter(self.path) for _ in range(_WAITERS)]
        for command in commands:
            self._send_takes(rng)
            self._execute(command)
            if rng.random() < 0.3:
                self._interfere(rng)
        self._close_waiters()
        self.connection.execute("CONFIG", "SET", "echomq.blocking", "yes")
        time.sleep(0.003)  # let 1 ms TTLs expire
        compare_replica(self.connection, self.replica)

    def _execute(self, command: list[bytes]) -> None:
        self.history.append(command)
        reply = self.connection.execute(*command)
        self.calls += 1
        self.rejected += isinstance(reply, ErrorReply)
        self._read_replies()

    def _interfere(self, rng: Random) -> None:
        """Run a random action between two setup commands."""
        match rng.randrange(11):
            case 0:
                self._execute(
                    [b"CLIENT", b"UNBLOCK", b"%d" % rng.choice(self.waiters).id, rng.choice([b"TIMEOUT", b"ERROR"])]
                )
            case 1:
                victim = rng.choice(self.waiters)
                self.waiters.remove(victim)
                self._execute([b"CLIENT", b"KILL", b"ID", b"%d" % victim.id])
                victim.connection.close()
                self.waiters.append(_Waiter(self.path))
            case 2:
                self._execute([b"DEL", BASE + rng.choice([b"pending", b"ring", b"wake", b"meta", b"active"])])
            case 3:
                self._execute([b"HSET", BASE + b"job:" + rng.choice(IDS), b"attempts", b"0"])
                self._execute([b"ZADD", BASE + b"pending", b"0", rng.choice(IDS)])
            case 4:
                self._execute([b"LPUSH", BASE + b"wake", rng.choice([b"1", b"7", b"beat", b"", b"x" * 70_000])])
            case 5 | 6:
                for command in _disturbance(rng):
                    self._execute(command)
            case _:
                self._execute(random_call(rng, self.transitions, tokens(dump(self.connection)[0])).command)

    def _send_takes(self, rng: Random) -> None:
        for waiter in self.waiters:
            if waiter.is_waiting:
                continue
            parts = random_call(rng, [TAKE], {}).parts
            parts += [b""] * (len(TAKE.keys) + len(TAKE.args) - len(parts))
            parts += [
                rng.choice([b"BLOCK", b"BLOCK", b"BLOCK", b"block", b"BLOC"]),
                rng.choice([b"1", b"3600000", b"0"]),
            ]
            command = [b"EMQ.TAKE", *parts]
            self.history.append(command)
            waiter.connection.send([command])
            waiter.is_waiting = True
            self._wait_until_blocked(waiter)

    def _wait_until_blocked(self, waiter: _Waiter) -> None:
        """Wait until the client is blocked or has a reply."""
        deadline = time.monotonic() + _TIMEOUT_S
        while not waiter.connection.has_reply():
            client_info = cast("bytes", self.connection.execute("CLIENT", "LIST", "ID", waiter.id))
            if b"b" in client_info.partition(b" flags=")[2].partition(b" ")[0]:
                return
            if time.monotonic() > deadline:
                raise FuzzError(f"the client is neither blocked nor has a reply: {client_info!r}")
        self._read_replies()

    def _read_replies(self) -> None:
        self.connection.execute("PING")
        for waiter in self.waiters:
            if waiter.is_waiting and waiter.connection.has_reply():
                self._check_reply(waiter.connection.receive())
                waiter.is_waiting = False

    def _check_reply(self, reply: Reply) -> None:
        self.replies += 1
        if isinstance(reply, ErrorReply):
            self.allocation_failures += ALLOCATION_FAILED in reply.text
            return
        if not isinstance(reply, list) or not isinstance(reply[-1], int):
            raise FuzzError(f"malformed reply: {reply!r:.500}")
        if reply[0] not in _STATUSES_BY_LENGTH.get(len(reply) if len(reply) > 2 else 1, ()):
            raise FuzzError(f"malformed reply: {reply!r:.500}")

    def _close_waiters(self) -> None:
        """Unblock and close all clients, checking that each request got exactly one reply."""
        for waiter in self.waiters:
            if waiter.is_waiting:
                self.connection.execute("CLIENT", "UNBLOCK", waiter.id)
                self._check_reply(waiter.connection.receive())
            if waiter.connection.execute("PING") != b"PONG":
                raise FuzzError("unsolicited reply")
            waiter.connection.close()


if __name__ == "__main__":
    sys.exit(main(BlockingFuzzer))
