"""The cronsim behavior that echomq relies on, and the time zone bugs that it works around."""

from datetime import UTC, datetime
from itertools import islice
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from echomq.protocol.timing.triggers import Cron

BERLIN, LORD_HOWE = ZoneInfo("Europe/Berlin"), ZoneInfo("Australia/Lord_Howe")


def echomq_runs(expression: str, after: datetime, count: int) -> list[datetime]:
    assert isinstance(after.tzinfo, ZoneInfo)
    runs = Cron(expression, after.tzinfo.key).runs_after(int(after.timestamp() * 1000))
    return [datetime.fromtimestamp(run / 1000, UTC) for run in islice(runs, count)]


def cronsim_runs(expression: str, after: datetime, count: int) -> list[datetime]:
    return [run.astimezone(UTC) for run in islice(CronSim(expression, after), count)]


@pytest.mark.parametrize(
    "expression", ["30 2 * * *", "0,30 2,3 * * *", "15 * * * *", "*/20 * * * *", "*/20 2 * * *", "0 2-4 * * *"]
)
@pytest.mark.parametrize("day", [datetime(2026, 3, 28, 12, tzinfo=BERLIN), datetime(2026, 10, 24, 12, tzinfo=BERLIN)])
def test_default_policies_match_cronsim_for_one_hour_dst(expression: str, day: datetime) -> None:
    assert echomq_runs(expression, day, 40) == cronsim_runs(expression, day, 40)


def test_cronsim_returns_past_times_during_a_fold() -> None:
    in_fold = datetime(2026, 10, 25, 2, 15, fold=1, tzinfo=BERLIN)
    assert cronsim_runs("30 2 * * *", in_fold, 1)[0] < in_fold
    assert echomq_runs("30 2 * * *", in_fold, 1)[0] > in_fold


def test_cronsim_misses_ticks_after_a_half_hour_fold() -> None:
    """After the second 01:45 the next tick is 02:00, but cronsim returns 02:30."""
    in_fold = datetime(2026, 4, 5, 1, 45, fold=1, tzinfo=LORD_HOWE)
    assert echomq_runs("*/15 2 * * *", in_fold, 1)[0].astimezone(LORD_HOWE).strftime("%H:%M") == "02:00"
    assert cronsim_runs("*/15 2 * * *", in_fold, 1)[0].astimezone(LORD_HOWE).strftime("%H:%M") != "02:00"


def test_cronsim_iterates_naive_times_in_both_directions() -> None:
    start = datetime(2026, 3, 29, 1, 50)  # noqa: DTZ001 - deliberately naive
    forward = list(islice(CronSim("*/20 * * * *", start), 6))
    assert [wall.strftime("%H:%M") for wall in forward] == ["02:00", "02:20", "02:40", "03:00", "03:20", "03:40"]
    assert list(islice(CronSim("*/20 * * * *", forward[-1], reverse=True), 5)) == forward[-2::-1]
