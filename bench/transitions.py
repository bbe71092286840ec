"""Compare the server time of each transition as a native command and as a Lua script.

    python bench/transitions.py [--json] [--rounds N] [--jobs N] [--module PATH]

Jobs pass through every native transition, individually and in batches of 100, in four configurations: no lanes, 100
lanes, an append-only file and a replica. Lua and the module alternate on the same server in pipelines of 400 jobs, each
preceded by a warm-up pipeline.

- script, module: microseconds per job inside the command, from `INFO commandstats`.
- total: CPU time of the server's main thread, including networking, persistence and replication.

To reduce noise, the result is the lower quartile of the half of the samples with the least scheduler delay.

`--json` prints the module-to-Lua ratio for enqueue, claim and complete, and the microseconds per job for a batched
enqueue_many, take and complete_recorded.
"""

import argparse
import json
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import cast

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from msgspec.structs import replace

from echomq.protocol import Completion, NewJob
from echomq.protocol.ack.calls import complete_recorded
from echomq.protocol.ack.records import Retention
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.claim.calls import claim, take
from echomq.protocol.enqueue.calls import enqueue, enqueue_many, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from echomq.protocol.scripts import load_script
from tests.support.connection import CommandPart, RawConnection
from tests.support.servers import RealServer, built_module, valkey_server

LEASE_MS = 3_600_000
PIPELINE = 400
WARM_UP = 200
BATCH = 100
LANES = 100
FIRST = Token(1)
PAYLOAD = b"x" * 100
RETENTION = Retention(receipt_ttl_ms=LEASE_MS, max_jobs=1_000, max_bytes=1 << 22, max_age_ms=LEASE_MS)
NOT_MEASURED = ""
MODES = ("lua", "module")
SINGLE_JOB = ("enqueue", "claim", "complete_recorded")
CYCLE = ("enqueue_many", "take", "complete_recorded")


@dataclass(frozen=True, slots=True)
class Step:
    """One transition applied to many jobs."""

    name: str
    size: int
    calls: Sequence[Call[object]]


@dataclass(frozen=True, slots=True)
class Sample:
    """Microseconds per job for one pipeline: inside commands, in total, and waiting for the CPU."""

    call_us: float
    total_us: float
    waited_us: float


Costs = dict[tuple[str, int], dict[str, list[Sample]]]


def individually(keys: QueueKeys, jobs: Sequence[JobId], lanes: int) -> Iterator[Step]:
    """Yield the steps of a job life cycle with one job per call."""
    if lanes:
        enqueues = [genqueue(keys, job, PAYLOAD, lane=f"lane-{n % lanes}") for n, job in enumerate(jobs)]
        yield Step("genqueue", 1, enqueues)
    else:
        yield Step("enqueue", 1, [enqueue(keys, job, PAYLOAD) for job in jobs])
        yield Step("claim", 1, [claim(keys, lease_ms=LEASE_MS) for _ in jobs[::2]])
    yield Step(NOT_MEASURED if lanes else "take", 1, [fetch(keys, 1, lanes) for _ in (jobs if lanes else jobs[1::2])])
    yield Step("complete_recorded", 1, [completion(keys, [job]) for job in jobs])


def in_batches(keys: QueueKeys, jobs: Sequence[JobId], lanes: int) -> Iterator[Step]:
    """Yield the steps of a job life cycle with 100 jobs per call."""
    new_jobs = [NewJob(job, PAYLOAD, lane=f"lane-{n % lanes}" if lanes else None) for n, job in enumerate(jobs)]
    yield Step("enqueue_many", BATCH, [enqueue_many(keys, batch) for batch in batched(new_jobs)])
    yield Step(NOT_MEASURED if lanes else "take", BATCH, [fetch(keys, BATCH, lanes) for _ in batched(jobs)])
    yield Step("complete_recorded", BATCH, [completion(keys, batch) for batch in batched(jobs)])


def fetch(keys: QueueKeys, size: int, lanes: int) -> Call[object]:
    """Return a take. Only the script serves lanes."""
    return replace(take(keys, lease_ms=LEASE_MS, size=size), needs_script=lanes > 0)


def completion(keys: QueueKeys, jobs: Sequence[JobId]) -> Call[object]:
    """Return the call that completes jobs and records them in the history."""
    return complete_recorded(keys, [Completion(job, FIRST) for job in jobs], PAYLOAD * len(jobs), RETENTION)


def batched[T](items: Sequence[T]) -> list[Sequence[T]]:
    """Split items into batches."""
    return [items[offset : offset + BATCH] for offset in range(0, len(items), BATCH)]


def encode(call: Call[object], mode: str) -> list[CommandPart]:
    """Return the command for a call."""
    if mode == "module" and not call.needs_script:
        return [f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args]
    return ["EVALSHA", load_script(call.transition, standalone=True).sha1, len(call.keys), *call.keys, *call.args]


