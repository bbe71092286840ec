"""`enqueue` has the parameter types of the function, and the handle has its return type."""

from collections.abc import AsyncGenerator, AsyncIterator, Coroutine
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from typing import Any, assert_never, assert_type

from echomq import EchoMQ, JobState, MisfirePolicy
from echomq.engine.tasks.handle import CancelResult
from echomq.features.task_api.decorator import TaskDecorator
from echomq.protocol import AlreadyDead, Cancelled, CancelRequested, Deferred, Gone, Locked
from echomq.protocol.schedules.records import ScheduleRegistered
from echomq.tasks import (
    Backoff,
    BatchItem,
    Context,
    Fail,
    JobChanged,
    JobHandle,
    JobProgressed,
    JobStatus,
    Message,
    Retry,
    Task,
)


def strategy(error: BaseException, attempt: int) -> Retry | Fail | None:
    return Retry(attempt) if isinstance(error, OSError) else None


async def declare(task: TaskDecorator, context: Context) -> None:
    @task(queue="mail", max_attempts=5, timeout=30)
    async def welcome(ctx: Context, user_id: int) -> str:
        return f"{user_id}"

    handle = await welcome.aenqueue(42)
    assert_type(handle, JobHandle[str])
    assert_type(handle.decode(b""), str)
    await welcome.options(lane="acme", delay=60).aenqueue(42)
    await welcome.options(
        lane=None, delay=timedelta(minutes=1), job_id="JOB0JZGkP8smrw", headers={"trace": "1"}
    ).aenqueue(42)
    await welcome.options(at=datetime.now(UTC), expires_in=60, timeout=2.5, max_attempts=1).aenqueue(42)
    assert_type(welcome.options(lane="acme").enqueue(42), JobHandle[str])
    assert_type(await welcome.options(lane="acme").aenqueue_many([(1,), (2,)]), list[JobHandle[str]])
    assert_type(await welcome.aenqueue_many([welcome.message(1), (2,)]), list[JobHandle[str]])
    assert_type(welcome.enqueue_many((number,) for number in range(3)), list[JobHandle[str]])
    assert_type(welcome.options(lane="acme").message(42), Message[str])
    await welcome.options(lane="acme").options(delay=1).aenqueue(42)
    assert_type(await welcome(context, 42), str)

    @task
    async def with_defaults(ctx: Context, user_id: int, subject: str = "", *, copies: int = 1) -> bytes:
        return subject.encode() * copies

    assert_type(await with_defaults.aenqueue(42), JobHandle[bytes])
    await with_defaults.aenqueue(user_id=42, subject="hello", copies=2)
    await with_defaults.options(lane="acme").aenqueue(42)
    await with_defaults.options(lane="acme", delay=60).aenqueue(42, "hello")
    await with_defaults.aenqueue_many([(1, "a"), (2, "b")])
    await with_defaults.options(lane="acme").aenqueue_many([(1,), (2,)])
    await with_defaults.aenqueue_many([with_defaults.message(1, copies=2)])
    await with_defaults.options(lane="acme", delay=60).aenqueue(42, copies=2)
    assert_type(await with_defaults(context, user_id=42), bytes)

    @task(
        name="mail.none",
        backoff=Backoff(initial=0.01),
        retry_on=OSError,
        never_retry=(ValueError,),
        retry_strategy=strategy,
    )
    async def no_context(user_id: int, subject: str = "") -> None: ...

    await no_context.options(lane="acme").aenqueue(42)
    await no_context.aenqueue(subject="hello", user_id=42)

    @no_context.upgrade(from_version=1)
    def upgrade(arguments: dict[str, Any]) -> dict[str, Any]:
        return arguments

    @task(executor="process", encoding="msgpack", result_ttl=timedelta(days=1), expires_in=60, version=2)
    def sync_task(data: bytes, level: float = 0.5) -> int:
        return len(data)

    assert_type(await sync_task.options(lane="acme").aenqueue(b""), JobHandle[int])
    assert_type(sync_task.enqueue(b"", 0.1), JobHandle[int])
    assert_type(sync_task(b""), int)

    @task
    def sync_with_context(ctx: Context, data: bytes) -> int:
        return len(data)

    assert_type(sync_with_context.enqueue(b""), JobHandle[int])
    assert_type(sync_with_context(context, b""), int)

    await stream(task)
    await unusual_signatures(task)
    await use_handles(handle, sync_task.handle("JOB0JZGkP8smrw"))


