"""SECURITY.md names a test for each claim. The claims that no other test covers are checked here."""

import json
import pickle
import re
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.errors import DecodeError
from echomq.testing import memory_app
from tests.docs.pages import ROOT, page
from tests.support.cli import ROOT_COMMAND
from tests.support.tripwire import Tripwire

CLAIMS, *FOOTNOTES = re.split(r"^(?=\[\^)", page("SECURITY.md").partition("## Security model")[2], flags=re.MULTILINE)
FOOTNOTE = re.compile(r"\[\^([\w-]+)\]")


def test_every_claim_has_a_footnote() -> None:
    assert [claim for claim in CLAIMS.split("\n- ")[1:] if not FOOTNOTE.search(claim)] == []
    assert FOOTNOTE.findall(CLAIMS) == FOOTNOTE.findall("".join(FOOTNOTES))


def test_every_footnote_names_tests_that_exist() -> None:
    for footnote in FOOTNOTES:
        tests = re.findall(r"`(\S+)::(\w+)`", footnote)
        assert tests, footnote
        for path, name in tests:
            assert f"def {name}(" in (ROOT / path).read_text("utf-8"), (path, name)


def test_writer_can_run_any_registered_task_and_nothing_else(tmp_path: Path) -> None:
    app, calls = EchoMQ(), list[str]()

    @app.task(name="refund")
    def refund(name: str) -> None:
        calls.append(name)

    with memory_app(app) as testing:
        for task in ("refund", "os.makedirs", "os:makedirs"):
            app.jobs("default").enqueue(json.dumps({"task": task, "args": {"name": str(tmp_path / "x")}}).encode())
        testing.drain(raise_errors=False)
    assert (calls, [*tmp_path.iterdir()]) == ([str(tmp_path / "x")], [])


def test_pickled_payload_or_result_is_not_loaded(tmp_path: Path) -> None:
    app, pickled = EchoMQ(), pickle.dumps(Tripwire(tmp_path / "x"))

    @app.task(name="echo")
    def echo(value: Any) -> Any:
        return value

    with memory_app(app) as testing:
        job, jobs = echo.enqueue(1), app.jobs("default")
        claimed: Any = jobs.consumer.claim(lease_ms=60_000)
        jobs.consumer.complete(job.job_id, claimed.token, result=pickled, result_ttl_ms=60_000)
        with pytest.raises(DecodeError):
            job.result(0)
        jobs.enqueue(pickled)
        testing.drain(raise_errors=False)
        assert jobs.counts()["dead"] == 1
    assert [*tmp_path.iterdir()] == []


def test_history_keeps_arguments_for_a_week() -> None:
    app = EchoMQ()

    @app.task(name="greet")
    def greet(name: str) -> None: ...

    with memory_app(app) as testing:
        job = greet.enqueue("Ada")
        testing.drain()
        testing.enable_expiry()
        testing.clock.advance(7 * 86_400 - 1)
        record = app.history().get(job.job_id)
        assert record is not None
        assert record.arguments == {"name": "Ada"}
        testing.clock.advance(1)
        assert app.history().get(job.job_id) is None


def test_endpoints_are_off_or_on_loopback_by_default() -> None:
    commands: Any = vars(ROOT_COMMAND)["commands"]
    worker, exporter = ({it.name: it.default for it in commands[name].params} for name in ("worker", "exporter"))
    assert (worker["health_port"], worker["metrics_port"]) == (None, None)
    assert {worker["health_host"], worker["metrics_host"], exporter["host"]} == {"127.0.0.1"}
