"""Timings check themselves, have one form, and are equal when they mean the same."""

import contextlib
from datetime import timedelta
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq.errors import InvalidOptionError
from echomq.protocol.timing import MAX_PERIOD_MS, Cron, DstFoldPolicy, DstGapPolicy, Every

NOW = 1_790_000_000_123


@pytest.mark.parametrize(
    ("text", "normal"),
    [
        ("  0   0 * *  mon ", "0 0 * * MON"),
        ("0 0 * jan-mar *", "0 0 * JAN-MAR *"),
        ("@daily", "0 0 * * *"),
        ("@Yearly", "0 0 1 1 *"),
        ("0 12 lw * *", "0 12 LW * *"),
        ("0 12 * * 1#2", "0 12 * * 1#2"),
        ("0 12 * * 7", "0 12 * * 7"),
    ],
)
def test_a_cron_text_has_one_normal_form(text: str, normal: str) -> None:
    assert Cron(text).expression == normal
    assert Cron(text) == Cron(normal)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("* * * *", "five fields"),
        ("", "five fields"),
        ("* * * * * *", "use a period"),
        ("60 * * * *", "bad minute"),
        ("* 24 * * *", "bad hour"),
        ("* * 0 * *", "bad day-of-month"),
        ("* * * 13 *", "bad month"),
        ("* * * * 8", "bad day-of-week"),
        ("*/0 * * * *", "bad minute"),
        ("5-1 * * * *", "bad minute"),
        ("1,,2 * * * *", "bad minute"),
        ("0 0 30 2 *", "bad day-of-month"),
        ("* * */20 * 1L", "once in 50 years"),  # the last Monday is never the 1st or the 21st
        ("@often", "@hourly"),
        ("1," * 200 + "1 * * * *", "256 characters"),
        (None, "a text"),
    ],
)
def test_a_text_that_is_none_is_refused_with_the_reason(text: str, said: str) -> None:
    with pytest.raises(InvalidOptionError, match=said):
        Cron(text)


@given(st.text(alphabet="0123456789*/,-#LWMONJAFEB @\n²é", max_size=40))
def test_any_text_is_taken_or_refused_and_nothing_else(text: str) -> None:
    with contextlib.suppress(InvalidOptionError):
        assert next(Cron(text).runs_after(NOW)) > NOW


@pytest.mark.parametrize(
    "zone", ["Nowhere/At_All", "", "localtime", "../../etc/passwd", "/etc/passwd", "Europe", None, 7]
)
def test_a_zone_that_is_none_is_refused(zone: str) -> None:
    with pytest.raises(InvalidOptionError, match="IANA"):
        Cron("@daily", zone)


def test_policies_are_taken_by_their_words() -> None:
    assert Cron("@daily", "UTC", "skip", "both") == Cron("@daily", "UTC", DstGapPolicy.SKIP, DstFoldPolicy.BOTH)  # type: ignore[arg-type]  # as read from a record
    with pytest.raises(InvalidOptionError, match="cron, after, skip"):
        Cron("@daily", "UTC", "both")  # type: ignore[arg-type]  # what is tested


@pytest.mark.parametrize("period", [0, -1, MAX_PERIOD_MS + 1, 1.5, True, None])
def test_a_period_is_a_whole_number_of_ms(period: int) -> None:
    with pytest.raises(InvalidOptionError, match="period_ms"):
        Every(period)


def test_a_period_can_be_given_as_a_timedelta() -> None:
    assert Every.from_timedelta(timedelta(minutes=5), phase_ms=7) == Every(300_000, 7)
    for period in (timedelta(microseconds=1), timedelta(0), 5):
        with pytest.raises(InvalidOptionError):
            Every.from_timedelta(period)  # type: ignore[arg-type]  # what is tested


@given(period=st.integers(1, 10**9), phase=st.integers(0, 10**13), after=st.integers(0, 10**13))
def test_the_ticks_of_a_period_lie_whole_periods_from_the_phase(period: int, phase: int, after: int) -> None:
    runs = list(islice(Every(period, phase).runs_after(after), 3))
    assert after < runs[0] <= after + period
    assert all((run - phase) % period == 0 for run in runs)
    assert runs == [runs[0], runs[0] + period, runs[0] + 2 * period]


def test_nobody_knows_the_ticks_of_a_period_without_a_phase() -> None:
    with pytest.raises(InvalidOptionError, match="phase_ms"):
        next(Every(5).runs_after(0))
