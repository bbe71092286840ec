"""Tests for describing how a subprocess has ended."""

import pytest

from echomq.features.task_processes.subprocesses import describe_exit


@pytest.mark.parametrize(
    ("returncode", "expected"),
    [(3, "exited with code 3"), (-9, "was killed by SIGKILL"), (-99, "was killed by signal 99")],
)
def test_describe_exit(returncode: int, expected: str) -> None:
    assert describe_exit(returncode) == expected
