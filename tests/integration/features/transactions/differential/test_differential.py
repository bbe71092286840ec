"""A transaction that commits without the outbox commits with it, and the jobs are exactly those that were committed.

`--explore` draws new seeds. `ECHOMQ_TEST_SEEDS=100:400` runs a range of seeds, and `ECHOMQ_TEST_SEEDS=7` only one.
"""

import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.seeds import choose_seeds
from tests.support.servers import RealServer

PROGRAM = "tests.integration.features.transactions.differential.compare"
# The last add rare cases: the order at REPEATABLE READ and the error 1020 on MariaDB, and SQLite's locks at the commit.
SEEDS = (*range(11), 35, 40, 53, 42, 48, 101, 135)


@pytest.mark.parametrize("framework", ["django", "sqlalchemy"])
@pytest.mark.parametrize(
    "database",
    [
        pytest.param("sqlite", marks=pytest.mark.slow),
        pytest.param("postgresql", marks=pytest.mark.postgres),
        pytest.param("mariadb", marks=pytest.mark.mariadb),
    ],
    indirect=True,
)
def test_outbox_changes_no_commit_and_jobs_follow_the_data(
    framework: str, database: sa.URL, server: RealServer, request: pytest.FixtureRequest
) -> None:
    seeds = choose_seeds(request, SEEDS)
    command = [sys.executable, "-m", PROGRAM, framework, str(database), server.unix_path, *map(str, seeds)]

    result = subprocess.run(command, cwd=Path(__file__).parents[5], capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr
