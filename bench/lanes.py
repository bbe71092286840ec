"""Measure how lanes share worker time, and how server time per job depends on their number.

    python bench/lanes.py [--json] [--only share|cost] [--rounds N] [--calls N] [--jobs N]
    python bench/lanes.py --chart docs/images/lanes.svg

The share needs four minutes on an idle machine. One or three default workers run `def` tasks in three scenarios:

- burst: one or 30 lanes have a backlog of 3 s jobs. Halfway through those that are running, another lane enqueues 300
  jobs of 50 ms per worker.
- fan-out: a job enqueues 300 jobs of 1 s. Halfway through those that are running, a job of another lane enqueues one.
- chain: a lane has a backlog of 10 s jobs, and another runs a chain of 0.1 s nodes for 20 s.

`--json` has the worst:

- fair_slowdown: the time that the other lane's work takes from its enqueue, relative to an immediate, equal share. The
  single child and the chain can only use one slot of that share.
- busy_slots: the fraction of that time that the slots spent inside tasks.
- weight_error: the relative error in the ratio of worker time of lanes with weights 3 and 1, for several job lengths.

The last two get worse if the workers have to wait for a CPU. A lane pays for handing each job to its thread and back,
but only the time inside tasks counts here.

For the cost, four servers hold the same number of pending jobs in 0, 10, 1,000 and 100,000 lanes. Each round sends the
same pipelined calls to every server, choosing lanes randomly, and reads the script time from `INFO commandstats`.

- enqueue: into a non-empty lane, and into an empty lane that must join the ring.
- claim and complete: single jobs, and batches of 100.
- limit 1: every claim removes its lane from the ring and every completion adds it back.
- pause and resume: pausing searches the ring, so it is the only cost that grows with the number of lanes.

With 10 lanes, ten jobs of a batch share the per-lane work, so compare batches against 1,000 lanes instead.
`--json` prints the worst single-job ratio of 100,000 lanes to 10 for enqueue, claim and complete.
"""

import argparse
import json
import random
import statistics
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from sharing.chart import measure_chart
from sharing.measure import measure_share

from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import EchoMQError
from echomq.protocol import Claimed, Completion, NewJob, Taken
from echomq.protocol.ack.calls import complete, complete_many
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import enqueue, enqueue_many, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import gdrain, glimit, gpause, gresume
from tests.support.servers import RealServer, valkey_server

SIZES = (10, 1_000, 100_000)
LANE_COUNTS = (0, *SIZES)
KEYS = QueueKeys("bench")
PAYLOAD = b"x" * 100
LEASE_MS = 3_600_000
BATCH = 100
REPORTED = {
    "enqueue": ("enqueue", "enqueue, empty lane"),
    "claim": ("claim", "claim, limit 1"),
    "complete": ("complete", "complete, limit 1"),
}
NEW_LANES = 10  # kept small so that the 10-lane case stays close to 10 lanes

Costs = dict[str, float]


