"""What all sides of `bench/models.py` share. As a program, this is the plain loop.

Each call of the model appends a line to the file `BENCH_LOG`. All times are those of `time.monotonic`.
"""

import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

BATCH_SIZE = 32
LOG = Path(os.environ["BENCH_LOG"])
TEXTS = int(os.environ["BENCH_TEXTS"])
SENTENCE = "We refund damaged goods for up to thirty days after the parcel has arrived at your home or office"


class Model:
    """The model of `examples/support_agent`, with a log of its calls."""

    def __init__(self) -> None:
        from examples.support_agent.embeddings import Embedder  # noqa: PLC0415 (A client does not need onnxruntime.)

        self._embedder = Embedder()

    def index(self, texts: list[str]) -> None:
        """Embed a batch of the backlog."""
        started = time.monotonic()
        self._embedder.embed(texts)
        _log(texts=len(texts), started=started, ended=time.monotonic())

    def search(self, query: str, enqueued: float) -> float:
        """Embed a query, and return a result for the queue to store."""
        _log(wait=time.monotonic() - enqueued)
        return float(self._embedder.embed([query])[0, 0])


def run_client(enqueue_text: Callable[[str], object], enqueue_search: Callable[[str, float], object]) -> None:
    """With the argument `fill`, enqueue the backlog. With `search`, enqueue a search every second while it lasts."""
    if sys.argv[1] == "fill":
        for text in _texts():
            enqueue_text(text)
        return
    while not _read_log("texts"):
        time.sleep(0.05)
    searches = 0
    while sum(_read_log("texts")) < TEXTS:
        enqueue_search("Can I get my money back?", time.monotonic())
        searches += 1
        time.sleep(1)
    while len(_read_log("wait")) < searches:
        time.sleep(0.05)


def _texts() -> list[str]:
    """Return the same texts of 5 to 15 words in every run."""
    generator = random.Random(0)
    return [" ".join(generator.choices(SENTENCE.split(), k=generator.randint(5, 15))) for _ in range(TEXTS)]


def _log(**fields: float) -> None:
    with LOG.open("a") as file:
        file.write(json.dumps(fields) + "\n")


def _read_log(field: str) -> list[float]:
    return [call[field] for call in map(json.loads, LOG.read_text().split("\n")[:-1]) if field in call]


if __name__ == "__main__":
    model, texts = Model(), _texts()
    for start in range(0, TEXTS, BATCH_SIZE):
        model.index(texts[start : start + BATCH_SIZE])
    signal.pause()  # Like a worker, it stays until its memory has been measured.
