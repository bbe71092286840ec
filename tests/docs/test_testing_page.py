"""The program and the tests of docs/testing.md: they pass, satisfy a strict type checker, and leave nothing running."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from mypy import api

from echomq.testing import AttemptOutcome
from tests.docs.pages import ROOT, files_of, page

PAGE = page("docs/testing.md")
FILES = files_of(PAGE)
INI = "[pytest]\nasyncio_default_fixture_loop_scope = function\nfilterwarnings = error\n"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for name, text in {**FILES, "pytest.ini": INI}.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    return tmp_path


def test_every_example_is_a_file() -> None:
    assert len(FILES) == PAGE.count("```python") == 9


def run_pytest(project: Path, tests: str) -> subprocess.CompletedProcess[str]:
    """Run tests of a project whose server is nowhere."""
    plugins = ("-p", "_echomq_pytest", "-p", "pytest_asyncio.plugin", "-p", "no:cacheprovider")
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *plugins, tests],
        cwd=project,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "ECHOMQ_URL": "unix:///nowhere/at/all.sock"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def test_the_tests_pass(project: Path) -> None:
    done = run_pytest(project, ".")
    assert re.search(r"^13 passed", done.stdout, re.MULTILINE), done.stdout + done.stderr


def test_by_the_setting_no_test_reaches_the_server(project: Path) -> None:
    (project / "pytest.ini").unlink()
    (settings,) = re.findall(r"^```toml\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)
    (project / "pyproject.toml").write_text(settings, encoding="utf-8")
    (project / "test_bare.py").write_text(
        "from tasks import sign_up\n\ndef test_without_a_fixture() -> None:\n    sign_up(42)\n", encoding="utf-8"
    )
    done = run_pytest(project, "test_bare.py")
    assert re.search(r"^1 passed", done.stdout, re.MULTILINE), done.stdout + done.stderr


def test_each_fate_is_told() -> None:
    assert re.findall(r"^\| `([A-Z_]+)` \|", PAGE, re.MULTILINE) == [fate.name for fate in AttemptOutcome]


def test_they_satisfy_a_strict_type_checker(project: Path) -> None:
    files = [str(project / name) for name in FILES]
    out, err, code = api.run(["--strict", "--cache-dir", str(project / "cache"), *files])
    assert (code, err) == (0, ""), out


def test_each_link_leads_somewhere() -> None:
    links = re.findall(r"\]\(([\w./]+)", PAGE)
    assert links
    for link in links:
        assert (ROOT / "docs" / link).is_file(), link
