"""Tests for `Middleware.on_enqueue` and `Middleware.around_send`, on every enqueue path."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from echomq import Context, EnqueueRequest, InvalidArgumentsError, JobHandle, Middleware, Task
from echomq.client import Jobs
from echomq.errors import InvalidOptionError, PayloadTooLargeError, UnknownTaskError
from echomq.protocol.call import Call
from echomq.protocol.sizes import MAX_PAYLOAD_BYTES
from echomq.testing import MemoryApp, memory_app
from echomq.testing.server.memory import MemoryServer
from echomq.workflows import chain

Enqueue = Callable[[Task[..., Any]], list[JobHandle[Any]]]

PATHS: dict[str, Enqueue] = {
    "one sync": lambda task: [task.enqueue("a"), task.enqueue("b")],
    "one async": lambda task: [asyncio.run(task.aenqueue("a")), asyncio.run(task.aenqueue("b"))],
    "uniform sync": lambda task: task.enqueue_many([("a",), ("b",)]),
    "uniform async": lambda task: asyncio.run(task.aenqueue_many([("a",), ("b",)])),
    "messages sync": lambda task: task.enqueue_many([task.message("a"), task.options(delay=0).message("b")]),
    "messages async": lambda task: asyncio.run(task.aenqueue_many([task.message("a"), task.message("b")])),
}
every_path = pytest.mark.parametrize("enqueue", PATHS.values(), ids=PATHS)


class Hook(Middleware):
    def __init__(self, function: Callable[[EnqueueRequest], object]) -> None:
        self._function = function

    def on_enqueue(self, request: EnqueueRequest) -> None:
        self._function(request)


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app() as test:
        yield test


@pytest.fixture
def task(test: MemoryApp) -> Task[..., Any]:
    @test.app.task(name="echo", queue="mail", lane="acme")
    def echo(ctx: Context, text: str) -> dict[str, str]:
        return {"text": text, **ctx.headers}

    return echo


@pytest.fixture
def deferred(test: MemoryApp) -> list[Callable[[], None]]:
    callbacks: list[Callable[[], None]] = []
    test.app.add_middleware(Hook(lambda request: request.on_commit is False or request.defer(callbacks.append)))  # type: ignore[func-returns-value]
    return callbacks


@every_path
def test_hook_sees_each_job_and_adds_headers(test: MemoryApp, task: Task[..., Any], enqueue: Enqueue) -> None:
    def describe(request: EnqueueRequest) -> None:
        request.headers["seen"] = f"{request.task} {request.queue} {request.lane} {request.arguments['text']}"

    test.app.add_middleware(Hook(describe))
    handles = enqueue(task)
    test.drain()
    expected = [{"text": text, "seen": f"echo mail acme {text}"} for text in "ab"]
    assert [handle.result(0) for handle in handles] == expected


def test_hook_sees_values_instead_of_type_tags(test: MemoryApp) -> None:
    seen: list[object] = []
    test.app.register_type(Fraction, encode=str, decode=Fraction)
    test.app.add_middleware(Hook(lambda request: seen.append(request.arguments)))
    test.app.task_by_name("split").enqueue(Fraction(1, 3), tenant=UUID(int=1))
    assert seen == [{"*": [Fraction(1, 3)], "tenant": UUID(int=1)}]


@dataclass
class Scan:
    id: UUID
    path: Path


SCAN = Scan(UUID(int=1), Path("a.pdf"))
CALLS: dict[str, Callable[[Task[..., Any]], object]] = {
    "enqueue": lambda task: task.enqueue(SCAN),
    "aenqueue": lambda task: asyncio.run(task.aenqueue(scan=SCAN)),
    "enqueue_many": lambda task: task.enqueue_many([(SCAN,)]),
    "aenqueue_many": lambda task: asyncio.run(task.aenqueue_many([task.message(SCAN)])),
    "node": lambda task: task.node(SCAN).enqueue(),
    "async node": lambda task: asyncio.run(task.node(scan=SCAN).aenqueue()),
}


@pytest.mark.parametrize("call", [*CALLS, "schedule"])
def test_hook_sees_the_arguments_that_the_task_will_receive(test: MemoryApp, call: str) -> None:
    @test.app.task(name="consume")
    def consume(ctx: Context, scan: Scan, pages: int = 1) -> None: ...

    seen: list[object] = []
    test.app.add_middleware(Hook(lambda request: request.arguments.clear()))
    test.app.add_middleware(Hook(lambda request: seen.append(request.arguments)))
    if call == "schedule":
        test.app.schedule("scan", consume.message(SCAN), every=60)
        test.run_for(61)
    else:
        CALLS[call](consume)
    assert seen == [{"scan": SCAN}]


def test_hook_sees_the_stored_arguments_of_a_schedule_whose_task_is_unknown(
    test: MemoryApp, task: Task[..., Any]
) -> None:
    seen: list[object] = []
    test.app.add_middleware(Hook(lambda request: seen.append(request.arguments)))
    test.app.schedule("other", test.app.task_by_name("other", queue="mail").message(1, pages=2), every=60)
    test.app.schedules("mail").run_now("other")
    with suppress(UnknownTaskError):
        test.drain()
    assert seen == [{"*": [1], "pages": 2}]


def test_hook_sees_no_argument_that_another_node_will_supply(test: MemoryApp) -> None:
    @test.app.task(name="count")
    def count() -> int:
        return 1

    @test.app.task(name="add")
    def add(first: int, /, second: int | None, *rest: int, **named: int) -> None: ...

    seen: list[object] = []
    test.app.add_middleware(Hook(lambda request: request.task == "add" and seen.append(request.arguments)))  # type: ignore[func-returns-value]
    chain(count.node(), add.node(None)).enqueue()
    add.node(1, count.node(), 3, known=4, later=count.node()).enqueue()
    add.node(1, 2, 3, count.node()).enqueue()
    assert seen == [{"second": None}, {"first": 1, "*": [3], "known": 4}, {"first": 1, "second": 2}]


def test_hooks_keep_the_callers_headers_and_run_in_order(test: MemoryApp, task: Task[..., Any]) -> None:
    test.app.add_middleware(Hook(lambda request: request.headers.update(first=request.headers["own"])))
    test.app.add_middleware(Hook(lambda request: request.headers.update(second=request.headers["first"])))
    with_headers = task.options(headers={"own": "1"})
    handle = with_headers.enqueue("a")
    test.drain()
    assert handle.result(0) == {"text": "a", "own": "1", "first": "1", "second": "1"}
    assert with_headers.resolved_options.headers == {"own": "1"}


@every_path
def test_invalid_header_rejects_the_call(test: MemoryApp, task: Task[..., Any], enqueue: Enqueue) -> None:
    invalid: Any = {"user": 7}
    test.app.add_middleware(Hook(lambda request: request.headers.update(invalid)))
    with pytest.raises(InvalidOptionError):
        enqueue(task)
    assert not test.drain()


@every_path
def test_deferred_jobs_are_sent_once_with_the_ids_of_their_handles(
    test: MemoryApp, task: Task[..., Any], deferred: list[Callable[[], None]], enqueue: Enqueue
) -> None:
    handles = enqueue(task)
    assert not test.drain()
    for send in deferred:
        send()
    assert {attempt.job_id for attempt in test.drain()} == {handle.job_id for handle in handles}
    assert [handle.result(0)["text"] for handle in handles] == ["a", "b"]
    deferred[0]()
    assert not test.drain()


def test_deferred_batch_is_one_server_call(
    task: Task[..., Any], deferred: list[Callable[[], None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    task.enqueue_many([(str(number),) for number in range(50)])
    calls: list[Call[Any]] = []
    reply = MemoryServer.reply
    monkeypatch.setattr(MemoryServer, "reply", lambda server, call: calls.append(call) or reply(server, call))  # type: ignore[func-returns-value]
    (send,) = deferred
    send()
    assert [call.transition.name for call in calls] == ["enqueue_many", "register_queues"]


def test_deferred_job_is_validated_at_call_time(task: Task[..., Any], deferred: list[Callable[[], None]]) -> None:
    with pytest.raises(InvalidArgumentsError):
        task.enqueue(7)
    with pytest.raises(PayloadTooLargeError):
        task.enqueue("x" * 2_000_000)
    assert deferred == []


def test_deferred_job_survives_an_id_collision(
    test: MemoryApp, task: Task[..., Any], deferred: list[Callable[[], None]]
) -> None:
    handle = task.enqueue("mine")
    jobs: Jobs = test.app.jobs("mail")
    jobs.enqueue(task.message("theirs").payload(), job_id=handle.job_id)
    deferred[0]()
    assert len(test.drain()) == 2


def test_on_commit_option_reaches_the_hook(test: MemoryApp) -> None:
    seen: list[object] = []
    test.app.add_middleware(Hook(lambda request: seen.append(request.on_commit)))

    @test.app.task
    def unset() -> None: ...

    @test.app.task(on_commit=False)
    def immediate() -> None: ...

    for task in (unset, immediate, immediate.options(on_commit=True), unset.options(on_commit=False)):
        task.enqueue()
    assert seen == [None, False, True, False]


class SendHook(Middleware):
    """Records the job ids on exit, and tries to suppress errors."""

    def __init__(self) -> None:
        self.seen: list[object] = []

    @contextmanager
    def around_send(self, requests: Sequence[EnqueueRequest]) -> Iterator[None]:
        for request in requests:
            request.headers["sent"] = "yes"
        try:
            yield
        except PayloadTooLargeError as error:
            self.seen.append(error)
        else:
            self.seen += [request.job_id for request in requests]


@every_path
@pytest.mark.parametrize("is_deferred", [False, True])
def test_around_send_sets_headers_and_sees_job_ids(
    test: MemoryApp, task: Task[..., Any], enqueue: Enqueue, is_deferred: bool
) -> None:
    sends: list[Callable[[], None]] = []
    test.app.add_middleware(hook := SendHook())
    if is_deferred:
        test.app.add_middleware(Hook(lambda request: request.defer(sends.append)))
    handles = enqueue(task)
    assert bool(hook.seen) is not is_deferred
    for send in sends:
        send()
    assert hook.seen == [handle.job_id for handle in handles]
    test.drain()
    assert [handle.result() for handle in handles] == [{"text": text, "sent": "yes"} for text in "ab"]


def test_around_send_sees_errors_but_cannot_suppress_them(test: MemoryApp, task: Task[..., Any]) -> None:
    test.app.add_middleware(hook := SendHook())
    with pytest.raises(PayloadTooLargeError) as caught:
        task.enqueue("x" * MAX_PAYLOAD_BYTES)
    assert hook.seen == [caught.value]
