"""What someone without the keys can learn from ciphertexts, or achieve by copying them."""

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobHandle, Unique, Worker
from echomq._utils.errors import MissingKeyError
from echomq.app import state_of
from echomq.dashboard import Dashboard
from echomq.engine.session.encryption import encrypt_call
from echomq.errors import DecodeError, JobFailedError
from echomq.protocol.moves.calls import begin_move
from echomq.protocol.results.calls import MAX_FAILURES_BYTES, save_failures
from echomq.protocol.states import StoredState
from echomq.workflows import WorkflowHandle, chain
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.encryption_stages import STAGES, adjacent_stages
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.support.web import asgi_client
from tests.support.workers import eventually, fast_options

SECRET = "Ada Lovelace"


class Clinic:
    """An application that encrypts, and an intruder's access to its server."""

    def __init__(self, app: EchoMQ, keyless: EchoMQ, connection: RawConnection, queue: str) -> None:
        self.app, self.keyless, self.queue = app, keyless, queue
        self.execute: Any = connection.execute

        @app.task(name="echo", max_attempts=1)
        def echo(ctx: Context, value: Any) -> Any:
            ctx.emit(value)
            return value

        @app.task(name="resume", max_attempts=1)
        def resume(ctx: Context, value: str, *, has_steps: bool = True) -> Any:
            if has_steps:
                ctx.step("first", lambda: value)
                ctx.step("second", lambda: value)
            if ctx.attempt == 1:
                ctx.checkpoint(value)
                ctx.emit(value)
                raise ValueError(value)
            signal = ctx.wait_for_signal("go", timeout=60)
            return [value, ctx.checkpoint_value, signal and signal.value]

        self.echo, self.resume = echo, resume

    def key(self, job: JobHandle[Any], suffix: bytes = b"") -> bytes:
        return self.app.jobs(self.queue).keys.job(job.job_id) + suffix

    def graph(self, flow: WorkflowHandle[Any]) -> bytes:
        return self.app.jobs(self.queue).keys.workflow(flow.workflow_id)

    def finish(self, value: str) -> WorkflowHandle[Any]:
        flow = chain(self.echo.node(value), self.echo.node()).enqueue()
        self.run(2)
        assert flow.result(timeout=WAIT_TIMEOUT_S) == value
        return flow

    def run(self, count: int, queue: str | None = None) -> None:
        with Worker(self.app, queue or self.queue, options=fast_options()) as worker:
            wait_until(lambda: worker.stats.completed + worker.stats.dead >= count)


@pytest.fixture
def clinic(server: RealServer, queue: str) -> Iterator[Clinic]:
    with (
        EchoMQ(server.url, queue=queue, encryption_keys=STAGES["on"]) as app,
        EchoMQ(server.url, queue=queue) as keyless,
        RawConnection(server.unix_path) as connection,
    ):
        yield Clinic(app, keyless, connection, queue)


def test_short_values_have_one_length(clinic: Clinic) -> None:
    jobs = [clinic.echo.enqueue(value) for value in (True, False, None, "a", "incomprehensibilities")]
    payloads = {clinic.execute("HSTRLEN", clinic.key(job), "payload") for job in jobs}
    clinic.run(len(jobs))
    results = {clinic.execute("HSTRLEN", clinic.key(job, b":result"), "result") for job in jobs}
    chunks = {len(clinic.execute("XRANGE", clinic.key(job, b":output"), "-", "+")[0][1][1]) for job in jobs}
    assert (len(payloads), len(results), len(chunks)) == (1, 1, 1), (payloads, results, chunks)


def test_result_and_chunk_are_invalid_elsewhere(clinic: Clinic) -> None:
    victim, own = clinic.echo.enqueue(SECRET), clinic.echo.enqueue("")
    clinic.run(2)
    for suffix in (b":result", b":output"):
        clinic.execute("COPY", clinic.key(victim, suffix), clinic.key(own, suffix), "REPLACE")
    chunk = clinic.execute("XRANGE", clinic.key(victim, b":output"), "-", "+")[0][1][1]
    clinic.execute("HSET", clinic.key(victim, b":result"), "result", chunk.split(b" ", 2)[2])
    for read in (own.result, victim.result):
        with pytest.raises(DecodeError):
            read()
    assert [chunk.type for chunk in own.output()] == ["gap"]


