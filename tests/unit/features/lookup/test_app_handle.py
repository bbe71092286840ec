"""`EchoMQ.handle` on the in-memory server."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any

import pytest

from echomq import Context, EchoMQ, Fail, JobCancelledError, JobFailedError, JobHandle, ResultNotFoundError
from echomq.errors import DecodeError, UsageError, ValidationError, WorkflowFailedError
from echomq.protocol import Cancelled, CancelRequested, Gone
from echomq.tasks import JobChanged, JobProgressed
from echomq.testing import MemoryApp, memory_app
from echomq.workflows import chain, group

Call = Callable[..., Any]

app = EchoMQ(shards={"sharded": 4})


@dataclass
class Report:
    pages: int


@app.task(queue="reports")
def build(ctx: Context, pages: int) -> Report:
    ctx.emit("started")
    if pages < 0:
        raise Fail("no paper")
    return Report(pages)


@app.task
async def count(report: Report) -> dict[str, int]:
    return {"pages": report.pages}


@app.task
def approve(ctx: Context) -> None:
    ctx.wait_for_signal("approved", timeout=60)


@app.task(history=False, encoding="msgpack")
def unrecorded() -> Report:
    return Report(1)


@app.task
def watch(ctx: Context, job_id: str) -> int:
    job = ctx.step("open", app.handle, job_id)
    ctx.sleep("rest", 1)
    pages: int = job.result(0).pages
    return pages


@pytest.fixture(autouse=True)
def test() -> Iterator[MemoryApp]:
    with memory_app(app) as started:
        yield started


@pytest.fixture(params=["sync", "async"])
def call(request: pytest.FixtureRequest) -> Call:
    """Calls a method, or its async version, on a new handle for an id. Streams are read to their end."""

    async def call_async(job: JobHandle[Any], name: str, *args: object) -> object:
        value = getattr(job, f"a{name}")(*args)
        return [item async for item in value] if name in ("events", "output") else await value

    def call(job_id: str, name: str, *args: object) -> object:
        if request.param == "async":
            return asyncio.run(call_async(app.handle(job_id), name, *args))
        value = getattr(app.handle(job_id), name)(*args)
        return list(value) if name in ("events", "output") else value

    return call


@pytest.mark.parametrize("queue", ["reports", "elsewhere", "sharded"])
def test_job_is_found_in_every_state(test: MemoryApp, call: Call, queue: str) -> None:
    task = build.options(queue=queue, lane="acme")
    done, dead, cancelled = (task.enqueue(pages).job_id for pages in (3, -1, 1))
    delayed = task.options(delay=60).enqueue(1).job_id
    assert (call(done, "status").state, call(delayed, "status").state) == ("pending", "delayed")
    assert call(cancelled, "cancel") == Cancelled(cancelled)

    test.drain(raise_errors=False)

    assert [call(job, "status").state for job in (done, dead, cancelled)] == ["completed", "dead", "cancelled"]
    assert [event.status.state for event in call(done, "events")] == ["completed"]
    assert [chunk.value for chunk in call(done, "output")] == ["started"]
    assert call(done, "result") == Report(3)
    with pytest.raises(JobFailedError):
        call(dead, "result")
    with pytest.raises(JobCancelledError):
        call(cancelled, "result")


def test_each_result_has_the_type_of_its_task_until_the_history_drops_it(test: MemoryApp, call: Call) -> None:
    test.enable_expiry()
    jobs = [job.job_id for job in (build.enqueue(3), count.enqueue(Report(3)), approve.enqueue())]
    call(jobs[2], "signal", "approved")
    for seconds in (1, 11 * 60):
        test.run_for(seconds)
        assert [call(job, "result") for job in jobs] == [Report(3), {"pages": 3}, None]
    test.run_for(8 * 24 * 3600)
    assert [call(job, "status").state for job in jobs] == ["absent"] * 3


def test_eager_job_is_found(test: MemoryApp, call: Call) -> None:
    test.eager = True
    assert call(build.enqueue(2).job_id, "result") == Report(2)


@pytest.mark.parametrize(
    "job_id", ["JOB0HZZZZZZZZZ", "", "7", "JOBzzzzzzzzzzz", "a}:\n\ud800", "JOB0HZZZZZZZZZ" * 9999]
)
def test_unknown_and_malformed_ids_are_absent(call: Call, job_id: str) -> None:
    assert call(job_id, "status").state == "absent"
    assert [event.status.state for event in call(job_id, "events")] == ["absent"]
    assert call(job_id, "output") == []
    assert [type(call(job_id, "cancel")), type(call(job_id, "signal", "approved"))] == [Gone, Gone]
    with pytest.raises(ResultNotFoundError) as raised:
        call(job_id, "result")
    assert str(raised.value).isprintable()
    assert len(str(raised.value)) < 300


def test_id_has_to_be_a_string() -> None:
    with pytest.raises(ValidationError):
        app.handle(build.enqueue(1))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Report, Report(1)),
        (list[Report], [Report(1)]),
        (Report | None, None),
        (dict[str, int], {"pages": 1}),
        (dict[int, str], {1: "a"}),
        (dict, {"day": date(2030, 1, 1)}),
        (Any, (1, Decimal("0.10"))),
        (tuple[int, int], (1, 2)),
        (date, date(2030, 1, 1)),
        (str, "2030-01-01" + " " * 20),
        (int, 7),
    ],
)
def test_result_keeps_its_type_without_the_history(hint: object, value: object) -> None:
    def produce() -> object:
        return value

    produce.__annotations__["return"] = hint
    other = EchoMQ()
    other.task(name="similar")(unrecorded.definition.function)
    task = other.task(history=False)(produce)
    with memory_app(other) as test:
        job_id = task.enqueue().job_id
        test.drain()

        assert repr(other.handle(job_id).result(0)) == repr(asyncio.run(other.handle(job_id).aresult(0))) == repr(value)


def test_report_of_a_drain_has_no_task_mark(test: MemoryApp) -> None:
    build.enqueue(3)
    assert [attempt.result for attempt in test.drain().for_task(build)] == [b'{"pages":3}']


def test_unidentified_msgpack_result_is_not_returned_with_another_type(test: MemoryApp, call: Call) -> None:
    job_id = unrecorded.enqueue().job_id
    early = app.handle(job_id)
    early.status()
    test.drain()

    assert call(job_id, "status").state == "completed"
    assert early.result() == Report(1)
    with pytest.raises(DecodeError):
        call(job_id, "result")


def test_handle_knows_its_queue_once_it_has_found_the_job(test: MemoryApp) -> None:
    job = build.enqueue(1)
    opened = app.handle(job.job_id)
    assert opened == job == opened != app.handle("other")
    with pytest.raises(UsageError):
        _ = opened.queue
    opened.status()
    assert (opened.queue, opened.decode(b'{"pages":1}')) == ("reports", Report(1))


def test_step_can_return_the_handle(test: MemoryApp) -> None:
    job = watch.enqueue(build.enqueue(5).job_id)
    test.run_for(2)
    assert job.result() == 5


def test_moved_job_is_followed(test: MemoryApp, call: Call) -> None:
    job_id = build.enqueue(4).job_id
    app.bulk().move([job_id], to="default")
    assert call(job_id, "status").queue == "default"
    test.drain()
    assert call(job_id, "result") == Report(4)


def test_workflow_is_shown_as_a_job(test: MemoryApp, call: Call) -> None:
    done, failed, cancelled = (chain(build.node(pages), count.node(Report(2))).enqueue() for pages in (1, -1, 1))
    ids = [workflow.workflow_id for workflow in (done, failed, cancelled)]
    assert call(ids[0], "status").workflow.size == 2
    assert call(ids[2], "cancel") == CancelRequested(ids[2])

    test.drain(raise_errors=False)

    assert [call(each, "status").state for each in ids] == ["completed", "dead", "cancelled"]
    assert (call(ids[0], "result"), call(ids[0], "cancel")) == ({"pages": 2}, Gone(ids[0]))
    assert [event.status.fraction for event in call(ids[0], "events")] == [1]
    with pytest.raises(WorkflowFailedError):
        call(ids[1], "result")


def test_workflow_streams_the_share_of_its_finished_nodes(test: MemoryApp) -> None:
    workflow = chain(build.node(1), count.node(Report(2))).enqueue()
    events = app.handle(workflow.workflow_id).events(keepalive=0.001)
    first = next(events)
    test.drain("reports")
    halfway = next(events)
    test.drain()
    *_, last = events

    assert isinstance(first, JobChanged)
    assert isinstance(halfway, JobProgressed)
    assert isinstance(last, JobChanged)
    assert (first.status.fraction, halfway.fraction, last.status.state) == (0, 0.5, "completed")


def test_empty_workflow_has_completed(call: Call) -> None:
    workflow_id = group([]).enqueue().workflow_id
    assert (call(workflow_id, "status").state, call(workflow_id, "result")) == ("completed", [])
