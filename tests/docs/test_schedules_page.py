"""The programs of docs/schedules.md do what it says, and what it shows of the command is what that shows."""

import re
from pathlib import Path

import pytest

from echomq import Cron, EchoMQ
from tests.docs.pages import check_program, operate, page, programs_of, promised

PAGE = page("docs/schedules.md")
PROGRAMS = programs_of(PAGE)


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One server for all: each program has a queue of its own."""
    return tmp_path_factory.mktemp("schedules")


def test_all_programs_are_found() -> None:
    assert len(PROGRAMS) == PAGE.count("```python") == 3
    assert all(promised(program) for program in PROGRAMS)


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_prints_what_the_page_says(program: str, home: Path) -> None:
    check_program(program, home)


def test_the_command_shows_what_the_page_says(home: Path) -> None:
    shown = re.search(r"^    \$ echomq (schedule next .*)\n((?:    .*\n)+)", PAGE, re.MULTILINE)
    assert shown is not None
    with EchoMQ(home=home, environ={}) as app:
        app.schedules_sync("mail").register("nightly", Cron("30 2 * * *", "Europe/Berlin"), b"")
        told = operate(home, *shown[1].split())
    assert told.splitlines() == [line[4:] for line in shown[2].splitlines()]
