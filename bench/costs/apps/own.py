"""echomq's jobs."""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

from peers.workload import EXECUTOR, URL

from costs.apps import shared
from costs.apps.shared import CASES, Work, done, each, marks
from costs.cases import THREAD, Case
from echomq import BatchItem, Context, Depends, EchoMQ, EnqueueRequest, Limit, Middleware
from echomq.workflows import chain, group

app = EchoMQ(URL, task_defaults={"executor": THREAD} if EXECUTOR == THREAD else {}, **CASES[0].settings)


def _task(case: Case, function: Callable[..., Any], suffix: str = "", **options: Any) -> Any:
    return app.task(name=case.task_name + suffix, **options)(function)


def empty(case: Case) -> Work:
    return each(_task(case, done).enqueue)


def steady(case: Case) -> Work:
    return shared.paced(_task(case, shared.wait_briefly).enqueue, case.size)


def idle(case: Case, tasks: int = 1, schedules: int = 0) -> Work:
    task, *_ = [_task(case, done, str(number)) for number in range(tasks)]
    for number in range(schedules):
        app.cron(f"{number % 60} 3 29 2 *", name=f"schedule-{number}", args=(0,))(task)
    return Work(time.sleep)


def argument(case: Case, **options: Any) -> Work:
    task = _task(case, shared.receiver(case.value.unconverted()), **options)
    return each(lambda number: task.enqueue(number, case.value.content))


def result(case: Case) -> Work:
    value = case.value.unconverted()
    return each(_task(case, shared.returner(value)).enqueue, shared.reader(value, lambda handle: handle.result()))


def asynchronous(case: Case) -> Work:
    task, runner = _task(case, shared.async_receiver(case.value)), asyncio.Runner()

    async def send(count: int) -> None:
        for number in range(count):
            await task.aenqueue(number, case.value.content)

    return Work(lambda count: runner.run(send(count)))


def many(case: Case) -> Work:
    task = _task(case, shared.receiver(case.value))
    return Work(lambda count: task.enqueue_many([(number, case.value.content) for number in range(count)]))


def sqlalchemy_outbox(case: Case) -> Work:
    import sqlalchemy  # noqa: PLC0415 - only this case needs it
    from sqlalchemy.orm import Session  # noqa: PLC0415

    from echomq.contrib.sqlalchemy import install, outbox_table  # noqa: PLC0415

    engine, metadata = sqlalchemy.create_engine(f"sqlite:///{os.environ['BENCH_DATABASE']}"), sqlalchemy.MetaData()
    pragmas = "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF"
    sqlalchemy.event.listen(engine, "connect", lambda connection, _: connection.executescript(pragmas))
    orders = sqlalchemy.Table("orders", metadata, sqlalchemy.Column("id", sqlalchemy.Integer))
    outbox_table(metadata)
    metadata.create_all(engine)
    install(app, engine, outbox=True)
    task = _task(case, shared.receiver(case.value))

    def place_order(number: int) -> None:
        with Session(engine) as session, session.begin():
            session.execute(orders.insert(), {"id": number})
            task.enqueue(number, case.value.content)

    return each(place_order)


def delayed(case: Case) -> Work:
    task = _task(case, done)
    return each(lambda number: task.options(delay=shared.DELAY_S).enqueue(number))


def retried(case: Case) -> Work:
    return each(_task(case, shared.fail_once, backoff=shared.DELAY_S).enqueue)


def with_timeout(case: Case) -> Work:
    return each(_task(case, done, timeout=shared.TIMEOUT_S).enqueue)


def with_priority(case: Case) -> Work:
    task = _task(case, done)
    return each(lambda number: task.options(priority=number % 10).enqueue(number))


def hooked(case: Case) -> Work:
    class Hooks(Middleware):
        def on_enqueue(self, request: EnqueueRequest) -> None:
            request.headers["number"] = str(*request.arguments.values())

        def on_success(self, ctx: Context, _: object) -> None:
            done(int(ctx.headers["number"]))

    app.add_middleware(Hooks())
    return each(_task(case, shared.do_nothing).enqueue)


def traced(case: Case) -> Work:
    from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415 - only this case needs it

    from echomq.observability.opentelemetry import OpenTelemetryMiddleware  # noqa: PLC0415

    app.add_middleware(OpenTelemetryMiddleware(tracer_provider=TracerProvider()))  # Samples every span, exports none.
    return empty(case)


