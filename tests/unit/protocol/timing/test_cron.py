"""The ticks of cron texts in time zones, against an oracle that looks at each minute."""

from datetime import UTC, datetime
from itertools import islice, pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy
from tests.unit.protocol.timing.oracle import Field, Text, minute_by_minute, texts

HOUR_MS = 3_600_000
MINUTES = 3 * 24 * 60


def instant(words: str) -> int:
    """Return the Unix s of a UTC reading, as 2026-03-29 01:00."""
    return int(datetime.strptime(words, "%Y-%m-%d %H:%M").replace(tzinfo=UTC).timestamp())


# Zones, each with the UTC instant of a jump of its clock, or of another turn of its rules.
TURNS = [
    ("Europe/Berlin", "2026-03-29 01:00"),
    ("Europe/Berlin", "2026-10-25 01:00"),
    ("Europe/Berlin", "2028-02-29 00:00"),  # a leap day
    ("America/New_York", "2026-03-08 07:00"),
    ("America/New_York", "2026-11-01 06:00"),
    ("America/New_York", "2007-03-11 07:00"),  # the first year of another rule
    ("Australia/Lord_Howe", "2026-04-04 15:00"),  # half an hour
    ("Australia/Lord_Howe", "2026-10-03 15:30"),
    ("Pacific/Apia", "2011-12-30 10:00"),  # a whole day is left out
    ("Antarctica/Troll", "2026-03-29 01:00"),  # two hours
    ("Antarctica/Troll", "2026-10-25 01:00"),
    ("Africa/Casablanca", "2026-02-15 02:00"),  # summer time ends for Ramadan
    ("Africa/Casablanca", "2026-03-22 02:00"),
    ("America/Caracas", "2007-12-09 07:00"),  # a new standard time, half an hour back
    ("America/Caracas", "2016-05-01 07:00"),
    ("Asia/Kathmandu", "1985-12-31 18:30"),  # a quarter of an hour
    ("America/Sao_Paulo", "2018-11-04 03:00"),  # at midnight: the day begins at 01:00
    ("America/Sao_Paulo", "2018-02-18 02:00"),
    ("Europe/Moscow", "2014-10-25 22:00"),  # from summer time for ever to winter time for ever
    ("Africa/Cairo", "2023-04-27 22:00"),  # summer time comes back after years
    ("UTC", "2100-02-28 12:00"),  # no leap day
]


@given(
    turn=st.sampled_from(TURNS),
    text=texts,
    before_min=st.integers(-30 * 60, 40 * 60),
    second=st.integers(0, 59),
    skipped=st.sampled_from(DstGapPolicy),
    repeated=st.sampled_from(DstFoldPolicy),
)
@settings(max_examples=250)
def test_they_are_those_of_the_oracle(
    turn: tuple[str, str], text: Text, before_min: int, second: int, skipped: DstGapPolicy, repeated: DstFoldPolicy
) -> None:
    name, at = turn
    after_s = instant(at) - before_min * 60 + second
    wanted = minute_by_minute(
        text,
        ZoneInfo(name),
        after_s,
        makes_up=skipped is DstGapPolicy.AFTER or (skipped is DstGapPolicy.CRON and text.is_fixed),
        runs_again=repeated is DstFoldPolicy.BOTH or (repeated is DstFoldPolicy.CRON and not text.is_fixed),
        minutes=MINUTES,
    )
    count = 20
    first = [tick * 1000 for tick in islice(wanted, count)]
    found = list(islice(Cron(str(text), name, skipped, repeated).runs_after(after_s * 1000), count))
    assert found[: len(first)] == first
    if len(first) < count:
        end_ms = (after_s - after_s % 60 + MINUTES * 60) * 1000
        assert all(tick > end_ms for tick in found[len(first) :])


@given(turn=st.sampled_from(TURNS), text=texts, span_min=st.integers(1, 3000), most=st.integers(1, 40))
@settings(max_examples=150)
@example(  # each minute, and the last day was left out
    turn=("Pacific/Apia", "2011-12-30 10:00"),
    text=Text(*[Field("*", frozenset(range(60)))] * 5),
    span_min=1,
    most=40,
)
def test_the_last_ones_are_the_end_of_all(turn: tuple[str, str], text: Text, span_min: int, most: int) -> None:
    name, at = turn
    cron = Cron(str(text), name)
    until_ms = (instant(at) + 1000 * 60) * 1000
    after_ms = until_ms - span_min * 60_000
    found = []
    for tick in cron.runs_after(after_ms):
        if tick > until_ms:
            break
        found.append(tick)
    assert cron.last_runs(after_ms, until_ms, most) == found[-most:]


