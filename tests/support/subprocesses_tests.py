"""Runs Python subprocesses that are expected to succeed."""

import os
import subprocess
import sys

__all__ = ["run_python"]


def run_python(*arguments: str, **environ: str) -> list[str]:
    """Run Python, assert a zero exit code and empty stderr, and return the lines of stdout."""
    result = subprocess.run(
        [sys.executable, *arguments],
        env={**os.environ, **environ},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.splitlines()
