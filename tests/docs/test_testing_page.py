"""The sample project in the testing guide passes its tests and type-checks."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from mypy import api

from echomq.testing import AttemptOutcome
from tests.docs.pages import files_of, page

PAGE = page("docs/testing.md")
FILES = files_of(PAGE)
INI = "[pytest]\nasyncio_default_fixture_loop_scope = function\nfilterwarnings = error\n"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for name, text in {**FILES, "pytest.ini": INI}.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    return tmp_path


def test_every_example_is_a_file() -> None:
    assert len(FILES) == PAGE.count("```python")


def run_pytest(project: Path, tests: str) -> subprocess.CompletedProcess[str]:
    """Run pytest with an unreachable server address."""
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


@pytest.mark.slow
def test_sample_tests_pass(project: Path) -> None:
    result = run_pytest(project, ".")
    assert re.search(r"^12 passed", result.stdout, re.MULTILINE), result.stdout + result.stderr


@pytest.mark.slow
def test_application_fixture_isolates_every_test(project: Path) -> None:
    (project / "test_bare.py").write_text(
        "from tasks import sign_up\n\ndef test_without_a_fixture() -> None:\n    sign_up(42)\n", encoding="utf-8"
    )
    result = run_pytest(project, "test_bare.py")
    assert re.search(r"^1 passed", result.stdout, re.MULTILINE), result.stdout + result.stderr


def test_docstring_lists_every_outcome() -> None:
    documented = re.findall(r"^ +([A-Z_]+): ", AttemptOutcome.__doc__ or "", re.MULTILINE)
    assert documented == [outcome.name for outcome in AttemptOutcome]


@pytest.mark.extended
def test_samples_pass_strict_mypy(project: Path) -> None:
    files = [str(project / name) for name in FILES]
    out, err, code = api.run(["--strict", "--cache-dir", str(project / "cache"), *files])
    assert (code, err) == (0, ""), out
