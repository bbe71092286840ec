"""The table that the worker processes of a command share."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq.engine.worker.siblings.table import ALL_QUEUES, Siblings, SiblingTable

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


@pytest.mark.parametrize(("total", "part", "while_alone"), [(4, 2, 2), (1, 0, 1)])
def test_task_processes_stay_divided_while_a_sibling_restarts(total: int, part: int, while_alone: int) -> None:
    table = SiblingTable.create(2)
    table.record_kept(2)
    first, second = table.add(1), Siblings(table, table.add(2))
    assert second.task_process_limit(total) == part
    table.remove(first)
    assert second.task_process_limit(total) == while_alone
