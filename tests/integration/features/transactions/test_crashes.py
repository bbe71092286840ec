"""Every committed job completes exactly once, while producers, relays and the server are killed."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa

from echomq import EchoMQ, Worker, WorkerOptions
from echomq.errors import EchoMQError
from echomq.features.admin.inspection.queues import sum_scheduled
from echomq.protocol.workflows.records import WorkflowState
from tests.integration.features.transactions import crashing
from tests.support.connection import RawConnection
from tests.support.servers import valkey_server
from tests.support.topologies import wait_until

RESTARTS = 3
TIMEOUT_S = 300  # Only reached when the test fails.


@pytest.mark.parametrize(
    ("framework", "database", "transactions"),
    [
        pytest.param("sqlalchemy", "postgresql", 10_000, marks=pytest.mark.postgres),
        pytest.param("sqlalchemy", "mariadb", 500, marks=pytest.mark.mariadb),
        pytest.param("sqlalchemy", "sqlite", 200, marks=pytest.mark.extended),
        pytest.param("django", "postgresql", 500, marks=pytest.mark.postgres),
        pytest.param("django", "mariadb", 500, marks=pytest.mark.mariadb),
        pytest.param("django", "sqlite", 200, marks=pytest.mark.extended),
    ],
    indirect=["database"],
)
@pytest.mark.needs("waitaof")
def test_committed_jobs_complete_once(framework: str, database: sa.URL, transactions: int, tmp_path: Path) -> None:
    engine = sa.create_engine(database, poolclass=sa.NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE orders (id INTEGER PRIMARY KEY)")
    ran: set[int] = set()

    with (
        valkey_server("--appendfsync", "always", persistent=True, exclusive=True) as server,
        contextlib.closing(EchoMQ(server.url)) as app,  # It has no outbox, so only the crashing relays empty that.
    ):

        @app.task(name="record", max_attempts=100)
        async def record(number: int) -> None:
            ran.add(number)

        def is_idle_after(jobs: int) -> bool:
            """The counts alone would miss a job that is claimed between two of these reads."""
            with contextlib.suppress(EchoMQError):
                info = app.inspector().queue_info("default")
                running = app.workflows("default").list(state=WorkflowState.RUNNING, limit=1).workflows
                pending = app.inspector().backlog("default").pending
                return info.completed >= jobs and not (pending or info.active or sum_scheduled(info) or running)
            return False

        command = [sys.executable, crashing.__file__, framework, database.render_as_string(), str(transactions)]
        environ = {**os.environ, "ECHOMQ_URL": server.url}
        with (
            Worker(app, options=WorkerOptions(lease=5)),
            subprocess.Popen(command, cwd=tmp_path, env=environ, start_new_session=True) as clients,
        ):
            try:
                for restart in range(1, RESTARTS + 1):
                    goal = transactions * restart // (RESTARTS + 3)
                    wait_until(lambda: len(ran) >= goal or clients.poll(), "progress", timeout_s=TIMEOUT_S)  # noqa: B023
                    server.kill()
                    server.start()
                assert clients.wait(TIMEOUT_S) == 0
                with engine.connect() as connection:
                    committed = set(connection.exec_driver_sql("SELECT id FROM orders").scalars())
                wait_until(lambda: is_idle_after(len(committed)), "the last job", timeout_s=TIMEOUT_S)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(clients.pid, signal.SIGKILL)

        completions = app.inspector().queue_info("default").completed
        with RawConnection(server.unix_path) as raw:
            script = (
                "local n = 0 for _, k in ipairs(redis.call('KEYS', '*:relayed:*')) do"
                " local base, name = k:match('^(.-}:)(.*)$')"
                " n = n + (redis.call('ZSCORE', base .. 'expiries', name) and 0 or 1) end return n"
            )
            unexpiring = raw.execute("EVAL", script, 0)

    kills = (tmp_path / "kills").read_text().split()
    assert set(kills) == {*crashing.PRODUCER_POINTS, *crashing.RELAY_POINTS}
    assert len(committed) == transactions * 9 // 10 - kills.count("inserted")
    assert ran == committed
    assert (completions, unexpiring) == (len(committed), 0)
