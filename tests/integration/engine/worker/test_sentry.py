"""Tests for the scopes and traces of `SentryMiddleware`. The SDK patches globals, so it runs in a subprocess."""

import json
from typing import Any

import pytest

from tests.support.servers import valkey_server
from tests.support.subprocesses import run_python

PROGRAM = """
import asyncio, json, logging, sys
import sentry_sdk
from echomq import EchoMQ, Secret, Worker
from echomq.contrib.sentry import SentryMiddleware

events, spans = [], []
logging.getLogger().addHandler(logging.NullHandler())

class Capture(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "event":
                events.append(item.payload.json)
            elif item.type == "transaction":
                spans.append([item.payload.json["transaction"], item.payload.json["contexts"]["trace"]["trace_id"]])
            elif item.type == "span":
                spans.extend([span["name"], span["trace_id"]] for span in item.payload.json["items"])

sentry_sdk.init("https://k@sentry.invalid/1", transport=Capture, traces_sample_rate=1, auto_enabling_integrations=False)
app = EchoMQ(sys.argv[1], queue="sentry")
app.add_middleware(SentryMiddleware())
both_running = asyncio.Barrier(2)

def fail(user):
    sentry_sdk.set_tag(user, "yes")
    sentry_sdk.add_breadcrumb(category="test", message=user)
    raise ValueError(user)

@app.task(name="thread", max_attempts=1)
def thread(user: str, code: Secret[str] = "") -> None:
    sentry_sdk.set_extra("note", f"using {code}")
    fail(user)

@app.task(name="coroutine", max_attempts=1)
async def coroutine(user: str) -> None:
    sentry_sdk.set_tag(user, "yes")
    await both_running.wait()
    fail(user)

async def main():
    traces = {}
    start = getattr(sentry_sdk, "start_transaction", sentry_sdk.start_span)
    async with app, Worker(app):
        for user, task in {"ann": coroutine, "bob": coroutine, "cy": thread, "di": thread}.items():
            with sentry_sdk.isolation_scope():
                sentry_sdk.continue_trace({})
                with start(name="request"):
                    traces[user] = sentry_sdk.get_traceparent().partition("-")[0]
                    await task.aenqueue(user, **({"code": "Top" + "Secret"} if task is thread else {}))
        await app.ajobs("sentry").enqueue(b'{"task":"thread","args":{"user":"late"},"expires_at":1}')
        while (await app.ajobs("sentry").counts(("dead",)))["dead"] < 5:
            await asyncio.sleep(0.01)
    print(json.dumps({"events": events, "spans": spans, "traces": traces}))

asyncio.run(main())
"""
USERS = ["ann", "bob", "cy", "di"]


@pytest.fixture(scope="module")
def captured() -> Any:
    with valkey_server() as server:
        return json.loads(run_python("-c", PROGRAM, server.url)[-1])


def by_user(captured: Any) -> dict[str, Any]:
    return {event["exception"]["values"][-1]["value"]: event for event in captured["events"]}


@pytest.mark.slow
def test_failed_jobs_are_reported_but_expired_jobs_are_not(captured: Any) -> None:
    assert len(captured["events"]) == len(USERS)
    assert sorted(by_user(captured)) == USERS


def test_event_has_only_the_scope_of_its_own_job(captured: Any) -> None:
    for user, event in by_user(captured).items():
        assert [name for name in event["tags"] if name in USERS] == [user]
        assert [crumb["message"] for crumb in event["breadcrumbs"]["values"] if crumb["category"] == "test"] == [user]
        assert event["transaction"] == event["tags"]["echomq.task"]


def test_event_hides_a_declared_secret(captured: Any) -> None:
    event = by_user(captured)["cy"]
    assert (event["extra"]["note"], "TopSecret" in json.dumps(event["exception"])) == ("using [redacted]", False)


def test_job_continues_the_trace_of_its_caller(captured: Any) -> None:
    assert len(set(captured["traces"].values())) == len(USERS)
    for user, event in by_user(captured).items():
        assert event["contexts"]["trace"]["trace_id"] == captured["traces"][user]
        assert [event["transaction"], captured["traces"][user]] in captured["spans"]
