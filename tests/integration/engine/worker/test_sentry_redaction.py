"""What Sentry's transport receives from jobs with secrets. The SDK patches globals, so it runs in a subprocess."""

import json
from typing import Any

import pytest

from tests.support.servers import valkey_server
from tests.support.subprocesses import run_python

pytestmark = pytest.mark.slow

# The values are arguments of the program, because Sentry also sends the lines of source code around a frame.
VALUES = {
    "url": "db-passw0rd",
    "declared": "declared-code",
    "pin": "hunter2",
    "stripe_key": "zq81xkv0",
    "email": "ada@example.com",
    "fetched": "not-an-argument",
}
PROGRAM = """
import json, logging, os, sys, threading
import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.integrations.threading import ThreadingIntegration
from echomq import EchoMQ, Secret, Worker
from echomq.contrib.sentry import SentryMiddleware

url, values, sent = sys.argv.pop(1), json.loads(sys.argv.pop()), []
os.environ["ECHOMQ_REDACT"] = "__main__:hide_email"
logging.basicConfig(level=logging.INFO, handlers=[logging.NullHandler()])
log = logging.getLogger("shop")

def hide_email(task, named):
    return {name: "[redacted]" if name == "email" else value for name, value in named.items()}

class Capture(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        sent.extend([item.type, item.get_bytes().decode()] for item in envelope.items)
        sent.append(["headers", json.dumps(envelope.headers)])

def before_send(event, hint):
    event["extra"] = {**event.get("extra", {}), "added": repr(hint.get("exc_info"))}
    return event

def before_send_log(item, hint):
    return None if "unwanted" in item["body"] else item

is_version_2 = sentry_sdk.VERSION.startswith("2.")
sentry_sdk.init(
    "https://k@sentry.invalid/1",
    transport=Capture,
    traces_sample_rate=1,
    attach_stacktrace=True,
    auto_enabling_integrations=False,
    integrations=[LoggingIntegration(), ThreadingIntegration()],
    before_send=before_send,
    before_send_log=before_send_log,
    **({"enable_logs": True} if is_version_2 else {}),
)
app = EchoMQ(url, queue="sentry")
app.add_middleware(SentryMiddleware())

def report(text):
    log.info("stdlib %s", text, extra={"detail": text})
    log.info("unwanted")
    log.info("token=%s", values["fetched"])
    sentry_sdk.logger.info("direct {text}", text=text)
    sentry_sdk.metrics.count("calls", 1, attributes={"detail": text})
    sentry_sdk.add_breadcrumb(message=f"crumb {text}", data={"detail": text})
    sentry_sdk.set_context("call", {"detail": [text]})
    sentry_sdk.set_tag("detail", text)
    with sentry_sdk.start_span(name=f"query {text}") as span:
        (span.set_data if is_version_2 else span.set_attribute)("detail", text)
    thread = threading.Thread(target=sentry_sdk.logger.info, args=[f"thread {text}"])
    thread.start()
    thread.join()
    sentry_sdk.capture_message(f"message {text}")
    raise ValueError(f"failed {text}")

@app.task(max_attempts=1)
def connect(database: str, pin: str, stripe_key: str, email: str, order: str) -> None:
    report(" ".join([database, pin, stripe_key, email]))

@app.task(max_attempts=1)
async def unlock(code: Secret[str]) -> None:
    report(code)

with app, Worker(app):
    database = f"postgres://shop:{values['url']}@db/shop"
    for job in (
        connect.enqueue(database, values["pin"], values["stripe_key"], values["email"], "order-17"),
        unlock.enqueue(values["declared"]),
    ):
        try:
            job.result(timeout=30)
        except Exception:
            pass
sentry_sdk.logger.info("outside of a job: password=visible")
sentry_sdk.flush()
print(json.dumps(sent))
"""


@pytest.fixture(scope="module")
def sent() -> Any:
    with valkey_server() as server:
        return json.loads(run_python("-c", PROGRAM, server.url, json.dumps(VALUES))[-1])


def text_of(sent: Any, *kinds: str) -> str:
    return " ".join(text for kind, text in sent if kind in kinds)


def test_sentry_receives_nothing_that_the_dashboard_hides(sent: Any) -> None:
    assert [(kind, name) for kind, text in sent for name, value in VALUES.items() if value in text] == []


@pytest.mark.parametrize(
    ("kinds", "starts"),
    [
        (["event"], ["failed", "message", "crumb", "stdlib"]),
        (["log"], ["stdlib", "direct", "thread"]),
        (["span", "transaction"], ["query"]),
    ],
)
def test_the_rest_of_each_text_is_sent(sent: Any, kinds: list[str], starts: list[str]) -> None:
    for start in starts:
        assert f'"{start} postgres://shop:[redacted]@db/shop [redacted] [redacted] [redacted]"' in text_of(sent, *kinds)
        assert f'"{start} [redacted]"' in text_of(sent, *kinds)


def test_other_local_variables_and_metrics_are_sent(sent: Any) -> None:
    assert "'order-17'" in text_of(sent, "event")
    assert "[redacted]" in text_of(sent, "trace_metric")


def test_options_of_the_application_still_apply(sent: Any) -> None:
    assert '"added"' in text_of(sent, "event")
    assert "unwanted" not in text_of(sent, "log")
    assert "password=visible" in text_of(sent, "log")
