"""The table that the worker processes of a command share, and the measurement of contention."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq.engine.worker.siblings.contention import ContentionMeter
from echomq.engine.worker.siblings.table import ALL_QUEUES, TASK_PROCESSES, Siblings, SiblingTable

COMPETE_FOR_ONE_SLOT = """
import os, sys
from echomq.engine.worker.siblings.table import ALL_QUEUES, LOAD, Siblings, SiblingTable

siblings = Siblings(SiblingTable(int(sys.argv[1])), int(sys.argv[2]))
while min(siblings.own[LOAD], siblings.others()[0][LOAD]) < 2000:
    if siblings.try_increment(ALL_QUEUES.running, 1):
        try:
            os.mkdir("slot")
        except FileExistsError:
            siblings.own[LOAD] = 2000
            raise
        else:
            os.rmdir("slot")
        finally:
            siblings.own[ALL_QUEUES.running] -= 1
        siblings.own[LOAD] += 1
    os.sched_yield()
"""


@pytest.fixture
def table() -> Iterator[SiblingTable]:
    table = SiblingTable.create(3)
    yield table
    os.close(table.fd)


@pytest.mark.slow
def test_competing_processes_never_hold_the_same_slot(table: SiblingTable, tmp_path: Path) -> None:
    commands = [[sys.executable, "-c", COMPETE_FOR_ONE_SLOT, str(table.fd), str(table.add(each))] for each in (1, 2)]
    processes = [subprocess.Popen(command, pass_fds=[table.fd], cwd=tmp_path) for command in commands]
    assert [process.wait() for process in processes] == [0, 0]


def test_replaced_process_keeps_its_slots_until_it_is_excluded(table: SiblingTable) -> None:
    position = table.add(1)
    replaced, sibling = Siblings(table, position), Siblings(table, table.add(2))
    replacement = Siblings(table, table.add(1))
    assert replaced.try_increment(ALL_QUEUES.running, 1)
    assert not sibling.try_increment(ALL_QUEUES.running, 1)
    assert [each.part_of(5) for each in (replacement, sibling)] == [3, 2]
    table.exclude(position)
    assert sibling.try_increment(ALL_QUEUES.running, 1)


def test_reused_row_starts_empty(table: SiblingTable) -> None:
    for _ in range(5):
        position = table.add(1)
        assert Siblings(table, position).try_increment(ALL_QUEUES.running, 1)
        table.remove(position)


@pytest.mark.parametrize(
    ("cores", "blocks", "expected"),
    [
        pytest.param(1, [2], True, id="pure Python"),
        pytest.param(0.2, [2], True, id="pure Python on a busy machine"),
        pytest.param(2, [1], False, id="native code that releases the lock"),
        pytest.param(0.3, [2, 1, 1], False, id="jobs that mostly wait"),
        pytest.param(1, [0], True, id="computing, without a count"),
        pytest.param(0.3, [0], False, id="waiting, without a count"),
    ],
)
def test_contention_follows_the_lock(cores: float, blocks: list[int], *, expected: bool) -> None:
    meter, verdicts = ContentionMeter(), []
    for count in blocks * 15:
        meter.record(elapsed_s=meter.interval_s, cpu_s=cores * meter.interval_s, blocks=count)
        verdicts.append(meter.is_contended)
    assert any(verdicts) == meter.is_contended == expected
    for _ in range(15):
        meter.record(elapsed_s=meter.interval_s, cpu_s=0, blocks=1)
    assert (meter.is_contended, meter.interval_s) == (False, ContentionMeter().interval_s)


@pytest.mark.parametrize(("total", "part", "while_alone"), [(4, 2, 2), (1, 0, 1)])
def test_task_processes_stay_divided_while_a_sibling_restarts(total: int, part: int, while_alone: int) -> None:
    table = SiblingTable.create(2)
    table.record_kept(2)
    first, second = table.add(1), Siblings(table, table.add(2))
    assert second.task_process_limit(total) == part
    table.remove(first)
    assert second.task_process_limit(total) == while_alone


def test_added_process_gets_task_processes_once_it_is_kept_and_they_are_free() -> None:
    table = SiblingTable.create(2)
    table.record_kept(1)
    first, added = (Siblings(table, table.add(number)) for number in (1, 2))
    first.own[TASK_PROCESSES] = 4
    assert [first.task_process_limit(4), added.task_process_limit(4)] == [4, 0]
    table.record_kept(2)
    first.own[TASK_PROCESSES] = 3  # It is finishing a job.
    assert [first.task_process_limit(4), added.task_process_limit(4)] == [2, 1]
