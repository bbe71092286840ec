"""Branded ids: test vectors, ordering and minting."""

import copy
import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq._utils.errors import InvalidIdError, NodeLeaseExpiredError
from echomq.errors import InvalidOptionError
from echomq.protocol.ids import EPOCH_MS, MAX_SNOWFLAKE, BrandedId, JobId, Minter
from tests.support.fakes import FakeClock


def unix_ms(text: str) -> int:
    return round(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp() * 1000)


# (time, node, sequence, snowflake, id), as published with the base protocol.
VECTORS = [
    ("2024-01-01T00:00:00.000", 0, 0, 0, "JOB00000000000"),
    ("2024-01-01T00:00:00.000", 0, 62, 62, "JOB00000000010"),
    ("2024-01-01T00:00:00.001", 0, 0, 4194304, "JOB0000000Hb84"),
    ("2024-01-01T13:53:20.000", 395, 2647, 209715201620567, "EVT000xY9Wvvcd"),
    ("2026-01-01T00:00:00.000", 1, 0, 264905529753604096, "JOB0JZGkP8smrw"),
    ("2026-01-01T00:00:00.000", 1, 1, 264905529753604097, "JOB0JZGkP8smrx"),
    ("2026-01-01T00:00:00.000", 1023, 4095, 264905529757794303, "JOB0JZGkP9AMvv"),
    ("2026-01-01T00:00:00.001", 0, 0, 264905529757794304, "JOB0JZGkP9AMvw"),
    ("2026-01-27T15:11:37.641", 0, 0, 274557032793636864, "USR0KHTOWnGLuC"),
    ("2026-06-03T18:56:10.164", 0, 0, 320636799581945856, "USR0NgWEfAEJfs"),
    ("2093-09-06T15:47:35.551", 1023, 4095, 9223372036854775807, "JOBAzL8n0Y58m7"),
]


class ScriptedClock:
    """Returns the given readings in order."""

    def __init__(self, *readings: int) -> None:
        self._readings: Iterator[int] = iter(readings)

    def unix_ms(self) -> int:
        return next(self._readings)

    def monotonic_ms(self) -> int:
        raise NotImplementedError


@pytest.mark.parametrize(("time", "node", "sequence", "snowflake", "branded"), VECTORS)
def test_parses_test_vectors(time: str, node: int, sequence: int, snowflake: int, branded: str) -> None:
    parsed = BrandedId.parse(branded)
    assert parsed.snowflake == snowflake
    assert parsed.minted_at_ms == unix_ms(time)
    assert (parsed.node, parsed.sequence) == (node, sequence)
    assert parsed.namespace == branded[:3]
    assert str(parsed) == branded
    assert len(parsed) == 14


@pytest.mark.parametrize(("snowflake", "branded"), [(v[3], v[4]) for v in VECTORS if v[4].startswith("JOB")])
def test_encodes_test_vectors(snowflake: int, branded: str) -> None:
    assert str(JobId.from_snowflake(snowflake)) == branded


def test_mints_the_reference_sequence() -> None:
    start = unix_ms("2026-01-01T00:00:00.000")
    minter = Minter(7, clock=ScriptedClock(start, start, start, start + 1, start - 10, start + 1, start + 2))
    assert [str(minter.mint()) for _ in range(6)] == [
        "JOB0JZGkP8stGL",
        "JOB0JZGkP8stGM",
        "JOB0JZGkP9AUOO",
        "JOB0JZGkP9AUOP",
        "JOB0JZGkP9AUOQ",
        "JOB0JZGkP9S5WS",
    ]


def test_sequence_overflow_advances_the_timestamp() -> None:
    clock = FakeClock(unix_ms("2026-01-01T00:00:00.000"))
    minter = Minter(0, clock=clock)
    last = [minter.mint() for _ in range(5000)][-1]
    assert (last.minted_at_ms - clock.now_ms, last.sequence) == (1, 904)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("JOBzzzzzzzzzzz", "exceeds the maximum"),
        ("JOBAzL8n0Y58m8", "exceeds the maximum"),
        ("job0KHTOWnGLuC", "three capital letters"),
        ("J0B0KHTOWnGLuC", "three capital letters"),
        ("JOB0KHTOWnGLu", "got 13"),
        ("JOB0KHTOWnGLu-", "11 characters"),
        ("JOB0KHTOWnGLuC\n", "got 15"),
        ("JOB0KHTOWnGLu\n", "11 characters"),
        ("", "got 0"),
        ("JOB0KHTOWnGLué", "11 characters"),
        (b"JOB0KHTOWnGL\xff\x00", "11 characters"),
        (12, "str or bytes, got int"),
        (None, "str or bytes, got NoneType"),
    ],
)
def test_invalid_id_error_states_the_reason(value: str, reason: str) -> None:
    with pytest.raises(InvalidIdError, match=reason):
        BrandedId.parse(value)


