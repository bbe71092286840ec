"""Tasks that must behave the same in a thread and in a task process. `PORTABLE_EXECUTOR` selects the executor."""

import asyncio
import ctypes
import fcntl
import multiprocessing
import os
import socket
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from echomq import BatchItem, Context, Depends, EchoMQ, Secret, Snooze, Task, current_job
from echomq.errors import InvalidTaskError
from echomq.features.task_processes import task_process
from echomq.features.task_processes.ipc import IS_TASK_PROCESS
from echomq.tasks import Middleware

REGION: ContextVar[str] = ContextVar("region", default="unset")
SETTINGS: dict[str, str] = {}

if "PORTABLE_SLOW_EXIT" in os.environ:
    vars(task_process)["GRACEFUL_EXIT_TIMEOUT_S"] = 0.5


def say(text: str) -> None:
    os.write(1, f"{text} {os.getpid()}\n".encode())


def wait_for(gate: str) -> None:
    while not Path(gate).exists():
        time.sleep(0.01)


def create_app() -> EchoMQ:
    app = EchoMQ(
        task_defaults={"executor": "thread"} if os.environ.get("PORTABLE_EXECUTOR") == "thread" else {},
        max_payload_bytes=8 << 20,
    )

    def register(factor: int) -> None:
        @app.task(name=f"multiply_{factor}")
        def multiply(number: int) -> tuple[int, bool]:
            return number * factor, IS_TASK_PROCESS.is_set()

    for factor in (2, 3):
        register(factor)
    return app


app = create_app()


