"""A progress report carries data, and the last report outlives its job."""

import json
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any

import pytest
from django.utils.functional import lazystr

from echomq import BatchItem, Context, EchoMQ, Fail, JobHandle, JobState, Retry, Secret, Worker
from echomq.features.history.record import stored_steps
from echomq.protocol.keys import QueueKeys
from echomq.serialization.history import NO_JOURNAL, add_report, decode_journal
from echomq.tasks import JobProgressed, JobStatus
from echomq.testing import FakeJob, memory_app
from echomq.workflows import chain
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

KEYS = f"{'ab' * 32},hash:{'cd' * 32}"
DATA = {"rows": 3, "day": date(2027, 1, 5), "sum": Decimal("1.10"), 7: (b"\xff", {"$echomq": "encrypted"})}
REPORT = (0.5, "Importing", DATA)


@dataclass
class Counts:
    ok: int


class Money:
    def __init__(self, cents: int) -> None:
        self.cents = cents


def report_of(job: JobHandle[Any]) -> tuple[object, ...]:
    status = job.status()
    return status.fraction, status.message, status.data


def load(ctx: Context, ending: str = "return") -> None:
    if ctx.attempt == 1:
        ctx.progress(*REPORT)
        if ending == "fail":
            raise Fail("bad row")
        if ending != "return":
            raise Retry(delay=0 if ending == "retry" else 3600)


def statuses(app: EchoMQ, job_filter: str) -> list[JobStatus]:
    records = [job.record for batch in app.inspector().scan(job_filter) for job in batch.jobs]
    return [found.status for job in records if (found := app.inspector().job(job.job_id, queue=job.queue))]


def run(app: EchoMQ, jobs: int = 1) -> None:
    Worker(app, max_jobs=jobs).run()


def result_key(job: JobHandle[Any]) -> bytes:
    return QueueKeys(job.queue).job_result(job.job_id)


