"""`echomq job signal`, and how `job why` and `job show` describe durable steps."""

from collections.abc import Iterator

import pytest

from echomq import EchoMQ, Worker
from echomq.cli.exit_codes import ExitCode
from tests.support.cli import cli
from tests.support.orders import SECRET, waiting_order
from tests.support.servers import valkey_server
from tests.support.workers import WAIT_TIMEOUT_S, fast_options


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Iterator[EchoMQ]:
    with valkey_server() as server, EchoMQ(server.url) as opened:
        monkeypatch.setenv("ECHOMQ_URL", server.url)
        yield opened


def test_operator_explains_and_ends_a_wait(app: EchoMQ) -> None:
    job = waiting_order(app)
    reason, *others = cli(f"job why {job.job_id} --json").data["reasons"]
    assert [each["code"] for each in (reason, *others)] == [
        "awaiting_signal",
        "rejected_signals",
        "undelivered_signals",
    ]
    assert f"echomq job signal {job.job_id} approved" in reason["hint"]
    steps = cli(f"job show {job.job_id} --json").data["steps"]
    assert [step["is_waiting"] for step in steps] == [False] * 6 + [True]
    assert [step["name"] for step in steps if step["error"]] == ["approved", "notify"]
    assert (steps[0]["name"], steps[2]["value"]["note"]) == ("comment", "fragile")
    for command in ("why", "why --json", "show", "show --json"):
        assert SECRET not in cli(f"job {command} {job.job_id}").stdout

    for mistake in ("", "approved --value '{by: ada}'", "'two words'"):
        cli(f"job signal {job.job_id} {mistake}", code=ExitCode.USAGE)
    assert cli(f"job signal {job.job_id} reject --json").data["awaited_instead"] == ["approved", "rejected"]
    assert "approved or rejected" in cli(f"job signal {job.job_id} approve").stderr
    send = f"""job signal {job.job_id} rejected --value '{{"by": "ada"}}' --key review-1 --json"""
    assert [cli(send).data["status"] for _ in range(2)] == ["sent", "duplicate"]
    entries = [(entry.action, entry.source, entry.outcome) for entry in app.audit_log().read().entries]
    assert entries == [
        ("signal_job", "cli", "no effect"),
        *[("signal_job", "cli", "done")] * 3,
    ]  # Not the application's.
    with Worker(app, "orders", options=fast_options()):
        assert job.result(WAIT_TIMEOUT_S) == "rejected {'by': 'ada'}"
    cli(f"job signal orders {job.job_id} approved", code=ExitCode.PRECONDITION_FAILED)
