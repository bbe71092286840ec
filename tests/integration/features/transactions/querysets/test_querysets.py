"""`ctx.iterate` over a QuerySet yields what a `for` loop would, with and without interruptions.

`--explore` draws new seeds. `ECHOMQ_TEST_SEEDS=100:400` runs a range of seeds, and `ECHOMQ_TEST_SEEDS=7` only one.
"""

import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.seeds import choose_seeds

PROGRAM = "tests.integration.features.transactions.querysets.compare"
SEEDS = range(20)


@pytest.mark.slow
def test_loop_yields_what_a_plain_loop_would(database: sa.URL, request: pytest.FixtureRequest) -> None:
    command = [sys.executable, "-m", PROGRAM, str(database), *map(str, choose_seeds(request, SEEDS))]

    result = subprocess.run(command, cwd=Path(__file__).parents[5], capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr
