"""Measure what backlog limits add to the server time of an enqueue.

    python bench/backpressure.py [--json] [--lanes N] [--rounds N]

Each lane starts with one waiting job. The configurations alternate on one server, and the result is the fastest
pipeline of each, in microseconds per call from `INFO commandstats` and relative to a queue without limits.
The native module declines these enqueues, so only the script is measured.
"""

import argparse
import json
import re
import sys
from itertools import count
from pathlib import Path
from typing import cast

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq.protocol import NewJob
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.enqueue.calls import enqueue_many, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits.calls import set_max_backlog
from echomq.protocol.scripts import load_script
from tests.support.connection import RawConnection
from tests.support.servers import valkey_server

PIPELINE = 100
# Whether the limit is for each lane, and the limit.
CONFIGURATIONS = {
    "no limit": (False, None),
    "lane limit": (True, 10**9),
    "queue limit": (False, 10**9),
    "full": (False, 1),
}
IDS = map(JobId.from_snowflake, count(1 << 40))


def run(connection: RawConnection, calls: list[Call[object]]) -> float:
    """Run calls of one transition and return the server's microseconds per call."""
    transition = calls[0].transition
    sha1 = cast("bytes", connection.execute("SCRIPT", "LOAD", load_script(transition, standalone=True).text))
    head = [b"evalsha", sha1, b"%d" % len(calls[0].keys)]
    connection.execute("CONFIG", "RESETSTAT")
    for reply in connection.pipeline([[*head, *call.keys, *call.args] for call in calls]):
        if isinstance(reply, ErrorReply):
            raise reply
    stats = cast("bytes", connection.execute("INFO", "commandstats"))
    found = re.search(rb"cmdstat_evalsha:calls=\d+,usec=(\d+)", stats)
    assert found is not None, stats
    return int(found[1]) / len(calls)


def measure(connection: RawConnection, lanes: int, rounds: int) -> dict[str, float]:
    """Print and return the costs for one number of lanes."""
    connection.execute("FLUSHALL")
    keys = QueueKeys("bench")
    for start in range(0, lanes, 1000):
        jobs = [NewJob(next(IDS), b"x", lane=lane) for lane in range(start, min(start + 1000, lanes))]
        run(connection, [enqueue_many(keys, jobs)])
    costs = dict.fromkeys(CONFIGURATIONS, float("inf"))
    for _ in range(rounds):
        for name, (each_lane, limit) in CONFIGURATIONS.items():
            connection.execute("DEL", keys.backlog)
            run(connection, [set_max_backlog(keys, limit, each_lane=each_lane)])
            calls: list[Call[object]] = [genqueue(keys, next(IDS), b"x", lane=n % lanes) for n in range(PIPELINE)]
            costs[name] = min(costs[name], run(connection, calls))
    cells = [f"{name} {cost:.1f} ({cost / costs['no limit']:.1f}x)" for name, cost in costs.items()]
    print(f"{lanes:7} lanes: {', '.join(cells)}")
    return costs


def main() -> None:
    """Measure a queue with one lane and a queue with many."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--lanes", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=20)
    options = parser.parse_args()
    with valkey_server() as server, RawConnection(server.unix_path) as connection:
        results = {lanes: measure(connection, lanes, options.rounds) for lanes in (1, options.lanes)}
    if options.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
