"""Fuzz the native module against the Lua scripts, in a real server under the sanitizers. Run it with `make fuzz`.

Two databases hold the same corrupt queue. Each call runs through the module on one and through Lua on the other, in one
transaction so that both see the same clock. The fuzzer checks that:

* the server does not crash and the sanitizers report nothing;
* a call that returns an error changes nothing;
* a well-formed call has the same reply and effects as in Lua;
* a well-formed call is declined only if the queue or one of its jobs needs the script;
* users without access to the whole queue are rejected;
* a replica without the module stays identical.

To reproduce a failure, pass the reported `--seed` and `--case`.
"""

import argparse
import json
import re
import shutil
import sys
import tempfile
import time
from pathlib import Path
from random import Random
from typing import cast

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import load_script
from tests.fuzz.calls import FuzzCall, random_call
from tests.fuzz.databases import BASE, expected_type, random_database
from tests.fuzz.server import fuzz_server, wait_for_replication
from tests.fuzz.state import FuzzError, State, comparable, compare_replica, difference, dump, tokens
from tests.support.connection import RawConnection
from tests.support.module_body import is_declined, native_commands
from tests.support.servers import free_port

__all__ = ["ALLOCATION_FAILED", "Fuzzer", "main"]

_ROOT = Path(__file__).parents[2]
_CALLS_PER_CASE = 12
# Errors for input that the Lua scripts accept.
_MODULE_ONLY_ERRORS = (
    "must be an integer",
    "longer than 64 KiB",
    "must start with",
    "same queue",
    "base must be",
)
_ENQUEUES = ("enqueue", "genqueue", "enqueue_many")
ALLOCATION_FAILED = "memory allocation failed"
_FAIL_ALLOC_ONE_IN = 60


def _comparable_reply(reply: Reply) -> object:
    """Reduce an error to its code, because the messages may differ."""
    return ("error", reply.code) if isinstance(reply, ErrorReply) else reply


def _has_unusual_job(call: FuzzCall, state: State) -> bool:
    """Return whether the queue has a job that makes this command decline if it reaches it."""
    if call.transition.name == "complete_recorded":
        return any(b"parent" in (_row(state, job) or {}) for job in call.parts)
    return call.transition.name == "take" and any(
        _needs_repair(_row(state, job), key)
        for key, (kind, members, *_) in state.items()
        if key.endswith(b":pending") and kind == b"zset"
        for job in cast("list[bytes]", members)[::2]
    )


def _has_corruption(state: State) -> bool:
    """Return whether any key has the wrong type, or the module cannot parse a counter or a limit."""
    for key, (kind, value, *_) in state.items():
        if expected_type(key) not in (kind, None):
            return True
        for field, text in cast("dict[bytes, bytes]", value).items() if kind == b"hash" else ():
            is_number = key.endswith((b":gactive", b":glimit")) or field in (b"attempts", b"count", b"concurrency")
            if is_number and not re.fullmatch(rb"0|[1-9]\d{0,14}|-[1-9]\d{0,13}", text):
                return True
            if (field == b"rate" or key.endswith(b":grate")) and not _is_rate(text):
                return True
    return False


def _is_rate(text: bytes) -> bool:
    if not re.fullmatch(rb"[1-9]\d* [1-9]\d* [1-9]\d*", text):
        return text == b"unlimited"
    count, period, burst = map(int, text.split())
    return count <= 10**12 and burst * period <= 5 * 10**14


def _row(state: State, job: bytes) -> dict[bytes, bytes] | None:
    """Return a job's fields, or None if its row is not a hash."""
    kind, fields, *_ = state.get(BASE + b"job:" + job, (b"hash", {}))
    return cast("dict[bytes, bytes]", fields) if kind == b"hash" else None


def _needs_repair(row: dict[bytes, bytes] | None, ready_set: bytes) -> bool:
    if row is None or b"attempts" not in row:
        return row is None
    own_set = BASE + (b"g:%b:pending" % row[b"group"] if b"group" in row else b"pending")
    return ready_set != own_set or not re.fullmatch(rb"0|-?[1-9]\d{0,13}", row[b"attempts"])


def _check_decline(call: FuzzCall, reply: Reply, state: State) -> None:
    """Check that the module declined a well-formed call on a marked queue, and no call without a reason."""
    marks = [b"lua_only", b"backlog", b"resent"] if call.transition.name in _ENQUEUES else [b"lua_only"]
    has_reports = False
    if call.transition.name == "take":
        marks += [b"ring", b"throttled", b"share"]
        has_reports = len(call.parts) == len(call.transition.keys) + len(call.transition.args)
    needs_script = has_reports or any(BASE + mark in state for mark in marks)
    has_reason = _has_corruption(state) if "a key is corrupt" in str(reply) else _has_unusual_job(call, state)
    if is_declined(reply) and not needs_script and not has_reason:
        raise FuzzError(f"module declined a call that it implements: {reply}")
    if needs_script and not isinstance(reply, ErrorReply):
        raise FuzzError(f"module ran a call that requires the script: {reply!r:.300}")


