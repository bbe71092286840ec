"""Remote control of an in-process worker, from Python and with commands."""

import asyncio
import os
import socket
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from echomq import ConnectionOptions, EchoMQ, Worker, WorkerOptions
from echomq._utils.errors import NoPermissionError
from echomq.app import state_of
from echomq.cli.exit_codes import ExitCode
from echomq.cli.permissions import Role
from echomq.engine.worker import cancellation
from echomq.engine.worker.leases import heartbeat
from echomq.errors import InvalidOptionError
from echomq.features.admin.workers.activity import WorkerInfo
from echomq.features.admin.workers.control import ControlOutcome
from echomq.protocol.monitoring.calls import read_control
from echomq.testing import memory_app
from tests.support.acl import role_rules
from tests.support.cli import cli
from tests.support.connection import execute
from tests.support.server_probe import ServerProbe
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, eventually, reported_job, running_worker, wait_for_counts

WAIT: dict[str, Any] = {"timeout": WAIT_TIMEOUT_S}
# No timer of the worker comes to a test's rescue.
NO_TIMERS: dict[str, Any] = {"poll_interval": 60, "lease": 600, "report_interval": 300, "shutdown_timeout": 0}


@pytest.fixture
async def app(server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[EchoMQ]:
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    monkeypatch.setenv("ECHOMQ_NAMESPACE", queue)
    async with EchoMQ(server.url, queue="mail", shards={"wide": 2}) as opened:
        yield opened


class Gate:
    """A sync task whose jobs run until they are let through."""

    def __init__(self, app: EchoMQ) -> None:
        self.passes = threading.Semaphore(0)
        self.running: list[None] = []

        @app.task(name="wait", executor="thread")
        def wait() -> None:
            self.running.append(None)
            self.passes.acquire(timeout=WAIT_TIMEOUT_S)  # password="hunter2"
            self.running.pop()

        self.task = wait

    async def wait_for_running(self, count: int) -> None:
        await holds(lambda: len(self.running) == count)


async def holds(condition: Callable[[], bool]) -> None:
    await eventually(lambda: asyncio.sleep(0, condition()))


async def listed(app: EchoMQ, matches: Callable[[WorkerInfo], object] = bool) -> WorkerInfo:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not (found := list(filter(matches, await app.ainspector().workers()))):  # noqa: ASYNC110 - server state
            await asyncio.sleep(0.01)
    return found[0]


@asynccontextmanager
async def controlled(app: EchoMQ, queues: Any = None, **options: Any) -> AsyncIterator[tuple[Worker, WorkerInfo]]:
    worker = Worker(app, queues, options=WorkerOptions(**NO_TIMERS | options))
    async with running_worker(worker):
        yield worker, await listed(app)


def applied(info: WorkerInfo) -> dict[str, ControlOutcome]:
    return {info.id: ControlOutcome.APPLIED}


@pytest.mark.parametrize("queues", [["mail"], ["mail", "sms"], ["wide"]])
async def test_paused_worker_leaves_its_long_poll_and_claims_nothing(
    app: EchoMQ, probe: ServerProbe, queues: list[str]
) -> None:
    @app.task(queue=queues[-1])
    def task() -> None: ...

    async with controlled(app, queues, lease=60) as (worker, info):
        await probe.wait_for_blocked(1)
        assert await app.aworkers().pause(info, **WAIT) == applied(info)
        assert (await listed(app)).state == "paused"
        if queues == ["mail"]:  # The others may still wait for a wake-up, which claims nothing.
            await probe.wait_for_blocked(0)
        job = await task.aenqueue()
        await app.aworkers().request_stacks(info, **WAIT)  # A round trip through the worker.

        await wait_for_counts(app.ajobs(queues[-1]), pending=1, active=0)
        details = await app.ainspector().job(job.job_id)
        assert details is not None
        assert (worker.stats.completed, details.status.attempts) == (0, 0)
        assert "workers_paused" in [reason.code for reason in details.reasons]
        assert not any(consumer.has_capacity for consumer in worker.health()), "the liveness check would fail"

        assert await app.aworkers().resume(info.label, **WAIT) == applied(info)
        await job.aresult(**WAIT)


@pytest.mark.parametrize("queues", [["mail"], ["mail", "sms"], ["wide"]])
async def test_concurrency_changes_without_interrupting_jobs(app: EchoMQ, queues: list[str]) -> None:
    gate, jobs = Gate(app), app.ajobs(queues[0])
    for _ in range(8):
        await gate.task.options(queue=queues[0]).aenqueue()
    async with controlled(app, queues, concurrency=2, max_prefetch=0) as (worker, info):
        await gate.wait_for_running(2)
        await app.aworkers().set_concurrency(info, 4, **WAIT)
        await gate.wait_for_running(4)

        await app.aworkers().set_concurrency(info, 1, **WAIT)
        gate.passes.release(3)
        await wait_for_counts(jobs, pending=4, active=1)
        await app.aworkers().request_stacks(info, **WAIT)  # A round trip through the worker.
        now = await listed(app)
        assert (now.concurrency, now.configured_concurrency, worker.running) == (1, 2, 1)

        await app.aworkers().set_concurrency(info, None, **WAIT)
        await gate.wait_for_running(2)
        gate.passes.release(5)
        await wait_for_counts(jobs, pending=0, active=0)
    assert worker.stats.completed == 8


@pytest.mark.parametrize("then_stop", [False, True])
async def test_drain_has_no_deadline_until_the_worker_is_stopped(app: EchoMQ, then_stop: bool) -> None:
    release = asyncio.Event()

    @app.task
    async def wait() -> None:
        await release.wait()

    first = await wait.aenqueue()
    worker = Worker(app, options=WorkerOptions(**NO_TIMERS, concurrency=1))
    async with asyncio.timeout(WAIT_TIMEOUT_S), running_worker(worker) as run:
        info = await listed(app)
        await holds(lambda: worker.running == 1)
        await wait.aenqueue()
        assert await app.aworkers().drain(info, **WAIT) == applied(info)
        await app.aworkers().resume(info, **WAIT)
        assert ((await listed(app)).state, worker.running) == ("draining", 1)
        if then_stop:
            assert await app.aworkers().stop(info, **WAIT) == applied(info)
        else:
            release.set()
        report = await asyncio.shield(run)
    assert (report.released if then_stop else report.completed) == (first.job_id,)
    assert worker.stats.claimed == 1


async def test_only_the_named_worker_obeys(app: EchoMQ) -> None:
    Gate(app)
    async with controlled(app, name="one"), controlled(app, name="two"):
        await listed(app, lambda worker: worker.name == "two")
        assert len(await app.aworkers().pause("two", **WAIT)) == 1
        assert {w.name: w.state for w in await app.ainspector().workers()} == {"one": "running", "two": "paused"}
        assert len(await app.aworkers().pause(socket.gethostname(), **WAIT)) == 2
        assert {worker.state for worker in await app.ainspector().workers()} == {"paused"}


async def test_worker_keeps_its_state_when_the_server_loses_it(app: EchoMQ, server: RealServer) -> None:
    Gate(app)
    async with controlled(app) as (_, info):
        await app.aworkers().pause(info, **WAIT)
        assert execute(server, "DEL", app.ajobs("mail").keys.control(str(info.control_id))) == 1
        assert await app.aworkers().set_concurrency(info, 3, **WAIT) == applied(info)
        now = await listed(app)
        assert (now.state, now.concurrency) == ("paused", 3)


async def test_worker_without_pubsub_polls(app: EchoMQ, server: RealServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cancellation, "_POLL_INTERVAL_MS", 10)
    async with EchoMQ(server.url, connection=ConnectionOptions(resp=2)) as old, controlled(old, "mail") as (_, info):
        assert await app.aworkers().pause(info, **WAIT) == applied(info)


async def test_invalid_request_changes_nothing(app: EchoMQ) -> None:
    async with controlled(app, "mail") as (_, info):
        invalid: Any
        for invalid in (0, 10_001, 2.5, True, "3"):
            with pytest.raises(InvalidOptionError, match="such as 20"):
                await app.aworkers().set_concurrency(info, invalid)
        with pytest.raises(InvalidOptionError, match=f"such as '{info.label}'"):
            await app.aworkers().stop([info, "unknown"])
        for arguments in ("stop --yes", f"stop {info.label} --all", f"concurrency {info.label}", "--all stop"):
            cli(f"workers {arguments}", code=ExitCode.USAGE)
        cli("workers stop --all", code=ExitCode.NOT_CONFIRMED)
        cli("workers stop --queue sms --yes", code=ExitCode.PRECONDITION_FAILED)
        assert cli("workers drain --all --dry-run").words[1][0] == info.label
        assert await state_of(app).session.aio.run(read_control(app.ajobs("mail").keys, str(info.control_id))) == {}
        assert (await app.aaudit_log().read()).total == 0


async def test_roles_that_may_control_a_worker(app: EchoMQ, server: RealServer, with_module: bool) -> None:
    def connect(name: str, role: Role, queues: list[str]) -> EchoMQ:
        execute(server, "ACL", "SETUSER", name, "reset", *role_rules(role, queues=queues, module=with_module))
        return EchoMQ(server.url.replace("://", f"://{name}:secret@"), namespace="")

    queue = str(app.namespace)
    async with connect("runs", Role.WORKER, [queue]) as own, controlled(own, queue):
        info = await listed(own, lambda worker: queue in worker.queues)
        for name, role, queues in (("sends", Role.PRODUCER, [queue]), ("other", Role.ADMIN, ["other"])):
            async with connect(name, role, queues) as denied:
                with pytest.raises(NoPermissionError):
                    await denied.aworkers().stop(info)
        async with connect("operates", Role.ADMIN, [queue]) as operator:
            assert await operator.aworkers().request_stacks(info, **WAIT) == applied(info)
            assert await operator.aworkers().get_stacks(info) is not None
        assert (await listed(own, lambda worker: worker.id == info.id)).state == "running"


async def test_works_in_memory() -> None:
    with memory_app() as test:
        app = test.app
        async with controlled(app, "mail") as (worker, info):
            assert await app.aworkers().set_concurrency(info, 3, **WAIT) == applied(info)
            assert worker.concurrency == 3


@pytest.mark.slow
def test_runbook_commands(server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    monkeypatch.setenv("ECHOMQ_NAMESPACE", queue)
    monkeypatch.setattr(heartbeat, "_MIN_BLOCKED_MS", 0)
    app, is_blocking, unblock = EchoMQ(server.url), threading.Event(), threading.Event()
    gate, label, wait = Gate(app), f"{socket.gethostname()}:{os.getpid()}", f"--timeout {WAIT_TIMEOUT_S}"

    @app.task(name="block")
    async def block() -> None:
        is_blocking.set()
        unblock.wait(WAIT_TIMEOUT_S)

    with app, Worker(app, options=WorkerOptions(report_interval=0.2, lease=600)):
        job = gate.task.enqueue()
        asyncio.run(reported_job(app, job.job_id))
        assert f"on worker {label}" in cli(f"job why {job.job_id}").stdout
        assert cli(f"job show {job.job_id} --json").data["worker"] == label

        blocker = block.enqueue()
        assert is_blocking.wait(WAIT_TIMEOUT_S)
        text = cli(f"workers stacks {label} {wait}").stdout
        assert text.index(f"{blocker.job_id} (block) in queue default is blocking") < text.index("unblock.wait(")
        assert text.index("unblock.wait(") < text.index(str(job.job_id)) < text.index("self.passes.acquire(")
        assert "hunter2" not in text + cli(f"workers stacks --all --json {wait}").stdout
        assert cli("workers").words[1][:2] == [label, "unresponsive"]
        unblock.set()
        asyncio.run(listed(app, lambda worker: worker.state == "running"))

        assert cli(f"workers concurrency {label} 20 {wait}").words[1] == [label, "applied"]
        assert cli("workers list --json").data["workers"][0]["concurrency"] == 20
        assert len(cli(f"workers drain {label} {wait}", reply="y\n").prompts) == 1
        gate.passes.release()
        job.result(**WAIT)
    entries = cli("audit --json").data["entries"]
    assert [entry["action"] for entry in entries[:2]] == ["drain_workers", "resize_workers"]
    assert (entries[1]["source"], entries[1]["target"]) == ("cli", {"workers": label, "concurrency": "20"})
