"""How much memory the supervisor finds, and whether that is room for another process."""

import subprocess
import sys

import pytest

from echomq.features.task_processes import machine
from echomq.features.task_processes.machine import MIB
from echomq.supervisor import memory
from echomq.supervisor.memory import Footprint, ProcessMemory, Room, find_room, measure, measure_with_free_bytes

FORKS = """
import os, sys
pages = b"x" * 100 * 2**20
os.fork(), os.fork()
os.write(1, b"%d %d\\n" % (os.getpid(), os.getppid()))
sys.stdin.read()
"""


def process(own: int, preloaded: int = 0, **flags: bool) -> ProcessMemory:
    return ProcessMemory(Footprint(own, preloaded), extra_bytes=0, **flags)


@pytest.mark.parametrize(
    ("processes", "limit", "is_fork", "expected"),
    [
        pytest.param([process(100), process(300)], None, False, Room(300, 1000), id="the largest is copied"),
        pytest.param([process(100), process(100)], 250, False, Room(100, 700), id="each may grow to the limit"),
        pytest.param([process(300), process(100)], 250, False, Room(300, 850), id="an excess frees nothing"),
        pytest.param([process(100, takes_jobs=False)], 250, False, Room(100, 1000), id="one that drains ends"),
        pytest.param([process(400), process(30, is_new=True)], None, False, Room(400, 630), id="one is loading"),
        pytest.param([process(30, 4000)], None, True, Room(30, 1000), id="a fork shares the import"),
        pytest.param([process(30, 4000)], None, False, Room(4030, 1000), id="a new release does not"),
        pytest.param([process(30, 4000)], 4200, True, Room(30, 830), id="the limit includes the import"),
        pytest.param([process(100)], 2000, False, Room(100, 0), id="more is reserved than is free"),
        pytest.param([process(0)], 250, False, None, id="processes cannot be read"),
    ],
)
def test_room(processes: list[ProcessMemory], limit: int | None, *, is_fork: bool, expected: Room | None) -> None:
    assert find_room(processes, free_bytes=1000, max_memory_bytes=limit or 0, is_fork=is_fork) == expected


def test_room_is_unknown_without_the_free_memory() -> None:
    assert find_room([process(100)], free_bytes=None, max_memory_bytes=0, is_fork=False) is None


def test_replacement_needs_no_room_for_running_jobs_or_a_grown_pool() -> None:
    grown = ProcessMemory(Footprint(900), extra_bytes=800)
    assert find_room([grown], free_bytes=150, max_memory_bytes=0, is_fork=False) == Room(100, 150)


def test_preloaded_import_is_reserved_for_the_process_that_imports_it_and_not_for_its_forks() -> None:
    processes = [process(100, 300, takes_jobs=False), process(20, is_new=True), process(0, is_new=True, is_fork=True)]
    room = find_room(processes, free_bytes=1000, max_memory_bytes=0, is_fork=True)
    assert room == Room(100, 1000 - 380 - 100)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Other systems do not show which pages are shared")
def test_pages_that_processes_share_are_counted_once() -> None:
    with subprocess.Popen([sys.executable, "-S", "-c", FORKS], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as root:
        assert root.stdout is not None
        lines = [root.stdout.readline().split() for _ in range(4)]
        parents = {int(pid): int(parent) for pid, parent in lines}
        assert 100 * MIB < measure({root.pid: None})[root.pid].own_bytes < 150 * MIB

        leaf = next(pid for pid, parent in parents.items() if parent == root.pid and pid not in parents.values())
        [other] = {pid for pid, parent in parents.items() if parent == root.pid} - {leaf}
        fork = measure({leaf: root.pid, other: root.pid})[leaf]  # As if the root were a fork server.
        assert fork.own_bytes < 20 * MIB < 100 * MIB < fork.preloaded_bytes


@pytest.mark.parametrize(("before", "after"), [(200, 0), (0, 200)], ids=["exits", "loads a model"])
def test_process_that_changes_during_the_measurement_leaves_no_room(
    before: int, after: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    used = [before]

    def measure_and_change(_fork_servers: object) -> dict[int, Footprint]:
        used.append(after)
        return {1: Footprint(200)}

    monkeypatch.setattr(memory, "measure", measure_and_change)
    monkeypatch.setattr(machine, "available_memory", lambda _pids: 300 - used[-1])
    assert measure_with_free_bytes({1: None}) == ({1: Footprint(200)}, 100)