class Scenario:
    """A server with a fixed number of lanes."""

    def __init__(self, server: RealServer, client: SyncConnector, lanes: int) -> None:
        self._server = server
        self._client = client
        self._names = [f"tenant-{number}" for number in range(lanes)]
        self._lanes: list[str | None] = [*self._names] or [None]
        self._rng = random.Random(lanes)
        self._ids = _ids()
        self._costs: Costs = {}

    def fill(self, jobs: int) -> None:
        """Enqueue the same number of jobs in every lane, interleaved."""
        names = self._lanes * (jobs // len(self._lanes))
        for offset in range(0, len(names), 1000):
            new = [NewJob(next(self._ids), PAYLOAD, lane=lane) for lane in names[offset : offset + 1000]]
            self._run([enqueue_many(KEYS, new)])

    def round(self, calls: int) -> Costs:
        """Run each operation, keeping the backlog constant. Return server microseconds per job."""
        self._costs = {}
        self._measure("enqueue", [self._enqueue_call(self._rng.choice(self._lanes)) for _ in range(2 * calls)])
        single = _jobs(self._measure("claim", [take(KEYS, lease_ms=LEASE_MS, size=1) for _ in range(calls)]))
        many = _jobs(self._measure("claim 100", [take(KEYS, lease_ms=LEASE_MS, size=BATCH)] * (calls // BATCH), calls))
        assert (len(single), len(many)) == (calls, calls)
        self._rng.shuffle(single)  # jobs finish out of order
        self._measure("complete", [complete(KEYS, claimed.job_id, claimed.token) for claimed in single])
        items = [Completion(claimed.job_id, claimed.token) for claimed in many]
        batches = [complete_many(KEYS, items[offset : offset + BATCH]) for offset in range(0, calls, BATCH)]
        self._measure("complete 100", batches, calls)
        if self._names:
            self._lane_round(calls)
        return self._costs

    def _lane_round(self, calls: int) -> None:
        new = [f"new-{number}" for number in range(NEW_LANES)]
        for _ in range(calls // NEW_LANES):
            self._measure("enqueue, empty lane", [self._enqueue_call(lane) for lane in new])
            self._run([gdrain(KEYS, lane) for lane in reversed(new)])
        self._costs["enqueue, empty lane"] /= calls // NEW_LANES
        paused = self._rng.sample(self._names, min(SIZES))
        self._measure("pause", [gpause(KEYS, lane) for lane in paused])
        self._measure("resume", [gresume(KEYS, lane) for lane in paused])

    def limit_all(self) -> None:
        """Let each lane have one job in flight."""
        for offset in range(0, len(self._names), 1000):
            self._run([glimit(KEYS, lane, 1) for lane in self._names[offset : offset + 1000]])

    def limited_round(self, calls: int) -> Costs:
        """Claim and complete with a lane limit of 1, in groups small enough for 10 lanes."""
        if not self._names:
            return {}
        self._costs = {}
        step = min(SIZES) // 2
        for _ in range(calls // step):
            jobs = _jobs(self._measure("claim, limit 1", [take(KEYS, lease_ms=LEASE_MS, size=1)] * step))
            assert len(jobs) == step
            self._measure("complete, limit 1", [complete(KEYS, claimed.job_id, claimed.token) for claimed in jobs])
        return {name: cost / (calls // step) for name, cost in self._costs.items()}

    def _enqueue_call(self, lane: str | None) -> Call[object]:
        job = next(self._ids)
        return enqueue(KEYS, job, PAYLOAD) if lane is None else genqueue(KEYS, job, PAYLOAD, lane=lane)

    def _measure[A](self, name: str, calls: Sequence[Call[A]], jobs: int | None = None) -> list[A]:
        before = self._script_us()
        verdicts = self._run(calls)
        cost = (self._script_us() - before) / (jobs or len(calls))
        self._costs[name] = self._costs.get(name, 0.0) + cost
        return verdicts

    def _run[A](self, calls: Sequence[Call[A]]) -> list[A]:
        verdicts: list[A] = []
        for verdict in self._client.run_all(calls):
            if isinstance(verdict, EchoMQError):
                raise verdict
            verdicts.append(verdict)
        return verdicts

    def _script_us(self) -> int:
        text = self._server.execute("INFO", "commandstats").decode()
        _, _, rest = text.partition("cmdstat_evalsha:")
        return int(rest.partition("usec=")[2].partition(",")[0] or 0)


def main() -> None:
    """Run the chosen measurements."""
    options = _options()
    if options.chart:
        options.chart.write_text(measure_chart(), encoding="utf-8")
        return
    figures = {} if options.only == "share" else measure_cost(options)
    figures |= {} if options.only == "cost" else measure_share()
    if options.json:
        print(json.dumps({name: round(figure, 3) for name, figure in figures.items()}))


def measure_cost(options: argparse.Namespace) -> dict[str, float]:
    """Print the medians, and return the ratios of most lanes to fewest."""
    with ExitStack() as stack:
        scenarios: dict[int, Scenario] = {}
        for lanes in LANE_COUNTS:
            server = stack.enter_context(valkey_server())
            client = stack.enter_context(SyncConnector.connect(ConnectionOptions(url=server.url)))
            scenarios[lanes] = Scenario(server, client, lanes)
            scenarios[lanes].fill(options.jobs)
        rows = _rounds(options.rounds, lambda lanes: scenarios[lanes].round(options.calls))
        for scenario in scenarios.values():
            scenario.limit_all()
        rows |= _rounds(options.rounds, lambda lanes: scenarios[lanes].limited_round(options.calls // 4))
    few, some, many = SIZES
    heading = "".join(f"{lanes:>9,}" for lanes in SIZES)
    print(f"{'server µs per job':30}  no lane{heading} lanes  {many:,} to {few:,}  to {some:,}")
    for name, costs in sorted(rows.items()):
        medians = "".join(f"{_median(costs[lanes]):>9}" for lanes in LANE_COUNTS)
        print(f"{name:30}{medians}       {_ratio(costs, few):8.2f}{_ratio(costs, some):10.2f}")
    print()
    return {name: max(_ratio(rows[row], few) for row in counted) for name, counted in REPORTED.items()}


def _rounds(rounds: int, measured: Callable[[int], Costs]) -> dict[str, dict[int, list[float]]]:
    """Return the costs per round by operation and lane count, rotating the order and discarding a warm-up round."""
    rows: dict[str, dict[int, list[float]]] = {}
    for number in range(rounds + 1):
        order = LANE_COUNTS[number % len(LANE_COUNTS) :] + LANE_COUNTS[: number % len(LANE_COUNTS)]
        for lanes in order:
            costs = measured(lanes)
            if number:
                for name, cost in costs.items():
                    rows.setdefault(name, {size: [] for size in LANE_COUNTS})[lanes].append(cost)
    return rows


def _ratio(costs: dict[int, list[float]], base: int) -> float:
    """Return the median cost with the most lanes, relative to the cost with `base` lanes."""
    return statistics.median(cost / baseline for cost, baseline in zip(costs[max(SIZES)], costs[base], strict=True))


def _median(costs: list[float]) -> str:
    return f"{statistics.median(costs):.1f}" if costs else "-"


def _jobs(verdicts: Sequence[object]) -> list[Claimed]:
    return [claimed for verdict in verdicts if isinstance(verdict, Taken) for claimed in verdict.jobs]


def _ids() -> Iterator[JobId]:
    return (JobId.from_snowflake(number) for number in count(1 << 40))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the ratios as one JSON object at the end")
    parser.add_argument("--only", choices=["share", "cost"])
    parser.add_argument("--chart", type=Path, help="only measure the chart of the lanes guide, and write it here")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--calls", type=int, default=1_000, help="calls of each kind in a round, a multiple of 100")
    parser.add_argument("--jobs", type=int, default=200_000, help="waiting jobs, a multiple of 100,000")
    return parser.parse_args()


if __name__ == "__main__":
    main()
