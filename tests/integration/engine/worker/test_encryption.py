"""Encrypted job data on a real server: what it hides, and what happens with other keys or altered data."""

import asyncio
import base64
import contextlib
import logging
import re
import zlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import sqlalchemy as sa

from echomq import BatchItem, Context, EchoMQ, JobCancelledError, JobFilter, JobState, Limit, Worker
from echomq._utils.errors import MissingKeyError
from echomq.dashboard import Dashboard
from echomq.errors import DecodeError, JobFailedError, WorkflowFailedError
from echomq.tasks import JobProgressed
from echomq.workflows import NodeFailure, chain, group
from tests.integration.engine.worker import serialization_tasks as samples
from tests.integration.features.transactions.shop import Recorder, Shop, create_engine
from tests.support.cli import cli
from tests.support.proxy import fault_proxy
from tests.support.servers import RealServer, valkey_server
from tests.support.web import Document, asgi_client
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, wait_for_counts

OLD, NEW, HASH = "old" * 11, "new" * 11, "hash:" + "secret" * 6
KEYS = f"{OLD},{HASH}"
FEATURES = {
    *("argument", "header", "result", "compressed", "msgpack", "many", "batch", "unique", "limit", "raw"),
    *("error", "retried", "progress", "log", "chunk", "checkpoint", "step", "failedstep", "item", "signal", "child"),
    *("chained", "callback", "tick", "delayed", "cancel", "running", "workflowcancel", "bulk", "filter"),
    *("outbox", "outboxnode", "outboxsignal", "outboxcancel", "outboxschedule"),
}
TYPED = {"query", "term", "reason", "value", "key", "typo"}  # What operators type.


def mark(feature: str) -> str:
    assert feature in FEATURES | TYPED
    return f"PRIVATE{feature}X"


def find_marks(data: bytes, depth: int = 3) -> set[str]:
    """Return the features whose marker is in some data, also if it is compressed or in base64."""
    found = {name.decode() for name in re.findall(rb"PRIVATE([a-z]+)X", data)}
    inner = []
    for match in re.finditer(rb"\x78[\x01\x9c]", data if depth else b""):
        with contextlib.suppress(zlib.error):
            inner.append(zlib.decompressobj().decompress(memoryview(data)[match.start() :]))
    for text in {*re.findall(rb"(?<=[\":])[A-Za-z0-9+/]{16,}={0,2}(?=\\?\")", data if depth else b"")}:
        with contextlib.suppress(ValueError):
            inner.append(base64.b64decode(text))
    return found.union(*(find_marks(each, depth - 1) for each in inner))


