"""Schedules that are written as they would be for another library."""

import re
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.errors import InvalidOptionError
from echomq.testing import memory_app


def report() -> None: ...


@pytest.mark.parametrize(
    ("days", "advised"),
    [
        ("1-7 * tue", "* * TUE#1"),
        ("8-14,22-28 3 7", "* 3 SUN#2,SUN#4"),
        ("29-31 * 1-2", "* * MON#5,TUE#5"),
        ("1-31 * 1", "* * 1"),
        ("15 * 0-6", "15 * *"),
        ("13 * 5", "13 * *"),
        ("L * 5L", "L * *"),
    ],
)
def test_two_day_fields_get_a_warning_with_another_expression(days: str, advised: str) -> None:
    with pytest.warns(UserWarning, match=re.escape(f'"0 9 {advised}"')) as caught:
        EchoMQ().cron(f"0 9 {days}")
    assert caught[0].filename == __file__
    EchoMQ().cron(f"0 9 {advised}")


@pytest.mark.parametrize("options", [{"misfire": "all"}, {"misfire": None}, {"overlaps": "skip"}])
def test_option_of_the_wrong_type_is_refused(options: dict[str, Any]) -> None:
    app = EchoMQ()
    task = app.task(report)
    with pytest.raises(InvalidOptionError):
        app.every(60, **options)(task)
    with memory_app(app), pytest.raises(InvalidOptionError):
        app.schedule("report", task.message(), every=60, **options)
