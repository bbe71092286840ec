"""Django's outbox on MariaDB. `tests/integration/django` has the other databases."""

from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.integration.django.harness import Project, run_outbox_cases
from tests.support.servers import RealServer


@pytest.mark.mariadb
@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
def test_transactions(server: RealServer, database: sa.URL, tmp_path: Path) -> None:
    server.execute("FLUSHALL")
    project = Project.copy(Path(__file__).parents[2] / "django" / "project", tmp_path, server.url)
    with (project.path / "settings.py").open("a") as settings:
        settings.write("import pymysql\npymysql.install_as_MySQLdb()\n")
    socket = database.query["unix_socket"]
    run_outbox_cases(project, {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "root", "HOST": socket})
