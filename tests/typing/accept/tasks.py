"""Tasks keep their types: what a function takes is what enqueue takes, and what it returns is what its handle gives."""

from collections.abc import AsyncGenerator, AsyncIterator, Coroutine
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from typing import Any, assert_never, assert_type

from echomq import EchoMQ, MisfirePolicy
from echomq.protocol.records import AlreadyDead, Cancelled, CancelRequested, Gone, Locked, ScheduleRegistered
from echomq.protocol.states import JobState
from echomq.tasks import (
    Backoff,
    CancelResult,
    Context,
    Fail,
    JobChanged,
    JobHandle,
    JobLogged,
    JobProgressed,
    JobStatus,
    Message,
    Retry,
    Task,
    TaskDecorator,
)


def decide(error: BaseException, attempt: int) -> Retry | Fail | None:
    return Retry(attempt * 1_000) if isinstance(error, OSError) else None


async def declare(task: TaskDecorator, context: Context) -> None:
    @task(queue="mail", max_attempts=5, timeout=30)
    async def welcome(ctx: Context, user_id: int) -> str:
        return f"{user_id}"

    handle = await welcome.enqueue(42)
    assert_type(handle, JobHandle[str])
    assert_type(handle.decode(b""), str)
    await welcome.options(lane="acme", delay=60).enqueue(42)
    await welcome.options(
        lane=None, delay=timedelta(minutes=1), job_id="JOB0JZGkP8smrw", headers={"trace": "1"}
    ).enqueue(42)
    await welcome.options(at=datetime.now(UTC), expires_in=60, timeout=2.5, max_attempts=1).enqueue(42)
    assert_type(welcome.options(lane="acme").enqueue_sync(42), JobHandle[str])
    assert_type(await welcome.options(lane="acme").enqueue_many([(1,), (2,)]), list[JobHandle[str]])
    assert_type(await welcome.enqueue_many([welcome.message(1), (2,)]), list[JobHandle[str]])
    assert_type(welcome.enqueue_many_sync((number,) for number in range(3)), list[JobHandle[str]])
    assert_type(welcome.options(lane="acme").message(42), Message[str])
    await welcome.options(lane="acme").options(delay=1).enqueue(42)
    assert_type(await welcome(42, context), str)

    @task
    async def context_first(ctx: Context, user_id: int, subject: str = "", *, copies: int = 1) -> bytes:
        return subject.encode() * copies

    assert_type(await context_first.enqueue(42), JobHandle[bytes])
    await context_first.enqueue(user_id=42, subject="hello", copies=2)
    await context_first.options(lane="acme").enqueue(42)
    await context_first.options(lane="acme", delay=60).enqueue(42, "hello")
    await context_first.enqueue_many([(1, "a"), (2, "b")])
    await context_first.options(lane="acme").enqueue_many([(1,), (2,)])
    await context_first.enqueue_many([context_first.message(1, copies=2)])
    await context_first.options(lane="acme", delay=60).enqueue(42, copies=2)
    assert_type(await context_first(context, user_id=42), bytes)

    @task(
        name="mail.none",
        backoff=Backoff(initial=0.01),
        retry_on=OSError,
        never_retry=(ValueError,),
        retry_strategy=decide,
    )
    async def no_context(user_id: int, subject: str = "") -> None: ...

    await no_context.options(lane="acme").enqueue(42)
    await no_context.enqueue(subject="hello", user_id=42)

    @no_context.upgrade(from_version=1)
    def upgrade(arguments: dict[str, Any]) -> dict[str, Any]:
        return arguments

    @task(cpu=True, encoding="msgpack", result_ttl=timedelta(days=1), expires_in=60, version=2)
    def plain(data: bytes, level: float = 0.5) -> int:
        return len(data)

    assert_type(await plain.enqueue(b"", lane="acme"), JobHandle[int])
    assert_type(plain.enqueue_sync(b"", 0.1), JobHandle[int])
    assert_type(plain(b""), int)

    @task
    def plain_with_context(ctx: Context, data: bytes) -> int:
        return len(data)

    assert_type(plain_with_context.enqueue_sync(b""), JobHandle[int])
    assert_type(plain_with_context(b"", context), int)

    await stream(task)
    await odd(task)
    await beside_a_context(task, context)
    await ends(handle, plain.handle("JOB0JZGkP8smrw"))


async def ends(text: JobHandle[str], number: JobHandle[int]) -> None:
    assert_type(await text.result(), str)
    assert_type(await text.result(timeout=10), str)
    assert_type(await text.result(timedelta(seconds=10)), str)
    assert_type(number.result_sync(timeout=0.5), int)
    assert_type(await text.status(), JobStatus)
    assert_type(number.status_sync().state, JobState)
    assert_type(await text.cancel("not needed"), CancelResult)
    match number.cancel_sync():
        case Cancelled() | CancelRequested() | AlreadyDead() | Gone() | Locked() as answer:
            print(answer.job_id)
        case other:
            assert_never(other)
    print(sorted({text: 1}, key=str))
    async with aclosing(text.events()) as events:
        async for event in events:
            match event:
                case JobChanged(status):
                    assert_type(status, JobStatus)
                case JobProgressed():
                    assert_type(event.fraction, float | None)
                    assert_type(event.message, str | None)
                case JobLogged(line):
                    assert_type(line, str | None)
                case never:
                    assert_never(never)