_USERS = {
    "full_access": ["~emq:{q}:*"],
    "partial_access": ["~emq:{q}:[a-z]*"],
    "other_queue": ["~emq:{x}:*", "~{q}:*", "~x*"],
}
_ENCODINGS = {
    "hash-max-listpack-entries": (512, 512, 0, 3),
    "hash-max-listpack-value": (64, 64, 4),
    "zset-max-listpack-entries": (128, 128, 0, 3),
    "set-max-listpack-entries": (128, 128, 0),
    "list-max-listpack-size": (-2, -2, 1, 2),
}


class Fuzzer:
    """The connections and statistics of one run."""

    def __init__(self, connection: RawConnection, replica: RawConnection, seed: int, path: str) -> None:
        self.connection, self.replica, self.seed, self.path = connection, replica, seed, path
        native = native_commands(connection)
        self.transitions = [t for t in TRANSITIONS if t.name in native]
        self.calls = self.compared = self.rejected = self.allocation_failures = self.cases = 0
        self.history: list[list[bytes]] = []
        version = cast("bytes", connection.execute("INFO", "server")).split(b"redis_version:")[1].split(b".")
        self.has_transaction_clock = (int(version[0]), int(version[1])) >= (7, 2)
        self.has_field_ttl = connection.execute("COMMAND", "INFO", "HPEXPIRE") != [None]
        connection.execute("DEBUG", "SET-ACTIVE-EXPIRE", 0)
        for transition in self.transitions:
            connection.execute("SCRIPT", "LOAD", load_script(transition).text)
        self.users: dict[str, RawConnection] = {}
        for name, patterns in _USERS.items():
            connection.execute("ACL", "SETUSER", name, "on", "nopass", "+@all", *patterns)
            self.users[name] = RawConnection(path)
            self.users[name].execute("AUTH", name, "")

    @property
    def summary(self) -> str:
        """The statistics as one line."""
        return (
            f"{self.cases} databases, {self.calls} calls, {self.rejected} rejected, "
            f"{self.compared} compared with Lua, {self.allocation_failures} allocation failures"
        )

    def reset(self, rng: Random) -> list[list[bytes]]:
        """Flush the server, choose random encodings, and return the commands for a new database."""
        self.connection.execute("FLUSHALL")
        for name, sizes in _ENCODINGS.items():
            self.connection.execute("CONFIG", "SET", name, rng.choice(sizes))
        self.cases += 1
        commands = random_database(rng, self.connection.now_ms())
        return [command for command in commands if self.has_field_ttl or command[0] != b"HPEXPIRE"]

    def run_case(self, number: int) -> None:
        """Build the database for this case number and run random calls on it. Raises `FuzzError`."""
        rng = Random(f"{self.seed}/{number}")
        commands = self.reset(rng)
        self.history = commands
        # Use one transaction so that TTLs expire at the same time in both databases.
        self.connection.pipeline(
            [[b"MULTI"], [b"SELECT", 0], *commands, [b"SELECT", 1], *commands, [b"SELECT", 0], [b"EXEC"]]
        )
        time.sleep(0.003)  # let 1 ms TTLs expire
        before = dump(self.connection)
        for _ in range(_CALLS_PER_CASE):
            call = random_call(rng, self.transitions, tokens(before[0]))
            self.history = [*commands, call.command]
            user = rng.choice([*_USERS]) if rng.random() < 0.05 else ""
            before = self._check_call(call, before, user=user, standalone=rng.random() < 0.1)
            if before[0].keys() != before[1].keys() or comparable(before[0]) != comparable(before[1]):
                break
        compare_replica(self.connection, self.replica)

    def _check_call(self, call: FuzzCall, before: list[State], *, user: str, standalone: bool) -> list[State]:
        self.calls += 1
        transition, keys = call.transition, len(call.transition.keys)
        script: list[bytes | int] = [b"EVALSHA", load_script(transition).sha1, min(keys, len(call.parts)), *call.parts]
        lua_replies: list[Reply] = []
        if user:
            reply = self.users[user].execute(*call.command)
            declares_all_keys = transition.name == "enqueue" and user == "partial_access"
            if user != "full_access" and not declares_all_keys and not isinstance(reply, ErrorReply):
                raise FuzzError(f"user {user} was not rejected: {reply!r:.300}")
        elif standalone:
            reply = self.connection.execute(*call.command)
        else:
            commands: list[list[bytes | int]] = [
                [b"SELECT", 0],
                [*call.command],
                [b"SELECT", 1],
                script,
                [b"SELECT", 0],
            ]
            replies = self.connection.pipeline([[b"MULTI"], *commands, [b"EXEC"]])
            results = replies[-1]
            if isinstance(results, ErrorReply):
                raise FuzzError(f"EXEC: {results}")
            reply, lua_replies = cast("list[Reply]", results)[1], cast("list[Reply]", results)[3:4]
        after = dump(self.connection)
        if isinstance(reply, ErrorReply):
            self.rejected += 1
            self.allocation_failures += ALLOCATION_FAILED in reply.text
            expected = {key: entry for key, entry in before[0].items() if key in after[0] or cast("int", entry[2]) < 0}
            if expected != after[0]:
                raise FuzzError(f"state changed despite an error ({reply}):{difference(expected, after[0])}")
        if call.is_well_formed:
            _check_decline(call, reply, before[0])
        if lua_replies and call.is_well_formed and self.has_transaction_clock and not is_declined(reply):
            self.compared += 1
            self._compare(reply, lua_replies[0], after)
        return after

    def _compare(self, reply: Reply, lua_reply: Reply, after: list[State]) -> None:
        if isinstance(reply, ErrorReply) and any(
            text in str(reply) for text in (*_MODULE_ONLY_ERRORS, ALLOCATION_FAILED)
        ):
            return
        if _comparable_reply(reply) != _comparable_reply(lua_reply):
            raise FuzzError(f"module replied {reply!r:.2000}\n   Lua replied {lua_reply!r:.2000}")
        module_state, lua_state = comparable(after[0]), comparable(after[1])
        if module_state != lua_state:
            raise FuzzError(f"module and Lua states differ ({reply!r:.300}):{difference(module_state, lua_state)}")