async def use_every_feature(shop: Shop) -> bytes:  # noqa: C901 - one task per feature
    """Pass a marker through each feature, check that it arrives, and return the contents of the outbox table."""
    app, recorder, seen, started = shop.app, Recorder(), asyncio.Queue[str](), asyncio.Event()
    app.add_middleware(recorder)

    @app.task(name="echo", compression="zlib")
    def echo(ctx: Context, text: str, suffix: str = "") -> str:
        return text + suffix + ctx.headers.get("user", "")

    @app.task(name="packed", encoding="msgpack", unique=True, limit=Limit(concurrency=1, key="key", name="packed"))
    def packed(data: bytes, key: str) -> bytes:
        return data + mark("result").encode()

    @app.batch_task(name="batch", max_size=1)
    def batch(items: list[BatchItem[str, str]]) -> None:
        items[0].complete(items[0].value)

    @app.task(name="fail", max_attempts=2, backoff=0)
    def fail(ctx: Context, text: str) -> None:
        raise ValueError(text * 500 if ctx.retries else mark("retried"))

    @app.task(name="note")
    async def note(text: str) -> None:
        seen.put_nowait(text)

    @app.task(name="callback")
    async def callback(failure: NodeFailure) -> None:
        seen.put_nowait(failure.error)

    @app.task(name="hang")
    async def hang() -> None:
        started.set()
        await asyncio.Event().wait()

    def decline() -> None:
        raise KeyError(mark("failedstep"))

    @app.task(name="durable", max_attempts=1)
    def durable(ctx: Context) -> list[object]:
        values = [ctx.checkpoint_value, ctx.step("fetch", lambda: mark("step"))]
        ctx.checkpoint(mark("checkpoint"))
        ctx.log(mark("log"))
        ctx.emit(mark("chunk"))
        try:
            ctx.step("decline", decline)
        except KeyError as error:
            values.append(error.args[0])
        for item in ctx.iterate("items", [mark("item")]):
            ctx.step(f"item {len(item)}", str.lower, "")
        values.append(ctx.wait_for("child", chain(echo.node(mark("child")))))
        ctx.progress(0.5, mark("progress"))
        for name in ("direct", "stored"):
            signal = ctx.wait_for_signal(name, timeout=60)
            values.append(signal and signal.value)
        return values

    story, doomed = await durable.aenqueue(), await echo.options(delay=60).aenqueue(mark("delayed"))
    await app.ajobs("raw").enqueue(mark("raw").encode())

    def use_outbox() -> Any:
        with shop.crashing_transaction():
            story.signal("stored", mark("outboxsignal"))
            doomed.cancel(mark("outboxcancel"))
            app.schedule("stored", note.message(mark("outboxschedule")), every=3600)
            return echo.enqueue(mark("outbox")), chain(echo.node(mark("outboxnode"))).enqueue()

    stored_job, stored_workflow = await asyncio.to_thread(use_outbox)
    table = b"".join(row.data + repr(row[:-1]).encode() for row in shop.rows())
    events = story.aevents()
    await anext(events)
    async with running_worker(Worker(app, "default", options=fast_options())):
        async for event in events:
            if isinstance(event, JobProgressed) and event.fraction == 0.5:
                assert event.message == mark("progress")
                break
        await events.aclose()
        await asyncio.to_thread(shop.relay)
        await story.asignal("direct", mark("signal"))
        names = ("checkpoint", "step", "failedstep", "child", "signal", "outboxsignal")
        assert await story.aresult() == [*map(mark, names)]
        assert await stored_job.aresult() == mark("outbox")
        assert await stored_workflow.aresult() == mark("outboxnode")

        job = await echo.options(headers={"user": mark("header")}).aenqueue(mark("argument"))
        assert await job.aresult() == mark("argument") + mark("header")
        assert await (await echo.aenqueue(mark("compressed") * 200)).aresult() == mark("compressed") * 200
        assert [await each.aresult() for each in await echo.aenqueue_many([(mark("many"),)] * 2)] == [mark("many")] * 2
        assert await (await batch.aenqueue(mark("batch"))).aresult() == mark("batch")
        binary = await packed.options(unique_key=mark("unique")).aenqueue(mark("msgpack").encode(), mark("limit"))
        assert await binary.aresult() == (mark("msgpack") + mark("result")).encode()
        workflow = await chain(echo.node(mark("chained")), group(echo.node(), echo.node(suffix="!"))).aenqueue()
        assert await workflow.aresult() == [mark("chained"), mark("chained") + "!"]

        with pytest.raises(JobFailedError, match=mark("error")):
            await (dead := await fail.aenqueue(mark("error"))).aresult()
        record = await app.ahistory().get(dead.job_id)
        assert record is not None
        assert mark("retried") in (record.attempts[0].error or "")
        with pytest.raises(WorkflowFailedError, match=mark("callback")):
            await (await chain(fail.node(mark("callback"))).on_error(callback.node()).aenqueue()).aresult()
        assert mark("callback") in await seen.get()
        await app.aschedule("tick", note.message(mark("tick")), every=0.05)
        assert await seen.get() == mark("tick")
        await app.aschedules("default").remove("tick")

        running = await hang.aenqueue()
        await started.wait()
        await running.acancel(mark("running"))
        with pytest.raises(JobCancelledError, match=f"was cancelled: {mark('running')}"):
            await running.aresult()
        await (await echo.options(delay=60).aenqueue(mark("delayed"))).acancel(mark("cancel") * 30)
        waiting = await chain(echo.options(queue="idle").node("")).aenqueue()
        await waiting.acancel(mark("workflowcancel"))
        await echo.options(delay=60).aenqueue(mark("filter"))
        wanted = JobFilter(states=["scheduled"], args={"text": mark("filter")})
        assert (await app.abulk().cancel(wanted, reason=mark("bulk"))).changed == 1
        assert (await app.abulk().rerun([job.job_id])).changed == 1
        assert (await app.abulk().move([dead.job_id], to="other")).changed == 1

        async def has_discarded() -> bool:
            return {mark("outboxcancel"), mark("cancel") * 30, mark("bulk")} <= {it.detail for it in recorder.discarded}

        await eventually(has_discarded)
    assert mark("bulk") in repr(await app.aaudit_log().read())
    return table


