"""`echomq docs`, and that what echomq says to read or to install can be had."""

import re
import tomllib
from pathlib import Path

import pytest

from echomq.cli import main
from echomq.cli.commands import info
from echomq.cli.commands.info import pages, show_pages
from echomq.cli.exit_codes import ExitCode
from echomq.embedded import binaries
from echomq.errors import InvalidOptionError
from tests.unit.cli.helpers import Said

ROOT = Path(__file__).parents[3]


def test_the_pages_are_listed_with_what_they_are_about() -> None:
    said = Said()
    assert show_pages(None, said.view) is ExitCode.OK
    assert [line.split("  ")[0] for line in said.out.getvalue().splitlines()[1:]] == sorted(pages())
    assert "Tasks: functions as jobs" in said.out.getvalue()


def test_a_page_is_shown_as_it_is_written() -> None:
    for name in ("tasks", "tasks.md"):
        said = Said()
        assert show_pages(name, said.view) is ExitCode.OK
        assert said.out.getvalue() == (ROOT / "docs" / "tasks.md").read_text("utf-8")


def test_another_page_gets_the_near_one_and_all_there_are() -> None:
    with pytest.raises(InvalidOptionError, match=r"page='task' is not possible: .*handlers.* \(did you mean tasks\?\)"):
        show_pages("task", Said().view)


def test_an_installation_has_its_own_before_those_of_a_working_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "_docs").mkdir()
    (tmp_path / "_docs" / "tasks.md").write_text("# Mine\n")
    assert pages([tmp_path / "_docs", ROOT / "docs"]) == {"tasks": tmp_path / "_docs" / "tasks.md"}
    monkeypatch.setattr(info, "pages", dict)
    said = Said()
    assert show_pages(None, said.view) is ExitCode.PRECONDITION_FAILED


def test_every_page_that_a_sentence_sends_to_is_there() -> None:
    sources = (ROOT / "src" / "echomq").rglob("*.py")
    named = {name for path in sources for name in re.findall(r"`echomq docs (\w+)`", path.read_text("utf-8"))}
    assert {"module", "wire"} <= named <= set(pages())


def test_what_a_sentence_says_to_install_is_what_the_extras_are() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["optional-dependencies"]
    assert main.MISSING.endswith("pip install " + " ".join(f'"{each}"' for each in extras["cli"]))
    [embedded] = extras["embedded"]
    assert f'pip install "{embedded}", ' in Path(binaries.__file__).read_text("utf-8")