async def stream(task: TaskDecorator) -> None:
    @task
    async def counts(most: int) -> AsyncGenerator[float, None]:
        for at in range(most):
            yield at / most

    @task
    async def counts_with_context(ctx: Context, most: int) -> AsyncIterator[float]:
        for at in range(most):
            yield at / most

    assert_type(await counts.enqueue(most=3), JobHandle[None])
    assert_type(await counts_with_context.options(lane="acme").enqueue(3), JobHandle[None])
    async for share in counts(3):
        assert_type(share, float)


async def odd(task: TaskDecorator) -> None:
    @task
    async def nothing() -> None: ...

    @task
    async def only_context(ctx: Context) -> None: ...

    @task
    async def optional_context(user_id: int, ctx: Context | None = None) -> None: ...

    @task
    async def keyword_context(user_id: int, *, ctx: Context | None = None) -> None: ...

    @task
    async def rest(*numbers: int, **more: str) -> None: ...

    @task
    async def own_lane(lane: int, delay: str = "") -> None: ...

    @task
    async def anything(ctx: Context, value: object) -> int:
        return 1

    @task
    async def anything_last(user_id: int, value: Any = None) -> int:
        return 1

    @task
    async def seven(a: int, b: int, c: int, d: int, e: int, f: int, g: int = 0) -> None: ...

    await nothing.enqueue()
    await nothing.options(lane="acme").enqueue()
    await only_context.options(lane="acme").enqueue()
    await optional_context.enqueue(1)
    await keyword_context.enqueue(user_id=1)
    await rest.enqueue(1, 2, 3, word="x")
    await own_lane.options(lane=1, delay="x").enqueue()
    await own_lane.options(lane="acme", delay=1).enqueue(1)
    await anything.enqueue("x")
    await anything_last.enqueue(1)
    await anything_last.options(lane="acme").enqueue(1)
    await seven.enqueue(1, 2, 3, 4, 5, 6)
    await seven.options(lane="acme").enqueue(1, 2, 3, 4, 5, 6, 7)
    some: list[Task[..., Any]] = [nothing, only_context, optional_context, rest]
    print(some)


async def beside_a_context(task: TaskDecorator, context: Context) -> None:
    @task
    async def beside(ctx: Context, user_id: int, subject: str = "", *, copies: int = 1) -> bytes:
        return subject.encode() * copies

    assert_type(await beside.enqueue(42), JobHandle[bytes])
    assert_type(beside.options(lane="acme", delay=60).enqueue_sync(42, "x"), JobHandle[bytes])
    assert_type(beside.message(42, "x", copies=2), Message[bytes])
    await beside.options(lane="acme").enqueue(user_id=42, copies=2)
    await beside.options(lane="acme").enqueue_many([(1,), (2,)])
    await beside.enqueue_many([(1, "a"), (2, "b")])
    await beside.enqueue_many([beside.message(1)])
    await beside.options(lane="acme").enqueue(42)
    assert_type(await beside(42, ctx=context), bytes)

    @task
    def only_beside(ctx: Context) -> int:
        return 1

    assert_type(only_beside.enqueue_sync(), JobHandle[int])
    await only_beside.options(lane="acme").enqueue()

    @task
    async def stream_beside(ctx: Context, most: int) -> AsyncIterator[float]:
        for at in range(most):
            yield at / most

    assert_type(await stream_beside.enqueue(3), JobHandle[None])


def kept(task: TaskDecorator) -> TaskDecorator:
    mail = task(queue="mail", max_attempts=5)

    @mail
    async def one(user_id: int) -> None: ...

    @mail(timeout=3)
    async def other(user_id: int) -> None: ...

    started: Coroutine[Any, Any, JobHandle[None]] = one.enqueue(1)
    started.close()
    return mail


async def of_an_application(app: EchoMQ) -> str:
    @app.task(queue="mail")
    async def welcome(user_id: int) -> str:
        return f"{user_id}"

    results: list[str] = [await handle.result() for handle in await welcome.enqueue_many([(1,), (2,)])]
    return results[0] + welcome.enqueue_sync(3).result_sync(timeout=10)


async def schedule(app: EchoMQ) -> None:
    @app.cron("30 2 * * *", tz="Europe/Berlin", misfire=MisfirePolicy.all(), overlaps=False)
    @app.task(queue="mail")
    async def nightly(region: str = "eu") -> int:
        return len(region)

    assert_type(await nightly.enqueue("us"), JobHandle[int])
    assert_type(await nightly(), int)

    @app.every(60)
    @app.task
    async def context_last(ctx: Context, region: str) -> int:
        return len(region)

    assert_type(await context_last.options(delay=5).enqueue("us"), JobHandle[int])

    @app.every(timedelta(minutes=5), offset=30, name="five", args=("eu",), lane=None)
    async def often(region: str) -> str:
        return region

    assert_type(await often("us"), str)
    assert_type(await app.schedule("n", nightly.message("eu"), every=60, overlaps=False), ScheduleRegistered)
    assert_type(app.schedule_sync("n", nightly.message("eu"), cron="@daily", tz="UTC"), ScheduleRegistered)
