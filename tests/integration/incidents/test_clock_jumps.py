"""A real server whose clock jumps. `tests/simulator/jumps.py` covers every kind of stored time."""

import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Thread

import pytest

from echomq import EchoMQ, Fail, Worker, WorkerOptions
from echomq.features.clock_jumps.worker import Reading, find_earlier_run, measure_jump, measure_unrecorded_jump
from echomq.protocol.clock.calls import ClockState
from echomq.protocol.schedules.records import StoredSchedule
from echomq.protocol.timing.triggers import Every
from tests.support import servers
from tests.support.cli import cli
from tests.support.topologies import wait_until

DAY = 86_400
DAY_MS = DAY * 1000


@pytest.fixture
def shift_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int], None]]:
    """Start the default server, and return a function that sets how many seconds its clock is ahead."""
    if sys.platform != "linux" or not shutil.which("cc"):
        pytest.skip("needs LD_PRELOAD and a C compiler")
    library, offset = tmp_path / "clock.so", tmp_path / "offset"
    source = Path(servers.__file__).with_name("shifted_clock.c")
    subprocess.run(["cc", "-shared", "-fPIC", f'-DOFFSET_FILE="{offset}"', "-o", library, source], check=True)
    offset.touch()
    monkeypatch.setenv("LD_PRELOAD", str(library))
    with servers.valkey_server() as server:
        monkeypatch.delenv("LD_PRELOAD")
        monkeypatch.setenv("ECHOMQ_URL", server.url)
        yield lambda seconds: os.truncate(offset, seconds)


@pytest.mark.slow
def test_clock_jumps_a_day_ahead_and_back(shift_clock: Callable[[int], None], caplog: pytest.LogCaptureFixture) -> None:
    app, runs = EchoMQ(retention={"*": {"failed": 3600}}), Counter[str]()

    @app.task(name="run")
    def run(kind: str) -> None:
        runs[kind] += 1
        if kind == "dead":
            raise Fail("broken")
        if kind == "limited":
            run.options(lane="limited").enqueue(kind)

    def wait_for_progress() -> None:
        runs.clear()
        wait_until(lambda: runs["tick"] >= 3 and runs["limited"] >= 3)

    def findings() -> list[str]:
        return [each.message for each in app.inspector().health("default") if each.code == "clock_jumped"]

    app.jobs("default").set_limits(rate="50/s", lane_rate="10/s")
    app.schedule("tick", run.message("tick"), every=0.1)
    dead = run.enqueue("dead")
    run.enqueue("limited")
    worker = Worker(app, options=WorkerOptions(cleanup_interval=0.1, poll_interval=0.1))
    (thread := Thread(target=worker.run)).start()
    try:
        wait_for_progress()
        assert findings() == []
        shift_clock(DAY)
        wait_until(lambda: "ahead" in "".join(findings()))
        wait_for_progress()
        shift_clock(0)
        wait_until(lambda: "back" in "".join(findings()))
        wait_for_progress()
        assert dead.status().state == "dead"
        assert caplog.text.count("clock jumped") == 2
        checks = cli("doctor --json", code=1).data["checks"]
        assert ("problem", "clock_jumped") in [(check["level"], check["facts"].get("code")) for check in checks]
    finally:
        worker.stop()
        thread.join()
        app.close()


@pytest.mark.parametrize(
    ("after", "jump_ms"),
    [
        pytest.param(Reading(DAY_MS, DAY_MS), DAY_MS, id="ahead"),
        pytest.param(Reading(-DAY_MS, -DAY_MS), -DAY_MS, id="back"),
        pytest.param(Reading(-DAY_MS, 0), -DAY_MS, id="back on the same machine"),
        pytest.param(Reading(DAY_MS, 0), 0, id="sleep"),
        pytest.param(Reading(0, DAY_MS), None, id="the worker's clock"),
        pytest.param(Reading(-60_000, -60_000, 60_000), None, id="late reply"),
    ],
)
def test_only_a_jump_of_the_server_counts(after: Reading, jump_ms: int | None) -> None:
    assert measure_jump(Reading(0, 0), after) == jump_ms


@pytest.mark.parametrize(
    ("before_ms", "after_ms", "jump_ms"),
    [
        pytest.param(0, DAY_MS, None, id="started before it"),
        pytest.param(0, 0, -DAY_MS, id="started before it, and the clock has returned"),
        pytest.param(DAY_MS, DAY_MS, None, id="started after it"),
        pytest.param(DAY_MS, 0, -DAY_MS, id="started after it, and the clock has returned"),
    ],
)
def test_workers_agree_with_a_jump_that_another_has_recorded(
    before_ms: int, after_ms: int, jump_ms: int | None
) -> None:
    old = ClockState(before_ms, 0, is_suspended=False)
    new = ClockState(after_ms + 15_000, DAY_MS, is_suspended=True, recorded_at_ms=DAY_MS + 5_000)
    before, after = Reading(before_ms, before_ms), Reading(after_ms, after_ms).without(DAY_MS)
    assert measure_unrecorded_jump(old, before, new, after) == jump_ms


def test_last_tick_does_not_repeat_when_the_clock_goes_back() -> None:
    daily = StoredSchedule(
        name="s", next_at_ms=6 * DAY_MS, trigger=Every(DAY, offset=0), payload=b"", last_tick_ms=5 * DAY_MS
    )
    assert find_earlier_run(daily, 5 * DAY_MS - 600_000) is None
    assert find_earlier_run(daily, 2 * DAY_MS) == 3 * DAY_MS
