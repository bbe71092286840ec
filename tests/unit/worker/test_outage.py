"""How often an absent server is told of, whoever notices."""

import logging

import pytest

from echomq.errors import ConnectTimeoutError, DisconnectedError, EchoMQError, OutcomeUnknownError, ReadOnlyError
from echomq.worker.service import OutageLogger
from tests.support.fakes import FakeClock


def test_of_all_that_fail_the_first_tells_and_pauses_grow(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "echomq.worker")
    clock = FakeClock()
    outage = OutageLogger(clock)
    told_at_s = []
    for second in range(200):
        for what in ("reap of the queue mail", "promote of the queue mail", "asking for work of the queue low"):
            before = len(caplog.records)
            assert outage.report(what, DisconnectedError("no link"))
            if len(caplog.records) > before:
                told_at_s.append(second)
        clock.now_ms += 1_000
    assert told_at_s == [0, 10, 30, 70, 150]
    assert caplog.messages[:2] == [
        "the server is away, and whatever needs it is tried again; reap of the queue mail failed: no link",
        "the server is away for 10 s, and whatever needs it is tried again; reap of the queue mail failed: no link",
    ]
    outage.recovered()
    outage.recovered()
    assert caplog.messages[5:] == ["the server answers again, after 200000 ms"]
    outage.report("reap", ConnectTimeoutError("no link"))
    assert len(caplog.records) == 7, "the next outage begins anew"


@pytest.mark.parametrize(
    "error",
    [
        ReadOnlyError("READONLY", operation="reap"),
        OutcomeUnknownError("take", idempotent=False, reason="the link was lost"),
    ],
)
def test_what_says_more_than_that_the_server_is_away_is_left_to_whom_it_concerns(
    error: EchoMQError, caplog: pytest.LogCaptureFixture
) -> None:
    assert not OutageLogger(FakeClock()).report("reap", error)
    assert not caplog.records


def test_pauses_have_a_bound() -> None:
    clock = FakeClock()
    outage = OutageLogger(clock)
    logger = logging.getLogger("echomq.worker")
    with pytest.MonkeyPatch.context() as patch:
        lines: list[int] = []
        patch.setattr(logger, "log", lambda level, *_: lines.append(level))
        for _ in range(24 * 60):
            outage.report("reap", DisconnectedError("no link"))
            clock.now_ms += 60_000
    assert 24 * 6 <= lines.count(logging.WARNING) <= 24 * 6 + 8, "one in ten minutes"