def test_the_last_ones_of_years_are_found_without_walking_through_them() -> None:
    cron = Cron("0 3 * * FRI", "Pacific/Apia", DstGapPolicy.SKIP)
    until_ms = instant("2012-01-03 00:00") * 1000  # right behind the day that was left out
    found = cron.last_runs(0, until_ms, 6)
    assert found == list(islice(cron.runs_after(found[0] - 1), 6))
    assert next(cron.runs_after(found[-1])) > until_ms
    assert len(found) == 6


def test_a_tick_comes_strictly_after_the_instant_given() -> None:
    cron = Cron("0 * * * *")
    noon = instant("2026-06-01 12:00") * 1000
    assert next(cron.runs_after(noon - 1)) == noon
    assert next(cron.runs_after(noon)) == noon + HOUR_MS
    assert next(cron.runs_after(noon + 1)) == noon + HOUR_MS
    assert next(cron.runs_after(noon + 999)) == noon + HOUR_MS


def local(cron: Cron, after: str, count: int) -> list[str]:
    runs = islice(cron.runs_after(instant(after) * 1000), count)
    return [datetime.fromtimestamp(run / 1000, ZoneInfo(cron.timezone)).strftime("%d %H:%M%z") for run in runs]


@pytest.mark.parametrize(
    ("skipped", "runs"),
    [
        (DstGapPolicy.CRON, ["28 02:30+0100", "29 03:00+0200", "30 02:30+0200"]),
        (DstGapPolicy.AFTER, ["28 02:30+0100", "29 03:00+0200", "30 02:30+0200"]),
        (DstGapPolicy.SKIP, ["28 02:30+0100", "30 02:30+0200", "31 02:30+0200"]),
    ],
)
def test_a_time_of_day_that_is_left_out_comes_right_after_the_jump_or_not_at_all(
    skipped: DstGapPolicy, runs: list[str]
) -> None:
    assert local(Cron("30 2 * * *", "Europe/Berlin", skipped), "2026-03-28 00:00", 3) == runs


@pytest.mark.parametrize(
    ("repeated", "runs"),
    [
        (DstFoldPolicy.CRON, ["25 02:30+0200", "26 02:30+0100"]),
        (DstFoldPolicy.FIRST, ["25 02:30+0200", "26 02:30+0100"]),
        (DstFoldPolicy.BOTH, ["25 02:30+0200", "25 02:30+0100"]),
    ],
)
def test_a_time_of_day_that_is_shown_twice_comes_once_or_each_time(repeated: DstFoldPolicy, runs: list[str]) -> None:
    assert local(Cron("30 2 * * *", "Europe/Berlin", dst_fold=repeated), "2026-10-25 00:00", 2) == runs


def test_what_runs_every_so_often_goes_on_evenly_over_both_jumps() -> None:
    for at in ("2026-03-29 00:40", "2026-10-24 23:40"):
        runs = list(islice(Cron("*/20 * * * *", "Europe/Berlin").runs_after(instant(at) * 1000), 9))
        assert {later - earlier for earlier, later in pairwise(runs)} == {20 * 60_000}


def test_times_that_are_left_out_together_have_one_tick() -> None:
    cron = Cron("0,15,30,45 2,3 * * *", "Europe/Berlin")
    assert local(cron, "2026-03-29 00:30", 3) == ["29 03:00+0200", "29 03:15+0200", "29 03:30+0200"]


def test_case_59_a_weekly_time_stays_the_same_on_the_clock_of_its_zone() -> None:
    cron = Cron("0 8 * * MON", "America/New_York")
    assert local(cron, "2026-03-01 00:00", 3) == ["02 08:00-0500", "09 08:00-0400", "16 08:00-0400"]


def test_leap_days_come_in_leap_years_only() -> None:
    runs = islice(Cron("0 0 29 2 *", "Asia/Kathmandu").runs_after(instant("2094-01-01 00:00") * 1000), 3)
    assert [datetime.fromtimestamp(run / 1000, ZoneInfo("Asia/Kathmandu")).year for run in runs] == [2096, 2104, 2108]


def test_offsets_of_odd_seconds_are_no_trouble() -> None:
    """Liberia's clock was 44 min 30 s behind UTC until 1972, and then leapt to it."""
    zone = ZoneInfo("Africa/Monrovia")
    cron = Cron("*/15 * * * *", "Africa/Monrovia")
    runs = list(islice(cron.runs_after(instant("1972-01-06 23:50") * 1000), 8))
    walls = [datetime.fromtimestamp(run / 1000, zone) for run in runs]
    assert all(wall.minute % 15 == wall.second == 0 for wall in walls)
    assert [wall.strftime("%d %H:%M") for wall in walls[:4]] == ["06 23:15", "06 23:30", "06 23:45", "07 00:45"]
