"""An application with every kind of callback. In a worker, `CALLBACK_FAULT` makes them all slow or makes them raise."""

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pydantic

from echomq import ConnectionOptions, Context, Depends, EchoMQ, JobHandle, Secret
from echomq.errors import ResultTimeoutError
from echomq.tasks import BatchItem, DiscardedJob, EnqueueRequest, Limit, Middleware

FAULT = os.environ.get("CALLBACK_FAULT")
producer = EchoMQ()


def misbehave(name: str) -> None:
    """Raise, or block until the worker has claimed, run and acknowledged another job."""
    if FAULT == "slow":
        try:
            producer.task_by_name("ping").enqueue().result(timeout=20)
        except ResultTimeoutError:
            os.write(1, f"stalled <{name}>\n".encode())
    if FAULT is not None:
        os.write(1, f"called <{name}>\n".encode())
    if FAULT == "raises":
        sys.exit(3)


def credentials() -> tuple[str, str]:
    if faulty_credentials.is_set():
        misbehave("credentials")
    return "default", "any"


def redact(_task: str | None, values: dict[str, Any]) -> dict[str, Any]:
    if "to redact" in values["error"]:
        misbehave("redact")
    return values


thread_state = threading.local()
faulty_credentials = threading.Event()
app = EchoMQ(
    credentials=credentials,
    connection=ConnectionOptions(reauth_interval=0.5),
    task_defaults={"max_attempts": 1, "executor": "thread"},
)


@dataclass
class Registered:
    name: str

    def convert(self, direction: str) -> "Registered":
        if self.name.startswith(direction):
            misbehave(self.name)
        return self


app.register_type(
    Registered,
    encode=lambda value: value.convert("encode").name,
    decode=lambda name: Registered(name).convert("decode"),
)


@dataclass
class Checked:
    name: str

    def __post_init__(self) -> None:
        misbehave(self.name)


@dataclass
class Defaulted:
    value: None = field(default_factory=lambda: misbehave("default factory"))


class Model(pydantic.BaseModel):
    name: str

    @pydantic.field_validator("name")
    @classmethod
    def check(cls, name: str) -> str:
        misbehave(name)
        return name


@dataclass
class Shown:
    name: str

    def __repr__(self) -> str:
        misbehave(self.name)
        return self.name

    @property
    def cost(self) -> int:
        return len(repr(self))


class Password(str):
    __slots__ = ()

    def __str__(self) -> str:
        misbehave("secret")
        return "hunter2"


class ShownError(Exception):
    def __str__(self) -> str:
        misbehave(self.args[0])
        return "shown"


def strategy(name: str) -> Callable[[BaseException, int], None]:
    return lambda _error, _attempt: misbehave(name)


class Hooks(Middleware):
    def call(self, ctx: Context | None, name: str) -> None:
        if ctx is not None and ctx.headers.get("hook") == name:
            misbehave(name)

    @contextlib.contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        self.call(ctx, "around")
        yield

    def on_enqueue(self, request: EnqueueRequest) -> None:
        if request.schedule is not None:
            misbehave("on_enqueue")

    def on_success(self, ctx: Context, result: object) -> None:
        thread_state.hook = ctx.headers.get("hook")
        self.call(ctx, "on_success")

    def on_failure(self, ctx: Context, error: BaseException) -> None:
        self.call(ctx, "on_failure")

    def on_discard(self, job: DiscardedJob) -> None:
        misbehave("on_discard")

    def after_hooks(self) -> None:
        if vars(thread_state).pop("hook", None) == "after_hooks":
            misbehave("after_hooks")

    async def on_retry(self, ctx: Context, error: BaseException) -> None:
        raise KeyboardInterrupt(Shown("async hook's error"))


app.add_middleware(Hooks())


def act(name: str) -> Any:
    if name.startswith("str"):
        raise RuntimeError from ShownError(name)
    if name.startswith("repr"):
        raise KeyError(Shown(name))
    if name.startswith(("encode", "decode")):
        return {"nested": [Registered(name)]}
    raise ValueError(name)


