"""Programs that are to end well and to complain of nothing."""

import os
import subprocess
import sys

__all__ = ["run_python"]


def run_python(*arguments: str, **environ: str) -> list[str]:
    """Run Python with these arguments, and more in its environment, and return the lines that it printed."""
    done = subprocess.run(
        [sys.executable, *arguments],
        env={**os.environ, **environ},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()
