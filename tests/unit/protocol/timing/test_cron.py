"""Cron ticks across time zone offset changes, checked against a brute-force oracle."""

from datetime import UTC, datetime
from itertools import islice, pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from echomq.protocol.timing.triggers import Cron, DstFoldPolicy, DstGapPolicy
from tests.unit.protocol.timing.oracle import Expression, Field, expressions, minute_by_minute

HOUR_MS = 3_600_000
MINUTES = 3 * 24 * 60


def unix_s(value: str) -> int:
    """Parse a UTC time such as "2026-03-29 01:00" to Unix seconds."""
    return int(datetime.strptime(value, "%Y-%m-%d %H:%M").replace(tzinfo=UTC).timestamp())


# (zone, UTC time) of offset changes and calendar edge cases.
EDGE_CASES = [
    ("Europe/Berlin", "2026-03-29 01:00"),
    ("Europe/Berlin", "2026-10-25 01:00"),
    ("Europe/Berlin", "2028-02-29 00:00"),  # a leap day
    ("America/New_York", "2026-03-08 07:00"),
    ("America/New_York", "2026-11-01 06:00"),
    ("America/New_York", "2007-03-11 07:00"),  # first year of the new US rules
    ("Australia/Lord_Howe", "2026-04-04 15:00"),  # half an hour
    ("Australia/Lord_Howe", "2026-10-03 15:30"),
    ("Pacific/Apia", "2011-12-30 10:00"),  # skips a full day
    ("Antarctica/Troll", "2026-03-29 01:00"),  # two hours
    ("Antarctica/Troll", "2026-10-25 01:00"),
    ("Africa/Casablanca", "2026-02-15 02:00"),  # summer time ends for Ramadan
    ("Africa/Casablanca", "2026-03-22 02:00"),
    ("America/Caracas", "2007-12-09 07:00"),  # a new standard time, half an hour back
    ("America/Caracas", "2016-05-01 07:00"),
    ("Asia/Kathmandu", "1985-12-31 18:30"),  # a quarter of an hour
    ("America/Sao_Paulo", "2018-11-04 03:00"),  # at midnight: the day begins at 01:00
    ("America/Sao_Paulo", "2018-02-18 02:00"),
    ("Europe/Moscow", "2014-10-25 22:00"),  # permanent DST ends
    ("Africa/Cairo", "2023-04-27 22:00"),  # DST is reintroduced
    ("UTC", "2100-02-28 12:00"),  # no leap day
]


@pytest.mark.slow
@given(
    edge_case=st.sampled_from(EDGE_CASES),
    expression=expressions,
    before_min=st.integers(-30 * 60, 40 * 60),
    second=st.integers(0, 59),
    dst_gap=st.sampled_from(DstGapPolicy),
    dst_fold=st.sampled_from(DstFoldPolicy),
)
@settings(max_examples=250)
def test_runs_after_matches_oracle(
    edge_case: tuple[str, str],
    expression: Expression,
    before_min: int,
    second: int,
    dst_gap: DstGapPolicy,
    dst_fold: DstFoldPolicy,
) -> None:
    name, at = edge_case
    after_s = unix_s(at) - before_min * 60 + second
    oracle_ticks = minute_by_minute(
        expression,
        ZoneInfo(name),
        after_s,
        fire_after_gap=dst_gap is DstGapPolicy.AFTER or (dst_gap is DstGapPolicy.CRON and expression.is_fixed),
        fire_in_fold=dst_fold is DstFoldPolicy.BOTH or (dst_fold is DstFoldPolicy.CRON and not expression.is_fixed),
        minutes=MINUTES,
    )
    count = 20
    expected = [tick * 1000 for tick in islice(oracle_ticks, count)]
    ticks = list(islice(Cron(str(expression), name, dst_gap, dst_fold).runs_after(after_s * 1000), count))
    assert ticks[: len(expected)] == expected
    if len(expected) < count:
        end_ms = (after_s - after_s % 60 + MINUTES * 60) * 1000
        assert all(tick > end_ms for tick in ticks[len(expected) :])


@pytest.mark.slow
@given(
    edge_case=st.sampled_from(EDGE_CASES),
    expression=expressions,
    span_min=st.integers(1, 3000),
    limit=st.integers(1, 40),
)
@settings(max_examples=150)
@example(  # every minute, just after a skipped day
    edge_case=("Pacific/Apia", "2011-12-30 10:00"),
    expression=Expression(*[Field("*", frozenset(range(60)))] * 5),
    span_min=1,
    limit=40,
)
def test_last_runs_matches_tail_of_runs_after(
    edge_case: tuple[str, str], expression: Expression, span_min: int, limit: int
) -> None:
    name, at = edge_case
    cron = Cron(str(expression), name)
    until_ms = (unix_s(at) + 1000 * 60) * 1000
    after_ms = until_ms - span_min * 60_000
    ticks = []
    for tick in cron.runs_after(after_ms):
        if tick > until_ms:
            break
        ticks.append(tick)
    assert cron.last_runs(after_ms, until_ms, limit) == ticks[-limit:]


