"""The upgrade steps of the changelog, and what each has to do with the last release's examples."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from tests.upgrade.last_release.release import ROOT, VERSION, ProgramError


@dataclass(frozen=True)
class Step:
    """An intended break.

    Attributes:
        title: The bold words that start the step in the changelog.
        names: The entries that `test_names.py` finds in the last release, but not in this tree.
        examples: The tests of the last release that fail until the step is applied.
        slowed: The tests that may miss a deadline until the step is applied. They only run after it.
        error: Text that the report of each of those failures contains.
        edits: What the step tells a user to do, as a file of the last release, a string and its replacement.
    """

    title: str
    names: tuple[str, ...] = ()
    examples: tuple[str, ...] = ()
    slowed: tuple[str, ...] = ()
    error: str = ""
    edits: tuple[tuple[str, str, str], ...] = ()

    def apply(self, tree: Path) -> None:
        for name, old, new in self.edits:
            text = (tree / name).read_text("utf-8")
            assert old in text, f"{name} does not contain {old!r}"
            (tree / name).write_text(text.replace(old, new), "utf-8")


def _programs_of(*pages: str) -> tuple[str, ...]:
    return tuple(
        f"tests/docs/test_examples.py::test_examples_print_documented_output[docs/{each}.md]" for each in pages
    )


STEPS: Final = (
    Step(
        "Keep threads if your jobs share state",
        # The shop's workers are in its own processes, where they would run one `def` job at a time.
        slowed=("tests/e2e/test_demo_dashboard.py::test_runs_workload_until_interrupted_and_leaves_nothing_behind",),
        edits=(("examples/demo/shop/tasks.py", "EchoMQ(", 'EchoMQ(task_defaults={"executor": "thread"}, '),),
    ),
    Step("Move Django's cache", names=("W002",)),
    Step(
        "Ask for the embedded server",
        examples=_programs_of(
            "how-to/choosing",
            "how-to/high-availability",
            "how-to/hooks",
            "how-to/inspection",
            "how-to/limits",
            "how-to/results",
            "how-to/schedules",
            "how-to/security",
            "how-to/unique-jobs",
            "protocol/low-level-api",
            "reference/serialization",
            "reference/sharding",
        ),
        error="no worker is using the embedded server",
        edits=(
            ("tests/docs/pages.py", '"ECHOMQ_HOME": str(home)', '"ECHOMQ_HOME": str(home), "ECHOMQ_EMBEDDED": "1"'),
        ),
    ),
    Step(
        "Pass `outbox=` to SQLAlchemy's `install`",
        names=("install(outbox=False)", "install requires (app, engine)"),
        examples=_programs_of("how-to/frameworks"),
        error="install() missing 1 required keyword-only argument: 'outbox'",
        edits=(("docs/how-to/frameworks.md", "install(app, engine)", "install(app, engine, outbox=False)"),),
    ),
    Step(
        "Drop checks for workers without remote control",
        names=(
            "ControlOutcome.UNSUPPORTED",
            "ControlOutcome.UNSUPPORTED = 'unsupported'",
            "WorkerInfo.control_id = None",
        ),
    ),
    Step("Set a shutdown timeout", names=("echomq worker --shutdown-timeout 20",)),
    Step("Pass `--processes N` if async or thread tasks need several cores", names=("setswitchinterval",)),
)


def read_changelog() -> dict[str, str]:
    """Return the text of each step since the last release, by title."""
    newer, heading, _ = (ROOT / "CHANGELOG.md").read_text("utf-8").partition(f"\n## {VERSION} ")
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
