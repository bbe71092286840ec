"""When the supervisor adds a process, and how much memory it finds."""

import logging
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from echomq.engine.worker.siblings.table import ALL_QUEUES, IS_CONTENDED, TOTAL_SLOTS, SiblingTable
from echomq.errors import InvalidOptionError
from echomq.supervisor import growth
from echomq.supervisor.config import parse_processes
from echomq.supervisor.growth import Growth, available_memory

MIB = 2**20
V1 = "4:memory:/docker/a\n0::/\n"


class Command:
    """Two contended processes on a large machine, whose supervisor checks ten times a second."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        table = SiblingTable.create(2)
        self.rows = {pid: table.row(table.add(pid)) for pid in (1, 2)}
        for row in self.rows.values():
            row[IS_CONTENDED], row[ALL_QUEUES.running], row[TOTAL_SLOTS] = 1, 2, 10
        self.growth, self.size, self.now = Growth(is_preloaded=False), 100 * MIB, 0.0
        self.cpu_s = 1.0
        monkeypatch.setattr(growth, "available_cpus", lambda: 8)
        monkeypatch.setattr(growth, "available_memory", lambda: 2**40)
        monkeypatch.setattr(growth, "_read_usage", lambda _: growth._Usage(self.cpu_s, self.size))

    def grows_within(self, checks: int, *, gain: int = 0, cores: float = 1) -> bool:
        for _ in range(checks):
            self.now, self.size, self.cpu_s = self.now + 0.1, self.size + gain, self.cpu_s + 0.1 * cores
            if self.growth.should_add(self.rows, self.now):
                return True
        return False


@pytest.fixture
def command(monkeypatch: pytest.MonkeyPatch) -> Command:
    return Command(monkeypatch)


def test_every_process_has_to_be_contended_for_more_than_a_moment(command: Command) -> None:
    for _ in range(3):
        command.rows[2][IS_CONTENDED] = 1
        assert not command.grows_within(2)
        command.rows[2][IS_CONTENDED] = 0
        assert not command.grows_within(20)
    command.rows[2][IS_CONTENDED] = 1
    assert command.grows_within(4)


def test_jobs_have_to_share_a_process_for_a_moment(command: Command) -> None:
    for row in command.rows.values():
        row[ALL_QUEUES.running] = 1
    assert not command.grows_within(101)
    command.rows[1][ALL_QUEUES.running] = 2
    assert not command.grows_within(1)
    command.rows[1][ALL_QUEUES.running] = 1
    assert command.grows_within(3)


def test_failed_start_is_retried_ever_more_rarely_unless_it_is_final(command: Command) -> None:
    for delay_s in (60, 120):
        command.growth.record_failure("It failed", command.now, is_final=False)
        assert not command.grows_within(10 * delay_s)
        assert command.grows_within(6)
    command.growth.record_failure("It failed", command.now, is_final=True)
    assert not command.grows_within(10_000)
    command.growth.reset()
    assert command.grows_within(6)


def test_contention_without_a_whole_core_is_not_enough(command: Command) -> None:
    assert not command.grows_within(100, cores=0.6)
    assert command.grows_within(8)


@pytest.mark.parametrize(("loading_checks", "expected"), [(20, True), (90, False)])
def test_size_is_judged_after_a_model_has_loaded(command: Command, loading_checks: int, *, expected: bool) -> None:
    assert not command.grows_within(loading_checks, gain=5 * MIB)
    assert command.grows_within(600) is expected


def test_fork_is_judged_by_the_memory_that_it_does_not_share(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(growth, "private_bytes", lambda pids: dict.fromkeys(pids, 30 * MIB))
    command.growth, command.size = Growth(is_preloaded=True), 4_000 * MIB
    assert command.grows_within(4)


def test_process_needs_room_for_its_memory_limit(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(growth, "available_memory", lambda: 400 * MIB)
    assert command.grows_within(10)
    command.growth = Growth(is_preloaded=False, max_memory_bytes=230 * MIB)
    assert not command.grows_within(10)


@pytest.mark.parametrize("size", [0, 600 * MIB], ids=["unknown", "large"])
def test_obstacle_is_logged_once_and_can_go_away(command: Command, caplog: pytest.LogCaptureFixture, size: int) -> None:
    caplog.set_level(logging.INFO, "echomq.runtime")
    command.size = size
    assert not command.grows_within(50)
    assert len(caplog.records) == 1
    command.size = 100 * MIB
    assert command.grows_within(100)


def test_lasting_obstacle_is_measured_rarely(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    readings = iter([0, 0])
    monkeypatch.setattr(growth, "available_memory", lambda: next(readings))
    assert not command.grows_within(100)


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("", {}, 9_000),
        ("0::/\n", {"memory.max": "max", "memory.current": "700"}, 9_000),
        ("0::/\n", {"memory.max": "99000", "memory.current": "700"}, 9_000),
        ("0::/\n", {"memory.max": "1000", "memory.current": "700"}, 300),
        ("0::/\n", {"memory.max": "1000", "memory.current": "700", "memory.stat": "anon 5\nactive_file 20"}, 320),
        ("0::/pod/a\n", {"pod/memory.max": "1000", "pod/memory.current": "1001"}, 0),
        (
            V1,
            {
                "memory/memory.limit_in_bytes": "1000",
                "memory/memory.usage_in_bytes": "700",
                "memory/memory.stat": "inactive_file 1\ntotal_inactive_file 50",
            },
            350,
        ),
    ],
)
def test_lowest_of_the_machine_and_the_containers_applies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, membership: str, files: dict[str, str], expected: int
) -> None:
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=9_000))
    contents = {f"sys/fs/cgroup/{name}": f"{text}\n" for name, text in files.items()}
    for name, text in (contents | {"proc/self/cgroup": membership}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert available_memory(tmp_path) == expected


def test_processes_are_a_number_or_auto() -> None:
    assert [parse_processes("auto"), parse_processes("3")] == [None, 3]
    with pytest.raises(InvalidOptionError):
        parse_processes("all")
