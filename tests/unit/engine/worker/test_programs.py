"""When the end of a program is attributed to a shutdown."""

import subprocess
from time import monotonic
from types import SimpleNamespace

import pytest

from echomq.engine.worker.execution import programs


@pytest.mark.parametrize(
    ("events", "expected"),
    [(["signal", "stop"], True), ([], False), (["signal"], False), (["stop"], False)],
    ids=["whole tree", "no shutdown", "only this process", "only the supervisor"],
)
async def test_needs_a_signal_to_the_whole_tree(
    monkeypatch: pytest.MonkeyPatch, events: list[str], *, expected: bool
) -> None:
    monkeypatch.setattr(programs, "_SHORT_WAIT_S", 0)
    monkeypatch.setattr(programs, "_LONG_WAIT_S", 0)
    monitor = programs.ProgramMonitor()
    async with monitor.watch():
        started_at = monotonic()
        for event in events:
            getattr(monitor, f"record_{event}")()
        subprocess.run(["/bin/sh", "-c", ":"], check=True)  # noqa: ASYNC221 - returns at once
        assert monitor.may_explain(RuntimeError(), since=started_at)
        assert await monitor.was_ended_by_shutdown(RuntimeError()) is expected


async def test_program_that_ended_before_the_signal_explains_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monitor = programs.ProgramMonitor()
    monitor.record_end()
    monkeypatch.setattr(programs, "SYSTEM_CLOCK", SimpleNamespace(monotonic=lambda: monotonic() + 60))
    monitor.record_signal()
    monitor.record_stop()
    assert not await monitor.was_ended_by_shutdown(RuntimeError())
