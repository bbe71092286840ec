"""When the supervisor adds a process."""

import logging

import pytest

from echomq.engine.worker.siblings.table import ALL_QUEUES, IS_CONTENDED, TOTAL_SLOTS, SiblingTable
from echomq.errors import InvalidOptionError
from echomq.supervisor import growth
from echomq.supervisor.config import parse_processes
from echomq.supervisor.growth import Growth
from echomq.supervisor.memory import MIB, Room


class Command:
    """Two contended processes on a large machine, whose supervisor checks ten times a second."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        table = SiblingTable.create(2)
        self.rows = {pid: table.row(table.add(pid)) for pid in (1, 2)}
        for row in self.rows.values():
            row[IS_CONTENDED], row[ALL_QUEUES.running], row[TOTAL_SLOTS] = 1, 2, 10
        self.growth, self.size, self.now = Growth(), 100 * MIB, 0.0
        self.cpu_s, self.spare, self.measurements = 1.0, 2**40, 0
        monkeypatch.setattr(growth, "available_cpus", lambda: 8)
        monkeypatch.setattr(growth, "_read_usage", lambda _: growth._Usage(self.cpu_s, self.size))

    def find_room(self) -> Room | None:
        self.measurements += 1
        return Room(self.size, self.size, self.spare) if self.size else None

    def grows_within(self, checks: int, *, gain: int = 0, cores: float = 1) -> bool:
        for _ in range(checks):
            self.now, self.size, self.cpu_s = self.now + 0.1, self.size + gain, self.cpu_s + 0.1 * cores
            if self.growth.should_add(self.rows, self.now, self.find_room):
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


def test_growth_needs_room_for_three_processes(command: Command) -> None:
    command.spare = 299 * MIB
    assert not command.grows_within(10)
    command.spare = 300 * MIB
    assert command.grows_within(100)


@pytest.mark.parametrize("size", [0, 600 * MIB], ids=["unknown", "large"])
def test_obstacle_is_logged_once_and_can_go_away(command: Command, caplog: pytest.LogCaptureFixture, size: int) -> None:
    caplog.set_level(logging.INFO, "echomq.runtime")
    command.size = size
    assert not command.grows_within(50)
    assert len(caplog.records) == 1
    command.size = 100 * MIB
    assert command.grows_within(100)


def test_lasting_obstacle_is_measured_rarely(command: Command) -> None:
    command.spare = 0
    assert not command.grows_within(100)
    assert command.measurements == 2


def test_processes_are_a_number_or_auto() -> None:
    assert [parse_processes("auto"), parse_processes("3")] == [None, 3]
    with pytest.raises(InvalidOptionError):
        parse_processes("all")
