"""Enqueues are retried with the same id, and never duplicate a job that an earlier try created."""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

import hiredis
import pytest

from echomq import ConnectionOptions, EchoMQ, JobHandle, JobId, OutcomeUnknownError, PartialEnqueueError, Unique
from echomq.connector.resp import pack
from echomq.errors import DisconnectedError, ServerError
from echomq.protocol import Duplicate, Enqueued, NewJob
from echomq.protocol.enqueue.calls import ENQUEUE, ENQUEUE_MANY
from echomq.protocol.scripts import load_script
from echomq.tasks import Task
from tests.faults.connector.scripted_server import Script, ScriptedConnection, scripted_server
from tests.integration.engine.helpers import define_double, define_no_result, run_ready_jobs
from tests.support.connection import RawConnection
from tests.support.errors import raises
from tests.support.servers import RealServer, free_port
from tests.support.workflows import WORKFLOW, node

PATIENT = 120
Forward = Callable[[], bytes]


def is_enqueue(command: list[bytes]) -> bool:
    return any(b'"double"' in arg or b'"no_result"' in arg or arg == b"raw" for arg in command[3:])


def proxy(
    server: RealServer,
    fault: Callable[[Forward], bytes | None] = lambda forward: forward(),
    when: Callable[[list[bytes]], bool] = is_enqueue,
) -> Script:
    """Proxy to a real server. `fault` returns the reply to the selected commands, or None to disconnect.

    The other commands stay pipelined. With a round trip each, a long pipeline would outlast the server's scripts under
    `--script-flush-hz`, and be resent until it timed out.
    """

    def forward(upstream: socket.socket, *commands: list[bytes]) -> bytes:
        upstream.sendall(b"".join(map(pack, commands)))
        reader, raw = hiredis.Reader(), b""
        for _ in commands:
            while reader.gets() is False:
                if not (data := upstream.recv(65536)):
                    raise EOFError
                raw += data
                reader.feed(data)
        return raw

    def script(conn: ScriptedConnection) -> None:
        with socket.socket(socket.AF_UNIX) as upstream, contextlib.suppress(EOFError):
            upstream.connect(server.unix_path)
            while True:
                others: list[list[bytes]] = []
                for command in conn.read_pipeline():
                    if not when(command):
                        others.append(command)
                        continue
                    conn.send(forward(upstream, *others))
                    others.clear()
                    if (reply := fault(partial(forward, upstream, command))) is None:
                        return conn.half_close()
                    conn.send(reply)
                conn.send(forward(upstream, *others))

    return script


def lose_request(_: Forward) -> None:
    pass


def lose_reply(forward: Forward, then: Callable[[], object] = lambda: None) -> bytes | None:
    if (reply := forward()).startswith(b"-NOSCRIPT"):
        return reply
    then()
    return None


def reject(code: str) -> Callable[[Forward], bytes]:
    return lambda _: f"-{code} rejected by the test\r\n".encode()


@contextlib.contextmanager
def app_behind(*scripts: Script, timeout: float = PATIENT) -> Iterator[EchoMQ]:
    """Yield an application whose successive connections run the scripts."""
    with scripted_server(*scripts) as peer:
        app = EchoMQ(peer.url, enqueue_retry_timeout=timeout)
        with contextlib.closing(app):
            yield app


async def call(target: Any, method: str, *args: object, is_sync: bool) -> Any:
    if is_sync:
        return await asyncio.to_thread(getattr(target, method), *args)
    return await getattr(target, f"a{method}")(*args)


def stored(app: EchoMQ, queue: str) -> int:
    counts = app.jobs(queue).counts()
    return counts["pending"] + counts["schedule"] + app.lanes(queue).depth("a")


Enqueue = Callable[[Callable[..., Awaitable[Any]], Task[..., Any]], Awaitable[Any]]
PATHS: dict[str, tuple[Enqueue, int]] = {
    "single": (lambda run, task: run(task, "enqueue", 1), 1),
    "lane": (lambda run, task: run(task.options(lane="a"), "enqueue", 1), 1),
    "delayed": (lambda run, task: run(task.options(delay=600), "enqueue", 1), 1),
    "many": (lambda run, task: run(task, "enqueue_many", [(number,) for number in range(1_002)]), 1_002),
    "mixed": (lambda run, task: run(task, "enqueue_many", [task.options(lane="a").message(1), (2,)]), 2),
    "many-delayed": (lambda run, task: run(task.options(delay=600), "enqueue_many", [(1,), (2,), (3,)]), 3),
}
FAULTS: dict[str, Callable[[Forward], bytes | None]] = {
    "request-lost": lose_request,
    "reply-lost": lose_reply,
    "readonly": reject("READONLY"),
}
both = pytest.mark.parametrize("is_sync", [False, True], ids=["async", "sync"])


