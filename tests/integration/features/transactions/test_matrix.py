"""Once a transaction is open or named, a job exists exactly if its order does, or the enqueue raises."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.servers import RealServer

BEGUN_BY_THE_WRITE = ("implicit", "implicit core", "scoped")


@pytest.mark.postgres
@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_no_cell_is_silently_wrong(server: RealServer, database: sa.URL) -> None:
    command = [sys.executable, "-m", "tests.integration.features.transactions.matrix", server.url, str(database)]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[4], text=True)
    cells = [json.loads(line) for line in output.splitlines()]

    assert len({(cell["way"], cell["moment"], cell["ending"]) for cell in cells}) == 17 * 2 * 3
    for cell in cells:
        way = cell["way"]
        is_unclear = way == "two databases" or (way == "implicit after a read" and cell["moment"] == "before")
        assert cell["is_refused"] == (is_unclear and not cell["is_named"]), cell
        is_committed = not cell["is_refused"] and (cell["ending"] != "rollback" or way == "autocommit")
        has_no_transaction = way in BEGUN_BY_THE_WRITE and cell["moment"] == "before" and not cell["is_named"]
        assert (cell["orders"], cell["jobs"]) == (is_committed, is_committed or has_no_transaction), cell
