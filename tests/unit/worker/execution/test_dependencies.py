"""What tasks are given besides their arguments, and the hooks around their runs, for coroutines and threads."""

import asyncio
import contextlib
import inspect
import logging
import threading
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from typing import Annotated, Any

import pytest

from echomq import EchoMQ, Middleware
from echomq.errors import EchoMQError, InvalidOptionError, InvalidTaskError
from echomq.tasks import Context, Depends
from echomq.tasks.context import ContextBackend
from echomq.worker.execution.dependencies import takes_context
from echomq.worker.job import current_job
from echomq.worker.log import JobLogFilter
from echomq.worker.outcome import Answered, Buried, Failed, Outcome, Postponed
from echomq.worker.worker import enter_lifespans
from tests.unit.worker.execution import cpu_tasks
from tests.unit.worker.execution.harness import ExecutorHarness, payload_for
from tests.unit.worker.helpers import make_job_id

EVENTS: ContextVar[list[str]] = ContextVar("events")


class Pool:
    """What a lifespan gives."""


@pytest.fixture
def events() -> list[str]:
    noted: list[str] = []
    EVENTS.set(noted)
    return noted


def note(what: str) -> None:
    EVENTS.get().append(what)


# --- lifespans --------------------------------------------------------------------------------------------------------


async def test_lifespans_give_by_type_and_are_left_in_reverse(events: list[str]) -> None:
    app = EchoMQ("valkey://127.0.0.1:1")
    pool = Pool()

    @app.lifespan
    async def first() -> AsyncIterator[Pool]:
        note("enter first")
        yield pool
        note("leave first")

    @app.lifespan
    @contextlib.asynccontextmanager
    async def second() -> AsyncIterator[None]:
        note("enter second")
        yield
        note("leave second")

    async with contextlib.AsyncExitStack() as stack:
        given = await enter_lifespans(app.lifespans, stack)
    assert given == {Pool: pool}
    assert events == ["enter first", "enter second", "leave second", "leave first"]


async def test_two_objects_of_one_type_are_refused() -> None:
    app = EchoMQ("valkey://127.0.0.1:1")

    async def give() -> AsyncIterator[Pool]:
        yield Pool()

    app.lifespan(give)
    app.lifespan(give)
    with pytest.raises(InvalidOptionError, match="one object of each type"):
        async with contextlib.AsyncExitStack() as stack:
            await enter_lifespans(app.lifespans, stack)


def test_a_lifespan_is_an_asynchronous_generator() -> None:
    def plainly() -> Iterator[Pool]:
        yield Pool()

    async def returns() -> Pool:
        return Pool()

    mistakes: list[Any] = [plainly, returns, Pool()]
    for mistake in mistakes:
        with pytest.raises(InvalidOptionError, match=r"^lifespan=.* allowed is an `async def` that yields once"):
            EchoMQ("valkey://127.0.0.1:1").lifespan(mistake)


async def test_what_a_lifespan_gave_is_there_by_its_type(bench: ExecutorHarness) -> None:
    pool = bench.given[Pool] = Pool()

    @bench.app.task(result_ttl=1)
    async def use(ctx: Context, given: Annotated[Pool | None, Depends(Pool)] = None) -> bool:
        return ctx.get(Pool) is pool is given

    @bench.app.task(result_ttl=1)
    def use_plain(ctx: Context, given: Annotated[Pool | None, Depends(Pool)] = None) -> bool:
        return ctx.get(Pool) is pool is given

    assert await bench.outcome(payload_for(use)) == Answered(b"true", 1_000)
    assert await bench.outcome(payload_for(use_plain)) == Answered(b"true", 1_000)


async def test_what_no_lifespan_gave_is_refused_with_what_they_give(bench: ExecutorHarness) -> None:
    bench.given[Pool] = Pool()

    @bench.app.task
    async def use(ctx: Context) -> None:
        ctx.get(threading.Event)

    outcome = await bench.outcome(payload_for(use))
    assert isinstance(outcome, Failed)
    assert "Context.get='Event' is not possible: allowed is a type that a lifespan gives: Pool" in outcome.error


# --- dependencies -----------------------------------------------------------------------------------------------------


def plain() -> str:
    return "plain"


def of_context(ctx: Context) -> str:
    return ctx.task


