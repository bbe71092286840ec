"""Mounting the dashboard without its extra."""

import subprocess
import sys

import pytest

# Python 3.15 prints no notes for an import that fails through `None` in `sys.modules`.
HIDE_STARLETTE = """
import sys

class Finder:
    def find_spec(self, name, path, target=None):
        if name == "starlette":
            raise ModuleNotFoundError("No module named 'starlette'", name=name)

sys.meta_path.insert(0, Finder())
"""


@pytest.mark.slow
@pytest.mark.parametrize("module", ["echomq.dashboard", "echomq.contrib.django.dashboard"])
def test_import_error_names_the_extra(module: str) -> None:
    code = f"{HIDE_STARLETTE}import {module}"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert 'pip install ".[dashboard]"' in result.stderr
