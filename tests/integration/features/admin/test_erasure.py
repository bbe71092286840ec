"""Erasing the data of jobs."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from typing import Any

import pytest

from echomq import BatchItem, Context, EchoMQ, Fail, Limit, Middleware, Retry, Secret, Worker, WorkerOptions
from echomq.app import state_of
from echomq.errors import DecodeError
from echomq.protocol import Claimed
from echomq.serialization.encryption import Keyring
from echomq.testing import memory_app
from echomq.workflows import WorkflowState, chain, group
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.dumps import contains, dump, flatten
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import cluster_deployment, wait_until
from tools import tables

MARKER, OTHER = "ada-lovelace", "grace-hopper"
KEYS = ["11" * 32, "hash:" + "22" * 32]
JOB_ID = re.compile(r"JOB\w{11}")

# Every kind of key is in one of these. If a new kind can hold a job's data, erase it and have `Shop` fill it.
FILLED_AND_ERASED = """
    job:<id> job:<id>:result job:<id>:output history:<number> workflow:<id> tags tags:due {emq}:audit[:<namespace>]
    cancelled:<id> notices:discards
"""
ALSO_ERASED = """
    tags:done flow:rejected job:<id>:logs job:<id>:processed job:<id>:failed job:<id>:unsuccessful
    series:lanes:<period> share share:idle {emq}:bulk[:<namespace>]:run
"""
DELIVERED_OR_REPORTED = "flow:outbox workflows:dispatch:<queue> schedules:<name>"
NEVER_WRITTEN = "repeat repeat:<name> stream:<name> stream:<name>:archived metrics:completed:data metrics:failed:data"
ONLY_IDS_NAMES_AND_NUMBERS = """
    pending active schedule dead meta metrics:completed metrics:failed g:<group>:pending de:<did> ring paused glimit
    gactive gweight wake job:<id>:output:end outputs outputs:written outputs:sizes lanes share:line fresh_next gdefaults
    grate gates gate_rules gate_lanes gate:holders:<gate> gate:waiting:<gate> gate:share:<gate> gate:line:<gate>
    gate:standby:<gate>
    gate:bucket:<gate> gate:quota:<gate> gate_pauses gate_pause_info gpauses gpaused_by
    throttled bucket bucket:<group> watch wake:<random> unique schedules_unfired schedules_confirmed schedules_checked
    de:<did>:period schedules history receipts:<prefix> control:<control_id> stacks:<worker_id> series:<period>
    workflows workflows:due workflows:busy workflows:targets workflows:sent workflows:received resent resent:<id>
    relayed:<marker_id> handover:<name> notices:ticks subscribed:<kind> moved_to:<id> moved_in:<id_prefix> moves results
    results:<task> retention expiries backlog gbacklog lua_only barrier job:<id>:lock job:<id>:dependencies limiter
    dead:cancelled cancelled metrics:cancelled gpaused_by clock pause:<group>
    {emq}:version {emq}:data_version {emq}:nodes {emq}:node_owners {emq}:queues {emq}:bulk[:<namespace>]:lock
    {emq}:workers[:<namespace>] {emq}:worker:<id> {emq}:declarations[:<namespace>] {emq}:releases[:<namespace>]
    {emq}:declarers[:<namespace>] {emq}:markers[:<namespace>]:<name> {emq}:bucket[:<namespace>]:<name>
    {emq}:continuity[:<namespace>]:workers {emq}:election[:<namespace>]:sweeps.<group>
    {emq}:election[:<namespace>]:<name> {emq}:tasks:<digest> {emq}:barrier {emq}:bulk[:<namespace>]:preview