def test_job_id_rejects_other_namespaces() -> None:
    with pytest.raises(InvalidIdError, match="start with JOB"):
        JobId.parse("USR0KHTOWnGLuC")


def test_job_id_checks_namespace_of_parsed_branded_id() -> None:
    with pytest.raises(InvalidIdError, match="start with JOB"):
        JobId.parse(BrandedId.parse("USR0KHTOWnGLuC"))


def test_constructor_validates() -> None:
    assert JobId("JOB0JZGkP8smrw") == JobId(b"JOB0JZGkP8smrw") == JobId.parse("JOB0JZGkP8smrw")
    with pytest.raises(InvalidIdError):
        JobId(b"")


def test_malformed_server_id_can_be_printed_copied_and_pickled() -> None:
    malformed = JobId.from_server(b"JOB\xff\xfe")
    assert repr(malformed) == r"JobId('JOB\\xff\\xfe')"
    assert str(malformed) == r"JOB\xff\xfe"
    assert pickle.loads(pickle.dumps(malformed)) == copy.copy(malformed) == malformed
    assert isinstance(restored := pickle.loads(pickle.dumps(malformed)), JobId)
    assert restored.encode() == b"JOB\xff\xfe"


def test_repr_shows_type_and_value() -> None:
    assert repr(JobId.parse("JOB0JZGkP8smrw")) == "JobId('JOB0JZGkP8smrw')"


@given(st.integers(0, MAX_SNOWFLAKE), st.integers(0, MAX_SNOWFLAKE))
def test_byte_order_matches_numeric_order(a: int, b: int) -> None:
    assert (JobId.from_snowflake(a) < JobId.from_snowflake(b)) == (a < b)


@given(st.integers(0, MAX_SNOWFLAKE))
def test_snowflake_round_trips(snowflake: int) -> None:
    job_id = JobId.from_snowflake(snowflake)
    assert JobId.parse(job_id.encode()) == job_id
    assert job_id.snowflake == snowflake


@given(st.binary(min_size=14, max_size=14))
def test_random_bytes_parse_or_raise_invalid_id(raw: bytes) -> None:
    try:
        parsed = BrandedId.parse(raw)
    except InvalidIdError:
        return
    assert parsed.encode() == raw
    assert 0 <= parsed.snowflake <= MAX_SNOWFLAKE


@pytest.mark.parametrize("snowflake", [-1, MAX_SNOWFLAKE + 1])
def test_rejects_out_of_range_snowflake(snowflake: int) -> None:
    with pytest.raises(InvalidOptionError, match="snowflake"):
        JobId.from_snowflake(snowflake)


@given(st.integers(0, (1 << 41) - 1), st.integers(0, 1023), st.integers(0, 4095))
def test_smallest_at_separates_milliseconds(offset_ms: int, node: int, sequence: int) -> None:
    job_id = JobId.from_snowflake(offset_ms << 22 | node << 12 | sequence)
    assert JobId.smallest_at(job_id.minted_at_ms) <= job_id
    if offset_ms + 1 < 1 << 41:
        assert job_id < JobId.smallest_at(job_id.minted_at_ms + 1)


def test_smallest_at_clamps_to_the_epoch() -> None:
    assert JobId.smallest_at(0) == JobId.from_snowflake(0)


def test_smallest_at_rejects_times_after_2093() -> None:
    with pytest.raises(InvalidOptionError):
        JobId.smallest_at(EPOCH_MS + (1 << 41))


