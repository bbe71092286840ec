"""Run the examples of the README and of every documentation page. See `pages.py` for the conventions."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, check_program, files_of, page, programs_of, run_program, running_worker

_WORKER_COMMAND = re.compile(r"<!-- test: worker -->\n```sh\n(echomq worker .*)")


@pytest.mark.slow
@pytest.mark.parametrize("path", [path for path in PAGES if "```python" in page(path)])
def test_examples_print_documented_output(path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text, home = page(path), tmp_path / "home"
    monkeypatch.chdir(tmp_path)
    files = files_of(text)
    for name, source in files.items():
        (tmp_path / name).write_text(source, encoding="utf-8")
    if files:
        run_program("\n".join(f"import {Path(name).stem}" for name in files), home)

    with ExitStack() as stack:
        for command in _WORKER_COMMAND.findall(text):
            stack.enter_context(running_worker(command, tmp_path, home))
        for program in programs_of(text):
            check_program(program, home)