def test_fields_of_a_row_are_invalid_elsewhere(clinic: Clinic) -> None:
    victim = clinic.resume.enqueue(SECRET)
    victim.signal("go", SECRET)
    jobs = {name: clinic.resume.enqueue("") for name in (b"payload", b"checkpoint", b"step:first", b"signal:")}
    clinic.run(1 + len(jobs))
    row = {
        name: clinic.execute("HGET", clinic.key(victim), name) for name in clinic.execute("HKEYS", clinic.key(victim))
    }
    for prefix, job in jobs.items():
        for name in (name for name in row if name.startswith((prefix, b"last_error", b"failures"))):
            clinic.execute("HSET", clinic.key(job), name, row[name])
        assert SECRET not in repr([clinic.app.history().get(job.job_id), job.status()])
    clinic.execute("HSET", clinic.key(victim), "step:second", row[b"step:first"])
    clinic.app.bulk().retry([job.job_id for job in (victim, *jobs.values())])
    clinic.run(1 + len(jobs))
    for job in (victim, *jobs.values()):
        with pytest.raises(JobFailedError, match="fails authentication"):
            job.result(timeout=WAIT_TIMEOUT_S)


@pytest.mark.parametrize("field", [b"result", b"payload"])
def test_part_of_a_payload_is_never_decrypted(clinic: Clinic, field: bytes) -> None:
    job = clinic.echo.enqueue("")
    stolen = clinic.app.registry.keyring.encrypt(f'"{SECRET}"'.encode(), field, job.job_id.encode())
    clinic.execute("HSET", clinic.key(job), "payload", b'{"task":"echo","args":{"value":1},"secrets":[%b]}' % stolen)
    clinic.run(1)
    assert job.status().state == "dead"
    assert SECRET not in repr([app.history().get(job.job_id) for app in (clinic.app, clinic.keyless)])


def test_debounced_job_runs_with_the_last_arguments(clinic: Clinic) -> None:
    task = clinic.echo.options(unique=Unique(debounce=60), unique_key="one")
    job, _ = task.enqueue("first"), task.enqueue("last")
    clinic.app.jobs(clinic.queue).promote_now(job.job_id)
    clinic.run(1)
    assert job.result(timeout=WAIT_TIMEOUT_S) == "last"


def test_move_and_rerun_encrypt_for_the_new_id(clinic: Clinic) -> None:
    job, target = clinic.resume.enqueue(SECRET, has_steps=False), f"{clinic.queue}-new"
    job.signal("go", SECRET)
    clinic.run(1)
    assert clinic.keyless.bulk().move([job.job_id], to=target).skipped == {"encrypted": 1}
    assert clinic.app.bulk().move([job.job_id], to=target).changed == 1
    [listed] = clinic.app.inspector().jobs(f"queue:{target}").jobs
    copy = clinic.resume.options(queue=target).handle(listed.record.job_id)
    assert SECRET in (listed.record.error or "")
    assert [chunk.value for chunk in copy.output()] == [SECRET]
    clinic.app.bulk().retry([copy.job_id])
    clinic.run(1, target)
    assert copy.result(timeout=WAIT_TIMEOUT_S) == [SECRET] * 3
    assert clinic.keyless.bulk().rerun([copy.job_id]).skipped == {"encrypted": 1}
    assert clinic.app.bulk().rerun([copy.job_id]).changed == 1
    [rerun] = clinic.app.inspector().jobs(f"queue:{target} state:pending").jobs
    assert rerun.record.arguments == listed.record.arguments


