"""No command prints a control character or a secret that a job has stored."""

import json
import re
from collections import Counter

import pytest

from echomq import Context, EchoMQ, Secret, Worker
from echomq.cli.output import notice
from tests.support.cli import cli, command_names
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_until

ESCAPES = "visible\x1b[2J\x9b\x07\u202e\r"
TEXT = f"{ESCAPES} password=hunter2"
FORBIDDEN = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f\u202e]|hunter2|swordfish")
# These do not end by themselves, or need an application. `job debug` and `events` have tests of their own.
SKIPPED = ("celery", "dashboard", "events", "exporter", "job debug", "outbox", "server", "tour", "worker ")
READS = ("show", "list", "why", "errors", "top", "doctor")


def store_text(app: EchoMQ) -> list[str]:
    """Store the text wherever an application can, and return the arguments with which commands find it."""

    @app.task(name="quote", max_attempts=1)
    def quote(ctx: Context, code: Secret[str], text: str, *, fails: bool) -> str:
        ctx.progress(0.5, f"{text} {code}")
        ctx.log(f"{text} {code}")
        ctx.emit(f"{text} {code}")
        ctx.step("copy", str, text)
        if fails:
            raise ValueError(f"{text} {code}")
        return f"{text} {code}"

    with_headers = quote.options(headers={"note": TEXT}, lane="acme")
    jobs = [with_headers.enqueue("swordfish", TEXT, fails=fails) for fails in (False, True)]
    failed = quote.node("swordfish", TEXT, fails=True).enqueue()
    with Worker(app):
        wait_until(lambda: app.jobs("mail").counts()["dead"] == 2 and jobs[0].status().state.is_terminal)
    cancelled, waiting = (with_headers.enqueue("swordfish", TEXT, fails=False) for _ in range(2))
    app.bulk().cancel([cancelled.job_id], reason=TEXT)
    app.workflows("mail").cancel((stopped := quote.node("swordfish", TEXT, fails=False).enqueue()).workflow_id, TEXT)
    foreign = app.jobs("mail").enqueue(json.dumps({"task": ESCAPES, "args": {ESCAPES: TEXT}}).encode())
    ids = [
        *(job.job_id for job in (*reversed(jobs), cancelled, waiting, foreign)),
        failed.workflow_id,
        stopped.workflow_id,
    ]
    return ["", "mail", *map(str, ids), "acme", "mail cancelled", "mail completed", f"--logs {ids[0]}"]


@pytest.mark.slow
def test_no_command_prints_control_characters_or_secrets(server: RealServer) -> None:
    with EchoMQ(server.url, queue="mail", namespace="untrusted") as app:
        arguments = store_text(app)
    names = [name for name in command_names() if not f"{name} ".startswith(SKIPPED)]
    shown = Counter[str]()
    for name in sorted(names, key=lambda name: (not name.endswith(READS), name == "audit")):  # The others change jobs.
        targets = arguments if name.endswith(READS) else arguments[:3]
        for line in (f"{name} {target} {flag}" for target in targets for flag in ("", "--json")):
            result = cli(line, code=None, ECHOMQ_URL=server.url, ECHOMQ_NAMESPACE="untrusted")
            output = result.stdout + result.stderr
            assert not FORBIDDEN.search(output), (line, output)
            shown[name] += "visible" in output
    assert {"audit", "job errors", "job list", "job show", "job why", "workflow show"} <= set(+shown)


def test_notice_cannot_control_the_terminal_or_forge_another(capsys: pytest.CaptureFixture[str]) -> None:
    notice("\x1b[2J\nechomq: done")
    assert capsys.readouterr().err == "echomq: \\x1b[2J\n  echomq: done\n"