async def awaited() -> str:
    await asyncio.sleep(0)
    return "awaited"


def yields() -> Iterator[str]:
    note("enter")
    try:
        yield "yielded"
    finally:
        note("leave")


async def yields_later() -> AsyncIterator[str]:
    note("enter later")
    try:
        yield "yielded later"
    finally:
        await asyncio.sleep(0)
        note("leave later")


async def test_a_coroutine_may_depend_on_providers_of_every_kind(bench: ExecutorHarness, events: list[str]) -> None:
    @bench.app.task(result_ttl=1)
    async def use(
        a: Annotated[str, Depends(plain)] = "",
        b: Annotated[str, Depends(of_context)] = "",
        c: Annotated[str, Depends(awaited)] = "",
        d: Annotated[str, Depends(yields)] = "",
        e: Annotated[str, Depends(yields_later)] = "",
    ) -> list[str]:
        note("run")
        return [a, b, c, d, e]

    assert await bench.outcome(payload_for(use)) == Answered(
        b'["plain","use","awaited","yielded","yielded later"]', 1_000
    )
    assert events == ["enter", "enter later", "run", "leave later", "leave"]


async def test_a_plain_function_may_depend_on_plain_providers(bench: ExecutorHarness, events: list[str]) -> None:
    @bench.app.task(result_ttl=1)
    def use(
        a: Annotated[str, Depends(plain)] = "",
        b: Annotated[str, Depends(of_context)] = "",
        c: Annotated[str, Depends(yields)] = "",
    ) -> list[str]:
        note("run")
        return [a, b, c]

    assert await bench.outcome(payload_for(use)) == Answered(b'["plain","use","yielded"]', 1_000)
    assert events == ["enter", "run", "leave"]


async def test_a_plain_function_cannot_depend_on_what_is_awaited(bench: ExecutorHarness) -> None:
    @bench.app.task
    def use(a: Annotated[str, Depends(awaited)] = "") -> None: ...

    with pytest.raises(InvalidTaskError, match="cannot wait"):
        bench.begin()


class Client:
    """What cannot be made of nothing."""

    def __init__(self, host: str) -> None:
        self.host = host


def two_things(ctx: Context, host: str) -> str:
    return host


def by_name(*, ctx: Context) -> str:
    return ctx.task


@pytest.mark.parametrize(
    ("provider", "sentence"),
    [
        (Client, "depends on Client, which takes `host`: .* and no lifespan gives an object of it"),
        (two_things, "depends on two_things, which takes `host`: what provides takes nothing or the `Context`$"),
        (by_name, "depends on by_name, which takes `ctx`"),
    ],
)
async def test_what_takes_something_else_than_a_context_is_refused(
    bench: ExecutorHarness, provider: Any, sentence: str
) -> None:
    @bench.app.task
    async def use(a: Annotated[object, Depends(provider)] = None) -> None: ...

    with pytest.raises(InvalidTaskError, match=sentence):
        bench.begin()


@pytest.mark.parametrize(
    "hint", [Context, Context | None, object, Any, inspect.Parameter.empty, "Context", "Nowhere", ContextBackend]
)
def test_whatever_may_be_meant_for_a_context_is_given_it(hint: Any) -> None:
    def provider(ctx: Any) -> None: ...

    provider.__annotations__ = {} if hint is inspect.Parameter.empty else {"ctx": hint}
    assert takes_context(provider)
    assert not takes_context(lambda ctx=None, *rest, **more: ctx)
    assert not takes_context(dict)


async def test_a_task_in_a_process_cannot_depend_on_what_a_lifespan_gave(bench: ExecutorHarness) -> None:
    bench.given[str] = "given"
    bench.app.registry.add(cpu_tasks.depends_on_text)
    with pytest.raises(InvalidTaskError, match="stays in the worker's process"):
        bench.begin()


async def test_a_provider_is_called_once_in_a_run(bench: ExecutorHarness, events: list[str]) -> None:
    @bench.app.task
    async def use(a: Annotated[str, Depends(yields)] = "", b: Annotated[str, Depends(yields)] = "") -> None: ...

    await bench.outcome(payload_for(use))
    assert events == ["enter", "leave"]


