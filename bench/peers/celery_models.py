"""The Celery side of `bench/models.py`: a worker application with `celery-batches`, and its client."""

import functools
import os

from celery import Celery
from celery.signals import worker_init
from celery_batches import Batches, SimpleRequest

from peers.embedding import BATCH_SIZE, Model, run_client

app = Celery("bench", broker=os.environ["BENCH_URL"], backend=os.environ["BENCH_URL"])
get_model = functools.cache(Model)


@worker_init.connect
def load_model(**_: object) -> None:
    """Load the model before the first task."""
    get_model()


# The interval also cuts a batch short that is filling quickly, so it is longer than the `max_wait` of echomq.
@app.task(name="index", queue="bulk", base=Batches, flush_every=BATCH_SIZE, flush_interval=1)
def index(requests: list[SimpleRequest]) -> None:
    """Embed a batch of texts."""
    get_model().index([request.args[0] for request in requests])


@app.task(name="search", queue="search")
def search(query: str, enqueued: float) -> float:
    """Embed a query."""
    return get_model().search(query, enqueued)


if __name__ == "__main__":
    run_client(lambda text: index.apply_async([text], ignore_result=True), search.delay)
