"""The demo's progress displays and throughput meter."""

import io
import re

import pytest

from examples.demo.display import DemoProgress, LineDisplay, LiveDisplay, ThroughputMeter, create_display
from tests.support.fakes import FakeClock

PROGRESS = DemoProgress(total=2000, waiting=100, running=20, done=1880, per_s=1234.0, phase="processing")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_line_display_prints_once_per_second() -> None:
    stream, clock = io.StringIO(), FakeClock()
    display = LineDisplay(stream, clock=clock.monotonic_ms)

    for _ in range(41):
        display.update(PROGRESS)
        clock.now_ms += 50

    assert (
        stream.getvalue().splitlines()
        == ["  1,880 of 2,000 done, 20 running, 100 waiting, 1,234 jobs/s (processing)"] * 3
    )


def test_live_display_shows_messages_and_progress_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "200")
    stream = Terminal()

    with LiveDisplay(stream) as display:
        display.log("worker [1] is killed :boom:")
        display.update(PROGRESS)

    text = stream.getvalue()
    assert "worker [1] is killed :boom:" in text, "markup and emoji codes must not be interpreted"
    assert "1880/2000" in text
    assert "20 running  100 waiting  1,234/s" in text


def test_live_display_respects_no_color(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("NO_COLOR", "1")
    stream = Terminal()

    with LiveDisplay(stream) as display:
        display.update(PROGRESS)

    assert not re.search(r"\x1b\[[0-9;]*3[0-9]", stream.getvalue())


def test_live_display_is_only_used_on_terminal() -> None:
    assert isinstance(create_display(io.StringIO()), LineDisplay)
    assert isinstance(create_display(Terminal()), LiveDisplay)


def test_meter_throttles_samples_and_computes_throughput() -> None:
    clock = FakeClock()
    meter = ThroughputMeter(clock=clock.monotonic_ms)
    assert meter.per_s == 0.0
    for done in range(0, 500, 50):
        assert meter.is_due()
        assert not meter.is_due()
        meter.record(done)
        clock.now_ms += 50

    assert meter.per_s == 1000.0


def test_stall_is_measured_from_last_progress() -> None:
    clock = FakeClock()
    meter = ThroughputMeter(clock=clock.monotonic_ms)
    meter.record(1)
    clock.now_ms += 700
    meter.record(1)
    assert meter.stalled_ms == 700
    meter.record(2)
    assert meter.stalled_ms == 0
