"""Compare a model behind echomq with the same model in a plain loop, and behind Celery with `celery-batches`.

    python bench/models.py [--json] [--rounds N] [--texts N] [--only NAME...]

The model is that of `examples/support_agent`: all-MiniLM-L6-v2 on onnxruntime. One tenant has a backlog of short texts,
which are embedded in batches of 32. Meanwhile, another tenant enqueues a search every second.

- throughput: texts per second from the end of the first batch to the end of the last but one, relative to the plain
  loop, which has no searches. The last batch is left out, because a queue waits for it to fill. The target is
  at least 0.9.
- wait: the time from the enqueue of a search to its start, at the 95th percentile of all rounds. The unit is the time
  that one batch takes in the plain loop. The target is at most 2. The first search of a round is left out, because
  its time includes the client's imports and its first connection.
- memory: the proportional set size (PSS) of all of the worker's processes after the last batch.

Celery runs as one worker, and as one worker for each queue, which loads the model twice.

Throughput and memory are medians over rounds in which the variants alternate.
"""

import argparse
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from comparison.queues import ROOT, create_environment

from tests.support.servers import valkey_server

BENCH = ROOT / "bench"
TIMEOUT_S = 300
# All variants share one environment, so that they have the same Python and the same onnxruntime.
PACKAGES = [
    "--editable",
    str(ROOT),
    "celery[redis]",
    "celery-batches",
    "huggingface-hub",
    "onnxruntime",
    "tokenizers>=1",
]
# Celery stops fetching for up to a second whenever it reaches its prefetch limit, so the limit is above the backlog.
CELERY = (
    "celery --app=peers.celery_models worker --concurrency=1 --prefetch-multiplier=60000 "
    "--without-gossip --without-mingle --without-heartbeat"
)
SOLO = "--pool=solo"  # Fetches nothing during a batch, so no other batch gets ahead of a search.
THREAD = "--pool=threads"  # Fetches during a batch, so a search in this worker would wait behind the whole backlog.


@dataclass(frozen=True)
class Variant:
    """The module of a client, if there is a queue, and the arguments of `python -m` for each worker."""

    client: str | None
    workers: tuple[str, ...]


VARIANTS = {
    "loop": Variant(None, ("peers.embedding",)),
    "echomq": Variant(
        "peers.own_models", ("echomq worker peers.own_models:app --queues=search,bulk --strict-priority",)
    ),
    "celery": Variant("peers.celery_models", (f"{CELERY} {SOLO} --queues=search,bulk",)),
    "celery_two_workers": Variant(
        "peers.celery_models", (f"{CELERY} {SOLO} --queues=search", f"{CELERY} {THREAD} --queues=bulk")
    ),
}


@dataclass(frozen=True)
class Sample:
    """One run of one variant."""

    rate: float
    batch_size: float
    batch_s: float
    waits_s: list[float]
    memory_mib: float