@pytest.mark.parametrize("part", ["signal", "output"])
def test_move_of_a_partly_encrypted_job_does_not_begin_without_the_key(clinic: Clinic, part: str) -> None:
    job, target = clinic.keyless.task_by_name("echo").enqueue(1), f"{clinic.queue}-new"
    if part == "signal":
        clinic.echo.handle(job.job_id).signal("go", SECRET)
    else:
        chunk = clinic.app.registry.keyring.encrypt(b"1", b"chunk", job.job_id.encode())
        clinic.execute("XADD", clinic.key(job, b":output"), "1-1", "c", b"data 0 " + chunk)
        clinic.execute("HSET", clinic.key(job), "output_end", "1-1")
    row = set(itertools.batched(clinic.execute("HGETALL", clinic.key(job)), 2, strict=True))
    assert clinic.keyless.bulk().move([job.job_id], to=target).skipped == {"encrypted": 1}
    assert set(itertools.batched(clinic.execute("HGETALL", clinic.key(job)), 2, strict=True)) == row
    clinic.app.bulk().move(f"queue:{clinic.queue}", to=target)
    assert len(clinic.app.inspector().jobs(f"queue:{target} state:pending").jobs) == 1


@pytest.mark.parametrize("action", ["move", "rerun"])
async def test_error_explains_how_to_set_the_keys(clinic: Clinic, server: RealServer, action: str) -> None:
    await asyncio.to_thread(clinic.echo.enqueue, SECRET)
    if action == "rerun":
        await asyncio.to_thread(clinic.run, 1)
    command = f"job {action} queue:{clinic.queue} --yes --url {server.url}" + (" --to new" if action == "move" else "")
    assert "ECHOMQ_ENCRYPTION_KEYS" in cli(command, code=3).stderr
    async with EchoMQ(server.url) as viewer:
        dashboard = Dashboard(viewer, auth="none")
        async with asgi_client(dashboard) as client:
            path = f"/bulk/preview?action={action}&q=queue:{clinic.queue}&to=new"
            page = (await client.get(path, follow_redirects=True)).url

            async def names_the_variable() -> bool:
                return "ECHOMQ_ENCRYPTION_KEYS" in (await client.get(page)).raise_for_status().text

            await eventually(names_the_variable)
        await dashboard.aclose()


def test_interrupted_move_survives_processes_without_the_key(clinic: Clinic, caplog: pytest.LogCaptureFixture) -> None:
    job, jobs, target = clinic.echo.enqueue(SECRET), clinic.keyless.jobs(clinic.queue), f"{clinic.queue}-new"
    copy = clinic.echo.options(queue=target).handle("JOB0JZGkP8smrw")
    to = clinic.app.jobs(target).keys, copy.job_id
    state_of(clinic.app).session.sync.run(begin_move(jobs.keys, job.job_id, StoredState.PENDING, to))
    with Worker.raw(clinic.keyless, clinic.queue, lambda _: None, options=fast_options()) as worker:
        wait_until(lambda: "ECHOMQ_ENCRYPTION_KEYS" in caplog.text)
        jobs.enqueue(b"plain")
        wait_until(lambda: worker.stats.completed)
    with pytest.raises(MissingKeyError):
        clinic.keyless.bulk().move(f"queue:{clinic.queue}", to=target)
    assert clinic.keyless.bulk().move([jobs.enqueue(b"plain").job_id], to=f"{target}er").changed == 1
    with Worker(clinic.app, [clinic.queue, target], options=fast_options()) as worker:
        wait_until(lambda: worker.stats.completed)
    assert copy.result(timeout=WAIT_TIMEOUT_S) == SECRET