@pytest.mark.parametrize("keys", [KEYS, pytest.param("none", marks=pytest.mark.slow)], ids=["encrypted", "control"])
@pytest.mark.smoke
@pytest.mark.sample(one_in=1)
async def test_no_feature_stores_or_sends_plain_data(
    keys: str, server_arguments: tuple[str, ...], tmp_path: Path
) -> None:
    engine = create_engine(sa.URL.create("sqlite", database=str(tmp_path / "db.sqlite3")))
    with valkey_server(*server_arguments, "--rdbcompression", "no") as server:
        with fault_proxy(server.unix_path, records=True) as proxy:
            shop = Shop(proxy.url, engine, encryption_keys=keys, events=True)
            async with shop.app, asyncio.timeout(WAIT_TIMEOUT_S):
                table = await use_every_feature(shop)
        server.execute("SAVE")
        data = (server.directory / "dump.rdb").read_bytes()
    engine.dispose()
    assert not shop.app.registry.keyring.plain_reads
    in_traffic = set[str]().union(*(find_marks(bytes(each)) for each in proxy.traffic or ()))
    if keys == KEYS:
        assert (in_traffic, find_marks(data), find_marks(table)) == (set(), set(), set())
    else:  # This shows that the search finds what it should. Those two are hashed even without keys.
        assert in_traffic == FEATURES - {"unique", "item"}
        assert find_marks(data) >= {"compressed", "retried", "step"}
        assert find_marks(table) == {name for name in FEATURES if name.startswith("outbox")}


async def act_as_operator(app: EchoMQ, url: str, keys: str) -> None:
    """Type markers into the dashboard and the CLI, and check that operators get them back."""
    task, query = app.task_by_name("greet"), f"email={mark('query')}"
    first, second, _ = [await task.options(delay=60).aenqueue(email=email) for email in ("a", "b", mark("query"))]
    async with asgi_client(Dashboard(app, auth="none")) as client:
        preview = await client.get("/bulk/preview", params={"action": "cancel", "q": query}, follow_redirects=True)
        form = Document(preview).form("Cancel 1 job")
        await client.post(form.action, data=form.fields)

        async def has_cancelled() -> bool:
            return "Cancelled 1 job" in (await client.get("/bulk")).text

        await eventually(has_cancelled)
        assert mark("query") in (await client.get("/bulk")).text
        async with EchoMQ(url, encryption_keys="none") as other, asgi_client(Dashboard(other, auth="none")) as keyless:
            page = (await keyless.get("/bulk")).text
        assert "Cancelled 1 job" in page
        assert "$echomq" not in page
        # The filter is invalid, so the audit log gets the error, and an erasure cannot tell which words to mask.
        await client.post(form.action, data={**form.fields, "q": f"{query} {mark('typo')}"})
        await client.get("/jobs", params={"q": f"contains:{mark('term')} error:{mark('term')} x={mark('term')}"})
        assert mark("typo") in (await client.get("/audit")).text
        for command in (
            f"job list x={mark('term')}",
            f"job signal {first.job_id} go --value '\"{mark('value')}\"' --key {mark('key')}",
            f"job cancel {second.job_id} --reason {mark('reason')} --yes",
            f"job cancel email=a --reason {mark('reason')} --yes",
        ):
            cli(command, ECHOMQ_URL=url, ECHOMQ_ENCRYPTION_KEYS=keys)
        await app.abulk().erase(query)
        assert not find_marks((await client.get("/bulk")).content)


