"""Checks for the pages on subprocesses and the context that the generic example runner does not cover."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from echomq import Context
from tests.docs.pages import environment, expected_output, files_of, page


@pytest.mark.slow
def test_subprocess_example_runs_as_script(tmp_path: Path) -> None:
    source = files_of(page("docs/how-to/retries.md"))["images.py"]
    path = tmp_path / "images.py"
    path.write_text(source, encoding="utf-8")
    env = environment(tmp_path / "home")
    output = subprocess.check_output([sys.executable, "-W", "error", path], env=env, text=True, timeout=120)
    assert output.splitlines() == expected_output(source)


def test_context_table_lists_every_public_member() -> None:
    table = page("docs/reference/tasks.md").partition("| Context member |")[2].partition("\n\n")[0]
    cells = re.findall(r"^\| (`.*?) \|", table, re.MULTILINE)
    documented = [name for cell in cells for name in re.findall(r"`(\w+)", cell)]
    assert sorted(documented) == [name for name in dir(Context) if not name.startswith("_")]
