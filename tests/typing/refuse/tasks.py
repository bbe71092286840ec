"""What must not type-check about tasks. Each line that is an error says which."""

from echomq.tasks import Context, JobHandle, Task, TaskDecorator


async def wrong(task: TaskDecorator, context: Context) -> None:
    @task(queue="mail", max_attempts=5, timeout=30)
    async def welcome(ctx: Context, user_id: int) -> str:
        return f"{user_id}"

    await welcome.enqueue("x")  # error: arg-type
    await welcome.options(lane="acme").enqueue("x")  # error: arg-type
    await welcome.enqueue()  # error: call-arg
    await welcome.enqueue(42, context)  # error: arg-type, call-arg
    await welcome.options(lane=7).enqueue(42)  # error: arg-type
    await welcome.enqueue(42, lame="acme")  # error: call-arg
    welcome.enqueue_sync("x")  # error: arg-type
    welcome.message("x")  # error: arg-type
    await welcome.enqueue_many([("x",)])  # error: list-item
    await welcome.enqueue_many([42])  # error: list-item
    await welcome("x", context)  # error: arg-type
    number: int = (await welcome.enqueue(42)).decode(b"")  # error: assignment
    handle = await welcome.enqueue(42)
    number = await handle.result()  # error: assignment
    number = handle.result_sync(timeout=10)  # error: assignment
    handle.result_sync(timeout="10")  # error: arg-type
    handle.cancel_sync(7)  # error: arg-type
    welcome.handle(7)  # error: arg-type
    renamed: JobHandle[int] = handle  # error: assignment

    @task
    async def context_first(ctx: Context, user_id: int, subject: str = "") -> str:
        return subject

    await context_first.enqueue("x")  # error: call-overload
    await context_first.options(lane="acme").enqueue("x")  # error: call-overload
    await context_first.enqueue(42, 43)  # error: call-overload
    await context_first.enqueue(context, 42)  # error: call-overload
    await context_first.enqueue(user_id="x")  # error: call-overload
    await context_first.enqueue(user=42)  # error: call-overload
    await context_first.enqueue_many([("x", "y")])  # error: list-item
    await context_first.options(lane="acme").enqueue_many([("x",)])  # error: list-item
    await context_first(42)  # error: arg-type, call-arg

    @task
    async def beside(ctx: Context, user_id: int, subject: str = "") -> str:
        return subject

    await beside.enqueue("x")  # error: call-overload
    await beside.options(lane="acme").enqueue("x")  # error: call-overload
    await beside.enqueue(42, 43)  # error: call-overload
    await beside.enqueue_many([("x",)])  # error: list-item
    await beside(42)  # error: call-arg
    number = await (await beside.enqueue(42)).result()  # error: assignment

    @task
    def plain(data: bytes) -> int:
        return number

    plain.enqueue_sync("x")  # error: call-overload
    await plain.enqueue()  # error: call-overload
    text: str = plain(b"")  # error: assignment

    @task(queue=7)  # error: call-overload, untyped-decorator
    async def bad_queue() -> None: ...

    @task(quue="mail")  # error: call-overload, untyped-decorator
    async def bad_option() -> None: ...

    @welcome.upgrade(from_version=1)  # error: type-var
    def upgrade(arguments: int) -> int:
        return arguments

    other: Task[..., int] = welcome  # error: assignment
    print(text, other, renamed)
