"""A private PostgreSQL cluster that tests can restart. Tests that use it are marked `postgres`."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg

__all__ = ["Postgres", "postgres_cluster"]

# PostgreSQL refuses to run as root.
_USER = "nobody" if os.geteuid() == 0 else None


class Postgres:
    """One cluster, reachable only through a Unix socket in its directory."""

    def __init__(self, directory: Path, *, durable: bool = False) -> None:
        self._directory = directory
        self._fsync = "on" if durable else "off"
        self._binaries = _find_binaries()

    @property
    def environ(self) -> dict[str, str]:
        """The variables that point libpq at the cluster."""
        return {"PGHOST": str(self._directory), "PGPORT": "5432", "PGUSER": "postgres", "PGDATABASE": "postgres"}

    @property
    def url(self) -> str:
        """The URL of the `postgres` database."""
        return f"postgresql://postgres@/postgres?host={self._directory}&port=5432"

    def create(self) -> None:
        self._run("initdb", "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", "--no-locale")

    def start(self) -> None:
        options = f"-k {self._directory} -p 5432 -c listen_addresses= -c fsync={self._fsync}"
        self._run("pg_ctl", "start", "--wait", "--log", str(self._directory / "log"), "--options", options)

    def stop(self) -> None:
        """Terminate all connections and shut down."""
        self._run("pg_ctl", "stop", "--wait", "--mode=fast")

    def connect(self) -> "psycopg.Connection[tuple[Any, ...]]":
        return psycopg.connect(host=str(self._directory), port=5432, user="postgres", autocommit=True)

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a statement on a new connection and return its rows, if any."""
        with self.connect() as connection:
            cursor = connection.execute(sql.encode())
            return cursor.fetchall() if cursor.description else []

    def terminate_connections(self) -> int:
        """End every other client connection and return how many there were."""
        others = "backend_type = 'client backend' AND pid <> pg_backend_pid()"
        return len(self.query(f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE {others}"))

    def _run(self, program: str, *arguments: str) -> None:
        result = subprocess.run(
            [self._binaries / program, *arguments],
            env={**os.environ, "PGDATA": str(self._directory / "data")},
            cwd=self._directory,
            user=_USER,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr


@contextlib.contextmanager
def postgres_cluster(*, durable: bool = False) -> Iterator[Postgres]:
    """Run a new cluster for the duration of the block. Commits only wait for the disk if it is `durable`."""
    with tempfile.TemporaryDirectory(prefix="emq-pg-") as directory:
        if _USER is not None:
            shutil.chown(directory, _USER)
        cluster = Postgres(Path(directory), durable=durable)
        cluster.create()
        cluster.start()
        try:
            yield cluster
        finally:
            with contextlib.suppress(AssertionError):  # A failed test may have left it stopped.
                cluster.stop()


def _find_binaries() -> Path:
    # Debian keeps the server's programs off PATH.
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    initdb = installed[-1] if installed else shutil.which("initdb")
    assert initdb is not None, "these tests need a PostgreSQL server: install it, or add `initdb` to PATH"
    return Path(initdb).resolve().parent