def _format_history(history: list[list[bytes]]) -> str:
    return json.dumps([[part.decode("latin-1") for part in command] for command in history])


def main(fuzzer_class: type[Fuzzer] = Fuzzer) -> int:
    """Parse the command line, run the fuzzer and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120.0)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument("--case", type=int, default=None, help="run only this case")
    parser.add_argument("--module", default=None, help="path of the module to load")
    parser.add_argument("--fail-alloc", action="store_true", help="make random allocations fail")
    parser.add_argument("--no-sanitizers", action="store_true", help="the module was built without sanitizers")
    parser.add_argument("--keep-going", action="store_true", help="continue after failures other than crashes")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="emq-fuzz-"))
    sanitized, fail_alloc_one_in = not options.no_sanitizers, _FAIL_ALLOC_ONE_IN if options.fail_alloc else 0
    default_module = _ROOT / "module" / ("emq-fail-alloc.so" if options.fail_alloc else "emq-sanitized.so")
    module = options.module or str(default_module)
    failures, port = 0, str(free_port())
    try:
        with (
            fuzz_server(
                *(directory / "primary", "--port", port, "--loadmodule", module, "--enable-module-command", "yes"),
                sanitized=sanitized,
                fail_alloc_one_in=fail_alloc_one_in,
            ) as primary,
            fuzz_server(
                directory / "replica", "--port", "0", "--replicaof", f"127.0.0.1 {port}", sanitized=False
            ) as replica_server,
            RawConnection(primary[0]) as connection,
            RawConnection(replica_server[0]) as replica,
        ):
            process = primary[1]
            wait_for_replication(replica)
            fuzz = fuzzer_class(connection, replica, options.seed, primary[0])
            deadline, number = time.monotonic() + options.seconds, 0
            while time.monotonic() < deadline:
                number = options.case if options.case is not None else number
                try:
                    fuzz.run_case(number)
                except FuzzError as error:
                    failures += 1
                    print(
                        f"FAILURE seed {options.seed} case {number}: {fuzz.history[-1]!r:.1500}\n   {error}",
                        flush=True,
                    )
                    if not options.keep_going:
                        print(_format_history(fuzz.history)[:20000])
                        return 1
                except (ConnectionError, OSError) as error:
                    process.wait(20)
                    print(f"CRASH seed {options.seed} case {number}: {fuzz.history[-1]!r:.3000}\n   {error!r}")
                    print((directory / "primary" / "output").read_text(errors="replace")[:6000])
                    log = (directory / "primary" / "log").read_text(errors="replace")
                    print(log[max(log.find("BUG REPORT START") - 200, 0) :][:6000])
                    return 1
                if options.case is not None:
                    break
                number += 1
            print(f"seed {options.seed}: {fuzz.summary}, {failures} failures in {options.seconds:.0f} s")
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
