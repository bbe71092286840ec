"""Type-check sample user code with `mypy --strict`, and some of it with pyright.

Files in `accept/` must pass. Files in `reject/` must produce exactly the errors in their `# error: code` comments.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.files import find_files

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
SAMPLES = [path.relative_to(ROOT) for path in find_files(Path(__file__).resolve().parent, "*/*.py")]
REPORTED = re.compile(r"^(.*?):(\d+): error: .*\[([\w-]+)\]$", re.MULTILINE)
REPORTED_BY_PYRIGHT = re.compile(r"(\w+)[/\\](\w+)\.py:(\d+):\d+ - error")
EXPECTED = re.compile(r"# error: ([\w-]+(?:, [\w-]+)*)$")


def test_mypy_reports_exactly_the_expected_errors() -> None:
    expected = [
        (str(path), str(number), code)
        for path in SAMPLES
        for number, line in enumerate((ROOT / path).read_text(encoding="utf-8").splitlines(), start=1)
        if (match := EXPECTED.search(line))
        for code in match[1].split(", ")
    ]
    assert {path for path, _, _ in expected} == {str(path) for path in SAMPLES if path.parent.name == "reject"}

    # One run for all samples, because analyzing echomq itself takes most of the time.
    command = [sys.executable, "-m", "mypy", "--strict", *map(str, SAMPLES)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    assert sorted(REPORTED.findall(result.stdout)) == sorted(expected), result.stdout + result.stderr


def test_pyright_reports_exactly_the_expected_lines() -> None:
    """pyrightconfig.json lists the samples. pyright has other error codes than mypy, so only lines are compared."""
    lines = (ROOT / "tests/typing/reject/task_calls.py").read_text(encoding="utf-8").splitlines()
    expected = {("reject", "task_calls", str(number)) for number, line in enumerate(lines, 1) if EXPECTED.search(line)}
    command = [sys.executable, "-m", "pyright", "--pythonpath", sys.executable, "--project", str(Path(__file__).parent)]
    environ = {**os.environ, "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # Skips the online check for a newer version.
    result = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=300, check=False)
    assert set(REPORTED_BY_PYRIGHT.findall(result.stdout)) == expected, result.stdout + result.stderr
