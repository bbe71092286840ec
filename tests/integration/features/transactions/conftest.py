"""Each database that the outbox supports. `make test` only uses SQLite, and `make test-databases` the others."""

import contextlib
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from echomq.app import state_of
from echomq.contrib.sqlalchemy import install
from echomq.features.transactions import producer
from tests.integration.features.transactions.shop import Alias, OpenShop, Shop, create_engine
from tests.support.mariadb import mariadb_server
from tests.support.postgres import postgres_cluster
from tests.support.servers import RealServer

_RESET = {
    "postgresql": ("postgres", "DROP SCHEMA public CASCADE", "CREATE SCHEMA public"),
    "mariadb": ("shop", "DROP DATABASE IF EXISTS shop", "CREATE DATABASE shop"),
}


@pytest.fixture(scope="session")
def postgresql_url() -> Iterator[sa.URL]:
    with postgres_cluster() as cluster:
        yield sa.make_url(cluster.url).set(drivername="postgresql+psycopg")


@pytest.fixture(scope="session")
def mariadb_url() -> Iterator[sa.URL]:
    with mariadb_server() as socket:
        yield sa.URL.create("mysql+pymysql", "root", query={"unix_socket": socket, "charset": "utf8mb4"})


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.postgres),
        pytest.param("mariadb", marks=pytest.mark.mariadb),
    ]
)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> sa.URL:
    """An empty database."""
    if request.param == "sqlite":
        return sa.URL.create("sqlite", database=str(tmp_path / "db.sqlite3"), query={"timeout": "60"})
    url: sa.URL = request.getfixturevalue(f"{request.param}_url")
    name, *statements = _RESET[request.param]
    with sa.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool).connect() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)
    return url.set(database=name)


@pytest.fixture
def open_shop(server: RealServer, database: sa.URL) -> Iterator[OpenShop]:
    """Opens applications that share a database and a server, like the processes of a deployment."""
    server.execute("FLUSHALL")
    with contextlib.ExitStack() as stack:

        def open_shop(url: str = server.url, **options: Any) -> Shop:
            shop = Shop(url, create_engine(database), **options)
            stack.callback(shop.engine.dispose)
            stack.callback(shop.app.close)
            return shop

        yield open_shop


@pytest.fixture
def shop(open_shop: OpenShop) -> Shop:
    return open_shop()


@pytest.fixture
def alias(server: RealServer) -> Iterator[Alias]:
    with tempfile.TemporaryDirectory(prefix="emq-") as directory:  # The path of a socket has to be short.
        yield Alias(Path(directory, "alias"), server.unix_path)


@pytest.fixture(autouse=True)
def _wait_for_slow_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a commit would otherwise leave its jobs to the relays."""
    monkeypatch.setattr(producer, "MAX_WAIT_S", 60)


@pytest.fixture
async def async_engine(shop: Shop, database: sa.URL) -> AsyncIterator[AsyncEngine]:
    engine = create_async_engine(
        database.set(drivername="sqlite+aiosqlite") if shop.engine.name == "sqlite" else database
    )
    install(shop.app, engine, outbox=state_of(shop.app).backend.get_outbox() is not None)
    yield engine
    await engine.dispose()
    await shop.app.aclose()