async def use_handles(text: JobHandle[str], number: JobHandle[int]) -> None:
    assert_type(await text.aresult(), str)
    assert_type(await text.aresult(timeout=10), str)
    assert_type(await text.aresult(timedelta(seconds=10)), str)
    assert_type(number.result(timeout=0.5), int)
    assert_type(await text.astatus(), JobStatus)
    assert_type(number.status().state, JobState)
    assert_type(await text.acancel("not needed"), CancelResult)
    match number.cancel():
        case Cancelled() | CancelRequested() | AlreadyDead() | Gone() | Locked() as verdict:
            print(verdict.job_id)
        case Deferred():
            pass
        case other:
            assert_never(other)
    print(sorted({text: 1}, key=str))
    async with aclosing(text.aevents()) as events:
        async for event in events:
            match event:
                case JobChanged(status):
                    assert_type(status, JobStatus)
                case JobProgressed():
                    assert_type(event.fraction, float | None)
                    assert_type(event.message, str | None)
                case never:
                    assert_never(never)


async def stream(task: TaskDecorator) -> None:
    @task
    async def counts(total: int) -> AsyncGenerator[float]:
        for at in range(total):
            yield at / total

    @task
    async def counts_with_context(ctx: Context, total: int) -> AsyncIterator[float]:
        for at in range(total):
            yield at / total

    assert_type(await counts.aenqueue(total=3), JobHandle[None])
    assert_type(await counts_with_context.options(lane="acme").aenqueue(3), JobHandle[None])
    async for fraction in counts(3):
        assert_type(fraction, float)


async def unusual_signatures(task: TaskDecorator) -> None:
    @task
    async def nothing() -> None: ...

    @task
    async def only_context(ctx: Context) -> None: ...

    @task
    async def optional_context(ctx: Context | None, user_id: int) -> None: ...

    @task
    async def rest(*numbers: int, **more: str) -> None: ...

    @task
    async def takes_lane(lane: int, delay: str = "") -> None: ...

    @task
    async def anything(value: object) -> int:
        return 1

    @task
    async def anything_last(user_id: int, value: Any = None) -> int:
        return 1

    @task
    async def seven(a: int, b: int, c: int, d: int, e: int, f: int, g: int = 0) -> None: ...

    await nothing.aenqueue()
    await nothing.options(lane="acme").aenqueue()
    await only_context.options(lane="acme").aenqueue()
    await optional_context.aenqueue(1)
    await rest.aenqueue(1, 2, 3, word="x")
    await takes_lane.aenqueue(lane=1, delay="x")
    await takes_lane.options(lane="acme", delay=1).aenqueue(1)
    await anything.aenqueue("x")
    await anything_last.aenqueue(1)
    await anything_last.options(lane="acme").aenqueue(1)
    await seven.aenqueue(1, 2, 3, 4, 5, 6)
    await seven.options(lane="acme").aenqueue(1, 2, 3, 4, 5, 6, 7)
    tasks: list[Task[..., Any]] = [nothing, only_context, optional_context, rest]
    print(tasks)


def reusable_decorator(task: TaskDecorator) -> TaskDecorator:
    mail = task(queue="mail", max_attempts=5)

    @mail
    async def one(user_id: int) -> None: ...

    @mail(timeout=3)
    async def other(user_id: int) -> None: ...

    started: Coroutine[Any, Any, JobHandle[None]] = one.aenqueue(1)
    started.close()
    return mail


async def with_application(app: EchoMQ) -> str:
    @app.task(queue="mail")
    async def welcome(user_id: int) -> str:
        return f"{user_id}"

    results: list[str] = [await handle.aresult() for handle in await welcome.aenqueue_many([(1,), (2,)])]
    return results[0] + welcome.enqueue(3).result(timeout=10)


async def schedule(app: EchoMQ) -> None:
    @app.cron("30 2 * * *", tz="Europe/Berlin", misfire=MisfirePolicy.all(), overlaps=False)
    @app.task(queue="mail")
    async def nightly(region: str = "eu") -> int:
        return len(region)

    assert_type(await nightly.aenqueue("us"), JobHandle[int])
    assert_type(await nightly(), int)

    @app.every(60)
    @app.task
    async def with_context(ctx: Context, region: str) -> int:
        return len(region)

    assert_type(await with_context.options(delay=5).aenqueue("us"), JobHandle[int])

    @app.every(timedelta(minutes=5), offset=30, name="five", args=("eu",), lane=None)
    async def often(region: str) -> str:
        return region

    assert_type(await often("us"), str)
    assert_type(
        await app.aschedule("n", nightly.message("eu"), every=60, overlaps=False), ScheduleRegistered | Deferred
    )
    assert_type(app.schedule("n", nightly.message("eu"), cron="@daily", tz="UTC"), ScheduleRegistered | Deferred)


async def declare_batches(app: EchoMQ) -> None:
    @app.batch_task
    def index(items: list[BatchItem[int]]) -> None:
        assert_type(items[0].value, int)
        items[0].complete()

    @app.batch_task(max_size=10, max_wait=timedelta(seconds=2), queue="ml")
    async def score(ctx: Context, items: list[BatchItem[str, float]], db: str = "") -> None:
        items[0].complete(0.5)

    assert_type(index.enqueue(1), JobHandle[None])
    assert_type(await score.options(lane="acme").aenqueue("text"), JobHandle[float])
    index([BatchItem(1)])
