"""What the library does that we build on, and what it does with zones that we do not use."""

from datetime import UTC, datetime
from itertools import islice
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from echomq.protocol.timing import Cron

BERLIN, LORD_HOWE = ZoneInfo("Europe/Berlin"), ZoneInfo("Australia/Lord_Howe")


def ours(text: str, after: datetime, count: int) -> list[datetime]:
    assert isinstance(after.tzinfo, ZoneInfo)
    runs = Cron(text, after.tzinfo.key).runs_after(int(after.timestamp() * 1000))
    return [datetime.fromtimestamp(run / 1000, UTC) for run in islice(runs, count)]


def theirs(text: str, after: datetime, count: int) -> list[datetime]:
    return [run.astimezone(UTC) for run in islice(CronSim(text, after), count)]


@pytest.mark.parametrize(
    "text", ["30 2 * * *", "0,30 2,3 * * *", "15 * * * *", "*/20 * * * *", "*/20 2 * * *", "0 2-4 * * *"]
)
@pytest.mark.parametrize("day", [datetime(2026, 3, 28, 12, tzinfo=BERLIN), datetime(2026, 10, 24, 12, tzinfo=BERLIN)])
def test_where_clocks_jump_by_whole_hours_our_default_is_debians_cron_as_the_library_has_it(
    text: str, day: datetime
) -> None:
    assert ours(text, day, 40) == theirs(text, day, 40)


def test_asked_in_the_hour_that_is_shown_again_the_library_answers_with_the_past() -> None:
    second = datetime(2026, 10, 25, 2, 15, fold=1, tzinfo=BERLIN)
    assert theirs("30 2 * * *", second, 1)[0] < second
    assert ours("30 2 * * *", second, 1)[0] > second


def test_where_a_clock_is_set_back_by_half_an_hour_the_library_leaves_ticks_out() -> None:
    """01:45 is shown for the second time: 02:00 comes in a quarter of an hour, and 02:30 is what the library says."""
    second = datetime(2026, 4, 5, 1, 45, fold=1, tzinfo=LORD_HOWE)
    assert ours("*/15 2 * * *", second, 1)[0].astimezone(LORD_HOWE).strftime("%H:%M") == "02:00"
    assert theirs("*/15 2 * * *", second, 1)[0].astimezone(LORD_HOWE).strftime("%H:%M") != "02:00"


def test_without_a_zone_it_is_plain_calendar_arithmetic_both_ways() -> None:
    start = datetime(2026, 3, 29, 1, 50)  # noqa: DTZ001 - a reading of a clock
    forward = list(islice(CronSim("*/20 * * * *", start), 6))
    assert [wall.strftime("%H:%M") for wall in forward] == ["02:00", "02:20", "02:40", "03:00", "03:20", "03:40"]
    assert list(islice(CronSim("*/20 * * * *", forward[-1], reverse=True), 5)) == forward[-2::-1]