class Client:
    """An async client, whose methods only work on the event loop that has created it."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        self.loop = asyncio.get_running_loop()
        self.group = group


class Database:
    pid = 0


class Model:
    pass


class Tagger(Middleware):
    @contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        ctx.state["tag"] = "from a lifespan"
        yield
        if "uncommitted" in ctx.state:
            say(f"committed {ctx.state['uncommitted']}")

    def on_failure(self, ctx: Context, error: BaseException) -> None:
        if ctx.task == refuse.name:
            try:
                ctx.step("refund", say, "hook's step ran")
            except InvalidTaskError:
                say("hook's step was refused")


@app.lifespan
def configure() -> Iterator[None]:
    SETTINGS["currency"] = "EUR"
    app.add_middleware(Tagger())
    app.task(name="added")(added)
    if not IS_TASK_PROCESS.is_set():
        app.task(name="only_in_worker")(only_in_worker)
    yield
    say("configure exited")


@app.lifespan
def open_database() -> Iterator[Database]:
    database = Database()
    database.pid = os.getpid()
    yield database
    say("database closed")


@app.lifespan
async def open_client() -> AsyncIterator[Client]:
    REGION.set("eu")
    async with asyncio.TaskGroup() as group:
        yield Client(group)
    if IS_TASK_PROCESS.is_set() and "PORTABLE_SLOW_EXIT" in os.environ:
        await asyncio.sleep(1)
    say("client closed")


@app.lifespan(queues=["search"])
def load_model() -> Iterator[Model]:
    say("model loaded")
    yield Model()


@app.lifespan
def claim_once() -> Iterator[None]:
    with socket.socket() as listener, Path(os.environ.get("PORTABLE_LOCK", os.devnull)).open("w") as lock:
        if port := os.environ.get("PORTABLE_PORT"):
            listener.bind(("127.0.0.1", int(port)))
            listener.listen()
        if "PORTABLE_LOCK" in os.environ:
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def added() -> bool:
    return IS_TASK_PROCESS.is_set()


def only_in_worker() -> bool:
    return IS_TASK_PROCESS.is_set()


def get_plan() -> str:
    return "original"


app.registry.dependency_overrides[get_plan] = lambda: "overridden"


@app.task(max_attempts=1)
def use_resources(
    ctx: Context, database: Database = Depends(Database), plan: str = Depends(get_plan)
) -> dict[str, Any]:
    loop = ctx.get(Client).loop
    return {
        "currency": SETTINGS["currency"],
        "region": REGION.get(),
        "has_own_database": database.pid == os.getpid(),
        "reply": asyncio.run_coroutine_threadsafe(asyncio.sleep(0, "pong"), loop).result(),
        "plan": plan,
        "tag": ctx.state["tag"],
        "in_task_process": IS_TASK_PROCESS.is_set(),
    }


@app.task
def break_client(ctx: Context) -> None:
    async def fail() -> None:
        raise ConnectionError("the client's background task has failed")

    client = ctx.get(Client)
    client.loop.call_soon_threadsafe(client.group.create_task, fail())


@app.task(queue="search", max_attempts=1)
def search(model: Model = Depends(Model)) -> bool:
    return IS_TASK_PROCESS.is_set()


@app.task
def get_lane(ctx: Context) -> str | None:
    return ctx.lane


@app.task(timeout=500, max_attempts=2, backoff=0)
def describe(ctx: Context) -> dict[str, Any]:
    if ctx.attempt == 1:
        ctx.checkpoint({"page": 7})
        raise Snooze(0)
    ctx.log("a line")
    ctx.emit({"rows": 3})
    assert ctx.time_left is not None
    assert 0 < ctx.time_left <= 500
    assert current_job() == ctx.job_id
    assert ctx.payload
    return {
        "identity": [str(ctx.job_id), ctx.task, ctx.queue, ctx.lane, ctx.headers["trace"], ctx.enqueued_at.timestamp()],
        "counts": [ctx.attempt, ctx.token, ctx.retries, ctx.is_last_attempt, ctx.timeout],
        "stops": [ctx.cancelled, ctx.stopping],
        "checkpoint": ctx.checkpoint_value,
        "step": ctx.step("add", sum, [1, 2]),
        "key": str(uuid.UUID(ctx.idempotency_key("add"))) == ctx.idempotency_key("add"),
        "child": str(get_lane.enqueue().job_id),
    }


@app.task
def give_way(ctx: Context, to: str) -> None:
    """Return early, and leave the commit to the middleware."""
    say(f"waiting for {to}")
    while not getattr(ctx, to):
        time.sleep(0.01)
    ctx.state["uncommitted"] = to


@app.task(max_attempts=1)
def refuse() -> None:
    raise ValueError("refused")


@app.task
def reverse(text: str) -> str:
    return text[::-1]


def square(number: int) -> int:
    return number * number


@app.task(max_attempts=1)
def square_all(method: str) -> list[int]:
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
        return list(pool.map(square, range(4)))


@app.task(max_attempts=2)
def report_from_fork(ctx: Context, gate: str) -> object:
    def report() -> None:
        ctx.checkpoint("saved by the fork")
        ctx.progress(0.5, "in the fork")

    if ctx.attempt > 1:
        return ctx.checkpoint_value
    (child := multiprocessing.get_context("fork").Process(target=report)).start()
    child.join()
    say(f"fork exited with {child.exitcode}")
    wait_for(gate)
    raise Snooze(0)


@app.task
def report_data(ctx: Context) -> None:
    ctx.progress(0.5, {"ok": (1, uuid.UUID(int=2))})


def sort_item(item: BatchItem[str, Any], size: int) -> None:
    context = item.context
    context.log(f"sorting {item.value}")
    actions: dict[str, Callable[[], None]] = {
        "fail": lambda: item.fail("unknown product"),
        "error": lambda: item.set_exception(KeyError("no price")),
        "invalid": lambda: item.complete(object()),
    }
    if item.value in actions:
        actions[item.value]()
    elif item.value == "retry" and context.attempt == 1:
        item.retry(0)
    elif item.value != "forgotten" or context.attempt > 1:
        item.complete([str(context.job_id), context.lane, context.attempt, size, IS_TASK_PROCESS.is_set()])


@app.batch_task(max_size=6, max_wait=60, max_attempts=2, backoff=0)
def sort(ctx: Context, items: list[BatchItem[str, list[Any]]], database: Database = Depends(Database)) -> None:
    assert database.pid == os.getpid()
    ctx.log("for all")
    for item in items:
        sort_item(item, len(items))


@app.batch_task(max_size=3, max_wait=60, max_attempts=2, backoff=0, timeout=1, hard_timeout=1.5)
def spoil(items: list[BatchItem[str, int]]) -> None:
    """Complete `first`, and then fail as a whole if the batch has a bad value."""
    values = [item.value for item in items]
    if values[0] == "first":
        items[0].complete(items[0].context.attempt)
    if "raise" in values:
        raise ValueError("a bad value")
    if "crash" in values:
        os._exit(3)
    if "block" in values:
        ctypes.PyDLL(None).sigwait(ctypes.create_string_buffer(128), ctypes.byref(ctypes.c_int()))
    while "loop" in values and items[0].context.attempt == 1:
        time.sleep(0.01)
    for item in items:
        item.complete(item.context.attempt)


@app.batch_task(max_size=2, max_wait=60, max_attempts=1)
def leak(items: list[BatchItem[Secret[str]]]) -> None:
    raise ValueError(" ".join(item.value for item in items))


@app.batch_task(max_size=2, max_wait=60)
def watch(items: list[BatchItem[str, str]]) -> None:
    """Wait until the first job is cancelled, and complete the second."""
    first, second = items
    first.context.progress(0.25)
    second.context.progress(0.75)
    say("watching")
    while not first.context.cancelled:
        time.sleep(0.01)
    second.complete(f"cancelled: {second.context.cancelled}")


@app.batch_task(max_size=2, max_wait=60)
def until_shutdown(ctx: Context, items: list[BatchItem[str]]) -> None:
    items[0].complete()
    say("waiting for the shutdown")
    while not ctx.stopping:
        time.sleep(0.01)


def by_name(name: str) -> Task[..., Any]:
    return app.task_by_name(name)
