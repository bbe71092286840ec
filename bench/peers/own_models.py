"""The echomq side of `bench/models.py`: a worker application with the settings of the models guide, and its client."""

import os
from collections.abc import Iterator

from echomq import BatchItem, Depends, EchoMQ
from peers.embedding import BATCH_SIZE, Model, run_client

app = EchoMQ(os.environ["BENCH_URL"])


@app.lifespan(queues=["search", "bulk"], concurrency=1)
def load_model() -> Iterator[Model]:
    """Load the model."""
    yield Model()


@app.batch_task(name="index", queue="bulk", max_size=BATCH_SIZE, max_wait=0.2, timeout=60)
def index(items: list[BatchItem[str]], model: Model = Depends(Model)) -> None:
    """Embed a batch of texts."""
    model.index([item.value for item in items])


@app.task(name="search", queue="search", timeout=10)
def search(query: str, enqueued: float, model: Model = Depends(Model)) -> float:
    """Embed a query."""
    return model.search(query, enqueued)


if __name__ == "__main__":
    run_client(index.options(lane="importer").enqueue, search.options(lane="searcher").enqueue)
