"""An instrumented web request is connected to its jobs, which a real `echomq worker` runs."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import start_worker
from tests.support.servers import valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
MODULE = "tests.integration.observability.traced_app"
TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
WEB_PROGRAM = f"""
import asyncio, httpx
from fastapi import FastAPI
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
from {MODULE} import *

api = FastAPI()
FastAPIInstrumentor.instrument_app(api)

@api.post("/orders")
async def order():
    for task in (crashes, raises, coroutine, thread, process, default, step_raises):
        await task.aenqueue()
    for seconds in (0, 0, 0, 0, 0, 600):
        await sleeps.aenqueue(seconds)

async def main():
    headers = {{"traceparent": "00-{TRACE_ID}-00f067aa0ba902b7-01", "baggage": "tenant=acme"}}
    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://shop") as client:
        (await client.post("/orders", headers=headers)).raise_for_status()
    provider.force_flush()

asyncio.run(main())
"""
Spans = dict[str, Any]


def run(*command: str, cwd: Path, **environ: str) -> None:
    subprocess.run(command, cwd=cwd, env={**os.environ, **environ}, timeout=WAIT_TIMEOUT_S, check=True)


@pytest.fixture(scope="module")
def spans(tmp_path_factory: pytest.TempPathFactory) -> Spans:
    """The spans of all processes, by id."""
    path = tmp_path_factory.mktemp("tracing") / "spans.jsonl"
    with valkey_server() as server:
        environ = {"ECHOMQ_URL": server.url, "SPANS_FILE": str(path)}
        run(sys.executable, "-c", WEB_PROGRAM, cwd=ROOT, **environ)
        worker = ("worker", f"{MODULE}:app", "--burst", "--concurrency", "1")
        run(sys.executable, "-m", "echomq", *worker, cwd=ROOT, **environ)
    return {span["context"]["span_id"]: span for span in map(json.loads, path.read_text().splitlines())}


def ancestry(spans: Spans, name: str) -> list[Any]:
    (span,) = [span for span in spans.values() if span["name"] == name]
    chain = [span]
    while chain[0]["parent_id"] in spans:
        chain.insert(0, spans[chain[0]["parent_id"]])
    return chain


@pytest.mark.parametrize("kind", ["coroutine", "thread", "process", "default"])
def test_request_is_connected_to_its_job(spans: Spans, kind: str) -> None:
    request, *_, send, attempt, inner = ancestry(spans, f"in {kind}")
    assert [(span["name"], span["kind"]) for span in (request, send, attempt)] == [
        ("POST /orders", "SpanKind.SERVER"),
        ("send default", "SpanKind.PRODUCER"),
        ("process default", "SpanKind.CONSUMER"),
    ]
    assert send["attributes"]["messaging.message.id"] == attempt["attributes"]["messaging.message.id"]
    assert attempt["attributes"]["echomq.task"] == kind
    assert inner["context"]["trace_id"] == f"0x{TRACE_ID}"
    assert inner["attributes"] == {"tenant": "acme"}


@pytest.mark.parametrize("kind", ["coroutine", "thread", "process", "default"])
def test_job_enqueued_by_a_job_continues_the_trace(spans: Spans, kind: str) -> None:
    chain = ancestry(spans, f"after {kind}")
    assert chain[:-3] == ancestry(spans, f"in {kind}")[:-1]
    assert [span["name"] for span in chain[-3:-1]] == ["send default", "process default"]
    assert chain[-1]["attributes"] == {"tenant": "acme"}


def test_process_task_exports_its_own_spans(spans: Spans) -> None:
    assert ancestry(spans, "in process")[-1]["pid"] != ancestry(spans, "in thread")[-1]["pid"]


def test_process_whose_job_has_timed_out_exports_all_of_its_spans(spans: Spans) -> None:
    attempts = [
        s for s in spans.values() if s["name"] == "process default" and s["attributes"]["echomq.task"] == "sleeps"
    ]
    assert [span["attributes"].get("error.type") for span in attempts] == [None] * 5 + ["echomq.errors.JobTimeoutError"]
    assert {span["pid"] for span in attempts} == {ancestry(spans, "in default")[-1]["pid"]}


@pytest.mark.parametrize(
    ("task", "error_type"),
    [("raises", "ValueError"), ("step_raises", "ValueError"), ("crashes", "echomq.errors.TaskProcessExitedError")],
)
def test_failure_in_a_process_has_one_span(spans: Spans, task: str, error_type: str) -> None:
    (span,) = [s for s in spans.values() if s["name"] == "process default" and s["attributes"]["echomq.task"] == task]
    assert (span["status"]["status_code"], span["attributes"]["error.type"]) == ("ERROR", error_type)
    assert spans[span["parent_id"]]["name"] == "send default"


AUTO_INSTRUMENTED_APP = """
from opentelemetry import trace
from echomq import EchoMQ
from echomq.observability.opentelemetry import OpenTelemetryMiddleware