def tagged(case: Case) -> Work:
    return each(_task(case, done, tags=["order:{number}"]).enqueue)


def with_dependency(case: Case) -> Work:
    class Client: ...

    @app.lifespan
    def open_client() -> Iterator[Client]:
        yield Client()

    def use(number: int, client: Client = Depends(Client)) -> None:
        assert isinstance(client, Client)
        done(number)

    return each(_task(case, use).enqueue)


def in_lanes(case: Case) -> Work:
    task = _task(case, done)
    return each(lambda number: task.options(lane=number % case.size).enqueue(number))


def unique(case: Case) -> Work:
    return argument(case, unique=True)


def batched(case: Case) -> Work:
    receive = shared.receiver(case.value)

    @app.batch_task(name=case.task_name, max_size=100, max_wait=0.01)
    def run(items: list[BatchItem[Any, None]]) -> None:
        for item in items:
            receive(*item.value)

    return each(lambda number: run.enqueue([number, case.value.content]))


def keyed(case: Case, **limit: Any) -> Work:
    def run(number: int, account: int) -> None:
        assert not limit.get("ordered") or marks[account] == number // case.size
        marks[account] += 1
        done(number)

    task = _task(case, run, limit=Limit(key="account", **limit))
    return each(lambda number: task.enqueue(number, number % case.size))


def queue_limited(case: Case, **limits: Any) -> Work:
    app.limits("default", **limits)
    return empty(case)


def _repeating(case: Case, act: Callable[[Context, int], object], read: Any = shared.do_nothing) -> Work:
    """Run jobs that call `act` as many times as the case says."""

    def run(ctx: Context, number: int) -> None:
        for index in range(case.size):
            act(ctx, index)
        done(number)

    return each(_task(case, run).enqueue, read)


def _repeating_async(case: Case, act: Callable[[Context, int], Any]) -> Work:
    async def run(ctx: Context, number: int) -> None:
        for index in range(case.size):
            await act(ctx, index)
        done(number)

    return each(_task(case, run).enqueue)


async def _increment(total: int) -> int:
    return total + 1


def progress(case: Case) -> Work:
    return _repeating(case, lambda ctx, index: ctx.progress(index / case.size))


def async_progress(case: Case) -> Work:
    return _repeating_async(case, lambda ctx, index: ctx.aprogress(index / case.size))


def steps(case: Case) -> Work:
    return _repeating(case, lambda ctx, index: ctx.step(f"step-{index}", shared.increment, index))


def async_steps(case: Case) -> Work:
    return _repeating_async(case, lambda ctx, index: ctx.astep(f"step-{index}", _increment, index))


def logs(case: Case) -> Work:
    return _repeating(case, lambda ctx, index: ctx.log(f"line {index}"))


def output(case: Case) -> Work:
    def read(handles: list[Any]) -> None:
        for handle in handles:
            assert sum(chunk.type == "token" for chunk in handle.output()) == case.size

    return _repeating(case, lambda ctx, index: ctx.emit(f"word {index}", type="token"), read)


def iterate(case: Case) -> Work:
    def run(ctx: Context, number: int) -> None:
        assert sum(1 for _ in ctx.iterate("items", range(case.size))) == case.size
        done(number)

    return each(_task(case, run).enqueue)


def signalled(case: Case) -> Work:
    def run(ctx: Context, number: int) -> None:
        assert ctx.wait_for_signal("approved", timeout=shared.TIMEOUT_S)
        done(number)

    task = _task(case, run)
    return each(lambda number: task.enqueue(number).signal("approved"))


def in_chain(case: Case) -> Work:
    link, last = _task(case, shared.increment), _task(case, shared.end_chain, "_end")

    def send(number: int) -> None:
        links = (link.node() for _ in range(case.size - 2))
        chain(link.node(0), *links, last.node(number=number, size=case.size)).enqueue()

    return each(send)


def in_chord(case: Case) -> Work:
    member, last = _task(case, shared.mark), _task(case, shared.end_chord, "_end")

    def send(number: int) -> None:
        members = group(member.node(slot) for slot in shared.members(number, case.size))
        chain(members, last.node(number=number, size=case.size)).enqueue()

    return each(send)


WORK = shared.declare(globals(), with_options=True)
