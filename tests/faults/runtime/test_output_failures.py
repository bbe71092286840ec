"""A print or a report never fails a job, whatever has become of the worker's stdout and stderr."""

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from tests.support.servers import valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, environ_without_settings

pytestmark = pytest.mark.slow

TASKS = """
import sys
from sys import stdout as imported

from echomq import Context, EchoMQ

app = EchoMQ()


def mail(ctx: Context) -> int:
    with open("sent", "a") as sent:
        sent.write("mail\\n")
    for stream in (sys.stdout, sys.stderr):
        print("sent \\ud800 \\N{SNOWMAN}", file=stream)
        stream.write("x" * 200_000)
        stream.buffer.write(b"bytes\\n")
        stream.flush()
        stream.close()
    ctx.progress(1.0000000000000002, "\\ud800" * 100_000)
    ctx.progress(float("nan"))
    ctx.log("\\N{SNOWMAN}" * 100_000)
    print("done", file=imported, flush=True)
    return 1


@app.task(name="thread", executor="thread", max_attempts=1)
def in_thread(ctx: Context) -> int:
    return mail(ctx)


@app.task(name="process", max_attempts=1)
def in_process(ctx: Context) -> int:
    return mail(ctx)


@app.task(name="loop", max_attempts=1)
async def on_loop(ctx: Context) -> int:
    return mail(ctx)
"""


@contextlib.contextmanager
def broken(kind: str) -> Iterator[int]:
    read_fd, write_fd = os.pipe()
    with os.fdopen(read_fd, "rb") as reader, os.fdopen(write_fd, "wb"):
        if kind == "disk is full":
            with Path("/dev/full").open("wb") as full:
                yield full.fileno()
            return
        if kind == "reader has exited":
            reader.close()
        os.set_blocking(write_fd, kind != "pipe does not block")
        yield write_fd


def run_jobs(folder: Path, *prefix: str, environ: dict[str, str], **streams: Any) -> None:
    """Run each task twice, and assert that every job has completed once."""
    (folder / "mail_tasks.py").write_text(TASKS)
    with valkey_server() as server, contextlib.closing(EchoMQ(server.url)) as app:
        jobs = [app.task_by_name(name).enqueue() for name in ("thread", "process", "loop") * 2]
        command = [
            *prefix,
            sys.executable,
            "-m",
            "echomq",
            "worker",
            "mail_tasks:app",
            "--burst",
            "--process-pool-size",
            "1",
        ]
        settings = {"ECHOMQ_URL": server.url, **environ}
        with subprocess.Popen(command, cwd=folder, env=environ_without_settings() | settings, **streams) as worker:
            try:
                assert [job.result(WAIT_TIMEOUT_S) for job in jobs] == [1] * 6
            finally:
                worker.terminate()
                if (stdout := streams.get("stdout")) is not None:  # Let the supervisor print its report.
                    os.set_blocking(stdout, False)
    assert (folder / "sent").read_text() == "mail\n" * 6


@pytest.mark.parametrize(("kind", "unbuffered"), [("reader has exited", ""), ("disk is full", "1")])
def test_jobs_complete_once_without_stdout_and_stderr(tmp_path: Path, kind: str, unbuffered: str) -> None:
    with broken(kind) as fd:
        run_jobs(tmp_path, environ={"PYTHONUNBUFFERED": unbuffered}, stdout=fd, stderr=fd)


@pytest.mark.parametrize(
    "kind", ["reader has stalled", pytest.param("pipe does not block", marks=pytest.mark.extended)]
)
def test_output_that_nothing_reads_is_dropped_and_counted(tmp_path: Path, kind: str) -> None:
    with broken(kind) as fd, (tmp_path / "stderr").open("wb") as stderr:
        run_jobs(tmp_path, environ={"PYTHONIOENCODING": "ascii"}, stdout=fd, stderr=stderr)
    text = (tmp_path / "stderr").read_text()
    assert text.count("sent \\ud800 \\u2603\n") == 6
    assert "echomq: Dropping the output to stdout" in text
    assert re.search(r"echomq: Dropped \d{6,} bytes of the output to stdout", text)


def test_jobs_complete_once_if_the_worker_starts_without_stdout(tmp_path: Path) -> None:
    run_jobs(tmp_path, "sh", "-c", 'exec "$@" >&-', "sh", environ={}, stderr=subprocess.DEVNULL)
