"""Misuse of tasks and job handles."""

from echomq.features.task_api.decorator import BatchTaskDecorator, TaskDecorator
from echomq.tasks import BatchItem, Context, JobHandle, Task


async def misuse(task: TaskDecorator, context: Context) -> None:
    @task(queue="mail", max_attempts=5, timeout=30)
    async def welcome(ctx: Context, user_id: int) -> str:
        return f"{user_id}"

    await welcome.aenqueue("x")  # error: arg-type
    await welcome.options(lane="acme").aenqueue("x")  # error: arg-type
    await welcome.aenqueue()  # error: call-arg
    await welcome.aenqueue(42, context)  # error: call-arg
    await welcome.options(lane=7.5).aenqueue(42)  # error: arg-type
    await welcome.aenqueue(42, lane="acme")  # error: call-arg
    welcome.enqueue("x")  # error: arg-type
    welcome.message("x")  # error: arg-type
    await welcome.aenqueue_many([welcome.message("x")])  # error: arg-type
    await welcome.aenqueue_many([42])  # error: list-item
    await welcome(context, "x")  # error: arg-type
    number: int = (await welcome.aenqueue(42)).decode(b"")  # error: assignment
    handle = await welcome.aenqueue(42)
    number = await handle.aresult()  # error: assignment
    number = handle.result(timeout=10)  # error: assignment
    handle.result(timeout="10")  # error: arg-type
    handle.cancel(7)  # error: arg-type
    welcome.handle(7)  # error: arg-type
    renamed: JobHandle[int] = handle  # error: assignment

    @task
    async def with_default(ctx: Context, user_id: int, subject: str = "") -> str:
        return subject

    await with_default.aenqueue("x")  # error: arg-type
    await with_default.options(lane="acme").aenqueue("x")  # error: arg-type
    await with_default.aenqueue(42, 43)  # error: arg-type
    await with_default.aenqueue(context, 42)  # error: arg-type, arg-type
    await with_default.aenqueue(user_id="x")  # error: arg-type
    await with_default.aenqueue(user=42)  # error: call-arg
    await with_default(42)  # error: arg-type, call-arg

    @task
    def sync_task(data: bytes) -> int:
        return number

    sync_task.enqueue("x")  # error: arg-type
    await sync_task.aenqueue()  # error: call-arg
    text: str = sync_task(b"")  # error: assignment

    @task(queue=7)  # error: call-overload, untyped-decorator
    async def bad_queue() -> None: ...

    @task(quue="mail")  # error: call-overload, untyped-decorator
    async def bad_option() -> None: ...

    @welcome.upgrade(from_version=1)  # error: type-var
    def upgrade(arguments: int) -> int:
        return arguments

    other: Task[..., int] = welcome  # error: assignment
    print(text, other, renamed)


def misuse_batches(batch_task: BatchTaskDecorator) -> None:
    @batch_task(max_size=10)
    def score(items: list[BatchItem[str, float]]) -> None:
        items[0].complete("high")  # error: arg-type

    score.enqueue(["text"])  # error: arg-type
    score("text")  # error: arg-type


def misuse_wait_for(ctx: Context, count: Task[[], int]) -> None:
    ctx.wait_for("children", count)  # error: arg-type
    ctx.wait_for("children", count.node()).upper()  # error: attr-defined
