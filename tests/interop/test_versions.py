"""echomq shares a server with base clients, which require `{emq}:version` to be exactly theirs."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq import EchoMQ
from echomq.errors import ProtocolVersionError
from echomq.protocol.keys import VERSION_KEY
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.servers import RealServer
from tests.support.subprocesses import run_python

_TASKS = """
from echomq import EchoMQ

app = EchoMQ()

@app.task(name="count", executor="process")
def count() -> int:
    return app.jobs("default").counts()["active"]
"""


@pytest.fixture
def connection(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as connection:
        connection.execute("FLUSHALL")
        yield connection


def test_first_connection_stores_the_version_of_base_clients(server: RealServer, connection: RawConnection) -> None:
    with EchoMQ(server.url):
        assert connection.execute("GET", VERSION_KEY) == b"echomq:3.0.0"


@pytest.mark.parametrize("version", [b"echomq:3.0.0", b"echomq:3.2.1", b"echomq:2.4.2"])
def test_stored_version_is_accepted_and_kept(server: RealServer, connection: RawConnection, version: bytes) -> None:
    connection.execute("SET", VERSION_KEY, version)
    with EchoMQ(server.url):
        assert connection.execute("GET", VERSION_KEY) == version


def test_advice_of_the_error_works_for_applications_and_commands(server: RealServer, connection: RawConnection) -> None:
    connection.execute("SET", VERSION_KEY, "echomq:4.0.0")
    with pytest.raises(ProtocolVersionError) as caught, EchoMQ(server.url):
        pass
    advice = dict(re.findall(r"(ECHOMQ_\w+)=(\S+)", str(caught.value)))

    with EchoMQ(server.url, environ=advice) as app:
        assert app.jobs("default").counts()["pending"] == 0
    cli(f"queue list --url {server.url}", **advice)
    for environ, level in (({}, "problem"), (advice, "ok")):
        checks = cli(f"doctor --json --url {server.url}", code=None, **environ).data["checks"]
        assert [check["level"] for check in checks if check["check"] == "version"] == [level]


@pytest.mark.slow
def test_environment_reaches_worker_and_task_processes(
    server: RealServer, connection: RawConnection, tmp_path: Path
) -> None:
    connection.execute("SET", VERSION_KEY, "echomq:4.0.0")
    (tmp_path / "counting.py").write_text(_TASKS)
    environ = {"ECHOMQ_URL": server.url, "ECHOMQ_PROTOCOL_VERSION": "echomq:4.0.0", "PYTHONPATH": str(tmp_path)}
    with EchoMQ(environ=environ) as app:
        job = app.task_by_name("count").enqueue()
        run_python("-m", "echomq", "worker", "counting:app", "--burst", "--log-level", "error", **environ)
        assert job.result(timeout=5) == 1
