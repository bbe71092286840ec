"""An application with two models and a mail task. Tasks return which models their process has loaded."""

from collections.abc import Iterator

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


@app.lifespan(queues=["rank"])
def load_reranker() -> Iterator[Reranker]:
    yield Reranker()


@app.task(queue="search")
def search(model: Embedder = Depends(Embedder)) -> str:
    return f"loaded {loads}"


@app.task(queue="rank")
def rank(model: Reranker = Depends(Reranker)) -> None: ...


@app.task(queue="mail")
def mail() -> str:
    return f"loaded {loads}"
