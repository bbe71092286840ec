"""The application of `celery worker` and `celery beat`. As a program, it is their web process."""

import os
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from celery import Celery

from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from tests.chaos.network.observer import DIRECTORY_VARIABLE, ELSEWHERE, MAX_RUN_S, Observer

_WORK, _UNSERVED = QueueKeys("celery"), QueueKeys("celery-unserved")
_observer = Observer(Path(os.environ[DIRECTORY_VARIABLE]))

_url = urlsplit(os.environ["ECHOMQ_URL"])
_scheme = _url.scheme.partition("+")[2] or "redis"
_broker = ";".join(f"{_scheme}://{address}" for address in _url.netloc.split(","))
_options = {"master_name": _url.path.strip("/")} if _scheme == "sentinel" else {}

app = Celery("chaos", broker=_broker)
app.conf.update(
    broker_transport="echomq.contrib.celery:Transport",
    broker_transport_options={**_options, "beat": True},
    result_backend=None if _scheme == "cluster" else _broker,
    result_backend_transport_options=_options,
    beat_schedule={"tick": {"task": "report", "schedule": 1, "args": ["celery beat"]}},
    beat_schedule_filename=str(_observer.directory / "beat"),
    worker_concurrency=3,
    worker_proc_alive_timeout=MAX_RUN_S,
)


@app.task(name="echo")  # type: ignore[untyped-decorator]
def echo(number: int) -> int:
    return number


@app.task(name="report", bind=True, ignore_result=True)  # type: ignore[untyped-decorator]
def report(task: Any, work: str) -> None:
    with _observer.record(work):
        _find_job(task.request.id, _WORK, _WORK.active)


@app.task(name="hold", bind=True, ignore_result=True)  # type: ignore[untyped-decorator]
def hold(task: Any) -> None:
    _observer.watch_lease("celery renewals", _WORK, _find_job(task.request.id, _WORK, _WORK.active))


def _find_job(task_id: str, keys: QueueKeys, state: bytes) -> str:
    for job_id in _observer.ask_primary("ZREVRANGE", state, 0, -1):
        values = _observer.ask_primary("HVALS", keys.job(JobId.parse(job_id.decode())))
        if any(task_id.encode() in value for value in values):
            return str(job_id.decode())
    raise AssertionError(ELSEWHERE)


def _send() -> None:
    task_id = report.apply_async(["celery sends"], queue=_UNSERVED.queue).id
    _find_job(task_id, _UNSERVED, _UNSERVED.pending)


def _get_result() -> None:
    result = echo.delay(1)
    result.get(timeout=5)
    _observer.expect("EXISTS", f"celery-task-meta-{result.id}")


def _ping() -> None:
    assert app.control.ping(timeout=3, limit=1), "no reply"
    _observer.expect("PUBSUB", "NUMPAT")


if __name__ == "__main__":
    hold.delay()
    _observer.supply_jobs(lambda delay_s: report.apply_async(["celery tasks"], countdown=delay_s))
    _observer.repeat("celery sends", _send)
    _observer.repeat("celery pings", _ping)
    if app.conf.result_backend:
        _observer.repeat("celery results", _get_result)
    time.sleep(MAX_RUN_S)
