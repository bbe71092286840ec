"""Type-check sample user code with `mypy --strict`.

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


def test_pyright_accepts_injected_parameters_and_chains() -> None:
    command = [sys.executable, "-m", "pyright", "--pythonpath", sys.executable, "--project", str(Path(__file__).parent)]
    environ = {**os.environ, "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # Skips the online check for a newer version.
    result = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
