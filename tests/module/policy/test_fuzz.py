"""A short run of tests/fuzz/policy.c, which fuzzes the util and policy layers under the sanitizers."""

import subprocess
from pathlib import Path

import pytest

from tests.module.helpers import POLICY_SOURCES, UBSAN_FLAGS, compile_c

HARNESS = Path(__file__).parents[2] / "fuzz" / "policy.c"


@pytest.mark.slow
def test_invariants_hold_for_random_input(tmp_path: Path) -> None:
    program = compile_c(tmp_path / "policy", *UBSAN_FLAGS, "-g", "-fsanitize=address", HARNESS, *POLICY_SOURCES)
    for seed in range(3):
        result = subprocess.run([program, str(seed), "1500"], capture_output=True, text=True, check=False)
        assert result.returncode == 0, f"seed {seed}: {result.stderr[-3000:]}"
