"""Progress and log lines never fail a job: the number is clamped, and the text is cut."""

import math
from collections.abc import AsyncIterator
from contextlib import closing
from decimal import Decimal
from typing import Any

import numpy as np
import pytest

from echomq import Context, EchoMQ, Fail, Secret, Worker
from echomq.testing import FakeJob, memory_app
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S


class Unprintable:
    def __str__(self) -> str:
        raise RuntimeError


FRACTIONS: list[tuple[Any, float | None]] = [
    (1.0000000000000002, 1),
    (-1e-17, 0),
    (50, 1),
    (10**400, 1),
    (math.inf, 1),
    (math.nan, None),
    (np.float32(1.5), 1),
    (np.float64("nan"), None),
    (np.int64(-3), 0),
    (np.array([1, 2]), None),
    (Decimal("0.25"), 0.25),
    (Decimal("sNaN"), None),
    ("half", None),
]
TEXTS: list[Any] = ["x" * 100_000, '\N{SNOWMAN}\0"' * 30_000, "caf\udce9", Unprintable(), 5]


def report_badly(ctx: Context) -> int:
    for fraction, _ in FRACTIONS:
        ctx.progress(fraction)
    for text in TEXTS:
        ctx.progress(0.5, text)
        ctx.log(text)
    return ctx.attempt


@pytest.mark.parametrize(("fraction", "expected"), FRACTIONS, ids=range(len(FRACTIONS)))
def test_fraction_is_clamped_or_left_out(fraction: Any, expected: float | None) -> None:
    job = FakeJob()
    job.context.progress(fraction, "working")
    assert job.progress_updates == [(expected, "working")]


def test_fake_job_takes_the_same_reports() -> None:
    job = FakeJob()
    report_badly(job.context)
    assert len(job.logs) == len(TEXTS)


@pytest.mark.parametrize("settings", [{}, {"encryption_keys": f"{'ab' * 32},hash:{'cd' * 32}"}], ids=["plain", "keys"])
def test_job_completes_once(server: RealServer, queue: str, settings: Any) -> None:
    with closing(EchoMQ(server.url, queue=queue, **settings)) as app:
        job = app.task(executor="thread", max_attempts=1)(report_badly).enqueue()
        worker = Worker(app, max_jobs=1)
        worker.run()
        assert job.result(WAIT_TIMEOUT_S) == 1
        lines = [chunk.value for chunk in job.output()]
    assert worker.stats.dropped_updates == 0
    assert [line[:3] + line[-1] for line in lines[:2]] == ["xxx…", '\N{SNOWMAN}\0"…']
    assert len(lines[0]) > 65_000
    assert lines[2:] == ["caf?", "<Unprintable>", "5"]


@pytest.mark.parametrize("max_payload_bytes", [1024, 1024 * 1024])
def test_long_message_is_cut_after_its_secrets_are_hidden(max_payload_bytes: int) -> None:
    app = EchoMQ(max_payload_bytes=max_payload_bytes)

    @app.task
    def send(ctx: Context, token: Secret[str]) -> None:
        ctx.progress(0.5, f"{token} " * 200)
        raise Fail("keep the progress")

    with memory_app(app) as test:
        job = send.enqueue("hunter2" * 3)
        test.drain(raise_errors=False)
        message = job.status().message
    assert message is not None
    assert message.startswith("[redacted] ")
    assert "hun" not in message


def test_yielded_progress_does_not_fail_the_job() -> None:
    app = EchoMQ()
    finished = []

    @app.task
    async def stream() -> AsyncIterator[object]:
        for value in (*(fraction for fraction, _ in FRACTIONS), *TEXTS, list(range(5_000))):
            yield value
        finished.append(True)

    with memory_app(app) as test:
        stream.enqueue()
        test.drain()
    assert finished == [True]
