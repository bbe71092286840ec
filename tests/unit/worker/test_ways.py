"""What is told of the way of calls: once, and when it changes."""

import logging

import pytest

from echomq.worker.fetch.fetcher import Ways


class Bench:
    def __init__(self) -> None:
        self.calls: str | None = None
        self.waits: bool | None = None
        self.ways = Ways("mail", calls=lambda: self.calls, waits=lambda: self.waits)


@pytest.fixture(autouse=True)
def _loud(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "echomq.worker")


def test_what_is_known_at_the_start_is_told_with_it_and_not_again(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.calls = "scripts"
    assert bench.ways.at_start() == "; calls go by scripts"
    bench.ways.look()
    assert caplog.messages == []


def test_what_is_not_known_at_the_start_is_told_when_it_is(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    assert bench.ways.at_start() == ""
    bench.ways.look()
    assert caplog.messages == []
    bench.calls = "the module (version 1)"
    for _ in range(2):
        bench.ways.look()
    assert caplog.messages == ["queue mail: calls go by the module (version 1)"]


def test_a_change_is_told_and_a_link_that_is_away_is_none(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.calls = "scripts"
    bench.ways.at_start()
    for calls in (None, "scripts", None, "the module (version 2)"):
        bench.calls = calls
        bench.ways.look()
    assert caplog.messages == ["queue mail: calls go by the module (version 2), and no longer by scripts"]


def test_where_the_idle_worker_waits_is_told_once_the_server_keeps_asks(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    for waits in (None, False, True, True, None, True, False):
        bench.waits = waits
        bench.ways.look()
    assert caplog.messages == [
        "queue mail: while it is idle, the server hands new jobs to the worker as they come",
        "queue mail: while it is idle, the worker is woken when jobs come, and asks for them then",
    ]