@pytest.mark.sample(18)
@both
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("path", PATHS)
async def test_every_path_enqueues_each_job_once(
    server: RealServer, app: EchoMQ, queue: str, path: str, fault: str, is_sync: bool
) -> None:
    enqueue, count = PATHS[path]
    with app_behind(proxy(server, FAULTS[fault]), proxy(server)) as producer:
        result = await enqueue(partial(call, is_sync=is_sync), define_double(producer, queue))
        await producer.aclose()
    handles: list[JobHandle[int]] = result if isinstance(result, list) else [result]
    assert all(handle.is_new for handle in handles)
    assert len({handle.job_id for handle in handles}) == stored(app, queue) == count
    assert app.jobs(queue).get_job(handles[-1].job_id).payload  # type: ignore[union-attr]


@pytest.mark.parametrize("code", ["LOADING", "MASTERDOWN", "BUSY", "NOREPLICAS", "MISCONF"])
def test_transient_error_replies_are_retried_with_a_warning(
    server: RealServer, app: EchoMQ, queue: str, code: str, caplog: pytest.LogCaptureFixture
) -> None:
    replies = iter([f"-{code} rejected by the test\r\n".encode()] * 2)
    with app_behind(proxy(server, lambda forward: next(replies, None) or forward())) as producer:
        assert define_double(producer, queue).enqueue(1).is_new
    assert stored(app, queue) == 1
    assert any(record.levelname == "WARNING" and code in record.getMessage() for record in caplog.records)


@pytest.mark.parametrize("step", [b"{emq}:nodes", b"TIME", b":shards"])
def test_steps_before_the_enqueue_are_retried(server: RealServer, app: EchoMQ, queue: str, step: bytes) -> None:
    faulty = proxy(server, lose_reply, when=lambda command: any(arg.endswith(step) for arg in command))
    with app_behind(faulty, proxy(server)) as producer:
        assert define_double(producer, queue).options(expires_in=600).enqueue(1).is_new
    assert stored(app, queue) == 1


@both
@pytest.mark.parametrize("define", [define_double, define_no_result])
@pytest.mark.parametrize("path", ["single", "mixed"])
async def test_completed_first_copy_is_not_enqueued_again(
    server: RealServer, app: EchoMQ, queue: str, define: Any, path: str, is_sync: bool
) -> None:
    enqueue, count = PATHS[path]
    define(app, queue)
    completed: list[int] = []
    fault = partial(lose_reply, then=lambda: completed.append(run_ready_jobs(app, queue)))
    with app_behind(proxy(server, fault), proxy(server)) as producer:
        await enqueue(partial(call, is_sync=is_sync), define(producer, queue))
        await producer.aclose()
    assert (completed, stored(app, queue)) == ([count], 0)


@both
@pytest.mark.parametrize("path", ["single", "mixed"])
@pytest.mark.parametrize("late", ["first request", "retry"])
async def test_request_that_arrives_after_the_job_has_completed_does_not_repeat_it(
    server: RealServer, app: EchoMQ, queue: str, late: str, path: str, is_sync: bool
) -> None:
    enqueue, count = PATHS[path]
    define_no_result(app, queue)
    stalled: list[list[bytes]] = []
    completed: list[int] = []

    def stall(command: list[bytes]) -> bool:
        stalled[:] = [command]
        return is_enqueue(command)

    def deliver_first_request() -> None:
        script = load_script(ENQUEUE if path == "single" else ENQUEUE_MANY)  # The server may have flushed it.
        with RawConnection(server.unix_path) as connection:
            connection.execute("EVAL", script.text, *stalled.pop()[2:])
        completed.append(run_ready_jobs(app, queue))

    def deliver_retry(forward: Forward) -> bytes:
        if late == "retry" and stalled:
            deliver_first_request()
        return forward()

    with app_behind(proxy(server, lose_request, when=stall), proxy(server, deliver_retry)) as producer:
        await enqueue(partial(call, is_sync=is_sync), define_no_result(producer, queue))
        await producer.aclose()
    completed.append(run_ready_jobs(app, queue))
    if stalled:
        deliver_first_request()
    assert completed == [count, 0]


def test_only_the_missing_jobs_of_a_batch_are_resent(server: RealServer, app: EchoMQ, queue: str) -> None:
    jobs = app.jobs(queue)
    ours, foreign, missing = jobs._minter.mint_many(3)
    jobs.enqueue_many([NewJob(ours, b"raw"), NewJob(foreign, b"another job")])
    with app_behind(proxy(server, lose_request), proxy(server)) as producer:
        verdicts = producer.jobs(queue).enqueue_many([NewJob(id_, b"raw") for id_ in (ours, foreign, missing)])
    assert verdicts == [Enqueued(ours), Duplicate(foreign), Enqueued(missing)]
    assert stored(app, queue) == 3


def test_collision_is_detected_despite_a_lost_reply(server: RealServer, app: EchoMQ, queue: str) -> None:
    taken: list[JobId] = []

    def take_id(command: list[bytes]) -> bool:
        if is_enqueue(command):
            taken.append(app.jobs(queue).enqueue(b"another job", job_id=JobId(command[-2])).job_id)
        return is_enqueue(command)

    with app_behind(proxy(server, lose_reply, when=take_id), proxy(server)) as producer:
        verdict = producer.jobs(queue).enqueue(b"raw")
    assert type(verdict) is Enqueued
    assert verdict.job_id not in taken
    assert stored(app, queue) == 2


