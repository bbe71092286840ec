"""The upgrade steps of the changelog, and what each has to do with the last release's examples."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from tests.upgrade.last_release.release import LAST, ROOT, ProgramError


@dataclass(frozen=True)
class Step:
    """An intended break.

    Attributes:
        title: The bold words that start the step in the changelog.
        names: The entries that `test_names.py` finds in the last release, but not in this tree.
        examples: The tests of the last release that fail until the step is applied.
        error: Text that the report of each of those failures contains.
        edits: What the step tells a user to do, as a file of the last release, a string and its replacement.
    """

    title: str
    names: tuple[str, ...] = ()
    examples: tuple[str, ...] = ()
    error: str = ""
    edits: tuple[tuple[str, str, str], ...] = ()

    def apply(self, tree: Path) -> None:
        for name, old, new in self.edits:
            text = (tree / name).read_text("utf-8")
            assert old in text, f"{name} does not contain {old!r}"
            (tree / name).write_text(text.replace(old, new), "utf-8")


STEPS: Final[tuple[Step, ...]] = (
    Step("Give Django workers a URL"),
    Step("Move prefixed Django settings"),
    Step("Name the limits of renamed tasks"),
    Step("Annotate the parameters of keys"),
    Step("Increase `version` before you remove a field"),
    Step("Check your loops over `ctx.iterate`"),
    Step("Expect single errors in a `retry_strategy`"),
    Step("Pass ids instead of passwords if you rerun jobs"),
    Step("Force the removal of jobs with undos"),
    Step("Let tests ask for a real server"),
    Step("Let a unique task repeat with `Snooze`"),
    Step("Create values for one process in a lifespan"),
    Step("Add `--process-pool-size 0` if `def` jobs must run in the worker processes"),
    Step('Check your tasks with `executor="process"`'),
)
"""The steps since the last release."""


def read_changelog() -> dict[str, str]:
    """Return the text of each step since the last release, by title."""
    newer, heading, _ = (ROOT / "CHANGELOG.md").read_text("utf-8").partition(f"\n## {LAST.version} ")
    assert heading
    sections = "".join(re.findall(r"^### Upgrading\n(.*?)(?=^#{2,3} |\Z)", newer, re.DOTALL | re.MULTILINE))
    steps = re.findall(r"^\d+\. \*\*(.+?)\.\*\*(.*(?:\n .*)*)", sections, re.MULTILINE)
    return {title: " ".join(text.split()) for title, text in steps}


def quote(title: str, text: str) -> str:
    """Return a string that a test copies from a step, and check that the step has it."""
    assert text in read_changelog()[title], f"the step {title!r} does not say {text!r}"
    return text


@contextmanager
def broken_until(title: str, error: str) -> Iterator[None]:
    """Expect a program to fail with this text in its output, because a step has not been applied yet."""
    assert title in read_changelog(), f"the changelog has no step {title!r}"
    with pytest.raises(ProgramError, match=re.escape(error)):
        yield
