"""A job that has a secret in every place, as the dashboard, the CLI and the worker's log show it."""

import base64
import logging
import re
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from echomq import Context, EchoMQ, Secret, Worker
from echomq.dashboard import REDACTED, Dashboard
from echomq.errors import JobFailedError, WorkflowFailedError
from echomq.features.events.subscription import Subscription
from echomq.protocol import Claimed
from echomq.protocol.events import QueueEvent
from echomq.testing import server_app
from echomq.worker import RedactLogFilter
from echomq.workflows import chain
from tests.support.cli import cli
from tests.support.servers import RealServer
from tests.support.web import Document, asgi_client
from tests.support.workers import fast_options, running_worker

SECRET = "TopSecret"
URL = f"https://bob:{SECRET}@host/?api_key={SECRET}"
HEADERS = [("Authorization", f"Token {SECRET}"), ("Accept", "visible")]
EMAIL = "ada@example.com"


def hide_emails(_task: str | None, values: dict[str, Any]) -> dict[str, Any]:
    return {name: value.replace(EMAIL, "") if isinstance(value, str) else value for name, value in values.items()}


@pytest.fixture
def app(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[EchoMQ]:
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    monkeypatch.setenv("ECHOMQ_REDACT", f"{__name__}:hide_emails")
    with EchoMQ(server.url) as opened:
        yield opened


@pytest.mark.parametrize("encoding", ["json", pytest.param("msgpack", marks=pytest.mark.slow)])
async def test_no_view_shows_a_secret(app: EchoMQ, encoding: Any, caplog: pytest.LogCaptureFixture) -> None:
    @app.task(name="call", max_attempts=1, encoding=encoding, result_ttl=60)
    async def call(ctx: Context, headers: list[tuple[str, str]], to: str, fails: bool) -> dict[str, str]:
        await ctx.astep("fetch", lambda: {"token": SECRET, "to": to})
        await ctx.alog(f"GET {URL} for {to}")
        await ctx.aprogress(0.5, f"calling {URL}")
        if fails:
            raise ConnectionError(f"{URL} for {to}") from ValueError(headers)
        return {"access_token": SECRET, "to": to}

    failed = await call.options(headers={"x-api-key": SECRET}).aenqueue(HEADERS, EMAIL, fails=True)
    done = await call.aenqueue(HEADERS, EMAIL, fails=False)
    flow = await chain(call.node(HEADERS, EMAIL, fails=True)).aenqueue()
    app.schedule("daily", call.message(HEADERS, EMAIL, fails=False), every=86_400)
    with caplog.at_level(logging.INFO, "echomq"):
        async with running_worker(Worker(app, "default", options=fast_options())):
            await done.aresult()
            with pytest.raises(JobFailedError):
                await failed.aresult()
            with pytest.raises(WorkflowFailedError):
                await flow.aresult()

    shown = {"log": caplog.text}
    for command in [
        *(f"job {verb} {failed.job_id}" for verb in ("show", "why", "show --logs")),
        f"job show {done.job_id}",
        f"workflow show {flow.workflow_id}",
        "schedule show default daily",
        "job list",
    ]:
        shown |= {command + option: cli(command + option).stdout for option in ("", " --json")}
    dashboard = Dashboard(app, auth="none")
    async with asgi_client(dashboard) as client:
        for path in (f"/jobs/{failed.job_id}", f"/jobs/{done.job_id}", f"/workflows/{flow.workflow_id}", "/jobs"):
            shown[path] = (await client.get(path)).text
        (link,) = [link for link in Document(await client.get(f"/jobs/{failed.job_id}")).links if "group=" in link]
        assert str(failed.job_id) in (await client.get(link)).text
        groups = (await client.get("/errors")).text + cli("job errors --json").stdout
    await dashboard.aclose()
    assert (groups.count("ConnectionError") >= 2, SECRET in groups, EMAIL in groups) == (True, False, False)
    assert [cli(f"job list --count {term}").stdout for term in (f"error:{SECRET}", f"to={EMAIL}", "error:host")] == [
        "0\n",
        "0\n",
        "2\n",
    ]
    assert not {view: text for view, text in shown.items() if SECRET in text or EMAIL in text or "_base64" in text}
    assert not [view for view, text in shown.items() if REDACTED not in text]

    revealed = cli(f"job show {failed.job_id} --reveal --json").data
    assert URL in revealed["last_error"]
    assert SECRET in (revealed["payload"] or base64.b64decode(revealed["payload_base64"]).decode("latin-1"))
    assert URL in cli(f"job show --logs {failed.job_id} --reveal").stdout


async def test_no_view_shows_a_declared_secret(app: EchoMQ, caplog: pytest.LogCaptureFixture) -> None:
    @app.task(name="call", max_attempts=1, unique=True)
    async def call(ctx: Context, code: Secret[str], fails: bool) -> str:
        await ctx.astep("fetch", lambda: f"got {code}")
        await ctx.alog(f"using {code}")
        for letter in code:
            await ctx.aemit(letter)
        if fails:
            raise ValueError(f"rejected {code}")
        return f"accepted {code}"

    failed, done = await call.aenqueue(SECRET, fails=True), await call.aenqueue(SECRET, fails=False)
    flow = await chain(call.options(unique=False).node(SECRET, fails=True)).aenqueue()
    app.schedule("daily", call.message(SECRET, fails=False), every=86_400)
    with caplog.at_level(logging.INFO, "echomq"):
        async with running_worker(Worker(app, "default", options=fast_options())):
            assert await done.aresult() == f"accepted {SECRET}"
            with pytest.raises(JobFailedError):
                await failed.aresult()
            with pytest.raises(WorkflowFailedError):
                await flow.aresult()

    assert not [record for record in caplog.records if record.exc_info]
    shown = {"log": caplog.text}
    commands = [f"job show {failed.job_id}", f"job show --logs {failed.job_id}", f"job show {done.job_id}", "job list"]
    for command in [*commands, f"workflow show {flow.workflow_id}", "schedule show default daily"]:
        shown[command] = cli(f"{command} --json").stdout
    assert [cli(f"job list --count {term}").stdout for term in (f"code={SECRET}", "fails=true")] == ["0\n", "2\n"]
    assert cli(f"job show --logs {done.job_id} --json").data["emitted"] == {"message": [REDACTED]}
    waiting = await call.aenqueue(f"{SECRET}2", fails=False)
    assert cli(f"job show {waiting.job_id} --json").data["dedup_id"] == REDACTED

    # Only the dashboard has the definition that says what this job's producer did not.
    unlisted = app.jobs("default").enqueue(b'{"task": "call", "args": {"code": "%b"}}' % SECRET.encode())
    # Only echomq's own worker hides the secret before it stores an error.
    consumer = app.jobs("default").consumer
    claimed = consumer.claim(lease_ms=30_000)
    assert isinstance(claimed, Claimed)
    consumer.retry(claimed.job_id, claimed.token, delay_ms=0, max_attempts=1, error=f"rejected {SECRET}2")
    dashboard = Dashboard(app, auth="none")
    async with asgi_client(dashboard) as client:
        pages = ("/jobs", "/bulk/preview?action=remove&q=state:dead")
        for path in (*(f"/jobs/{job.job_id}" for job in (failed, done, unlisted)), *pages):
            shown[path] = (await client.get(path, follow_redirects=True)).text
    await dashboard.aclose()
    assert not [view for view, text in shown.items() if SECRET in text or REDACTED not in text]


_process_app = EchoMQ()


@_process_app.task(executor="process", max_attempts=1)
def unlock(code: Secret[str]) -> None:
    raise ValueError(f"rejected {code}")


@pytest.mark.slow
async def test_error_of_a_task_process_is_stored_without_the_secret(server: RealServer) -> None:
    with server_app(server.url, _process_app):
        job = await unlock.aenqueue(SECRET)
        async with running_worker(Worker(_process_app, "default", options=fast_options())):
            with pytest.raises(JobFailedError):
                await job.aresult()
        details = await _process_app.ainspector().job(job.job_id)
    assert details is not None
    assert (details.record.error or "").startswith(f"ValueError: rejected {REDACTED}")


@pytest.mark.parametrize(
    "payload",
    [
        b"user=bob&password=TopSecret",
        b'{"user": {"token": "TopSecret"}}',
        b"\x81\xa8password\xa9TopSecret",
        b'{"task": "t", "args": {"password": "TopSecret", "deep": %b}}' % (b"[" * 500 + b"]" * 500),
        b'{"task": "t", "args": {"token": "TopSecret", "n": {"$echomq": "decimal", "value": "1e999999999"}}}',
    ],
    ids=["form", "json", "msgpack", "deep", "huge number"],
)
def test_command_redacts_raw_and_hostile_payloads(app: EchoMQ, payload: bytes) -> None:
    shown = cli(f"job show {app.jobs('mail').enqueue(payload).job_id} --json").data["payload"]
    assert REDACTED in shown
    assert SECRET not in shown


def test_events_are_redacted(app: EchoMQ) -> None:
    jobs = app.jobs("mail")
    job_id = jobs.enqueue(b"x").job_id
    fields = {"line": f"{URL} {EMAIL}", "progress": f'{{"value": {{"token": "{SECRET}"}}}}', "lane": "token:1"}
    event = QueueEvent("log", "mail", job_id, fields)
    with patch.object(Subscription, "get", return_value=event):
        outputs = [cli(f"events mail --limit 1{option}").stdout for option in ("", " --json")]
    for output in outputs:
        assert (output.count(REDACTED), SECRET in output, EMAIL in output) == (3, False, False)
        assert "token:1" in output


async def test_no_view_shows_a_hidden_argument_where_the_task_quotes_it(
    app: EchoMQ, caplog: pytest.LogCaptureFixture
) -> None:
    values = {"password": "hunter2", "stripe_key": "zq81xkv0", "cvv": 4921, "dsn": "db://app:p%40ss-w0rd@host/shop"}
    quotes = ["hunter2", "zq81xkv0", "4921", "p@ss-w0rd", "nested-value", "header-value", EMAIL]

    @app.task(name="call", max_attempts=1)
    async def call(ctx: Context, **_arguments: Any) -> None:
        await ctx.alog(text := f"cannot use {' or '.join(quotes)} today")
        await ctx.aprogress(0.5, text)
        await ctx.aemit(text)
        logging.getLogger("shop").warning("%s", text)
        raise ValueError(text)

    arguments = {**values, "url": values.pop("dsn"), "users": [{"api_token": "nested-value"}], "to": EMAIL}
    task: Any = call.options(headers={"x-api-key": "header-value"})
    job, flow = await task.aenqueue(**arguments), await task.node(**arguments).aenqueue()
    caplog.handler.addFilter(log_filter := RedactLogFilter())
    async with running_worker(Worker(app, "default", options=fast_options())):
        with pytest.raises(JobFailedError):
            await job.aresult()
        with pytest.raises(WorkflowFailedError):
            await flow.aresult()
    caplog.handler.removeFilter(log_filter)

    shown = {"log": caplog.text}
    commands = [f"job {verb} {job.job_id}" for verb in ("show", "why", "show --logs")]
    for command in [*commands, f"workflow show {flow.workflow_id}", "job list --json", "job errors"]:
        shown[command] = cli(command).stdout
    event = QueueEvent("progress", "default", job.job_id, {"progress": f'{{"value": "cannot use {" ".join(quotes)}"}}'})
    with patch.object(Subscription, "get", return_value=event):
        shown["events"] = cli("events default --limit 1").stdout
    dashboard = Dashboard(app, auth="none")
    async with asgi_client(dashboard) as client:
        for path in (f"/jobs/{job.job_id}", f"/workflows/{flow.workflow_id}", "/jobs"):
            shown[path] = (await client.get(path)).text
    await dashboard.aclose()
    found = {
        view: [quote for quote in quotes if re.search(rf"(?<![\w.]){quote}\b", text)] for view, text in shown.items()
    }
    assert not {view: each for view, each in found.items() if each}
    assert not [view for view, text in shown.items() if "cannot use" not in text]
    assert cli("job list --count error:hunter2").stdout == "0\n"
    assert f"{REDACTED} or zq81xkv0" in cli(f"job show {job.job_id} --reveal --json").data["last_error"]