class Runner:
    """Measures Lua and the module on one server."""

    def __init__(self, server: RealServer, connection: RawConnection) -> None:
        self._connection = connection
        self._clock = Path(f"/proc/{server.pid}/task/{server.pid}/schedstat")
        self.costs: Costs = {}

    def run_steps(self, cycles: dict[str, list[Step]]) -> None:
        """Run the same steps in both dispatch modes, alternating between pipelines."""
        self._connection.execute("FLUSHALL")
        for steps in zip(*cycles.values(), strict=True):
            commands = {
                mode: [encode(call, mode) for call in step.calls] for mode, step in zip(cycles, steps, strict=True)
            }
            name, size = steps[0].name, steps[0].size
            self._load(steps[0])
            warm_up, width = WARM_UP // size, (WARM_UP + PIPELINE) // size
            for turn, offset in enumerate(range(0, len(commands[MODES[0]]), width)):
                for mode in MODES if turn % 2 else MODES[::-1]:
                    self._run(NOT_MEASURED, size, mode, commands[mode][offset : offset + warm_up])
                    self._run(name, size, mode, commands[mode][offset + warm_up : offset + width])
        assert self._connection.execute("EXISTS", *[QueueKeys(name).active for name in MODES]) == 0, (
            "jobs were left behind"
        )

    def _load(self, step: Step) -> None:
        self._connection.execute("SCRIPT", "LOAD", load_script(step.calls[0].transition, standalone=True).text)

    def _run(self, name: str, size: int, mode: str, commands: Sequence[Sequence[CommandPart]]) -> None:
        if not commands:
            return
        self._connection.execute("CONFIG", "RESETSTAT")
        ran_us, waited_us = self._spent_us()
        for reply in self._connection.pipeline(commands):
            if isinstance(reply, ErrorReply):
                raise reply
        self._connection.execute("PING")  # wait for the work that the server does between event loop iterations
        ran_till_us, waited_till_us = self._spent_us()
        if name != NOT_MEASURED:
            call_us = self._call_us(name if mode == "module" else None)
            jobs = len(commands) * size
            found = Sample(call_us / jobs, (ran_till_us - ran_us) / jobs, (waited_till_us - waited_us) / jobs)
            self.costs.setdefault((name, size), {}).setdefault(mode, []).append(found)

    def _spent_us(self) -> tuple[float, float]:
        """Return how long the server's thread has run, and how long it has waited to run."""
        if not self._clock.exists():
            return 0.0, 0.0
        ran_ns, waited_ns, _ = self._clock.read_text().split()
        return int(ran_ns) / 1000, int(waited_ns) / 1000

    def _call_us(self, name: str | None) -> int:
        stats = cast("bytes", self._connection.execute("INFO", "commandstats")).decode()
        command = "evalsha" if name is None else rf"emq\.{name}"
        found = re.search(rf"cmdstat_{command}:calls=\d+,usec=(\d+)", stats, re.IGNORECASE)
        assert found is not None, stats
        return int(found[1])


def low_noise(samples: Sequence[Sample], cost: Callable[[Sample], float]) -> float:
    """Return the lower quartile of the samples with the least scheduler delay."""
    undisturbed = sorted(samples, key=lambda found: found.waited_us)[: (len(samples) + 1) // 2]
    return sorted(map(cost, undisturbed))[len(undisturbed) // 4]


def call_us(samples: Sequence[Sample]) -> float:
    """Return the time per job inside commands."""
    return low_noise(samples, lambda found: found.call_us)


def total_us(samples: Sequence[Sample]) -> float:
    """Return the total server CPU time per job."""
    return low_noise(samples, lambda found: found.total_us)


def measure(options: argparse.Namespace, *, lanes: int = 0, persistent: bool = False, replica: bool = False) -> Costs:
    """Measure both life cycles on a server with the given configuration."""
    numbers = range(1 << 40, (1 << 40) + options.jobs)
    jobs = [JobId.from_snowflake(number) for number in numbers]
    cycles: Sequence[Callable[[QueueKeys, Sequence[JobId], int], Iterator[Step]]] = (individually, in_batches)
    with ExitStack() as stack:
        load = ("--loadmodule", options.module, "--repl-diskless-sync-delay", "0")
        server = stack.enter_context(valkey_server(*load, tcp=replica, persistent=persistent))
        connection = stack.enter_context(RawConnection(server.unix_path))
        if replica:
            stack.enter_context(valkey_server("--replicaof", f"127.0.0.1 {server.port}"))
            assert connection.execute("SET", "joined", "1") == b"OK"
            assert connection.execute("WAIT", 1, 20_000) == 1, "the replica did not connect"
        runner = Runner(server, connection)
        for build_steps in cycles:
            steps = {mode: list(build_steps(QueueKeys(mode), jobs, lanes)) for mode in MODES}
            for _ in range(options.rounds):
                runner.run_steps(steps)
    return runner.costs


def show(title: str, costs: Costs) -> None:
    """Print the table of one server."""
    print(f"{title:32} {'script':>9}{'module':>9}{'ratio':>8}      total{'script':>9}{'module':>9}")
    for (name, size), by_mode in costs.items():
        lua, module = (call_us(by_mode[mode]) for mode in MODES)
        summary = "".join(f"{total_us(by_mode[mode]):9.2f}" for mode in MODES)
        print(f"{name:18}{f'{size} per call':14} {lua:9.2f}{module:9.2f}{module / lua:8.2f}           {summary}")
    print()


def main() -> None:
    """Print one table per server configuration."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the ratios as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--jobs", type=int, default=4_800, help="jobs per life cycle, a multiple of 2,400")
    parser.add_argument(
        "--module", default=built_module(), help="the module to measure (default: built from this tree)"
    )
    options = parser.parse_args()
    if options.module is None:
        parser.exit(message="building the native module requires a C compiler\n")
    flat = measure(options)
    show("µs per job: flat", flat)
    show(f"µs per job: {LANES} lanes", measure(options, lanes=LANES))
    show("µs per job: append-only file", measure(options, persistent=True))
    show("µs per job: one replica", measure(options, replica=True))
    if options.json:
        summary = {name: call_us(flat[name, 1]["module"]) / call_us(flat[name, 1]["lua"]) for name in SINGLE_JOB}
        cycle = {c: sum(call_us(flat[name, BATCH][c]) for name in CYCLE) for c in MODES}
        summary |= {"cycle_module_us": cycle["module"], "cycle_lua_us": cycle["lua"]}
        print(json.dumps({name: round(value, 3) for name, value in summary.items()}))


if __name__ == "__main__":
    main()
