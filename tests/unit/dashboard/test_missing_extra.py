"""Mounting the dashboard without its extra."""

import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.parametrize("module", ["echomq.dashboard", "echomq.contrib.django.dashboard"])
def test_import_error_names_the_extra(module: str) -> None:
    code = f"import sys; sys.modules['starlette'] = None; import {module}"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert 'pip install ".[dashboard]"' in result.stderr