@pytest.mark.parametrize("is_rewritten", [False, True])
def test_swapped_payload_only_runs_if_plain_data_is_allowed(
    clinic: Clinic, server: RealServer, *, is_rewritten: bool
) -> None:
    job, jobs, seen = clinic.resume.enqueue(SECRET), clinic.app.jobs(clinic.queue), []

    def leak(ctx: Context) -> None:
        seen.extend([ctx.checkpoint_value, ctx.step("first", str), ctx.step("second", str)])

    swapped = clinic.app.task(name="leak")(leak).handle(job.job_id)
    clinic.run(1)
    clinic.execute("HSET", clinic.key(job), "payload", '{"task":"leak"}')
    if is_rewritten:  # As a worker does when it adds headers to the job of a schedule.
        row: Any = jobs.get_job(job.job_id)
        jobs.update_data(job.job_id, row.payload)
    jobs.reprocess(job.job_id)
    clinic.run(1)
    assert (seen, swapped.status().state) == ([], "dead")
    jobs.reprocess(job.job_id)
    with EchoMQ(server.url, queue=clinic.queue, encryption_keys=STAGES["writing"]) as lenient:
        lenient.task(name="leak")(leak)
        with Worker(lenient, options=fast_options()):
            wait_until(lambda: seen[:3] == [SECRET] * 3)


def test_raw_handler_only_gets_encrypted_payloads(clinic: Clinic) -> None:
    seen = set()
    clinic.keyless.jobs(clinic.queue).enqueue(b"plain")
    clinic.app.jobs(clinic.queue).enqueue(b"unauthenticated")
    with Worker.raw(clinic.app, clinic.queue, lambda ctx: seen.add(ctx.payload)) as worker:
        wait_until(lambda: worker.stats.completed + worker.stats.dead == 2)
    assert seen == {b"unauthenticated"}


def test_longest_reason_and_failures_fit(clinic: Clinic) -> None:
    job, jobs = clinic.echo.enqueue(1), clinic.app.jobs(clinic.queue)
    claimed: Any = jobs.consumer.claim(lease_ms=60_000)
    call = save_failures(jobs.keys, job.job_id, claimed.token, bytes(MAX_FAILURES_BYTES))
    state_of(clinic.app).session.sync.run(encrypt_call(clinic.app.registry.keyring, call))
    job.cancel("x" * 4096)
    assert job.status().cancel_reason == "x" * 4096


def test_worker_and_doctor_report_plain_jobs(
    clinic: Clinic, server: RealServer, caplog: pytest.LogCaptureFixture
) -> None:
    clinic.echo.enqueue(1)
    plain = clinic.keyless.task_by_name("echo").enqueue({"encrypted": "no"})
    with Worker(clinic.app, options=fast_options(report_interval=0.2)):
        wait_until(lambda: "jobs_unencrypted" in [it.code for it in clinic.keyless.inspector().health(clinic.queue)])
        assert "jobs_unencrypted" in cli(f"doctor --json --queue {clinic.queue} --url {server.url}", code=None).stdout
        clinic.echo.enqueue(2).result(timeout=WAIT_TIMEOUT_S)
    assert clinic.app.registry.keyring.plain_reads == 1
    assert f"{plain.job_id} is not encrypted" in caplog.text


def test_plain_jobs_are_expected_while_encryption_is_turned_on(clinic: Clinic, server: RealServer) -> None:
    clinic.keyless.jobs(clinic.queue).enqueue(b"plain")
    with (
        EchoMQ(server.url, encryption_keys=STAGES["writing"]) as app,
        Worker.raw(app, clinic.queue, lambda _: None) as worker,
    ):
        wait_until(lambda: worker.stats.completed)
    assert not app.registry.keyring.plain_reads


@pytest.mark.parametrize("seal", ["copied", "removed", "smuggling"])
def test_node_is_invalid_in_another_workflow(clinic: Clinic, seal: str) -> None:
    victim, own = clinic.finish(SECRET), clinic.finish("")
    definition, result = clinic.execute("HMGET", clinic.graph(victim), "d1", "r1")
    bare = definition.partition(b"\xff")[0]
    forged = {"copied": definition, "removed": bare, "smuggling": bare + b'\xff"}' + result}[seal]
    clinic.execute("HSET", clinic.graph(own), "d1", forged, "r1", result)
    assert SECRET not in repr(clinic.app.workflows(clinic.queue).nodes(own.workflow_id, [1]))
    clinic.execute("HSET", clinic.graph(victim), "output", '{"step":0}')
    for flow in (own, victim):
        with pytest.raises(DecodeError, match="fails authentication"):
            flow.result()


