"""What the pages say of `echomq worker` is what the command takes."""

import re
from collections.abc import Callable

import pytest
import typer

from echomq.cli.app import app
from echomq.cli.commands import worker
from echomq.worker import WorkerOptions
from echomq.worker.runtime import RuntimeConfig
from tests.docs.pages import page

COMMAND = typer.main.get_command(app).commands["worker"]  # type: ignore[attr-defined]  # the classes are Typer's own
LINE = re.compile(r"^    echomq worker (.+?)(?: +#.*)?$", re.MULTILINE)


def flags() -> set[str]:
    return {
        option
        for parameter in COMMAND.params
        for option in (*parameter.opts, *parameter.secondary_opts)
        if option.startswith("--") and not parameter.hidden
    }


def test_each_command_line_of_the_pages_can_be_given() -> None:
    lines = [line for path in ("docs/cli.md", "docs/operating.md") for line in LINE.findall(page(path))]
    assert len(lines) >= 3
    for line in lines:
        COMMAND.make_context("worker", line.split()).close()


def test_the_table_has_every_flag_and_no_other() -> None:
    section = page("docs/cli.md").partition("\n## The worker\n")[2].partition("\n## ")[0]
    named = {
        flag for row in re.findall(r"^\| (`--.*?) \|", section, re.MULTILINE) for flag in re.findall(r"--[\w-]+", row)
    }
    assert named == flags()


def test_what_a_worker_is_told_by_flags_is_what_it_does(monkeypatch: pytest.MonkeyPatch) -> None:
    plans: list[RuntimeConfig] = []

    def run(plan: Callable[[], RuntimeConfig]) -> int:
        plans.append(plan())
        return 0

    monkeypatch.setattr(worker, "run", run)
    words = "m:app --max-attempts 5 --cpu-processes 2 --purge-dead 86400 --grace 0.5 --lease 7 --concurrency 3"
    with COMMAND.make_context("worker", words.split()) as context, pytest.raises(typer.Exit):
        COMMAND.invoke(context)
    assert plans[0].options == WorkerOptions(
        max_attempts=5, cpu_processes=2, purge_dead_after=86400, shutdown_timeout=0.5, lease=7, concurrency=3
    )
    with COMMAND.make_context("worker", ["m:app"]) as context, pytest.raises(typer.Exit):
        COMMAND.invoke(context)
    assert plans[1].options == WorkerOptions()