def main() -> None:
    """Print a line for each variant."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--texts", type=int, default=5_000, help="the size of the backlog, at least 100")
    parser.add_argument("--only", nargs="+", choices=VARIANTS, default=VARIANTS, help="the plain loop always runs")
    parser.add_argument("--peers", type=Path, default=BENCH / ".peers", help="where the environment is installed")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stops the server and the workers too.
    python = create_environment(options.peers.resolve() / "models", PACKAGES)
    samples: dict[str, list[Sample]] = {name: [] for name in ("loop", *options.only)}
    for _ in range(options.rounds):
        for name, runs in samples.items():
            runs.append(_measure(VARIANTS[name], python, options.texts))
    results = {name: _report(name, runs, samples["loop"]) for name, runs in samples.items()}
    if options.json:
        flat = {f"{name}_{key}": value for name, figures in results.items() for key, value in figures.items()}
        print(json.dumps({name: round(value, 3) for name, value in flat.items()}))


def _report(name: str, runs: list[Sample], loops: list[Sample]) -> dict[str, float]:
    """Print and return the figures of one variant. Each run is compared with the plain loop of the same round."""
    rounds = list(zip(runs, loops, strict=True))
    ratios = [run.rate / loop.rate for run, loop in rounds]
    waits = sorted(wait / loop.batch_s for run, loop in rounds for wait in run.waits_s)
    figures = {"throughput": statistics.median(ratios), "mib": statistics.median(run.memory_mib for run in runs)}
    line = (
        f"{name}: {statistics.median(run.rate for run in runs):.0f} texts/s, "
        f"{figures['throughput']:.2f} of the loop ({min(ratios):.2f} to {max(ratios):.2f}), "
        f"batches of {statistics.mean(run.batch_size for run in runs):.1f} "
        f"in {statistics.mean(run.batch_s for run in runs) * 1000:.0f} ms, {figures['mib']:.0f} MiB"
    )
    if waits:
        figures["wait_p95"] = waits[math.ceil(0.95 * len(waits)) - 1]
        line += f", a search waits {figures['wait_p95']:.2f} batches (95th percentile of {len(waits)})"
    print(line)
    return figures


def _measure(variant: Variant, python: str, texts: int) -> Sample:
    with ExitStack() as stack:
        server = stack.enter_context(valkey_server(tcp=True))
        log = Path(stack.enter_context(tempfile.NamedTemporaryFile()).name)
        environ = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"} | {
            "BENCH_URL": f"redis://127.0.0.1:{server.port}",
            "BENCH_LOG": str(log),
            "BENCH_TEXTS": str(texts),
            "PYTHONPATH": str(ROOT),
        }
        if variant.client:
            subprocess.run([python, "-m", variant.client, "fill"], cwd=BENCH, env=environ, check=True)
        workers = [stack.enter_context(_running(python, command, environ)) for command in variant.workers]
        clients = [stack.enter_context(_running(python, f"{variant.client} search", environ))] if variant.client else []
        deadline = time.monotonic() + TIMEOUT_S
        while sum(call["texts"] for call in _calls(log, "texts")) < texts or any(c.poll() is None for c in clients):
            if time.monotonic() > deadline or any(process.poll() for process in (*workers, *clients)):
                raise RuntimeError(f"a process has failed, or the backlog took more than {TIMEOUT_S} s")
            time.sleep(0.5)
        processes = [psutil.Process(worker.pid) for worker in workers]
        processes += [child for process in processes for child in process.children(recursive=True)]
        first, *batches, _ = calls = _calls(log, "texts")
        assert sum(call["texts"] for call in calls) == texts, "a text was embedded twice"
        return Sample(
            rate=sum(batch["texts"] for batch in batches) / (batches[-1]["ended"] - first["ended"]),
            batch_size=statistics.mean(batch["texts"] for batch in batches),
            batch_s=statistics.mean(batch["ended"] - batch["started"] for batch in batches),
            waits_s=[call["wait"] for call in _calls(log, "wait")[1:]],
            memory_mib=sum(process.memory_full_info().pss for process in processes) / 1024**2,
        )


def _calls(log: Path, field: str) -> list[dict[str, float]]:
    """Return the logged calls of the model that have a field. See `peers.embedding`."""
    return [call for call in map(json.loads, log.read_text().split("\n")[:-1]) if field in call]


@contextmanager
def _running(python: str, arguments: str, environ: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a module. If the measurement fails, print the end of the module's output."""
    command = [python, "-m", *arguments.split()]
    with (
        tempfile.NamedTemporaryFile() as output,
        subprocess.Popen(command, cwd=BENCH, env=environ, stdout=output, stderr=output) as process,
    ):
        try:
            yield process
        except RuntimeError:
            print(f"{arguments}:\n{Path(output.name).read_text(errors='replace')[-1500:]}", file=sys.stderr)
            raise
        finally:
            process.terminate()


if __name__ == "__main__":
    main()
