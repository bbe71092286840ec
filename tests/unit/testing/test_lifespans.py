"""Which lifespans a drain enters, and which of them a task's dependency refers to."""

import contextlib
import typing
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from typing import Annotated, Any, Protocol

import pytest

from echomq import BatchItem, Context, Depends, EchoMQ, Task, Worker
from echomq.app import state_of
from echomq.engine.session.results import diagnostics
from echomq.errors import InvalidNameError, InvalidOptionError, InvalidTaskError, UsageError
from echomq.testing import MemoryApp, memory_app


class Model:
    pass


class SmallModel(Model):
    pass


class Reranker:
    pass


class Compiled:
    """A wrapper that is no subclass of what it wraps, as `torch.compile` returns."""


class Encoder(Protocol):
    def encode(self) -> None: ...


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ()) as test:
        yield test


def add_lifespan(app: EchoMQ, annotation: object, value: object, **options: Any) -> list[object]:
    """Declare a lifespan, and return a list to which each load adds the value."""
    loads: list[object] = []

    def load_model() -> Iterator[object]:
        loads.append(value)
        yield value

    load_model.__annotations__ = {} if annotation is None else {"return": annotation}
    app.lifespan(**options)(load_model)
    return loads


def add_task(app: EchoMQ, cls: type, queue: str = "search", **options: Any) -> Task[..., int]:
    """Declare a task that returns the id of its dependency."""

    def use(model: object = Depends(cls)) -> int:
        return id(model)

    task: Task[..., int] = app.task(name=f"{queue}.{cls.__name__}", queue=queue, **options)(use)
    return task


def run(test: MemoryApp, task: Task[..., int], *queues: str) -> int:
    handle = task.enqueue()
    test.drain(*queues)
    return handle.result(timeout=0)


@pytest.mark.parametrize(
    "options",
    [
        {"queues": "search"},
        {"queues": []},
        {"queues": {"search": 1}},
        {"queues": ["not a name"]},
        {"concurrency": 1},
        {"queues": ["search"], "concurrency": 0},
        {"queues": ["search"], "concurrency": True},
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises((InvalidOptionError, InvalidNameError)):
        EchoMQ().lifespan(**options)


def test_lowest_concurrency_of_the_entered_lifespans_applies() -> None:
    app = EchoMQ()
    add_lifespan(app, Iterator[Model], Model(), queues=["search", "bulk"], concurrency=2)
    add_lifespan(app, Iterator[None], None, queues=["bulk", "search"], concurrency=3)
    add_lifespan(app, Iterator[None], None, queues=["mail"])
    assert Worker(app)._shared_caps == {frozenset({"search", "bulk"}): 2}
    assert Worker(app, lifespans=[])._shared_caps == {}


def test_drain_does_not_load_an_overridden_model() -> None:
    app = EchoMQ()

    @app.lifespan(queues=["search"])
    def load_model() -> Iterator[Model]:
        yield pytest.fail("The model was loaded")

    @app.task(name="search", queue="search")
    def search(model: Model = Depends(Model)) -> str:
        return str(model)

    with memory_app(app) as test:
        test.dependency_overrides[Model] = lambda: "fake"
        job = search.enqueue()
        test.drain()
        assert job.result(timeout=0) == "fake"


def test_task_that_waits_for_another_job_fails_its_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.01)
    app = EchoMQ()

    @app.task(name="search", queue="search")
    def search() -> None: ...

    @app.task(name="chat")
    def chat() -> None:
        search.enqueue().result(timeout=30)

    with memory_app(app) as test:
        chat.enqueue()
        with pytest.raises(UsageError, match="echomq_eager"):
            test.drain()


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (Generator[Model], Model),
        (AsyncGenerator[Model], Model),
        (typing.ContextManager[Model], Model),
        (contextlib.AbstractAsyncContextManager[Model], Model),
        (Iterator[Model | None], Model),
        (Iterator[Annotated[Model, "large"]], Model),
        (Iterator[dict[str, Model]], dict),
        (Iterator["Model"], Model),
        ("AbstractContextManager[Model]", Model),
        (AsyncIterator[None], None),
        ("Iterator[None]", None),
    ],
)
def test_class_is_read_from_the_annotation(annotation: object, expected: type | None) -> None:
    app = EchoMQ()
    add_lifespan(app, annotation, None, queues=["search"])
    assert state_of(app).lifespans[0].annotated_class() is expected


@pytest.mark.parametrize("annotation", [None, Model, Iterator, Iterator[Any], Iterator[Model | Reranker], "Iterator["])
def test_annotation_must_name_a_class_only_with_queues(annotation: object, test: MemoryApp) -> None:
    with pytest.raises(InvalidOptionError):
        add_lifespan(test.app, annotation, Model(), queues=["search"])
    loads = add_lifespan(test.app, annotation, Model())
    assert run(test, add_task(test.app, Model)) == id(loads[0])


def test_class_that_is_still_undefined_is_refused_at_the_start(test: MemoryApp) -> None:
    add_lifespan(test.app, "Iterator[torch.nn.Module]", Model(), queues=["search"])
    with pytest.raises(InvalidOptionError, match="TYPE_CHECKING"):
        test.drain("mail")


