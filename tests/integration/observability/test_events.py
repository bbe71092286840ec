"""Publishing and receiving events with real servers and workers."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobState, Snooze, Task, Worker
from echomq.cli.permissions import Role
from echomq.errors import ServerError
from echomq.features.events import worker as worker_events
from echomq.features.events.subscription import AsyncSubscription, EventGap, Subscription
from echomq.protocol import Claimed
from echomq.protocol.events import QueueEvent
from echomq.protocol.keys import QueueKeys
from tests.support.acl import role_rules
from tests.support.connection import execute
from tests.support.handles import shard_of
from tests.support.jobs import J1
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, Subprocess
from tests.support.topologies import Deployment, cluster_deployment, sentinel_deployment
from tests.support.workers import eventually, fast_options, running_worker, wait_for_counts

KEYS = QueueKeys("mail")
both_clients = pytest.mark.parametrize("is_sync", [False, True], ids=["async", "sync"])


@pytest.fixture(scope="module")
def shared_server() -> Iterator[RealServer]:
    with valkey_server() as started:
        yield started


@pytest.fixture
def server(shared_server: RealServer) -> RealServer:
    for command in (["FLUSHALL"], ["CONFIG", "RESETSTAT"], ["ACL", "LOG", "RESET"]):
        execute(shared_server, *command)
    return shared_server


def create_app(url: str, **options: Any) -> tuple[EchoMQ, Task[[str], None]]:
    app = EchoMQ(url, queue="mail", **{"events": True, **options})

    @app.task(name="send", max_attempts=2, backoff=0.01)
    async def send(ctx: Context, behavior: str) -> None:
        if behavior == "raise":
            raise ValueError(behavior)
        if behavior == "snooze" and ctx.attempt == 1:
            raise Snooze(0.01)
        if behavior == "hang":
            await asyncio.Event().wait()

    return app, send


class Reader:
    """Reads a sync or async subscription."""

    def __init__(self) -> None:
        self.gaps: list[EventGap] = []
        self.subscription: AsyncSubscription | Subscription

    async def get(self, timeout_s: float) -> QueueEvent | None:
        if isinstance(self.subscription, Subscription):
            return await asyncio.to_thread(self.subscription.get, timeout_s)
        return await self.subscription.get(timeout_s)

    async def take(self, count: int) -> list[QueueEvent]:
        events = []
        for _ in range(count):
            event = await self.get(WAIT_TIMEOUT_S)
            assert event is not None
            events.append(event)
        return events

    async def wait_for_gap(self) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not self.gaps:
                await self.get(0.01)


@asynccontextmanager
async def subscribe(app: EchoMQ, *queues: str, is_sync: bool = False, **options: Any) -> AsyncIterator[Reader]:
    reader = Reader()
    async with AsyncExitStack() as stack:
        if is_sync:
            reader.subscription = stack.enter_context(app.events(*queues, on_gap=reader.gaps.append, **options))
        else:
            subscription = app.aevents(*queues, on_gap=reader.gaps.append, **options)
            reader.subscription = await stack.enter_async_context(subscription)
        yield reader


def create_user(server: RealServer, role: Role, *more_rules: str) -> str:
    assert (
        execute(server, "ACL", "SETUSER", role.value, "reset", *role_rules(role, queues=["mail"]), *more_rules) == b"OK"
    )
    return server.url.replace("://", f"://{role}:secret@")


async def run_mixed_jobs(app: EchoMQ, send: Task[[str], None]) -> None:
    await send.aenqueue_many([send.message(behavior) for behavior in ("succeed", "raise", "snooze")])
    await (await send.options(delay=60).aenqueue("succeed")).acancel()
    async with running_worker(Worker(app, options=fast_options())):
        await wait_for_counts(app.ajobs("mail"), completed=2, dead=1)


@both_clients
async def test_life_cycles_are_published_under_the_acl_roles(server: RealServer, is_sync: bool) -> None:
    app, send = create_app(create_user(server, Role.WORKER))
    listener, _ = create_app(create_user(server, Role.PRODUCER))
    async with app, listener, subscribe(listener, "mail", is_sync=is_sync) as reader:
        await run_mixed_jobs(app, send)
        by_job: dict[bytes, list[str]] = {}
        for event in await reader.take(16):
            by_job.setdefault(event.job_id.encode(), []).append(event.type)
    assert list(by_job.values()) == [
        ["enqueued", "started", "completed"],
        ["enqueued", "started", "failed", "started", "failed", "dead"],
        ["enqueued", "started", "delayed", "started", "completed"],
        ["enqueued", "cancelled"],
    ]
    assert execute(server, "ACL", "LOG") == []


@pytest.mark.slow
@pytest.mark.parametrize("is_enabled", [False, True])
async def test_server_gets_no_publish_unless_events_are_enabled(server: RealServer, is_enabled: bool) -> None:
    app, send = create_app(server.url, events=is_enabled)
    async with app, subscribe(app, "mail"):
        await run_mixed_jobs(app, send)
    assert ("cmdstat_publish:" in str(execute(server, "INFO", "commandstats"))) is is_enabled


async def test_jobs_run_if_the_user_may_not_publish(server: RealServer, caplog: pytest.LogCaptureFixture) -> None:
    app, send = create_app(create_user(server, Role.WORKER, "-publish"))
    async with app:
        await run_mixed_jobs(app, send)
    assert 1 <= sum(record.name == "echomq.events" and record.levelname == "WARNING" for record in caplog.records) <= 2


async def test_jobs_run_and_events_stay_bounded_if_publishing_hangs(
    server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    batches, resume = list[int](), asyncio.Event()

    async def publish(_executor: object, messages: dict[QueueKeys, list[bytes]]) -> None:
        batches.extend(map(len, messages.values()))
        await resume.wait()

    monkeypatch.setattr(worker_events, "publish", publish)
    monkeypatch.setattr(worker_events, "MAX_PENDING_EVENTS", 10)
    app, send = create_app(server.url)
    async with app, running_worker(Worker(app, options=fast_options())):
        await send.aenqueue_many([send.message("succeed")] * 50)
        await wait_for_counts(app.ajobs("mail"), completed=50)
        resume.set()
    assert batches[1] == 10
    assert sum(batches) < 100


async def test_rejected_acknowledgement_has_no_event(server: RealServer) -> None:
    app, _ = create_app(server.url)

    @app.task
    async def vanish(ctx: Context) -> None:
        await asyncio.to_thread(execute, server, "HINCRBY", KEYS.job(ctx.job_id), "attempts", "1")

    async with app, subscribe(app, "mail") as reader:
        await vanish.aenqueue()
        async with running_worker(Worker(app, options=fast_options())):
            assert [event.type for event in await reader.take(2)] == ["enqueued", "started"]
        marker = await vanish.aenqueue()
        assert (await reader.take(1))[0].job_id == marker.job_id


async def test_interrupted_jobs_are_reported(server: RealServer) -> None:
    app, send = create_app(server.url)
    async with app, subscribe(app, "mail", types=["started", "dead", "requeued"]) as reader:
        dies = await send.options(max_attempts=1).aenqueue("succeed")
        survives = await send.aenqueue("hang")
        for _ in range(2):
            assert isinstance(await app.ajobs("mail").consumer.claim(lease_ms=1), Claimed)
        async with running_worker(Worker(app, options=fast_options(shutdown_timeout=0))):
            events = await reader.take(3)
        events += await reader.take(1)
    assert {(event.job_id, event.type, event.fields.get("reason"), event.task) for event in events} == {
        (dies.job_id, "dead", "lease_expired", "send"),
        (survives.job_id, "requeued", "lease_expired", None),
        (survives.job_id, "started", None, "send"),
        (survives.job_id, "requeued", "released", "send"),
    }


@both_clients
async def test_subscription_skips_malformed_events_and_reports_a_reconnect(server: RealServer, is_sync: bool) -> None:
    app, _ = create_app(server.url)
    async with app, subscribe(app, "mail", is_sync=is_sync) as reader:
        assert await reader.get(0) is None
        execute(server, "CLIENT", "KILL", "TYPE", "pubsub")
        await reader.wait_for_gap()
        for message in (b"\xff", b"{}", b'{"job":"%b","event":"custom"}' % J1.encode()):
            execute(server, "PUBLISH", KEYS.events, message)
        assert await reader.take(1) == [QueueEvent("custom", "mail", J1, {})]
        assert reader.gaps == [EventGap("reconnect")]
        assert reader.subscription.is_connected


@pytest.mark.slow
async def test_slow_sync_subscriber_is_bounded_by_the_server_and_sees_the_gap() -> None:
    with valkey_server("--client-output-buffer-limit", "pubsub 256kb 0 0") as server:
        app, _ = create_app(server.url)
        async with app, subscribe(app, "mail", is_sync=True) as reader:
            message = b'{"job":"%b","event":"custom","x":"%b"}' % (J1.encode(), b"x" * 100_000)
            assert any(execute(server, "PUBLISH", KEYS.events, message) == 0 for _ in range(1000))
            await reader.wait_for_gap()


@both_clients
async def test_revoked_permission_is_raised(server: RealServer, is_sync: bool) -> None:
    app, _ = create_app(create_user(server, Role.PRODUCER))
    async with app:
        async with subscribe(app, "mail", is_sync=is_sync) as reader:
            execute(server, "ACL", "SETUSER", Role.PRODUCER.value, "resetchannels")
            with pytest.raises(ServerError):
                await reader.take(1)
        with pytest.raises(ServerError):
            await subscribe(app, "mail", is_sync=is_sync).__aenter__()


async def test_closing_the_application_ends_the_iteration(server: RealServer) -> None:
    app, _ = create_app(server.url)
    async with app.aevents("mail") as events:
        with app.events("mail") as sync_events:
            await app.aclose()
            assert [event async for event in events] == list(sync_events) == []


@pytest.mark.extended
@pytest.mark.parametrize("topology", ["cluster", "sentinel"])
async def test_subscriptions_cover_all_shards_and_follow_a_failover(topology: str) -> None:
    with ExitStack() as stack:
        deployment: Deployment = stack.enter_context(
            cluster_deployment(replicas=1) if topology == "cluster" else sentinel_deployment(failure_timeout_ms=1000)
        )
        app, send = create_app(deployment.url, namespace="shop", shards={"mail": 6})
        async with app, subscribe(app, "mail") as first, subscribe(app, "mail", is_sync=True) as second:

            async def check_delivery() -> None:
                handles = await send.aenqueue_many([send.message("succeed")] * 60)
                assert len({shard_of(handle) for handle in handles}) > 3
                for reader in (first, second):
                    assert {event.job_id for event in await reader.take(60)} == {handle.job_id for handle in handles}

            await check_delivery()
            await asyncio.to_thread(deployment.wait_for_replication)
            await asyncio.to_thread(deployment.fail, deployment.owner(QueueKeys("mail", "shop").events))
            await asyncio.gather(first.wait_for_gap(), second.wait_for_gap())
            await check_delivery()


@asynccontextmanager
async def events_command(url: str, *arguments: str) -> AsyncIterator[Subprocess]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "echomq", "events", *arguments, "--url", url, stdout=pipe, stderr=pipe
    )
    command = Subprocess(process)
    try:
        await command.wait_for_match(command.log, lambda line: "listening" in line, "the first notice")
        yield command
    finally:
        if process.returncode is None:
            command.kill()
        await command.exit_code()


@pytest.mark.slow
async def test_command_prints_events_and_explains_silent_queues(server: RealServer) -> None:
    app, send = create_app(server.url)
    quiet = EchoMQ(server.url, queue="quiet", events=False)

    @quiet.task
    def noop() -> None: ...

    async def are_registered() -> bool:
        return len(await app.ainspector().workers()) == 2

    arguments = ("mail", "quiet", "idle", "--json", "--type", "completed", "--type", "ded", "--limit", "1")
    async with app, quiet, running_worker(Worker(app)), running_worker(Worker(quiet)):
        await eventually(are_registered)
        async with events_command(server.url, *arguments) as command:
            job = await send.aenqueue("succeed")
            assert await command.exit_code() == 0
        assert (await job.astatus()).state is JobState.COMPLETED
    (record,) = map(json.loads, command.out)
    assert record.pop("received_at")
    assert record == {"queue": "mail", "event": "completed", "job": str(job.job_id), "task": "send", "attempt": "1"}
    hints = " ".join(line for line in command.log if "ECHOMQ_EVENTS" in line)
    assert [queue for queue in ("mail", "quiet", "idle") if queue in hints] == ["quiet", "idle"]
    assert any("'ded'" in line for line in command.log)


@pytest.mark.extended
async def test_command_escapes_text_and_reports_a_reconnect(server: RealServer) -> None:
    async with events_command(server.url, "mail", "--limit", "1") as command:
        execute(server, "CLIENT", "KILL", "TYPE", "pubsub")
        await command.wait_for_match(command.log, lambda line: "reconnected" in line, "the gap")
        execute(server, "PUBLISH", KEYS.events, b'{"event":"log","job":"%b","line":"\n\x1b[2J"}' % J1.encode())
        assert await command.exit_code() == 0
    assert [line.split()[1:] for line in command.out] == [["mail", "log", str(J1), r"line=\n\x1b[2J"]]