@given(st.lists(st.integers(0, 10_000), min_size=1, max_size=200))
def test_ids_increase_despite_clock_jumps(steps: list[int]) -> None:
    clock = FakeClock(EPOCH_MS + 5_000)
    minter = Minter(3, clock=clock)
    minted = []
    for step in steps:
        clock.now_ms = EPOCH_MS + step
        minted.append(minter.mint())
    assert minted == sorted(set(minted))


def test_ids_minted_by_many_threads_are_distinct() -> None:
    minter = Minter(5)
    lists: list[list[JobId]] = [[] for _ in range(8)]
    threads = [threading.Thread(target=lambda ids=ids: ids.extend(minter.mint() for _ in range(2000))) for ids in lists]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len({job_id for ids in lists for job_id in ids}) == 16_000


@pytest.mark.parametrize("node", [-1, 1024])
def test_rejects_out_of_range_node_id(node: int) -> None:
    with pytest.raises(InvalidOptionError, match="node"):
        Minter(node)


def test_unleased_minter_raises() -> None:
    with pytest.raises(NodeLeaseExpiredError):
        Minter.unleased().mint()


def test_mint_stops_at_the_high_water_mark() -> None:
    clock = FakeClock(EPOCH_MS + 1000)
    minter = Minter.unleased(clock=clock)
    minter.assign(9, after_ms=EPOCH_MS, mark_ms=EPOCH_MS + 1000)
    minted = [minter.mint() for _ in range(4095)]
    assert {job_id.minted_at_ms for job_id in minted} == {EPOCH_MS + 1000}
    with pytest.raises(NodeLeaseExpiredError):
        minter.mint()
    minter.extend(mark_ms=EPOCH_MS + 1001)
    assert minter.mint().minted_at_ms == EPOCH_MS + 1001


def test_mint_many_matches_repeated_mint() -> None:
    clock = FakeClock(EPOCH_MS + 123_456_789)
    one, many = Minter(7, clock=clock), Minter(7, clock=clock)
    for count in (1, 2, 61, 62, 3844, 5000):  # crosses digit-pair and millisecond boundaries
        assert many.mint_many(count) == [one.mint() for _ in range(count)]
        clock.now_ms += 1
    assert all(type(job_id) is JobId and JobId.parse(job_id.encode()) == job_id for job_id in many.mint_many(100))


def test_mint_many_is_all_or_nothing_at_the_mark() -> None:
    clock = FakeClock(EPOCH_MS + 1_000)
    minter = Minter.unleased(clock=clock)
    with pytest.raises(NodeLeaseExpiredError):
        minter.mint_many(1)
    minter.assign(7, after_ms=EPOCH_MS, mark_ms=clock.now_ms)
    with pytest.raises(NodeLeaseExpiredError):
        minter.mint_many(4096)
    assert len(minter.mint_many(4095)) == 4095
    with pytest.raises(NodeLeaseExpiredError):
        minter.mint_many(1)


def test_minting_starts_after_the_previous_holders_mark() -> None:
    clock = FakeClock(EPOCH_MS + 1000)
    minter = Minter.unleased(clock=clock)
    minter.assign(9, after_ms=EPOCH_MS + 300_000, mark_ms=EPOCH_MS + 400_000)
    assert minter.mint().minted_at_ms == EPOCH_MS + 300_001


def test_release_returns_the_last_timestamp() -> None:
    clock = FakeClock(EPOCH_MS + 1000)
    minter = Minter.unleased(clock=clock)
    minter.assign(9, after_ms=EPOCH_MS, mark_ms=EPOCH_MS + 2000)
    last = minter.mint()
    assert minter.release() == last.minted_at_ms
    with pytest.raises(NodeLeaseExpiredError):
        minter.mint()


@pytest.mark.slow
def test_minter_raises_in_forked_child() -> None:
    program = (
        "import os, sys\n"
        "from echomq.protocol.ids import Minter\n"
        "from echomq._utils.errors import NodeLeaseExpiredError\n"
        "minter = Minter(1)\n"
        "minter.mint()\n"
        "pid = os.fork()\n"
        "if pid == 0:\n"
        "    try:\n"
        "        minter.mint()\n"
        "    except NodeLeaseExpiredError:\n"
        "        os._exit(7)\n"
        "    os._exit(1)\n"
        "sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))\n"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False, env=dict(os.environ)).returncode == 7