@app.task(name="ping")
def ping(value: Any = None) -> int:
    return os.getpid()


@app.task
def thread(name: str) -> Any:
    return act(name)


@app.task
async def coroutine(name: str) -> Any:
    return act(name)


@app.task(executor="process")
def process(name: str) -> Any:
    return act(name)


@app.batch_task(max_size=1, max_wait=0)
def batch(items: list[BatchItem[Any, Any]]) -> None:
    items[0].complete(act(str(items[0].value)))


@app.task
def checked(value: list[Checked] | None) -> None: ...


@app.task(name="defaulted")
def defaulted(value: Defaulted) -> None: ...


@app.task
async def validated(value: Model) -> None: ...


@app.task(name="upgraded", version=2)
def upgraded() -> None: ...


@upgraded.upgrade(from_version=1)
def upgrade(arguments: dict[str, Any]) -> dict[str, Any]:
    misbehave("upgrade")
    return arguments


@app.task(limit=Limit(concurrency=1, key="value"))
def keyed(value: Registered) -> None: ...


@app.task(limit=Limit(cost="value.cost", cost_quota="1000/s"))
def costed(value: Shown) -> None: ...


@app.task
async def secret(value: Secret[Password]) -> None:
    raise ValueError


@app.task
def dependent(value: None = Depends(lambda: misbehave("dependency"))) -> None: ...


@app.task(retry_strategy=strategy("strategy of a coroutine"))
async def failing() -> None:
    raise ValueError


@app.batch_task(max_size=1, max_wait=0, retry_strategy=strategy("strategy of a batch"))
def failing_batch(items: list[BatchItem[str]]) -> None:
    raise ValueError


@app.task(executor="process")
def retried(ctx: Context, name: str) -> None:
    ctx.record_retry(ShownError(name), delay=1)


@dataclass
class Hanging:
    def __post_init__(self) -> None:
        threading.Event().wait()


@app.task(name="undecodable", timeout=0.1)
def undecodable(value: Hanging) -> None: ...


@app.task
def break_credentials() -> None:
    faulty_credentials.set()


def cancelled(_name: str) -> JobHandle[int]:
    job = ping.options(delay=3600).enqueue()
    job.cancel()
    return job


CASES: dict[str, Callable[[str], JobHandle[Any]]] = {
    "decode": lambda name: ping.enqueue([Registered(name)]),
    "decode for a batch": lambda name: batch.enqueue(Registered(name)),
    "__post_init__": lambda name: checked.enqueue([Checked(name)]),
    "default factory": lambda _: producer.task_by_name("defaulted").options(max_attempts=1).enqueue({}),
    "validator": lambda name: validated.enqueue(Model(name=name)),
    "upgrade": lambda _: producer.task_by_name("upgraded").options(max_attempts=1).enqueue(),
    "encode for a key": lambda name: keyed.enqueue(Registered(name)),
    "cost": lambda name: costed.enqueue(Shown(name)),
    "secret": lambda _: secret.enqueue(Password("hunter2")),
    "dependency": lambda _: dependent.enqueue(),
    **{
        f"{method} in {task.name}": task.enqueue
        for method in ("encode", "str", "repr")
        for task in (thread, coroutine, process, batch)
    },
    "strategy of a coroutine": lambda _: failing.enqueue(),
    "strategy of a batch": failing_batch.enqueue,
    "around": lambda name: ping.options(headers={"hook": name}).enqueue(),
    "on_success": lambda name: ping.options(headers={"hook": name}).enqueue(),
    "after_hooks": lambda name: ping.options(headers={"hook": name}).enqueue(),
    "record_retry": retried.enqueue,
    "on_failure": lambda name: thread.options(headers={"hook": name}).enqueue(name),
    "on_discard": cancelled,
    "async hook's error": thread.options(max_attempts=2).enqueue,
    "credentials": lambda _: break_credentials.enqueue(),  # They stay broken, so this comes last.
}


@app.every(1)
@app.task
def tick() -> None:
    os.write(1, b"tick\n")
