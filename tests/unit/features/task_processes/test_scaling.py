"""When the pool of task processes grows and shrinks, and which cap applies."""

import pytest

from echomq.features.task_processes.machine import MIB
from echomq.features.task_processes.scaling import (
    MAX_IDLE_S,
    Cap,
    Memory,
    ProcessUse,
    Room,
    RunningJob,
    choose_surplus,
    count_wanted,
    find_room,
)

WAITS, COMPUTES, LONG = RunningJob("a", computing=0), RunningJob("a"), RunningJob("a", age_s=60)
EXPORT = RunningJob("a", size_bytes=600 * MIB)


@pytest.mark.parametrize(
    ("running", "waiting", "cpus", "expected"),
    [
        pytest.param([WAITS], "a" * 9, 1, 2, id="a step is bounded"),
        pytest.param([WAITS] * 3, "a", 1, 1, id="no more than are waiting"),
        pytest.param([WAITS] * 9, "aaa", 1, 1, id="up to the bound"),
        pytest.param([WAITS] * 10, "a", 1, 0, id="not beyond the bound"),
        pytest.param([WAITS, WAITS, COMPUTES], "aa", 1, 2, id="most jobs wait"),
        pytest.param([WAITS, COMPUTES], "aa", 2, 0, id="half of the jobs wait"),
        pytest.param([COMPUTES] * 3, "aaa", 4, 1, id="up to the CPUs"),
        pytest.param([COMPUTES] * 2, "b", 2, 0, id="not beyond the CPUs"),
        pytest.param([LONG], "aa", 1, 1, id="one beside long jobs"),
        pytest.param([LONG] * 2, "a", 1, 0, id="only one"),
        pytest.param([LONG] * 5, "ab", 1, 1, id="but one for another task"),
        pytest.param([LONG, COMPUTES], "b", 2, 0, id="not while short jobs end"),
    ],
)
def test_wanted_processes(running: list[RunningJob], waiting: str, cpus: int, expected: int) -> None:
    assert count_wanted(len(running), running, list(waiting), size=10, cpus=cpus) == expected


def test_starting_process_is_enough_beside_a_long_job() -> None:
    assert count_wanted(2, [LONG], ["b"], size=10, cpus=1) == 0


@pytest.mark.parametrize(
    ("memory", "running", "waiting", "expected"),
    [
        pytest.param((100, None, None), [], "a", (4, None, 100), id="unknown"),
        pytest.param((100, 350, None), [], "a", (2, None, 100), id="one process's size stays free"),
        pytest.param((20, 80, None), [], "a", (0, Cap.FREE_MEMORY, 20), id="the least reserve"),
        pytest.param((500, 760, None), [], "a", (1, None, 500), id="the greatest reserve"),
        pytest.param((100, 9000, 150), [], "a", (1, None, 100), id="within --max-memory"),
        pytest.param((100, 9000, -1), [], "a", (0, Cap.MAX_MEMORY, 100), id="above --max-memory"),
        pytest.param((513, 9000, None), [], "a", (0, Cap.PROCESS_SIZE, 513), id="large"),
        pytest.param((50, 200, None), [EXPORT], "b", (2, None, 50), id="an export does not count"),
        pytest.param((50, 200, None), [EXPORT], "a", (0, Cap.FREE_MEMORY, 600), id="except for another export"),
        pytest.param((50, 9000, None), [EXPORT], "a", (4, None, 600), id="which may be large"),
        pytest.param(
            (50, 9000, None), [EXPORT._replace(is_first=True)], "a", (0, Cap.PROCESS_SIZE, 600), id="perhaps a model"
        ),
        pytest.param(
            (50, 9000, None), [RunningJob("a", is_first=True, is_growing=True)], "a", (0, None, 50), id="load"
        ),
    ],
)
def test_room(
    memory: tuple[int, int | None, int | None],
    running: list[RunningJob],
    waiting: str,
    expected: tuple[int, Cap | None, int],
) -> None:
    size, free, allowed = memory
    in_bytes = Memory(size * MIB, free and free * MIB, allowed and allowed * MIB)
    room = find_room(in_bytes, running, [waiting], copies_large=False, wanted=4)
    assert room == Room(expected[0], expected[1], expected[2] * MIB)


def test_chosen_size_copies_a_large_process_only_if_it_fits() -> None:
    rooms = [find_room(Memory(600 * MIB, free * MIB), copies_large=True, wanted=1) for free in (900, 800)]
    assert [room.cap for room in rooms] == [None, Cap.FREE_MEMORY]


def test_adding_a_process_causes_no_pressure() -> None:
    memory = Memory(100 * MIB, 200 * MIB, 100 * MIB)
    assert find_room(memory, copies_large=False, wanted=9).processes == 1
    assert Memory(100 * MIB, 100 * MIB, 0).excess_bytes == 0
    assert (Memory(100 * MIB, 20 * MIB).excess_bytes, Memory(100 * MIB, None, -7).excess_bytes) == (30 * MIB, 7)


@pytest.mark.parametrize(
    ("processes", "excess", "expected"),
    [
        pytest.param([(10, 5), (10, MAX_IDLE_S), (10, None)], 0, [1], id="idle for long"),
        pytest.param([(10, MAX_IDLE_S), (20, MAX_IDLE_S)], 0, [1], id="one stays"),
        pytest.param([(90, None), (10, 0), (20, 0)], 15, [2], id="the largest idle one"),
        pytest.param([(90, None), (10, 0), (20, None)], 15, [1, 0], id="then busy ones"),
        pytest.param([(90, 0)], 999, [], id="never the last"),
    ],
)
def test_surplus(processes: list[tuple[int, float | None]], excess: int, expected: list[int]) -> None:
    assert choose_surplus([ProcessUse(*each) for each in processes], excess) == expected