@both
@pytest.mark.parametrize("code", ["READONLY", "OOM"])
async def test_outcome_stays_unknown_if_later_tries_are_rejected(
    server: RealServer, app: EchoMQ, queue: str, code: str, is_sync: bool
) -> None:
    rejecting = proxy(server, reject(code), when=lambda command: command[0].startswith(b"EVAL"))
    with app_behind(proxy(server, lose_reply), rejecting, timeout=0.3) as producer:
        with pytest.raises(OutcomeUnknownError) as caught:
            await call(define_double(producer, queue), "enqueue", 1, is_sync=is_sync)
        await producer.aclose()
    assert not define_double(app, queue).options(job_id=str(caught.value.job_id)).enqueue(1).is_new
    assert stored(app, queue) == 1


def test_batch_outcome_stays_unknown_if_later_tries_are_rejected(server: RealServer, queue: str) -> None:
    scripts = proxy(server, lose_request), proxy(server, reject("OOM"))
    with app_behind(*scripts) as producer, pytest.raises(PartialEnqueueError) as caught:
        define_double(producer, queue).enqueue_many([(1,), (2,)])
    assert isinstance(caught.value.cause, OutcomeUnknownError)
    assert len(caught.value.remaining) == 2


@pytest.mark.parametrize(("code", "timeout"), [("READONLY", 0.2), ("OOM", 3600)])
def test_rejection_is_raised_as_it_is(server: RealServer, queue: str, code: str, timeout: float) -> None:
    with app_behind(proxy(server, reject(code)), timeout=timeout) as producer, raises(ServerError, code=code):
        define_double(producer, queue).enqueue(1)


def test_zero_timeout_disables_retries(server: RealServer, app: EchoMQ, queue: str) -> None:
    with app_behind(proxy(server, lose_request), proxy(server), timeout=0) as producer:
        with pytest.raises(OutcomeUnknownError) as caught:
            define_double(producer, queue).enqueue(1)
        assert caught.value.job_id is not None
    assert stored(app, queue) == 0


@both
@pytest.mark.parametrize("url", ["valkey://127.0.0.1:{}", "cluster://127.0.0.1:{}", "sentinel://127.0.0.1:{}/a"])
async def test_server_that_was_never_reached_is_not_retried(url: str, is_sync: bool) -> None:
    options = ConnectionOptions(reply_timeout=0.05)
    async with EchoMQ(url.format(free_port()), connection=options, enqueue_retry_timeout=3600) as app:
        with pytest.raises(DisconnectedError):
            await call(define_double(app, "q"), "enqueue", 1, is_sync=is_sync)


@pytest.mark.parametrize("fault", ["request-lost", "reply-lost"])
def test_workflow_is_submitted_once(server: RealServer, app: EchoMQ, queue: str, fault: str) -> None:
    def is_commit(command: list[bytes]) -> bool:
        return len(command) == 6 and command[4] == WORKFLOW.encode()

    with app_behind(proxy(server, FAULTS[fault], is_commit), proxy(server)) as producer:
        assert producer.workflows(queue).submit(WORKFLOW, [node(1, queue=queue)], name="w", retention_ms=1000)
    assert stored(app, queue) == 1
    assert queue in app.inspector().queues()


@both
@pytest.mark.parametrize("fault", ["request-lost", "reply-lost"])
@pytest.mark.parametrize("exists", [False, True], ids=["new", "duplicate"])
async def test_resent_unique_job_reports_the_holder(
    server: RealServer, app: EchoMQ, queue: str, exists: bool, fault: str, is_sync: bool
) -> None:
    direct = define_double(app, queue).options(unique=True)
    if exists:
        await direct.aenqueue(1)
    with app_behind(proxy(server, FAULTS[fault]), proxy(server)) as producer:
        handle = await call(define_double(producer, queue).options(unique=True), "enqueue", 1, is_sync=is_sync)
        await producer.aclose()
    assert (handle.is_new, handle, stored(app, queue)) == (not exists, await direct.aenqueue(1), 1)


@pytest.mark.parametrize("meanwhile", ["completed", "debounced"])
def test_resent_unique_job_is_not_enqueued_again(server: RealServer, app: EchoMQ, queue: str, meanwhile: str) -> None:
    unique = Unique() if meanwhile == "completed" else Unique(by=[], debounce=600)
    direct = define_double(app, queue).options(unique=unique)
    then = partial(run_ready_jobs, app, queue) if meanwhile == "completed" else partial(direct.enqueue, 2)
    with app_behind(proxy(server, partial(lose_reply, then=then)), proxy(server)) as producer:
        handle = define_double(producer, queue).options(unique=unique).enqueue(1)
    assert handle.is_new
    app.jobs(queue).promote_now(handle.job_id)
    assert run_ready_jobs(app, queue) == (meanwhile == "debounced")
    assert direct.handle(handle.job_id).result() == (2 if meanwhile == "completed" else 4)