async def test_what_a_provider_raises_fails_the_run(bench: ExecutorHarness) -> None:
    def broken() -> str:
        raise ValueError("no pool")

    @bench.app.task
    async def use(a: Annotated[str, Depends(broken)] = "") -> None: ...

    outcome = await bench.outcome(payload_for(use))
    assert isinstance(outcome, Failed)
    assert outcome.error.startswith("ValueError: no pool")


# --- middleware -------------------------------------------------------------------------------------------------------


class Plain(Middleware):
    """All hooks, as plain functions."""

    def __init__(self, name: str = "") -> None:
        self.name = name

    @contextlib.contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        note(f"{self.name}enter {ctx.task}")
        try:
            yield
        finally:
            note(f"{self.name}leave")

    def before(self, ctx: Context) -> None:
        note(f"{self.name}before")

    def after(self, ctx: Context, value: object, error: BaseException | None) -> None:
        note(f"{self.name}after {value} {type(error).__name__}")


class Awaited(Middleware):
    """All hooks, as coroutine functions."""

    @contextlib.asynccontextmanager
    async def around(self, ctx: Context) -> AsyncIterator[None]:
        note(f"enter {ctx.task}")
        try:
            await asyncio.sleep(0)
            yield
        finally:
            await asyncio.sleep(0)
            note("leave")

    async def before(self, ctx: Context) -> None:
        await asyncio.sleep(0)
        note("before")

    async def after(self, ctx: Context, value: object, error: BaseException | None) -> None:
        await asyncio.sleep(0)
        note(f"after {value} {type(error).__name__}")


def declared(bench: ExecutorHarness, kind: str) -> Any:
    """Declare a task of a kind, which does as it is told."""

    async def act(how: str) -> str | None:
        return acted(how)

    def act_plainly(how: str) -> str | None:
        return acted(how)

    function: Any = act if kind == "coroutine" else act_plainly
    return bench.app.task(result_ttl=1, name="act", backoff=1)(function)


def acted(how: str) -> str:
    note("run")
    if how == "raise":
        raise ValueError("boom")
    if how == "stop":
        raise StopIteration
    return how


KINDS = pytest.mark.parametrize("kind", ["coroutine", "thread"])


@KINDS
@pytest.mark.parametrize("hooks", [Plain(), Awaited()], ids=["plain", "awaited"])
async def test_hooks_run_around_a_run_that_returns(
    bench: ExecutorHarness, events: list[str], kind: str, hooks: Middleware
) -> None:
    bench.app.add_middleware(hooks)
    assert await bench.outcome(payload_for(declared(bench, kind), "fine")) == Answered(b'"fine"', 1_000)
    assert events == ["enter act", "before", "run", "after fine NoneType", "leave"]


@KINDS
@pytest.mark.parametrize("hooks", [Plain(), Awaited()], ids=["plain", "awaited"])
async def test_hooks_run_around_a_run_that_raises(
    bench: ExecutorHarness, events: list[str], kind: str, hooks: Middleware
) -> None:
    bench.app.add_middleware(hooks)
    outcome = await bench.outcome(payload_for(declared(bench, kind), "raise"))
    assert isinstance(outcome, Failed)
    assert outcome.error.startswith("ValueError: boom")
    assert "in acted" in outcome.error
    assert events == ["enter act", "before", "run", "after None ValueError", "leave"]


@KINDS
async def test_a_stop_iteration_passes_through_hooks_as_a_failure(
    bench: ExecutorHarness, events: list[str], kind: str
) -> None:
    bench.app.add_middleware(Awaited())
    outcome = await bench.outcome(payload_for(declared(bench, kind), "stop"))
    assert isinstance(outcome, Failed)
    assert "StopIteration" in outcome.error
    assert events[-1] == "leave"


@KINDS
async def test_what_was_added_first_is_outermost(bench: ExecutorHarness, events: list[str], kind: str) -> None:
    bench.app.add_middleware(Plain("1 "))
    bench.app.add_middleware(Plain("2 "))
    await bench.outcome(payload_for(declared(bench, kind), "x"))
    assert [each for each in events if "after" not in each] == [
        "1 enter act", "2 enter act", "1 before", "2 before", "run", "2 leave", "1 leave"
    ]  # fmt: skip
    assert [each[:7] for each in events if "after" in each] == ["2 after", "1 after"]


