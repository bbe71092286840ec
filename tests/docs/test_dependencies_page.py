"""The programs of docs/handlers.md do what it says."""

import re
import subprocess
import sys
from pathlib import Path

from echomq import Context
from tests.docs.pages import check_program, environment, files_of, page, programs_of, promised

PAGE = page("docs/handlers.md")


def test_a_program_prints_what_the_page_says(tmp_path: Path) -> None:
    (program,) = programs_of(PAGE)
    check_program(program, tmp_path)


def test_a_file_with_a_task_for_a_process_prints_what_the_page_says(tmp_path: Path) -> None:
    ((name, text),) = files_of(PAGE).items()
    path = tmp_path / name
    path.write_text(text, encoding="utf-8")
    done = subprocess.run(
        [sys.executable, "-W", "error", str(path)],
        env=environment(tmp_path / "home"),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout.splitlines()) == (0, promised(text)), done.stderr


def test_all_programs_are_found() -> None:
    assert PAGE.count("```python") == 2


def test_the_table_of_the_context_has_all_that_it_offers() -> None:
    rows = re.findall(r"^\| (`.*?) \|", PAGE.partition("| of a `Context` |")[2].partition("\n\n")[0], re.MULTILINE)
    told = [name for row in rows for name in re.findall(r"`(\w+)", row)]
    assert sorted(told) == sorted(name for name in dir(Context) if not name.startswith("_"))
