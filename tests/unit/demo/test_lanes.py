"""The demo's lane assignment and fairness statistics."""

import os
from pathlib import Path

import pytest

from echomq import JobId
from echomq.protocol.keys import check_lane
from examples.demo.report import MIN_WINDOW_STARTS, Fairness, LaneStats, jain_index, lane_stats, measure_fairness
from examples.demo.worker import JournalEntry
from examples.demo.workload import lane_for_folder, largest_first, top_level_folder

FIRST_SNOWFLAKE = 1 << 40


def make_id(number: int) -> JobId:
    return JobId.from_snowflake(FIRST_SNOWFLAKE + (number << 22))  # Ids are one millisecond apart.


def start(number: int, at_ms: int, *, token: int = 1) -> JournalEntry:
    return JournalEntry(make_id(number), token, at_ms)


@pytest.mark.parametrize(
    ("path", "folder"),
    [(b"/lib/os.py", None), (b"/lib/json/tool.py", b"json"), (b"/lib/test/data/x", b"test"), (b"/lib/\xff/x", b"\xff")],
)
def test_top_level_folder(path: bytes, folder: bytes | None) -> None:
    assert top_level_folder(path, Path("/lib")) == folder


def test_top_level_folder_under_filesystem_root() -> None:
    assert top_level_folder(b"/etc/hosts", Path("/")) == b"etc"
    assert top_level_folder(b"/vmlinuz", Path("/")) is None


@pytest.mark.parametrize("folder", [b"json", b"config-3.11-x86_64", b"@babel", b"a" * 128])
def test_valid_folder_name_is_used_as_lane_name(folder: bytes) -> None:
    assert lane_for_folder(folder) == os.fsdecode(folder)


@pytest.mark.parametrize("folder", [b"two words", b"new\nline", b"\xff", "grün".encode(), b"a" * 255, b"a{b}", b"a:b"])
def test_invalid_folder_name_is_sanitized(folder: bytes) -> None:
    lane = lane_for_folder(folder)

    assert lane is not None
    check_lane(lane)


def test_sanitized_lane_names_stay_distinct() -> None:
    assert lane_for_folder(b"a b") != lane_for_folder(b"a:b")
    assert lane_for_folder(b"x" * 200) != lane_for_folder(b"x" * 201)


def test_top_level_files_have_no_lane() -> None:
    assert lane_for_folder(None) is None


def test_largest_first_is_stable() -> None:
    files = (b"/d/a/1", b"/d/b/1", b"/d/b/2", b"/d/top", b"/d/b/3", b"/d/top2")

    ordered = largest_first(files, Path("/d"))

    assert ordered == [
        (b"/d/b/1", b"b"),
        (b"/d/b/2", b"b"),
        (b"/d/b/3", b"b"),
        (b"/d/top", None),
        (b"/d/top2", None),
        (b"/d/a/1", b"a"),
    ]


@pytest.mark.parametrize(
    ("shares", "index"), [([5, 5, 5], 1.0), ([9], 1.0), ([1, 0, 0, 0], 0.25), ([0, 0], 1.0), ([3, 1], 0.8)]
)
def test_jain_index(shares: list[int], index: float) -> None:
    assert jain_index(shares) == pytest.approx(index)


def test_round_robin_is_fair_and_fifo_is_not() -> None:
    lanes = (b"large", b"small")
    folders = {make_id(number): lanes[number % 2] for number in range(600)}
    enqueued_at_ms: dict[bytes | None, int] = dict.fromkeys(lanes, 0)
    round_robin = [start(number, number + 1) for number in range(600)]
    fifo = sorted(round_robin, key=lambda record: folders[record.job_id])
    fifo = [JournalEntry(record.job_id, record.token, position + 1) for position, record in enumerate(fifo)]

    fair, unfair = (
        measure_fairness(round_robin, folders, enqueued_at_ms),
        measure_fairness(fifo, folders, enqueued_at_ms),
    )

    # The last window is ignored, because no lane has a backlog at its end.
    assert fair == Fairness(median=1.0, worst=1.0, windows=5, window_starts=MIN_WINDOW_STARTS)
    # The first lane gets every start until it is empty. Later windows have only one lane and are ignored.
    assert unfair is not None
    assert (unfair.median, unfair.windows) == (0.5, 2)


def test_starved_lane_gives_minimum_index() -> None:
    folders = {make_id(number): b"a" if number < 200 or number == 401 else b"b" for number in range(402)}
    started = [start(number, number) for number in range(402)]

    fairness = measure_fairness(started, folders, {b"a": 0, b"b": 0})

    assert fairness is not None
    assert fairness.worst == 0.5


def test_lane_only_counts_while_backlogged() -> None:
    folders = {make_id(number): (b"a", b"b")[number % 2] for number in range(300)}
    started = [start(number, number) for number in range(300)]

    late = measure_fairness(started, folders, {b"a": 0, b"b": 150})

    # Lane b is not fully enqueued until the third window, and no backlog remains at the end of that one.
    assert late is None


def test_fairness_ignores_retries() -> None:
    folders = {make_id(number): (b"a", b"b")[number % 2] for number in range(300)}
    started = [start(number, number) for number in range(300)]
    retries = [start(0, 5, token=2)] * 250

    assert measure_fairness(started + retries, folders, {b"a": 0, b"b": 0}) == measure_fairness(
        started, folders, {b"a": 0, b"b": 0}
    )


def test_window_grows_with_lane_count() -> None:
    folders = {make_id(number): b"%d" % (number % 50) for number in range(2000)}
    started = [start(number, number) for number in range(2000)]

    fairness = measure_fairness(started, folders, {b"%d" % lane: 0 for lane in range(50)})

    assert fairness is not None
    assert (fairness.window_starts, fairness.worst) == (250, 1.0)


def test_fairness_requires_full_window() -> None:
    assert measure_fairness([start(0, 1)], {make_id(0): b"a"}, {b"a": 0}) is None
    assert measure_fairness([], {}, {}) is None


def test_lane_waits_exclude_retried_jobs() -> None:
    folders = {make_id(0): b"b", make_id(1): b"b", make_id(2): None, make_id(3): b"b"}
    minted = [make_id(number).minted_at_ms for number in range(4)]
    started = [
        start(0, minted[0] + 10),
        start(1, minted[1] + 30),
        start(2, minted[2] + 7),
        start(3, minted[3] + 9000, token=2),
    ]

    assert lane_stats(started, folders, {make_id(3)}) == (
        LaneStats(lane="b", folder="b", files=3, start_p50_ms=10, start_p99_ms=30),
        LaneStats(lane=None, folder=None, files=1, start_p50_ms=7, start_p99_ms=7),
    )


def test_lane_without_starts_has_no_waits() -> None:
    assert lane_stats([], {make_id(0): b"\n"}, set()) == (
        LaneStats(lane=lane_for_folder(b"\n"), folder="\\n", files=1, start_p50_ms=None, start_p99_ms=None),
    )