def test_drains_load_each_model_once_and_only_for_its_queues(test: MemoryApp) -> None:
    models = add_lifespan(test.app, Iterator[Model], Model(), queues=["search", "bulk"])
    rerankers = add_lifespan(test.app, Iterator[Reranker], Reranker(), queues=["rank"])
    search, rank = add_task(test.app, Model), add_task(test.app, Reranker, "rank")
    test.drain("mail")
    assert models == rerankers == []
    assert run(test, rank, "rank") == id(rerankers[0])
    assert models == []
    assert run(test, search.options(queue="bulk"), "bulk") == run(test, search) == id(models[0])
    assert len(models) == len(rerankers) == 1


def test_drain_enters_the_lifespan_of_a_queue_that_a_job_routes_to(test: MemoryApp) -> None:
    loads = add_lifespan(test.app, Iterator[None], None, queues=["gpu"])

    @test.app.task(name="route")
    def route(ctx: Context) -> None:
        assert len(loads) == (ctx.queue == "gpu")
        if ctx.queue != "gpu":
            route.options(queue="gpu").enqueue()

    route.enqueue()
    assert len(test.drain()) == 2


def test_job_without_its_resource_fails_even_if_an_earlier_drain_has_loaded_it(test: MemoryApp) -> None:
    add_lifespan(test.app, Iterator[Model], Model(), queues=["search", "bulk"])
    search = add_task(test.app, Model)

    @test.app.task(name="get", queue="mail")
    async def get(ctx: Context) -> None:
        ctx.get(Model)

    @test.app.batch_task(name="index", queue="bulk")
    def index(items: list[BatchItem[int]], model: Model = Depends(Model)) -> None: ...

    run(test, search)
    search.options(queue="mail").enqueue()
    index.options(queue="mail").enqueue(1)
    get.enqueue()
    report = test.drain("mail", raise_errors=False)
    assert len(report.errors) == 3
    assert all("load_model" in str(error) and "search, bulk" in str(error) for error in report.errors)


@pytest.mark.parametrize("queue", ["search", "mail"])
def test_dependent_task_on_another_queue_is_refused_by_every_drain(test: MemoryApp, queue: str) -> None:
    add_lifespan(test.app, Iterator[Model], Model(), queues=["search"])
    add_task(test.app, Model, "mail")
    with pytest.raises(InvalidTaskError, match="load_model"):
        test.drain(queue)


def test_process_task_is_refused_although_its_lifespan_is_skipped(test: MemoryApp) -> None:
    add_lifespan(test.app, Iterator[Model], Model(), queues=["search"])
    test.app.task(queue="search", executor="process")(use_in_process)
    with pytest.raises(InvalidTaskError, match="always runs in a task process"):
        test.drain("mail")


def use_in_process(model: Model = Depends(Model)) -> None: ...


def test_other_queues_start_if_a_task_asks_for_a_subclass_of_the_annotation(test: MemoryApp) -> None:
    loads = add_lifespan(test.app, Iterator[Model], SmallModel(), queues=["search"])
    search = add_task(test.app, SmallModel)
    with pytest.raises(InvalidOptionError, match="load_model"):
        run(test, search.options(queue="mail"), "mail")
    assert run(test, search, "search") == id(loads[0])


def test_skipped_model_is_not_replaced_by_a_subclass(test: MemoryApp) -> None:
    add_lifespan(test.app, Iterator[SmallModel], SmallModel())
    add_lifespan(test.app, Iterator[Model], Model(), queues=["search"])
    with pytest.raises(InvalidOptionError, match="load_model"):
        run(test, add_task(test.app, Model).options(queue="mail"), "mail")


def test_one_class_cannot_have_a_lifespan_for_each_queue(test: MemoryApp) -> None:
    for queue in ("english", "german"):
        add_lifespan(test.app, Iterator[Model], Model(), queues=[queue])
    with pytest.raises(InvalidOptionError, match="no other lifespan"):
        test.drain("english")


def test_wrappers_of_one_class_are_told_apart_by_their_annotations(test: MemoryApp) -> None:
    values: dict[Any, Compiled] = {Model: Compiled(), Reranker: Compiled(), Encoder: Compiled()}
    for cls, value in values.items():
        add_lifespan(test.app, Iterator[cls], value)  # type: ignore[valid-type]
    for cls, value in values.items():
        assert run(test, add_task(test.app, cls)) == id(value)


def test_lifespans_without_queues_may_be_annotated_with_one_base_class(test: MemoryApp) -> None:
    small = add_lifespan(test.app, Iterator[Model], SmallModel())
    plain = add_lifespan(test.app, Iterator[Model], Model())
    assert run(test, add_task(test.app, SmallModel)) == id(small[0])
    assert run(test, add_task(test.app, Model)) == id(plain[0])


def test_override_replaces_a_class_that_is_skipped_or_has_no_lifespan(test: MemoryApp) -> None:
    loads, fake = add_lifespan(test.app, Iterator[Model], Model(), queues=["search"]), object()
    test.dependency_overrides.update({Model: lambda: fake, Reranker: Compiled})
    assert run(test, add_task(test.app, Model).options(queue="mail"), "mail") == id(fake)
    assert run(test, add_task(test.app, Reranker, "mail"), "mail")
    assert loads == []