@pytest.fixture
def connection(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as opened:
        yield opened


@pytest.fixture(params=["plain", "encrypted"])
def app(request: pytest.FixtureRequest, server: RealServer, queue: str) -> Iterator[EchoMQ]:
    keys = KEYS if request.param == "encrypted" else None
    with EchoMQ(server.url, queue=queue, encryption_keys=keys, task_defaults={"executor": "thread"}) as opened:
        yield opened


@pytest.mark.parametrize(
    ("value", "message", "data"),
    [
        ({"ok": 1}, None, [{"ok": 1}]),
        ({}, None, [{}]),
        ((1, 2), None, [(1, 2)]),
        (Counts(1), None, [{"ok": 1}]),
        (lazystr("Importing"), "Importing", []),
        (ValueError("bad row"), "bad row", []),
    ],
    ids=range(6),
)
def test_second_argument_is_data_or_a_message(value: object, message: str | None, data: list[object]) -> None:
    job = FakeJob()
    job.context.progress(0.5, value)
    assert (job.progress_updates, job.progress_data) == ([(0.5, message)], data)


@pytest.mark.parametrize("data", [{"ok": object()}, "x" * 3_999], ids=["unserializable", "large"])
def test_data_that_cannot_arrive_does_not_fail_the_job(data: object, caplog: pytest.LogCaptureFixture) -> None:
    def fill(ctx: Context) -> None:
        ctx.progress(0.1, data={"ok": 1})
        ctx.progress(0.4, data=data)
        ctx.progress(0.5, "Importing", data)

    with memory_app() as test:
        job = test.app.task(fill).enqueue()
        test.drain()
        assert (job.status().state, *report_of(job)) == (JobState.COMPLETED, 0.5, "Importing", None)
    assert [record.levelname for record in caplog.records if record.name == "echomq.tasks"] == ["WARNING"]


def test_largest_data_only_shortens_the_message() -> None:
    def fill(ctx: Context) -> None:
        ctx.progress(1.2345678901234567e-100, "\N{SNOWMAN}" * 5_000, data="x" * 3_998)

    with memory_app() as test:
        job = test.app.task(fill).enqueue()
        test.drain()
        fraction, message, data = report_of(job)
    assert (fraction, str(message)[0], data) == (1.2345678901234567e-100, "\N{SNOWMAN}", "x" * 3_998)


def test_registered_type_is_restored() -> None:
    app = EchoMQ()
    app.register_type(Money, encode=lambda money: money.cents, decode=Money)

    @app.task
    async def total(ctx: Context) -> None:
        await ctx.aprogress(data=Money(5))

    with memory_app(app) as test:
        job = total.enqueue()
        test.drain()
        assert job.status().data.cents == 5


def test_report_is_streamed_and_kept_as_a_result_is(app: EchoMQ, connection: RawConnection) -> None:
    job = app.task(load).enqueue()
    events = job.events()
    next(events)
    run(app)
    assert REPORT in [(each.fraction, each.message, each.data) for each in events if isinstance(each, JobProgressed)]
    assert (job.status().state, job.result(WAIT_TIMEOUT_S), report_of(job)) == (JobState.COMPLETED, None, REPORT)
    assert connection.execute("PTTL", result_key(job)) in range(1, 600_001)
    is_readable = "Importing" in repr(connection.execute("HGET", result_key(job), "progress"))
    assert is_readable != app.registry.keyring.encrypts

    connection.execute("DEL", result_key(job))  # Only the history is left.
    assert (job.result(WAIT_TIMEOUT_S), report_of(job)) == (None, REPORT)
    record = app.history().get(job.job_id)
    assert record is not None
    assert stored_steps(record) is None


def test_report_of_an_earlier_attempt_is_kept(app: EchoMQ, connection: RawConnection) -> None:
    job = app.task(load).enqueue("retry")
    run(app, 2)
    assert (job.status().state, report_of(job)) == (JobState.COMPLETED, REPORT)
    connection.execute("DEL", result_key(job))
    assert report_of(job) == REPORT


def test_dead_and_cancelled_jobs_show_where_they_stopped(app: EchoMQ) -> None:
    task = app.task(load)
    dead, cancelled = task.enqueue("fail"), task.enqueue("wait")
    run(app, 2)
    cancelled.cancel()
    assert (dead.status().state, report_of(dead)) == (JobState.DEAD, REPORT)
    assert (cancelled.status().state, report_of(cancelled)) == (JobState.CANCELLED, REPORT)


def test_erasure_removes_the_report(app: EchoMQ, connection: RawConnection) -> None:
    task = app.task(load).options(lane="acme")
    completed, cancelled = task.enqueue(), task.enqueue("wait")
    run(app, 2)
    cancelled.cancel()
    assert app.bulk().erase(f"queue:{completed.queue} lane:acme").changed == 2
    assert [job.status().progress for job in (completed, cancelled)] == [None, None]
    assert connection.execute("HEXISTS", result_key(completed), "progress") == 0


def test_nothing_is_kept_without_a_report_or_a_result_ttl(app: EchoMQ, connection: RawConnection) -> None:
    def quiet(ctx: Context) -> None:
        pass

    jobs = [app.task(quiet).enqueue(), app.task(result_ttl=None)(load).enqueue()]
    run(app, 2)
    assert [(job.status().state, job.status().progress) for job in jobs] == [(JobState.COMPLETED, None)] * 2
    assert connection.execute("EXISTS", *map(result_key, jobs)) == 0


def test_reports_count_as_results_in_the_memory_budget(app: EchoMQ, connection: RawConnection, queue: str) -> None:
    def fill(ctx: Context) -> None:
        ctx.progress(data="x" * 3_900)

    jobs = app.task(fill).enqueue_many([()] * 40)  # Only their reports make these enough to be indexed.
    with Worker(app):
        wait_until(lambda: app.jobs(queue).free_memory("results"))
    assert connection.execute("EXISTS", *map(result_key, jobs)) in range(40)


def test_moved_job_keeps_its_report_and_a_rerun_starts_without_one(app: EchoMQ, queue: str) -> None:
    task = app.task(load)
    task.enqueue("wait"), task.enqueue()
    run(app, 2)
    app.bulk().move(f"queue:{queue} state:retrying", to=f"{queue}-other")
    app.bulk().rerun(f"queue:{queue} state:completed")
    assert [each.data for each in statuses(app, f"queue:{queue}-other")] == [DATA]
    assert [each.data for each in statuses(app, f"queue:{queue} state:pending")] == [None]


def test_durable_job_and_workflow_nodes_keep_their_reports(app: EchoMQ, connection: RawConnection, queue: str) -> None:
    @app.task
    def count(ctx: Context) -> int:
        ctx.progress(*REPORT)
        return ctx.step("count", lambda: 3)

    flow = chain(app.task(load).node(), count.node()).enqueue()
    run(app, 2)
    assert flow.result(WAIT_TIMEOUT_S) == 3
    for _ in ("from the results", "from the history"):
        found = statuses(app, f"queue:{queue} state:completed")
        assert sorted((len(each.journal.steps), each.data == DATA) for each in found) == [(0, True), (1, True)]
        connection.execute("DEL", *[QueueKeys(queue).job_result(each.job_id) for each in found])


def test_jobs_of_a_batch_keep_their_own_reports_without_the_secrets_of_the_others() -> None:
    app = EchoMQ()

    @app.batch_task(max_size=3)
    def save(ctx: Context, items: list[BatchItem[dict[str, str]]]) -> None:
        ctx.progress(0.1, {"first": items[0].value["password"]})
        items[0].context.progress(1, {"saved": True})

    with memory_app(app) as test:
        jobs = [save.enqueue({"password": word}) for word in ("hunter2-hunter2", "another-password")]
        test.drain()
        assert [report_of(job) for job in jobs] == [(1, None, {"saved": True}), (0.1, None, {"first": "[redacted]"})]


@pytest.mark.parametrize(("count", "expected"), [(1, ["[redacted]"]), (500, "[redacted]")])
def test_secrets_in_the_data_stay_off_the_server(count: int, expected: object) -> None:
    def send(ctx: Context, pin: Secret[str]) -> None:
        ctx.progress(0.5, [pin] * count)

    with memory_app() as test:
        job = test.app.task(send).enqueue("4921")
        test.drain()
        assert report_of(job) == (0.5, None, expected)


def hide_names(_task: str | None, values: dict[str, Any]) -> dict[str, Any]:
    return {key: "hidden" if key == "name" else value for key, value in values.items()}


def test_command_shows_the_redacted_data(server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def greet(ctx: Context) -> None:
        ctx.progress(0.5, {"rows": 3, "name": "Ada", "api_token": "zq81xkv0"})

    monkeypatch.setenv("ECHOMQ_URL", server.url)
    monkeypatch.setenv("ECHOMQ_REDACT", f"{__name__}:hide_names")
    with EchoMQ(server.url, queue=queue) as app:
        job = app.task(executor="thread")(greet).enqueue()
        run(app)
    shown = cli(f"job show {job.job_id} --json").data["progress"]
    assert json.loads(shown) == {"fraction": 0.5, "value": {"rows": 3, "name": "hidden", "api_token": "[redacted]"}}
    assert shown in cli(f"job show {job.job_id}").stdout


def test_command_hides_a_report_whose_arguments_are_gone(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def log_in(ctx: Context, pin: str) -> None:
        ctx.progress(0.5, f"trying {pin}", data=[pin])
        raise Retry(delay=3600)

    monkeypatch.setenv("ECHOMQ_URL", server.url)
    with EchoMQ(server.url, queue=queue) as app:
        job = app.task(executor="thread")(log_in).enqueue("hunter2")
        run(app)
        job.cancel()
    shown = cli(f"job show {job.job_id} --json").data["progress"]
    assert json.loads(shown) == {"fraction": 0.5, "message": "[redacted]"}
    assert "trying hunter2" in cli(f"job show {job.job_id} --reveal").stdout


def test_reader_of_steps_ignores_the_report() -> None:
    stored = add_report(None, b'{"fraction":1}')
    assert zlib.decompress(stored) == zlib.decompress(NO_JOURNAL) == b"\x90"
    assert decode_journal(stored).steps == ()
