"""Compare echomq's connectors with valkey-py, sending the same EVALSHA.

    python bench/connector.py [--json] [--rounds N] [--calls N]

The clients alternate, and the result is the median ratio per round, so a temporary slowdown affects both.

- async: 512 tasks enqueue sequentially. Client and server share one core, so the ratio reflects total CPU work.
- sync: one thread enqueues sequentially. The server has its own core, so the ratio reflects latency.

valkey-py uses its C parser if `libvalkey` is installed. The first line of output names the parser.
"""

import argparse
import asyncio
import json
import os
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import cast

import valkey
import valkey.asyncio

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol.enqueue.calls import ENQUEUE, enqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.scripts import load_script
from tests.support.servers import RealServer, valkey_server

TASKS = 512
PAYLOAD = b"x" * 100
KEYS = QueueKeys("bench")
SHA1 = load_script(ENQUEUE, standalone=True).sha1.decode()


@dataclass(frozen=True)
class Comparison:
    """Median calls per second for both clients, and the median ratio per round."""

    ours: float
    theirs: float
    ratio: float

    @classmethod
    def of(cls, ours: list[float], theirs: list[float]) -> "Comparison":
        """Summarize paired measurements."""
        ratios = [a / b for a, b in zip(ours, theirs, strict=True)]
        return cls(statistics.median(ours), statistics.median(theirs), statistics.median(ratios))


def main() -> None:
    """Print the medians and their ratios."""
    options = _options()
    _pin_client()
    with valkey_server() as server:
        _pin_server(server, _cores()[0])
        results = {"async": asyncio.run(_compare_async(server, options.rounds, options.calls))}
        _pin_server(server, _cores()[-1])
        results["sync"] = _compare_sync(server, options.rounds * 8, options.calls // 32)
        _pin_server(server, _cores()[0])
        with_uvloop = _with_uvloop(server, options.rounds, options.calls)
    print(f"valkey-py {valkey.__version__} with {'libvalkey' if find_spec('libvalkey') else 'its own parser'}")
    for name, result in results.items():
        print(f"{name:9} ours {result.ours:9,.0f}/s   valkey-py {result.theirs:9,.0f}/s   ratio {result.ratio:.2f}")
    if with_uvloop is not None:
        print(f"async, uvloop: ours {with_uvloop:9,.0f}/s")
    if options.json:
        print(json.dumps({f"ratio_{name}": round(result.ratio, 3) for name, result in results.items()}))


async def _compare_async(server: RealServer, rounds: int, calls: int) -> Comparison:
    ids = _ids()
    async with await AsyncConnector.connect(ConnectionOptions(url=server.url)) as client:
        theirs = valkey.asyncio.Valkey(unix_socket_path=server.unix_path)
        await theirs.script_load(load_script(ENQUEUE, standalone=True).text)

        async def our_call() -> object:
            return await client.run(enqueue(KEYS, next(ids), PAYLOAD))

        async def their_call() -> object:
            job = next(ids)
            reply = theirs.evalsha(SHA1, 2, *cast("tuple[str, ...]", (KEYS.job(job), KEYS.pending, job, PAYLOAD)))
            return await cast("Awaitable[object]", reply)

        ours_rates, theirs_rates = [], []
        for _ in range(rounds):
            ours_rates.append(await _rate(our_call, calls))
            theirs_rates.append(await _rate(their_call, calls // 4))
            await client.command("FLUSHDB")
        await theirs.aclose(close_connection_pool=True)
    return Comparison.of(ours_rates, theirs_rates)


async def _rate(call: Callable[[], Awaitable[object]], calls: int) -> float:
    per_task = calls // TASKS

    async def call_repeatedly() -> None:
        for _ in range(per_task):
            await call()

    start = time.perf_counter()
    await asyncio.gather(*(call_repeatedly() for _ in range(TASKS)))
    return per_task * TASKS / (time.perf_counter() - start)


def _compare_sync(server: RealServer, rounds: int, calls: int) -> Comparison:
    ids = _ids()
    theirs = valkey.Valkey(unix_socket_path=server.unix_path)
    ours_rates, theirs_rates = [], []
    with SyncConnector.connect(ConnectionOptions(url=server.url)) as client:
        theirs.script_load(load_script(ENQUEUE, standalone=True).text)
        for _ in range(rounds):
            start = time.perf_counter()
            for _ in range(calls):
                client.run(enqueue(KEYS, next(ids), PAYLOAD))
            between = time.perf_counter()
            for _ in range(calls):
                job = next(ids)
                theirs.evalsha(SHA1, 2, *cast("tuple[str, ...]", (KEYS.job(job), KEYS.pending, job, PAYLOAD)))
            end = time.perf_counter()
            ours_rates.append(calls / (between - start))
            theirs_rates.append(calls / (end - between))
            client.command("FLUSHDB")
    theirs.close()  # type: ignore[no-untyped-call]  # it has no annotations
    return Comparison.of(ours_rates, theirs_rates)


def _with_uvloop(server: RealServer, rounds: int, calls: int) -> float | None:
    try:
        import uvloop  # noqa: PLC0415 - optional dependency
    except ImportError:
        return None

    async def measure() -> float:
        ids = _ids()
        async with await AsyncConnector.connect(ConnectionOptions(url=server.url)) as client:

            async def call() -> object:
                return await client.run(enqueue(KEYS, next(ids), PAYLOAD))

            return statistics.median([await _rate(call, calls) for _ in range(rounds)])

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(measure())


def _ids() -> Iterator[JobId]:
    numbers = count(time.time_ns() // 1_000_000 << 8)
    return (JobId.from_snowflake(number) for number in numbers)


def _pin_client() -> None:
    os.sched_setaffinity(0, {_cores()[0]})


def _pin_server(server: RealServer, core: int) -> None:
    os.sched_setaffinity(server.pid, {core})
    for task in Path(f"/proc/{server.pid}/task").iterdir():
        os.sched_setaffinity(int(task.name), {core})


def _cores() -> list[int]:
    return sorted(os.sched_getaffinity(os.getppid()))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the ratios as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--calls", type=int, default=TASKS * 80)
    return parser.parse_args()


if __name__ == "__main__":
    main()