@pytest.mark.parametrize("keys", [KEYS, pytest.param("none", marks=pytest.mark.slow)], ids=["encrypted", "control"])
@pytest.mark.smoke
async def test_nothing_that_an_operator_types_reaches_the_server_as_plain_data(keys: str) -> None:
    with valkey_server() as server, fault_proxy(server.unix_path, records=True) as proxy:
        async with EchoMQ(proxy.url, encryption_keys=keys) as app:
            await act_as_operator(app, proxy.url, keys)
    in_traffic = set[str]().union(*(find_marks(bytes(each)) for each in proxy.traffic or ()))
    assert in_traffic == (set() if keys == KEYS else TYPED)


class Service:
    """An application with one set of keys."""

    def __init__(self, url: str, queue: str, keys: str) -> None:
        self.app = app = EchoMQ(url, queue=queue, encryption_keys=keys)
        self.queue = queue

        @app.task(name="greet", max_attempts=1)
        def greet(name: str) -> str:
            return f"Hello, {name}"

        @app.task(name="approve", max_attempts=1)
        def approve(ctx: Context) -> str:
            try:
                signal = ctx.wait_for_signal("approval", timeout=60, value_type=str)
            except Exception:
                return "compensated"
            return signal.value if signal else ""

        self.greet, self.approve = greet, approve

    def working(self) -> contextlib.AbstractAsyncContextManager[object]:
        return running_worker(Worker(self.app, self.queue, options=fast_options()))


class Services:
    """Opens the processes of a deployment."""

    def __init__(self, stack: contextlib.AsyncExitStack, server: RealServer, queue: str) -> None:
        self._stack, self._url, self._queue = stack, server.url, queue

    async def open(self, keys: str) -> Service:
        service = Service(self._url, self._queue, keys)
        await self._stack.enter_async_context(service.app)
        return service


@pytest.fixture
async def services(server: RealServer, queue: str) -> AsyncIterator[Services]:
    async with contextlib.AsyncExitStack() as stack:
        yield Services(stack, server, queue)