"""
KINDS = (
    f"{FILLED_AND_ERASED} {ALSO_ERASED} {DELIVERED_OR_REPORTED} {NEVER_WRITTEN} {ONLY_IDS_NAMES_AND_NUMBERS}".split()
)


def kind_of(key: bytes) -> str:
    """Return the most specific kind that matches a key, and fail if there is none."""
    name = re.sub(r"^emq:\{.*?\}:", "", key.decode())
    name = re.sub(r"[^:]+:\d+:[0-9a-f]{6}$", "id", name)  # A worker that stops on a slow machine can stay registered.
    patterns = {kind: re.sub(r"<\w+>", "[^:]+", re.sub(r"\[.*?\]", "", kind).replace("<gate>", ".+")) for kind in KINDS}
    kinds = [kind for kind, pattern in patterns.items() if re.fullmatch(pattern, name)]
    assert kinds, f"Erasure does not know the key {name}"
    return max(kinds, key=len)


class Hooks(Middleware):
    def on_discard(self, job: object) -> None: ...


def echo(text: str) -> str:
    return text


def fail(text: str) -> str:
    raise Fail(f"cannot use {text}")


def durable(ctx: Context, text: str, signals: int) -> str:
    ctx.step("first", echo, text)
    ctx.emit(text)
    ctx.log(text)
    ctx.progress(0.5, text)
    for number in range(signals):
        ctx.wait_for_signal(f"go{number}", timeout=3600)
    return text


def flaky(ctx: Context, text: str, delay: float) -> None:
    if ctx.checkpoint_value is None:
        ctx.checkpoint(text)
        raise Retry(delay=delay) from ValueError(text)


class Shop:
    """An application whose jobs use every feature that stores data."""

    def __init__(self, app: EchoMQ) -> None:
        app.add_middleware(Hooks())
        self.app = app
        self.echo, self.fail, self.durable, self.flaky = tasks = [app.task(each) for each in FUNCTIONS]
        self.variants = [
            tasks[0],
            app.task(name="packed", encoding="msgpack", compression="zlib")(echo),
            app.task(name="zipped", compression="zlib", unique=True)(echo),
            app.task(name="brief", history="metadata")(echo),
        ]
        self.ordered = app.task(name="ordered", limit=Limit(ordered=True, key="text", per_lane=True))(fail)

    def enqueue(self, lane: str, text: str) -> None:
        options: dict[str, Any] = {"lane": lane, "tags": [f"user:{text}", "all"], "headers": {"user": text}}
        for task in self.variants:
            task.options(**options).enqueue(text * 200)
        for task in (self.fail, self.ordered, self.ordered):
            task.options(**options).enqueue(text)
        for signals in (1, 2):
            self.durable.options(**options).enqueue(text, signals).signal("go0", text)
        for delay in (0, 3600):
            self.flaky.options(**options).enqueue(text, delay)
        now, later = self.echo.options(**options), self.echo.options(delay=3600, **options)
        for middle in (now, later, self.fail.options(**options)):
            chain(now.node(text), middle.node(), now.node()).enqueue()
        self.app.bulk().move([later.enqueue(text).job_id], to="slow")
        self.app.bulk().cancel([later.enqueue(text).job_id], reason=text)
        self.app.bulk().retry(f"lane:{lane} text={text} state:retrying")


FUNCTIONS: list[Any] = [echo, fail, durable, flaky]


@pytest.fixture(scope="module")
def private_server() -> Iterator[RealServer]:
    with valkey_server() as server:
        yield server


@pytest.fixture
def connection(private_server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(private_server.unix_path) as opened:
        opened.execute("FLUSHALL")
        yield opened


@pytest.fixture
def app(private_server: RealServer, connection: RawConnection) -> Iterator[EchoMQ]:
    with EchoMQ(private_server.url) as opened:
        yield opened


def fill(app: EchoMQ) -> None:
    shop = Shop(app)
    shop.enqueue("acme", MARKER)
    shop.enqueue("other", OTHER)
    with Worker(app, ["default"], options=WorkerOptions(report_interval=0.1)):
        totals = {"completed": 22, "dead": 6, "blocked": 2, "awaiting_signal": 2, "retrying": 2, "delayed": 4}
        wait_until(lambda: all(app.inspector().count(f"state:{state}") == total for state, total in totals.items()))
        # These follow in the background, and a worker that stops does not wait long for them.
        wait_until(lambda: len(app.workflows("default").list(state=WorkflowState.RUNNING).workflows) == 2)
        wait_until(lambda: sum(each.completed for each in app.inspector().lane_usage("default").lanes) == 22)
    assert app.bulk().rerun("task:packed").changed == 2
    # Whether the worker has taken the earlier requests for `on_discard` depends on timing. This one is always left.
    shop.echo.options(lane="acme", tags=[f"user:{MARKER}"]).enqueue(MARKER).cancel()


def kinds_with(connection: RawConnection, marker: str, *ciphertexts: str) -> set[str]:
    return {
        kind_of(key)
        for key, values in dump(connection).items()
        if contains(text := b"\n".join([key, *values]), marker.encode()) or any(c.encode() in text for c in ciphertexts)
    }


def test_every_kind_of_key_is_classified() -> None:
    documented = [*tables.QUEUE_KEYS, *tables.EXTENSION_KEYS, *tables.INTEROP_KEYS, *tables.GLOBAL_KEYS]
    assert {name.replace(" ", "_") for name, kind, _ in documented if kind != "channel"} <= {*KINDS}


@pytest.mark.parametrize(
    ("selection", "options"),
    [
        ("lane:acme", {}),
        pytest.param(f"tag:user:{MARKER}", {"shards": {"default": 2}}, marks=pytest.mark.slow),
        pytest.param("lane:acme", {"encryption_keys": KEYS}, marks=pytest.mark.slow),
    ],
)
def test_erased_data_occurs_nowhere_and_other_lanes_are_unchanged(
    private_server: RealServer,
    connection: RawConnection,
    monkeypatch: pytest.MonkeyPatch,
    selection: str,
    options: dict[str, Any],
) -> None:
    markers, seal = [MARKER], Keyring.seal

    def note_ciphertext(keyring: Keyring, data: bytes, *args: Any, **kwargs: Any) -> str:
        ciphertext = seal(keyring, data, *args, **kwargs)
        markers.extend([ciphertext] * contains(data, MARKER.encode()))
        return ciphertext

    def read_other(app: EchoMQ) -> object:
        values = {key: each for key, each in dump(connection).items() if kind_of(key).startswith(("job:", "workflow:"))}
        # Reading a large hash can change the order of its fields.
        own = {key: sorted(each) for key, each in values.items() if contains(b"".join(each), OTHER.encode())}
        return own, app.inspector().jobs("lane:other").jobs, app.inspector().count(f"tag:user:{OTHER}")

    monkeypatch.setattr(Keyring, "seal", note_ciphertext)
    with EchoMQ(private_server.url, **options) as app:
        fill(app)
        before = read_other(app)
        assert kinds_with(connection, *markers) >= {*FILLED_AND_ERASED.split()}

        assert app.bulk().erase(selection).skipped == {}

        assert kinds_with(connection, *markers) == set()
        assert read_other(app) == before
        assert app.bulk().erase(selection).selected == 0
        assert app.audit_log().read().entries[1].action == "bulk_erase"
        if selection == "lane:acme":
            assert [each.lane for each in app.inspector().lane_usage("default").lanes] == ["other"]


@pytest.mark.slow
def test_erasure_can_be_repeated_after_any_interruption(app: EchoMQ, connection: RawConnection) -> None:
    fill(app)
    saved = {key: [*flatten(connection.execute("DUMP", key))] for key in dump(connection)}
    runner, left = state_of(app).backend.sync.runner, 0
    run = type(runner).run

    def run_until_interrupted(self: Any, call: Any) -> Any:
        nonlocal left
        if call.transition.name.startswith("erase") and (left := left - 1) < 0:
            raise InterruptedError
        return run(self, call)

    for left in count(0, 8):  # noqa: B007 - counted down above
        connection.execute("FLUSHALL")
        for key, values in saved.items():
            connection.execute("RESTORE", key, "0", *values)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(runner), "run", run_until_interrupted)
            patch.setattr(type(runner), "run_all", lambda self, calls: [*map(self.run, calls)])
            try:
                app.bulk().erase("lane:acme")
                break
            except InterruptedError:
                pass
        app.bulk().erase("lane:acme")
        assert kinds_with(connection, MARKER) == set()


@pytest.mark.slow
def test_erases_on_a_full_server(app: EchoMQ, connection: RawConnection) -> None:
    fill(app)
    connection.execute("CONFIG", "SET", "maxmemory", "1")
    try:
        assert app.bulk().erase("lane:acme").skipped == {}
    finally:
        connection.execute("CONFIG", "SET", "maxmemory", "0")
    assert kinds_with(connection, MARKER) == set()
    assert all(connection.execute("TTL", key) != -1 for key in flatten(connection.execute("KEYS", "*:history:*")))


@pytest.mark.slow
def test_reads_every_page_of_a_workflow_and_of_the_tags(app: EchoMQ, connection: RawConnection) -> None:
    task = app.task(history="metadata")(echo).options(lane="acme", tags=[MARKER])
    with Worker(app):
        group(*(task.node(MARKER) for _ in range(500))).enqueue().result(timeout=60)
    assert app.bulk().erase("lane:acme").changed == 500
    assert kinds_with(connection, MARKER) == set()


def test_an_id_also_erases_copies_and_hook_requests(app: EchoMQ, connection: RawConnection) -> None:
    task = Shop(app).echo.options(tags=[MARKER])
    with Worker(app):
        (done := task.enqueue(MARKER)).result(timeout=30)
    moved, removed = task.enqueue(MARKER), task.enqueue(MARKER)
    app.bulk().rerun([done.job_id])
    app.bulk().move([moved.job_id], to="slow")
    app.jobs("default").remove(removed.job_id)
    assert "notices:discards" in kinds_with(connection, MARKER)

    assert app.bulk().erase([done.job_id, moved.job_id, removed.job_id]).changed == 4

    assert kinds_with(connection, MARKER) == set()
    with pytest.raises(DecodeError, match="erased"):
        task.handle(done.job_id).result(timeout=30)


def test_a_lane_includes_the_tags_of_its_removed_jobs(app: EchoMQ, connection: RawConnection) -> None:
    task = app.task(result_ttl=None)(echo)
    task.options(tags=[OTHER]).enqueue("")
    app.task(name="unrecorded", history=False)(echo).options(tags=[OTHER]).enqueue("")
    with Worker(app):
        wait_until(lambda: connection.execute("HGET", "emq:{default}:metrics:completed", "count") == b"2")
    app.bulk().remove([task.options(lane="acme", tags=[MARKER]).enqueue("").job_id])

    app.bulk().erase("lane:acme")

    assert kinds_with(connection, MARKER) == set()
    assert app.bulk().erase(f"tag:{OTHER}").changed == 2


def test_finds_a_job_that_is_never_in_the_state_being_searched(app: EchoMQ, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs, runner = app.jobs("default"), type(state_of(app).backend.sync.runner)
    job, run = app.task(echo).enqueue(MARKER), runner.run

    def evade(self: Any, call: Any) -> Any:
        if call.transition.name == "scan_jobs":
            if call.args[0] == b"schedule":
                jobs.promote_now(job.job_id)
            elif isinstance(claimed := jobs.consumer.claim(lease_ms=600_000), Claimed):
                jobs.consumer.retry(job.job_id, claimed.token, delay_ms=3_600_000, max_attempts=99, error="again")
        return run(self, call)

    monkeypatch.setattr(runner, "run", evade)
    assert [app.inspector().count("queue:default") for _ in range(3)] == [0] * 3
    assert app.bulk().erase("queue:default").changed == 1


def test_finds_jobs_that_complete_during_the_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("echomq.features.admin.bulk.erasure.survey_sync._ROWS_AT_ONCE", 1)
    with memory_app() as test:
        test.app.task(echo).options(lane="acme").enqueue_many([(MARKER,)] * 3)
        test.app.task(flaky).options(lane="acme").enqueue(MARKER, 3600)

        def work(_: object) -> None:
            test.drain()

        assert test.app.bulk().erase("lane:acme", on_progress=work).changed == 4


def test_reports_rows_that_it_cannot_scan_or_read(app: EchoMQ, connection: RawConnection) -> None:
    _, corrupt = app.task(echo).options(lane="acme").enqueue_many([(MARKER,)] * 2)
    connection.execute("HSET", f"emq:{{default}}:job:{corrupt.job_id}", "attempts", "many")
    connection.execute("MSET", *(f"unrelated{number}" for number in range(6000)))
    connection.execute("ACL", "SETUSER", "default", "-scan")
    try:
        result = app.bulk().erase("lane:acme", dry_run=True)
    finally:
        connection.execute("ACL", "SETUSER", "default", "+scan")
    assert (result.selected, "admin role" in str(result.notes)) == (1, True)

    result = app.bulk().erase("lane:acme")
    assert (result.changed, "corrupt" in str(result.notes)) == (1, True)


@pytest.mark.slow
def test_erases_on_a_cluster() -> None:
    with cluster_deployment(primaries=2) as cluster, EchoMQ(cluster.url, shards={"default": 3}) as app:
        fill(app)
        assert app.bulk().erase("lane:acme").skipped == {}
        for node in cluster.primaries:
            with node.connect() as connection:
                assert kinds_with(connection, MARKER) == set()


def test_command_fails_for_a_running_job_and_a_schedule(app: EchoMQ, private_server: RealServer) -> None:
    task = app.task(echo)
    task.enqueue_many([(MARKER,), (MARKER,)])
    app.schedule("daily", task.message(MARKER), every=86_400)
    app.jobs("default").consumer.claim(lease_ms=60_000)

    result = cli(f"job erase contains:lovelace --yes --json --url {private_server.url}", code=3).data

    assert (result["changed"], result["skipped"]) == (1, {"running": 1, "template": 1})
    assert "daily" in result["notes"][0]
    assert app.audit_log().read().entries[0].target == {"jobs": "contains:…"}


@pytest.mark.parametrize("keys", [None, KEYS])
def test_substring_matches_what_is_shown(keys: list[str] | None) -> None:
    with memory_app(EchoMQ(encryption_keys=keys)) as test:

        @test.app.task(compression="zlib")
        def shout(text: str, pin: Secret[str]) -> str:
            return text.upper()

        shout.enqueue('say "zoë" ' * 500, "hidden-value")
        test.app.task(fail).enqueue("x")
        test.drain(raise_errors=False)
        chain(test.app.task(echo).node("a"), shout.options(headers={"to": MARKER}).node(pin="1234")).enqueue()

        matches = {text: test.app.inspector().count(f"contains:{text}") for text in ("zoë", "ZOË", "annot", "hidden")}
        assert matches == {"zoë": 1, "ZOË": 1, "annot": 1, "hidden": 0}
        assert test.app.bulk().erase("contains:lovelace").changed == 1


@pytest.mark.parametrize("text", ["{}", "my key is {}, help", '"key:\\n{}"', "密钥 {}谢谢"])
def test_only_an_erasure_finds_a_hidden_key_and_only_in_full(text: str) -> None:
    key = "sk-proj-" + "Ab3d" * 10
    with memory_app() as test:
        task, bulk = test.app.task(echo), test.app.bulk()
        task.enqueue(f"password={text.format(key)}")
        test.drain()
        chain(task.node("a"), task.options(headers={"token": key}).node()).enqueue()
        task.enqueue("b").cancel()

        assert test.app.inspector().count(f"contains:{key}") == 0
        for part in (key[:-1], key[1:], "sk-proj"):
            assert bulk.erase(f"contains:{part}", dry_run=True).selected == 0
        result = bulk.erase(f"contains:{key}")
        assert result.changed == 2
        assert "could not be searched" not in str(result.notes)  # The cancelled job has no arguments left.


def test_reader_learns_that_output_was_erased() -> None:
    with memory_app() as test:
        job = test.app.task(durable).enqueue(MARKER, 0)
        test.drain()
        test.app.bulk().erase([job.job_id])
        assert [chunk.type for chunk in job.output()] == ["gap"]


def test_single_id_can_be_text() -> None:
    with memory_app() as test:
        job = test.app.task(echo).enqueue(MARKER)
        assert test.app.bulk().erase(str(job.job_id)).changed == 1


def test_undos_run_before_a_job_can_be_erased() -> None:
    with memory_app() as test:
        refunds: list[str] = []

        @test.app.task
        def order(ctx: Context) -> None:
            ctx.options(undo=refunds.append).step("charge", echo, MARKER)
            ctx.wait_for_signal("approved", timeout=3600)

        job = order.enqueue()
        test.drain()
        assert test.app.bulk().erase([job.job_id]).skipped == {"undo": 1}
        job.cancel()
        test.drain(raise_errors=False)
        assert (test.app.bulk().erase([job.job_id]).changed, refunds) == (1, [MARKER])


@pytest.mark.parametrize("lane", ["completed", "enqueued", "waiting"])
def test_workflow_fails_without_an_erased_node(lane: str) -> None:
    with memory_app() as test:
        task, wait = test.app.task(echo), test.app.task(name="wait")(echo)
        workflow = chain(
            task.options(lane="completed").node("x" * 5_000),  # Too large to be copied into the next job.
            wait.options(lane="enqueued", delay=60).node(),
            task.options(lane="waiting").node(),
        ).enqueue()
        test.drain()

        assert test.app.bulk().erase(f"lane:{lane}").changed == 1

        for _ in range(2):
            test.clock.advance(60)
            test.drain(raise_errors=False)
            assert workflow.status().state == "failed"
            workflow.retry()


def test_reports_results_that_no_filter_can_select() -> None:
    with memory_app() as test:
        job = test.app.task(history=False)(echo).options(lane="acme").enqueue(MARKER)
        test.drain()
        assert "no record of 1 job" in test.app.bulk().erase("lane:acme").notes[0]
        assert test.app.bulk().erase([job.job_id]).changed == 1


def test_reports_jobs_whose_batch_was_evicted(app: EchoMQ, connection: RawConnection) -> None:
    task = app.task(echo)
    with Worker(app):
        task.options(lane="gone").enqueue(MARKER).result(timeout=30)
    assert "erase them by id" not in str(app.bulk().erase("lane:other").notes)
    assert connection.execute("DEL", "emq:{default}:history:1") == 1
    assert "erase them by id" in str(app.bulk().erase("lane:gone").notes)


def test_erases_batches_whose_index_was_evicted(app: EchoMQ, connection: RawConnection) -> None:
    task = app.task(echo)
    with Worker(app):
        for _ in range(3):
            task.options(tags=["gone"]).enqueue(MARKER).result(timeout=30)
        assert connection.execute("DEL", "emq:{default}:history") == 1
        task.enqueue(OTHER).result(timeout=30)
    connection.execute("MSET", *(f"unrelated{number}" for number in range(2000)))

    connection.execute("ACL", "SETUSER", "default", "-scan")
    try:
        assert "admin role" in str(app.bulk().erase("tag:gone").notes)
    finally:
        connection.execute("ACL", "SETUSER", "default", "+scan")
    assert "admin role" not in str(app.bulk().erase("tag:gone").notes)

    assert kinds_with(connection, MARKER) == set()
    assert app.inspector().count(f"contains:{OTHER}") == 1


def test_reports_job_of_the_same_batch_that_quotes_the_data() -> None:
    with memory_app() as test:

        @test.app.batch_task(max_size=2, max_attempts=1)
        def send(items: list[BatchItem[str]]) -> None:
            raise ValueError(f"cannot send to {[item.value for item in items]}")

        send.options(lane="acme").enqueue(MARKER)
        quoting = send.options(lane="other").enqueue(OTHER)
        test.drain(raise_errors=False)
        unrelated = send.options(lane="other").enqueue(OTHER)
        test.drain(raise_errors=False)

        result = test.app.bulk().erase("lane:acme")

        assert (result.changed, JOB_ID.findall(str(result.notes))) == (1, [str(quoting.job_id)])
        assert any(send.name in note for note in result.notes)
        test.app.bulk().erase([quoting.job_id])
        assert (test.app.inspector().count(f"contains:{MARKER}"), unrelated.status().state) == (0, "dead")


def test_reports_jobs_that_a_task_has_enqueued_without_its_lane(app: EchoMQ, connection: RawConnection) -> None:
    child, unique = app.task(echo), app.task(name="unique", unique=True, queue="slow")(echo)

    @app.task
    def parent(text: str) -> list[str]:
        with ThreadPoolExecutor() as pool:
            jobs = [pool.submit(child.enqueue, f"for {text}").result(), unique.enqueue(text)]
        return [str(job.job_id) for job in jobs]

    with Worker(app, ["default"]):
        children = parent.options(lane="acme").enqueue(MARKER).result(timeout=30)
        parent.options(lane="other").enqueue(OTHER).result(timeout=30)
        wait_until(lambda: app.inspector().count("state:completed") == 4)

    result = app.bulk().erase("lane:acme")

    assert (result.changed, JOB_ID.findall(str(result.notes))) == (1, sorted(children))
    assert any("thread" in note for note in result.notes)
    app.bulk().erase(children)
    assert kinds_with(connection, MARKER) == set()


def test_finds_completed_node_that_has_dropped_its_secret_by_its_lane(app: EchoMQ, connection: RawConnection) -> None:
    @app.task(history=False, lane="acme")
    def unlock(text: str, code: Secret[str]) -> str:
        return text

    with Worker(app):
        chain(unlock.node(MARKER, "1234"), unlock.node(code="1234")).enqueue().result(timeout=30)

    assert app.bulk().erase("lane:acme").changed == 2
    assert kinds_with(connection, MARKER) == set()