def test_last_runs_handles_decades_long_range() -> None:
    cron = Cron("0 3 * * FRI", "Pacific/Apia", DstGapPolicy.SKIP)
    until_ms = unix_s("2012-01-03 00:00") * 1000  # shortly after the skipped day
    ticks = cron.last_runs(0, until_ms, 6)
    assert ticks == list(islice(cron.runs_after(ticks[0] - 1), 6))
    assert next(cron.runs_after(ticks[-1])) > until_ms
    assert len(ticks) == 6


def test_runs_after_excludes_its_start() -> None:
    cron = Cron("0 * * * *")
    noon = unix_s("2026-06-01 12:00") * 1000
    assert next(cron.runs_after(noon - 1)) == noon
    assert next(cron.runs_after(noon)) == noon + HOUR_MS
    assert next(cron.runs_after(noon + 1)) == noon + HOUR_MS
    assert next(cron.runs_after(noon + 999)) == noon + HOUR_MS


def local_runs(cron: Cron, after: str, count: int) -> list[str]:
    runs = islice(cron.runs_after(unix_s(after) * 1000), count)
    return [datetime.fromtimestamp(run / 1000, ZoneInfo(cron.timezone)).strftime("%d %H:%M%z") for run in runs]


@pytest.mark.parametrize(
    ("dst_gap", "runs"),
    [
        (DstGapPolicy.CRON, ["28 02:30+0100", "29 03:00+0200", "30 02:30+0200"]),
        (DstGapPolicy.AFTER, ["28 02:30+0100", "29 03:00+0200", "30 02:30+0200"]),
        (DstGapPolicy.SKIP, ["28 02:30+0100", "30 02:30+0200", "31 02:30+0200"]),
    ],
)
def test_dst_gap_policy(dst_gap: DstGapPolicy, runs: list[str]) -> None:
    assert local_runs(Cron("30 2 * * *", "Europe/Berlin", dst_gap), "2026-03-28 00:00", 3) == runs


@pytest.mark.parametrize(
    ("dst_fold", "runs"),
    [
        (DstFoldPolicy.CRON, ["25 02:30+0200", "26 02:30+0100"]),
        (DstFoldPolicy.FIRST, ["25 02:30+0200", "26 02:30+0100"]),
        (DstFoldPolicy.BOTH, ["25 02:30+0200", "25 02:30+0100"]),
    ],
)
def test_dst_fold_policy(dst_fold: DstFoldPolicy, runs: list[str]) -> None:
    assert local_runs(Cron("30 2 * * *", "Europe/Berlin", dst_fold=dst_fold), "2026-10-25 00:00", 2) == runs


def test_wildcard_expression_keeps_even_spacing_across_dst() -> None:
    for at in ("2026-03-29 00:40", "2026-10-24 23:40"):
        runs = list(islice(Cron("*/20 * * * *", "Europe/Berlin").runs_after(unix_s(at) * 1000), 9))
        assert {later - earlier for earlier, later in pairwise(runs)} == {20 * 60_000}


def test_ticks_in_a_gap_collapse_into_one() -> None:
    cron = Cron("0,15,30,45 2,3 * * *", "Europe/Berlin")
    assert local_runs(cron, "2026-03-29 00:30", 3) == ["29 03:00+0200", "29 03:15+0200", "29 03:30+0200"]


def test_weekly_run_keeps_local_time_across_dst() -> None:
    cron = Cron("0 8 * * MON", "America/New_York")
    assert local_runs(cron, "2026-03-01 00:00", 3) == ["02 08:00-0500", "09 08:00-0400", "16 08:00-0400"]


def test_february_29_fires_only_in_leap_years() -> None:
    runs = islice(Cron("0 0 29 2 *", "Asia/Kathmandu").runs_after(unix_s("2094-01-01 00:00") * 1000), 3)
    assert [datetime.fromtimestamp(run / 1000, ZoneInfo("Asia/Kathmandu")).year for run in runs] == [2096, 2104, 2108]


def test_supports_sub_minute_utc_offsets() -> None:
    """Liberia used UTC-00:44:30 until 1972."""
    zone = ZoneInfo("Africa/Monrovia")
    cron = Cron("*/15 * * * *", "Africa/Monrovia")
    runs = list(islice(cron.runs_after(unix_s("1972-01-06 23:50") * 1000), 8))
    walls = [datetime.fromtimestamp(run / 1000, zone) for run in runs]
    assert all(wall.minute % 15 == wall.second == 0 for wall in walls)
    assert [wall.strftime("%d %H:%M") for wall in walls[:4]] == ["06 23:15", "06 23:30", "06 23:45", "07 00:45"]