@KINDS
async def test_a_hook_before_decides_as_the_task_does(bench: ExecutorHarness, events: list[str], kind: str) -> None:
    class Later(Middleware):
        def before(self, ctx: Context) -> None:
            ctx.snooze(3)

    bench.app.add_middleware(Later())
    assert await bench.outcome(payload_for(declared(bench, kind), "x")) == Postponed(3_000)
    assert events == []


@KINDS
async def test_what_a_hook_after_raises_changes_nothing(
    bench: ExecutorHarness, events: list[str], kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    class Bad(Middleware):
        def after(self, ctx: Context, value: object, error: BaseException | None) -> None:
            raise ValueError("bad hook")

    bench.app.add_middleware(Bad())
    assert await bench.outcome(payload_for(declared(bench, kind), "x")) == Answered(b'"x"', 1_000)
    (record,) = caplog.records
    assert record.exc_info
    _, failure, trace = record.exc_info
    assert str(failure) == "bad hook"
    assert trace is not None
    assert trace.tb_frame.f_code.co_name == "after", "the traceback begins with the hook's own line"


@KINDS
async def test_a_cancellation_of_a_hooks_own_making_changes_nothing(
    bench: ExecutorHarness, events: list[str], kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    class Flush(Middleware):
        async def after(self, ctx: Context, value: object, error: BaseException | None) -> None:
            flushing = asyncio.ensure_future(asyncio.Event().wait())
            asyncio.get_running_loop().call_soon(flushing.cancel)
            await flushing

    bench.app.add_middleware(Flush())
    assert await bench.outcome(payload_for(declared(bench, kind), "x")) == Answered(b'"x"', 1_000)
    assert "a hook after a run of act failed, which changes nothing" in caplog.text


@KINDS
async def test_a_context_manager_that_swallows_leaves_no_value(
    bench: ExecutorHarness, events: list[str], kind: str
) -> None:
    class Calm(Middleware):
        @contextlib.contextmanager
        def around(self, ctx: Context) -> Iterator[None]:
            with contextlib.suppress(ValueError):
                yield

    bench.app.add_middleware(Calm())
    outcome: Outcome = await bench.outcome(payload_for(declared(bench, kind), "raise"))
    assert outcome == Answered(b"null", 1_000)


@pytest.mark.parametrize("kind", ["coroutine", "thread", "process"])
async def test_hooks_are_told_of_a_value_that_is_no_result(
    bench: ExecutorHarness, events: list[str], kind: str
) -> None:
    async def coroutine() -> Any:
        return object()

    def thread() -> Any:
        return object()

    bench.app.add_middleware(Plain())
    if kind == "process":
        bench.app.registry.add(cpu_tasks.misbehave)
        outcome = await bench.outcome(payload_for(cpu_tasks.misbehave, "unfit"))
    else:
        function: Any = coroutine if kind == "coroutine" else thread
        outcome = await bench.outcome(payload_for(bench.app.task(function)))
    assert isinstance(outcome, Buried)
    assert events[-2:] == [f"after None {'EndedElsewhere' if kind == 'process' else 'UnfitResult'}", "leave"]


async def test_a_context_manager_swallows_what_was_raised_in_a_process(
    bench: ExecutorHarness, events: list[str]
) -> None:
    class Calm(Middleware):
        @contextlib.contextmanager
        def around(self, ctx: Context) -> Iterator[None]:
            with contextlib.suppress(EchoMQError):
                yield

    bench.app.registry.add(cpu_tasks.misbehave)
    bench.app.add_middleware(Calm())
    assert await bench.outcome(payload_for(cpu_tasks.misbehave, "raise")) == Answered(b"null", 600_000)


def test_only_middleware_is_added() -> None:
    with pytest.raises(InvalidOptionError):
        EchoMQ("valkey://127.0.0.1:1").add_middleware(Plain)  # type: ignore[arg-type]  # the mistake under test


class UndecoratedAround(Middleware):
    def around(self, ctx: Context) -> Any:
        yield


class AwaitedAround(Middleware):
    async def around(self, ctx: Context) -> Any:  # type: ignore[override]  # the mistake under test
        return contextlib.nullcontext()


class YieldingBefore(Middleware):
    async def before(self, ctx: Context) -> Any:
        yield


class AfterOfTwo(Middleware):
    def after(self, ctx: Context, value: object) -> None:  # type: ignore[override]  # the mistake under test
        pass


@pytest.mark.parametrize(
    ("middleware", "sentence"),
    [
        (UndecoratedAround, "UndecoratedAround.around='a generator function' is .* under `@contextmanager`"),
        (AwaitedAround, "AwaitedAround.around='a coroutine function' is .* that returns a context manager"),
        (YieldingBefore, "YieldingBefore.before='a generator function' is .*: allowed is no `yield`"),
        (AfterOfTwo, "AfterOfTwo.after=.* allowed is a method that takes ctx, value, error"),
    ],
)
def test_hooks_that_cannot_be_called_are_refused_at_once(middleware: type[Middleware], sentence: str) -> None:
    with pytest.raises(InvalidOptionError, match=sentence):
        EchoMQ("valkey://127.0.0.1:1").add_middleware(middleware())


async def test_hooks_run_around_a_task_in_a_process(bench: ExecutorHarness, events: list[str]) -> None:
    for task in (cpu_tasks.pid, cpu_tasks.misbehave, cpu_tasks.put_off):
        bench.app.registry.add(task)
    bench.app.add_middleware(Plain())
    bench.begin()
    outcome = await bench.next_outcome(payload_for(cpu_tasks.pid))
    (pid,) = bench.processes.pids
    assert outcome == Answered(b"%d" % pid, 600_000)
    assert events == ["enter pid", "before", f"after {pid} NoneType", "leave"]

    outcome = await bench.next_outcome(payload_for(cpu_tasks.misbehave, "raise"))
    assert isinstance(outcome, Failed)
    assert "in misbehave" in outcome.error
    assert events[-2:] == ["after None EndedElsewhere", "leave"]
    assert await bench.next_outcome(payload_for(cpu_tasks.put_off)) == Postponed(5_000)
    outcome = await bench.next_outcome(payload_for(cpu_tasks.misbehave, "exit"))
    assert isinstance(outcome, Failed)
    assert "exit code 137" in outcome.error
    assert events[-2:] == ["after None TaskProcessEnded", "leave"]


class Seen(Middleware):
    """Notes of each hook for which job it runs, as log records are bound to it."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, object, object]] = []

    def note(self, hook: str) -> None:
        record = logging.LogRecord("app", logging.INFO, "", 0, hook, (), None)
        JobLogFilter().filter(record)
        self.seen.append((hook, current_job(), vars(record)["task"]))


class Naming(Seen):
    """In plain functions."""

    @contextlib.contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        self.note("enter")
        yield
        self.note("leave")

    def before(self, ctx: Context) -> None:
        self.note("before")

    def after(self, ctx: Context, value: object, error: BaseException | None) -> None:
        self.note("after")


class NamingLater(Seen):
    """After a turn of the loop each."""

    @contextlib.asynccontextmanager
    async def around(self, ctx: Context) -> AsyncIterator[None]:
        await asyncio.sleep(0)
        self.note("enter")
        yield
        await asyncio.sleep(0)
        self.note("leave")

    async def before(self, ctx: Context) -> None:
        await asyncio.sleep(0)
        self.note("before")

    async def after(self, ctx: Context, value: object, error: BaseException | None) -> None:
        await asyncio.sleep(0)
        self.note("after")


@pytest.mark.parametrize("hooks", [Naming, NamingLater])
@pytest.mark.parametrize("kind", ["coroutine", "thread", "generator", "process"])
async def test_hooks_know_the_job_that_they_run_for(bench: ExecutorHarness, kind: str, hooks: type[Seen]) -> None:
    async def coroutine() -> None: ...

    async def generator() -> AsyncIterator[int]:
        for at in range(0):
            yield at

    def thread() -> None: ...

    functions: dict[str, Any] = {"coroutine": coroutine, "generator": generator, "thread": thread}
    if kind == "process":
        bench.app.registry.add(cpu_tasks.pid)
    task: Any = cpu_tasks.pid if kind == "process" else bench.app.task(functions[kind])
    naming = hooks()
    bench.app.add_middleware(naming)
    assert isinstance(await bench.outcome(payload_for(task)), Answered)
    assert naming.seen == [(hook, make_job_id(), task.name) for hook in ("enter", "before", "after", "leave")]
    assert current_job() is None
