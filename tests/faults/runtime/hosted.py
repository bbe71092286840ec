"""An application with two models and a mail task. Tasks return which models their process has loaded."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

from echomq import Depends, EchoMQ

app = EchoMQ(task_defaults={"max_attempts": 1})
loads: list[str] = []


class Embedder:
    def __init__(self) -> None:
        loads.append("embedder")


class Reranker:
    def __init__(self) -> None:
        loads.append("reranker")


class Compiled:
    """A wrapper that is no subclass of what it wraps, as `torch.compile` returns."""

    def __init__(self, model: object) -> None:
        self.model = model


@app.lifespan(queues=["search", "bulk"])
def load_embedder() -> Iterator[Embedder]:
    yield Compiled(Embedder())  # type: ignore[misc]


@app.lifespan(queues=["rank", "rnak"], concurrency=1)
def load_reranker() -> Iterator[Reranker]:
    yield Reranker()


@app.task(queue="search")
def search(model: Embedder = Depends(Embedder)) -> str:
    return f"loaded {loads}"


@app.task(queue="rank")
def rank(model: Reranker = Depends(Reranker)) -> None: ...


@app.task(queue="rank", timeout=0.1)
async def rank_in_thread(gate: str) -> None:
    def call_model() -> None:
        while not Path(gate).exists():
            time.sleep(0.01)

    await asyncio.to_thread(call_model)


@app.task(queue="mail")
def mail() -> str:
    return f"loaded {loads}"