@pytest.fixture
def warnings(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        yield caplog


@pytest.mark.parametrize(
    ("producer_keys", "worker_keys"),
    [
        ("none", f"none,{OLD},{HASH}"),
        (f"none,{OLD},{HASH}", f"{OLD},none,{HASH}"),
        (f"{OLD},none,{HASH}", f"none,{OLD},{HASH}"),
        (f"{OLD},{NEW},{HASH}", f"{NEW},{OLD},{HASH}"),
    ],
    ids=["listed", "turned on", "rolled back", "rotated"],
)
async def test_adjacent_deploys_read_each_other(services: Services, producer_keys: str, worker_keys: str) -> None:
    producer, worker = await services.open(producer_keys), await services.open(worker_keys)
    async with worker.working():
        assert await (await producer.greet.aenqueue("Ada")).aresult(timeout=WAIT_TIMEOUT_S) == "Hello, Ada"


@pytest.mark.parametrize(("producer_key", "worker_keys"), [(NEW, NEW), (OLD, f"{NEW},{OLD}")], ids=["same", "rotated"])
async def test_history_has_the_current_key(services: Services, producer_key: str, worker_keys: str) -> None:
    producer, worker = await services.open(f"{producer_key},{HASH}"), await services.open(f"{worker_keys},{HASH}")
    job, reader = await producer.greet.aenqueue("Ada"), await services.open(f"{NEW},{HASH}")
    async with worker.working():
        await reader.greet.handle(job.job_id).aresult(timeout=WAIT_TIMEOUT_S)
    record = await reader.app.ahistory().get(job.job_id)
    assert record is not None
    assert record.arguments == {"name": "Ada"}


@pytest.mark.parametrize("worker_keys", ["none", f"{NEW},{HASH}"], ids=["no keys", "another key"])
@pytest.mark.parametrize("part", ["payload", "signal", "input"])
async def test_worker_without_the_key_defers_the_job(
    services: Services, warnings: pytest.LogCaptureFixture, worker_keys: str, part: str
) -> None:
    other = NEW if part == "payload" else worker_keys  # A plain job is only trusted with `none`.
    keyed, lacking = await services.open(f"{OLD},{other},{HASH}"), await services.open(worker_keys)
    job: Any
    if part == "payload":
        job, expected = await keyed.greet.aenqueue("Ada"), "Hello, Ada"
    elif part == "signal":
        job, expected = keyed.approve.handle((await lacking.approve.aenqueue()).job_id), "yes"
        await job.asignal("approval", "yes")
    else:
        flow = await chain(lacking.greet.node("Ada"), lacking.greet.node()).aenqueue()
        job, expected = keyed.app.workflow_handle(flow.workflow_id), "Hello, Hello, Ada"
        await Worker(keyed.app, keyed.queue, options=fast_options(), max_jobs=1).arun()

    async with lacking.working():
        await wait_for_counts(keyed.app.ajobs(keyed.queue), schedule=1)
    assert keyed.app.registry.keyring.key_ids[0] in warnings.text
    async for scan in keyed.app.ainspector().scan(JobFilter(queues=[keyed.queue], states=["scheduled"])):
        for listed in scan.jobs:
            await keyed.app.ajobs(keyed.queue).promote_now(listed.record.job_id)
    async with keyed.working():
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == expected  # It had only one attempt.
    with pytest.raises(MissingKeyError):
        await (
            lacking.app.workflow_handle(job.workflow_id) if part == "input" else lacking.greet.handle(job.job_id)
        ).aresult()


@pytest.mark.parametrize("change", ["ciphertext", "task"])
async def test_altered_job_is_dead_lettered(services: Services, change: str) -> None:
    keyed, plain = await services.open(KEYS), await services.open("none")
    job, jobs = await keyed.greet.aenqueue("Ada"), plain.app.ajobs(keyed.queue)
    fields = msgspec.json.decode((await jobs.get_job(job.job_id)).payload)  # type: ignore[union-attr, arg-type]
    text = fields["encrypted"]
    flipped = text[:30] + ("A" if text[30] != "A" else "B") + text[31:]
    await jobs.update_data(
        job.job_id, msgspec.json.encode(fields | ({"task": "approve"} if change == "task" else {"encrypted": flipped}))
    )
    async with keyed.working():
        await eventually(lambda: is_in_state(keyed.app, job.job_id, JobState.DEAD))
    record = await keyed.app.ahistory().get(job.job_id)
    assert record is not None
    assert "altered" in (record.error or "")


async def is_in_state(app: EchoMQ, job_id: Any, state: JobState) -> bool:
    return (record := await app.ahistory().get(job_id)) is not None and record.state is state


async def test_altered_result_raises(services: Services, server: RealServer) -> None:
    keyed, plain = await services.open(KEYS), await services.open("none")
    job, consumer = await keyed.greet.aenqueue("Ada"), plain.app.ajobs(keyed.queue).consumer
    claimed: Any = await consumer.claim(lease_ms=60_000)
    result = keyed.app.registry.keyring.encrypt(b'"Hello, Ada"', b"result", job.job_id.encode())
    await consumer.complete(job.job_id, claimed.token, result=result[:-10] + result[-6:], result_ttl_ms=60_000)
    with pytest.raises(DecodeError) as raised:
        await job.aresult()
    assert not isinstance(raised.value, MissingKeyError)


async def test_operators_without_the_key_see_placeholders_and_can_act(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    app = EchoMQ(queue=queue, encryption_keys=KEYS)

    @app.task(name="call", max_attempts=1)
    async def call(ctx: Context, text: str, fails: bool) -> str:
        await ctx.astep("fetch", lambda: text)
        await ctx.aprogress(0.5, text)
        await ctx.alog(text)
        if fails:
            raise ValueError(text)
        return text

    text = mark("argument")
    async with app, running_worker(Worker(app, options=fast_options())):
        done, failed = await call.aenqueue(text, fails=False), await call.aenqueue(text, fails=True)
        flow = await chain(call.node(text, fails=True)).aenqueue()
        await app.aschedule("daily", call.message(text, fails=False), every=86_400)
        await asyncio.gather(done.aresult(), failed.aresult(), flow.aresult(), return_exceptions=True)
        await app.abulk().cancel(JobFilter(queues=[queue], states=["scheduled"]), reason=text)
        commands = [f"job show {done.job_id}", f"job show {failed.job_id}", f"job show --logs {failed.job_id}"]
        commands += [f"job why {failed.job_id}", f"workflow show {flow.workflow_id}", f"schedule show {queue} daily"]
        commands += [f"job list queue:{queue}", f"job errors queue:{queue}", "audit"]
        paths = [
            f"/jobs/{done.job_id}",
            f"/jobs/{failed.job_id}",
            f"/workflows/{flow.workflow_id}",
            "/errors",
            "/audit",
        ]
        for keys, expected in ((KEYS, text), ("none", "[encrypted]")):
            shown = {it: cli(it, ECHOMQ_ENCRYPTION_KEYS=keys, COLUMNS="400").stdout for it in commands}
            async with EchoMQ(server.url, encryption_keys=keys) as viewer:
                dashboard = Dashboard(viewer, auth="none")
                async with asgi_client(dashboard) as client:
                    shown |= {path: (await client.get(path)).text for path in (*paths, f"/jobs?q=queue:{queue}")}
                await dashboard.aclose()
            assert not {view: it for view, it in shown.items() if expected not in it or "$echomq" in it}
            assert bool(find_marks("".join(shown.values()).encode())) == (keys == KEYS)

        cli(f"job rerun {done.job_id} --yes", ECHOMQ_ENCRYPTION_KEYS=KEYS)
        cli(f"job retry {failed.job_id} --yes")

        async def has_run_again() -> bool:
            count = cli(f"job list --count queue:{queue} state:completed text={text}", ECHOMQ_ENCRYPTION_KEYS=KEYS)
            record = await app.ahistory().get(failed.job_id)
            return count.stdout == "2\n" and record is not None and len(record.attempts) == 2

        await eventually(has_run_again)


@pytest.mark.slow
async def test_process_task_runs(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url, encryption_keys=KEYS) as app:
        app._registry.add(samples.measure)
        async with running_worker(Worker(app, queue, options=fast_options())):
            job = await app.task_by_name("measure", queue=queue).aenqueue("echo " * 1000)
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 5000


async def test_copied_ciphertext_is_not_decrypted_for_its_sender(services: Services) -> None:
    keyed = await services.open(KEYS)
    job, consumer = await keyed.greet.aenqueue("Ada"), keyed.app.ajobs(keyed.queue).consumer
    stolen = keyed.app.registry.keyring.encrypt(mark("result").encode(), b"error", job.job_id.encode()).decode()
    claimed: Any = await consumer.claim(lease_ms=60_000)
    await job.acancel(stolen)
    reason = (await job.astatus()).cancel_reason
    await consumer.bury(job.job_id, claimed.token, error=stolen)
    with pytest.raises(JobFailedError) as raised:
        await job.aresult(timeout=0)
    assert reason is not None
    assert not find_marks(f"{reason} {raised.value}".encode(), depth=0)
