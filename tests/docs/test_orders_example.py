"""The project in `examples/orders`, whose worker is killed at the boundaries of its steps."""

import os
import runpy
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from echomq import EchoMQ
from echomq.protocol import Finished
from echomq.testing import memory_app
from tests.docs.pages import ROOT, environment
from tests.support.durable import DAY, Service
from tests.support.servers import valkey_server

# Logs every call of a service and every write of a step. It approves the order once that is waiting, and kills the
# worker the first time that it reaches each of the boundaries in KILL_AT.
HARNESS = """
import os, signal
from pathlib import Path

import services
from echomq.engine.session.runner_sync import SyncSessionRunner
from echomq.features.steps import sync as steps

def log(event):
    with open("events", "a") as file:
        print(event, file=file)

def reach(moment, record):
    event = f"{moment} {record.name} {record.kind}"
    is_new = event not in Path("events").read_text().splitlines()
    log(event)
    if is_new and moment in os.environ["KILL_AT"]:
        os.kill(os.getpid(), signal.SIGKILL)

def call(action, *arguments, call=services.call):
    log(f"called {action}")
    return call(action, *arguments)

records = {}

def save_step(keys, job_id, token, record, max_bytes, build=steps.save_step):
    request = build(keys, job_id, token, record, max_bytes)
    records[id(request)] = job_id, record
    return request

def run(self, request, save=SyncSessionRunner.run):
    job_id, record = records.pop(id(request), (None, None))
    if record is None or record.kind in ("stage", "declared"):
        return save(self, request)
    reach("storing", record)
    verdict = save(self, request)
    if record.kind == "wait":
        app.jobs("default").signal(job_id, "approved", b'{"by": "ada"}')
    reach("stored", record)
    return verdict

services.call, steps.save_step, SyncSessionRunner.run = call, save_step, run
from tasks import app
"""
WORKER = "echomq worker harness:app --single-process --burst --max-crashes 100 --lease 600"
CHARGE = '    ctx.options(undo=partial(request, "refund"))'
NEW_STEP = '    ctx.step("screen", request, "screen", order_id)\n'
WRITES = ["reserve result", "charge result", "screen result", "review wait", "review received", "cooling off sleep"]


@pytest.mark.slow
@pytest.mark.parametrize("moments", ["stored", pytest.param("storing stored", marks=pytest.mark.extended)])
def test_order_survives_kills_and_a_deploy_that_adds_a_step(moments: str, tmp_path: Path) -> None:
    project = shutil.copytree(ROOT / "examples" / "orders", tmp_path / "project")
    (project / "harness.py").write_text(HARNESS)
    (project / "events").touch()
    source = (project / "tasks.py").read_text()
    deployed = source.replace(CHARGE, NEW_STEP + CHARGE)
    with valkey_server() as server, EchoMQ(server.url) as app:
        settings = {"ECHOMQ_URL": server.url, "KILL_AT": moments, "COOLING_OFF_S": "0.2", "PYTHONPATH": os.curdir}
        jobs = app.jobs("default")
        job_id = jobs.enqueue(b'{"task": "fulfil", "args": {"order_id": 7}}').job_id
        kills = 0
        for _ in range(30):
            command = [sys.executable, "-m", *WORKER.split()]
            worker = subprocess.run(
                command, cwd=project, env=environment(tmp_path) | settings, timeout=120, check=False
            )
            assert worker.returncode in (0, -signal.SIGKILL)
            kills += worker.returncode != 0
            if isinstance(result := jobs.get_result(job_id), Finished):
                break
            server.execute("ZADD", jobs.keys.active.decode(), "XX", "0", str(job_id))  # The lease expires.
            jobs.reap()
            if "stored charge result" in (project / "events").read_text():
                (project / "tasks.py").write_text(deployed)
        else:
            pytest.fail(f"The order did not complete: {jobs.get_job(job_id)}")

    assert result.result == b'"ship-4, approved by ada"'
    events = (project / "events").read_text().splitlines()
    stored = [event.removeprefix("stored ") for event in events if event.startswith("stored ")]
    assert stored == [*WRITES, "cooling off slept", "ship result"]
    assert kills == len(stored) * len(moments.split())
    actions = ["reserve", "charge", "screen", "ship"]
    for action in actions:
        assert f"called {action}" not in events[events.index(f"stored {action} result") :]
        assert events.count(f"called {action}") == len(moments.split())
    with closing(sqlite3.connect(project / "ledger.db")) as ledger:
        assert [action for (action,) in ledger.execute("SELECT action FROM requests ORDER BY id")] == actions


@pytest.mark.parametrize(
    ("event", "failures", "ending"),
    [
        ("approved", 1, ["ship"]),
        ("approved", 1000, ["refund", "release"]),
        ("rejected", 0, ["refund", "release"]),
        ("cancel", 0, ["refund", "release"]),
    ],
)
def test_order_is_shipped_or_refunded(
    event: str, failures: int, ending: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(ship=failures)
    monkeypatch.setitem(sys.modules, "services", SimpleNamespace(call=lambda action, *_: service.call(action)))
    example = runpy.run_path(str(ROOT / "examples" / "orders" / "tasks.py"))
    with memory_app(example["app"]) as jobs:
        job = example["fulfil"].enqueue(7)
        jobs.drain()
        job.cancel() if event == "cancel" else job.signal(event, {"by": "ada"})
        jobs.run_for(DAY, raise_errors=False)
    assert service.done == ["reserve", "charge", *ending]
