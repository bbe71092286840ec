"""Measure what the inspector and bulk operations cost the server.

Reports the elapsed time, the server's CPU time and the latency of a concurrent PING.
"""

import argparse
import statistics
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import EchoMQ
from tests.support.connection import RawConnection
from tests.support.servers import RealServer, valkey_server

# Going through the client would take minutes. The ids are valid, and sort in the order of their numbers.
_FILL = """
local base, kind = ARGV[1], ARGV[2]
for n = tonumber(ARGV[3]), tonumber(ARGV[4]) - 1 do
  local id, lane = string.format('JOB0NgW%07d', n), 'tenant' .. n
  local row = base .. 'job:' .. id
  redis.call('HSET', row, 'state', kind == 'dead' and kind or 'pending', 'attempts', 1, 'payload', '{"task": "send"}')
  if kind == 'lanes' then
    redis.call('HSET', row, 'group', lane)
    redis.call('ZADD', base .. 'g:' .. lane .. ':pending', 0, id)
    redis.call('ZADD', base .. 'lanes', 0, lane)
  else
    redis.call('HSET', row, 'last_error', 'LookupError: order ' .. n .. ' not found')
    redis.call('ZADD', base .. kind, 0, id)
  end
end
"""


def fill(server: RealServer, app: EchoMQ, queue: str, kind: str, count: int) -> None:
    """Add jobs to `pending`, to `dead`, or to one lane each."""
    base = app.jobs(queue).keys.base.decode()
    for start in range(0, count, 10_000):
        server.execute("EVAL", _FILL, "0", base, kind, str(start), str(min(start + 10_000, count)))


def measure(server: RealServer, label: str, operation: Callable[[], object]) -> None:
    """Run an operation while another connection sends PINGs, and print one line."""
    done, pings = threading.Event(), list[float]()

    def ping() -> None:
        with RawConnection(server.unix_path) as connection:
            while len(pings) < 2 or not done.wait(0.002):
                sent = time.perf_counter()
                connection.execute("PING")
                pings.append(time.perf_counter() - sent)

    def server_cpu_s() -> float:
        info = server.execute("INFO", "cpu")
        assert isinstance(info, bytes)
        names = (b"used_cpu_sys:", b"used_cpu_user:")
        return sum(float(line.partition(b":")[2]) for line in info.splitlines() if line.startswith(names))

    thread = threading.Thread(target=ping)
    before_s, started = server_cpu_s(), time.perf_counter()
    thread.start()
    operation()
    elapsed = time.perf_counter() - started
    done.set()
    thread.join()
    p99 = statistics.quantiles(pings, n=100, method="inclusive")[-1]
    cpu_s = server_cpu_s() - before_s
    print(f"{label:44} {elapsed:7.2f} s, server CPU {cpu_s * 1000:7.0f} ms, PING p99 {p99 * 1000:5.1f} ms")


def main() -> None:
    """Fill a private server and measure each operation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=int, default=100_000, help="the number of lanes, and of dead jobs")
    parser.add_argument("--pending", type=int, default=1_000_000, help="the number of jobs in the large queue")
    options = parser.parse_args()
    with valkey_server() as server, EchoMQ(server.url) as app:
        inspector, bulk, size = app.inspector(), app.bulk(), options.size
        fill(server, app, "lanes", "lanes", size)
        measure(server, f"count the jobs in {size:,} lanes", app.lanes("lanes").waiting)
        measure(server, f"backlog of {size:,} lanes", lambda: inspector.backlog("lanes"))
        fill(server, app, "dead", "dead", size)
        measure(server, f"group {size:,} dead jobs", lambda: list(inspector.scan_errors("queue:dead")))
        measure(server, "retry half of them", lambda: bulk.retry("queue:dead", limit=size // 2))
        measure(server, "delete the rest", lambda: bulk.remove("queue:dead"))
        for queue, count in (("small", 1000), ("large", options.pending)):
            fill(server, app, queue, "pending", count)

            def explain_and_remove(queue: str = queue, middle: int = count // 2) -> None:
                for number in range(middle, middle + 200):
                    inspector.why(f"JOB0NgW{number:07}", queue=queue)
                    app.jobs(queue).remove(f"JOB0NgW{number:07}")

            measure(server, f"explain and remove 200 jobs amid {count:,}", explain_and_remove)


if __name__ == "__main__":
    main()