app = EchoMQ()
app.add_middleware(OpenTelemetryMiddleware())

def is_traced() -> bool:
    return trace.get_current_span().is_recording()

thread = app.task(name="thread")(is_traced)
process = app.task(name="process", executor="process")(is_traced)
"""
INSTRUMENT = str(Path(sys.executable).with_name("opentelemetry-instrument"))
# The entry point that `opentelemetry-distro` provides.
CONFIGURATOR = "[opentelemetry_configurator]\nsdk = opentelemetry.sdk._configuration:_OTelSDKConfigurator\n"


def install_distro(directory: Path) -> None:
    (metadata := directory / "distro-1.dist-info").mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: distro\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(CONFIGURATOR)


@pytest.mark.extended
def test_opentelemetry_instrument_configures_worker_and_task_processes(tmp_path: Path) -> None:
    (tmp_path / "auto.py").write_text(AUTO_INSTRUMENTED_APP)
    install_distro(tmp_path)
    with valkey_server() as server, EchoMQ(server.url) as app:
        jobs = [app.task_by_name(name).enqueue() for name in ("thread", "process")]
        worker = (sys.executable, "-m", "echomq", "worker", "auto:app", "--burst")
        run(INSTRUMENT, *worker, cwd=tmp_path, ECHOMQ_URL=server.url)
        assert [job.result(WAIT_TIMEOUT_S) for job in jobs] == [True, True]


@pytest.mark.parametrize("log_format", ["", pytest.param("APP %(message)s", marks=pytest.mark.extended)])
async def test_broken_agents_change_neither_outcomes_nor_the_console(tmp_path: Path, log_format: str) -> None:
    install_distro(tmp_path)
    with valkey_server() as server:
        async with EchoMQ(server.url) as app:
            await app.task_by_name("process").aenqueue()
        async with start_worker(
            server.url,
            "--metrics-port=0",
            app="tests.integration.observability.broken_app:app",
            wrapper=(INSTRUMENT,),
            PYTHONPATH=os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")])),
            OTEL_PYTHON_DISABLED_INSTRUMENTATIONS="celery,fastapi",  # They are slow to import.
            APP_LOG_FORMAT=log_format,
        ) as worker:
            assert "sold out" in await worker.wait_for_log("Job failed")
            await worker.wait_for_log("Job completed", times=4)
            worker.signal(signal.SIGTERM)
            assert await worker.exit_code() == 0

    lines = [line for line in worker.log if not line.startswith(" ")]
    runs = [f"Ran {task}" for task in ("process", "thread", "coroutine", "batch", "refused")]
    for text in ("Worker started", "Job failed", *runs):
        assert [line.startswith("APP ") for line in lines if text in line] == [bool(log_format)], text
    assert sum("Serving metrics" in line for line in lines) == 1  # The supervisor logs this.
    assert [sum("Job completed" in line for line in output) for output in (lines, worker.out)] == [4, 4]
    importers = [line.split()[-1] for line in lines if "Imported by" in line]
    assert len(importers) == len(set(importers)) > 0
    for source in ("tracer", "error tracker", "log exporter"):
        assert any(f"OSError: broken {source}" in line for line in worker.log)