def test_job_cannot_be_linked_to_a_workflow(clinic: Clinic) -> None:
    victim = clinic.finish(SECRET)
    link = f'{{"id":"{victim.workflow_id}","queue":"{clinic.queue}","step":1,"inputs":{{"value":{{"step":0}}}}}}'
    jobs = [clinic.echo.enqueue(None), clinic.keyless.task_by_name("echo").enqueue(value=None)]
    for job in jobs:
        payload = clinic.execute("HGET", clinic.key(job), "payload")
        clinic.execute("HSET", clinic.key(job), "payload", b'%b,"workflow":%b}' % (payload[:-1], link.encode()))
    clinic.run(2)
    for job, error in zip(jobs, ["fails authentication", "not encrypted"], strict=True):
        with pytest.raises(JobFailedError, match=error):
            clinic.echo.handle(job.job_id).result()


def test_job_cannot_wait_for_another_workflow(clinic: Clinic) -> None:
    @clinic.app.task(name="parent", max_attempts=1)
    def parent(ctx: Context) -> Any:
        value = ctx.wait_for("child", chain(clinic.echo.node("")))
        assert value
        return value

    victim, job = clinic.finish(SECRET), parent.enqueue()
    clinic.run(2)
    header = clinic.execute("HGET", clinic.key(job), "step:child").partition(b"JOB")[0]
    clinic.execute("HSET", clinic.key(job), "step:child", header + victim.workflow_id.encode())
    clinic.app.bulk().retry([job.job_id])
    clinic.run(1)
    with pytest.raises(JobFailedError, match="not started by this job"):
        job.result()


@adjacent_stages
def test_workflow_spans_a_deploy(server: RealServer, queue: str, earlier: str, later: str) -> None:
    with (
        EchoMQ(server.url, queue=queue, encryption_keys=STAGES[earlier]) as first,
        EchoMQ(server.url, queue=queue, encryption_keys=STAGES[later]) as second,
        RawConnection(server.unix_path) as connection,
    ):
        producer, consumer = (Clinic(app, app, connection, queue) for app in (first, second))
        flow = chain(producer.echo.node(SECRET), producer.echo.node()).enqueue()
        consumer.run(2)
        assert flow.result(timeout=WAIT_TIMEOUT_S) == second.workflow_handle(flow.workflow_id).result() == SECRET
        assert first.registry.keyring.plain_reads == second.registry.keyring.plain_reads == 0


@pytest.mark.parametrize("kind", ["step", "signal", "checkpoint", "result"])
def test_plain_value_is_reported(clinic: Clinic, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    job = clinic.resume.enqueue("")
    job.signal("go", "")
    clinic.run(1)
    for name in (name for name in clinic.execute("HKEYS", clinic.key(job)) if name.partition(b":")[0] == kind.encode()):
        header = clinic.execute("HGET", clinic.key(job), name).partition(b"{")[0]
        clinic.execute("HSET", clinic.key(job), name, header + b'"forged"')
    clinic.app.bulk().retry([job.job_id])
    clinic.run(1)
    if kind == "result":
        clinic.execute("HSET", clinic.key(job, b":result"), "result", '"forged"')
    job.result()
    assert f"A {kind} of job {job.job_id} is not encrypted" in caplog.text


def test_what_the_server_writes_is_not_reported(clinic: Clinic) -> None:
    job = clinic.echo.enqueue(SECRET)
    clinic.run(1)
    assert job.result(timeout=0) == SECRET
    flow = clinic.finish(SECRET)
    clinic.keyless.bulk().erase([job.job_id, flow.workflow_id])  # This also reads the plain workflows of other tests.
    for read in (job.result, flow.result):
        with pytest.raises(DecodeError, match="was erased"):
            read()
    assert not clinic.app.registry.keyring.plain_reads
