"""The programs of docs/tasks.md do what it says."""

import itertools
import pydoc
import re
import subprocess
import sys
from pathlib import Path

import pytest

from echomq import ConnectionOptions, EchoMQ, WorkerOptions
from echomq.tasks import EnqueueOptions, TaskKind, TaskOptions
from echomq.tasks.definition import define_task
from tests.docs.pages import check_program, environment, page, programs_of, promised

PAGE = page("docs/tasks.md")
PROGRAMS = programs_of(PAGE)


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One server for all: each program has a queue of its own."""
    return tmp_path_factory.mktemp("tasks")


def test_all_programs_are_found() -> None:
    assert len(PROGRAMS) == PAGE.count("```python") == 6
    assert all(promised(program) for program in PROGRAMS)


@pytest.mark.parametrize("program", PROGRAMS, ids=["first", "plain", "events", "repeating", "part", "changing"])
def test_a_program_prints_what_the_page_says(program: str, home: Path) -> None:
    check_program(program, home)


def test_a_worker_of_several_files_knows_their_tasks(home: Path, tmp_path: Path) -> None:
    (files,) = re.findall(r"^```py\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)
    for name, text in re.findall(r"^# (\w+\.py)\n(.*?)(?=^# \w+\.py\n|\Z)", files, re.DOTALL | re.MULTILINE):
        (tmp_path / name).write_text(text, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, "-m", "echomq", "worker", "shop:app", "--burst"],
        cwd=tmp_path,
        env=environment(home),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    for queue, task in (("mails", "welcome"), ("bills", "charge")):
        assert re.search(
            f"queue {queue}: the worker has started on .*, 10 slots.*; it knows the task {task}$", done.stderr, re.M
        )


def table(under: str, head: str) -> dict[str, list[str]]:
    """Return the first table of this head after a heading: the cells of each row by its first."""
    lines = PAGE.partition(under)[2].partition(head)[2].splitlines()[2:]
    rows = itertools.takewhile(lambda line: line.startswith("| "), lines)
    cells = [[cell.strip() for cell in row.strip("|").split(" | ")] for row in rows]
    return {first.strip("`"): rest for first, *rest in cells}


HEAD = "| option | unit | default | meaning |"


def test_the_table_of_enqueueing_has_each_option_in_order() -> None:
    assert list(table("## Declaring and enqueueing", HEAD)) == list(EnqueueOptions.__annotations__)


def test_the_table_of_a_task_has_each_option_in_order_with_its_default() -> None:
    told = table("## Options of a task", HEAD)
    assert list(told) == list(TaskOptions.__annotations__)
    assert {name: default.strip("`") for name, (_, default, _) in told.items()} == defaults()
    assert f"which are {WorkerOptions().max_attempts} (" in told["max_attempts"][2]


def defaults() -> dict[str, str]:
    """Return what holds for a task without options, as the pages write it."""
    without = define_task(_plain, {})
    policy = without.policy
    assert without.name == "_plain"
    values = {
        "queue": without.queue,
        "lane": without.lane,
        "max_attempts": policy.max_attempts,
        "timeout": without.timeout_ms,
        "backoff": policy.backoff,
        "retry_on": policy.retry_on,
        "never_retry": policy.never_retry,
        "decide": policy.retry_strategy,
        "v": without.version,
        "encoding": without.encoding,
        "result_ttl": (without.result_ttl_ms or 0) // 1000,
        "expires_in": without.expires_in_ms,
        "cpu": without.kind is TaskKind.PROCESS,
    }
    return {"name": "the function's"} | {name: repr(value).replace("'", '"') for name, value in values.items()}


def _plain(number: int) -> int:
    return number


def test_the_help_of_the_decorator_and_of_enqueueing_has_each_option() -> None:
    app = EchoMQ("valkey://nowhere")
    shown = pydoc.plain(pydoc.render_doc(app.task))
    assert dict(re.findall(r"^ \|  (\w+) \((.*?)\): ", shown, re.MULTILINE)) == defaults()
    shown = pydoc.plain(pydoc.render_doc(app.task(_plain).enqueue))
    assert re.findall(r"^ \|  (\w+): ", shown, re.MULTILINE) == list(EnqueueOptions.__annotations__)


def test_the_waits_of_an_absent_server_are_the_settings() -> None:
    assert f"`reply_timeout_ms` ({ConnectionOptions().reply_timeout_ms // 1000} s)" in " ".join(PAGE.split())
