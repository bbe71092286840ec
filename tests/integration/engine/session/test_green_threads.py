"""The sync client in a process that gevent or eventlet has patched."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq import EchoMQ, Worker
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import run_python
from tests.support.tls import make_certificates, tls_proxy

pytestmark = pytest.mark.slow

PATCHES = {
    "eventlet": "import eventlet; eventlet.monkey_patch(); from eventlet import GreenPool as Pool",
    "gevent": "from gevent import monkey; monkey.patch_all(); from gevent.pool import Pool",
}
PROGRAM = """
import sys
from echomq import ConnectionOptions, EchoMQ
from echomq.app import state_of
from echomq.errors import ResultTimeoutError, OutcomeUnknownError

# 100 threads wait for one connection, which takes longer than the default timeout on a busy machine.
app = EchoMQ(sys.argv[1], connection=ConnectionOptions(connect_timeout=100, reply_timeout=100))
double = app.task_by_name("double")

def request(number):
    handles = [double.enqueue(3 * number + offset) for offset in range(3)]
    return sum(handle.result(100) for handle in handles)

def wait_until_timeout(number):
    try:
        double.options(queue="unserved").enqueue(number).result(0.1)
    except ResultTimeoutError:
        return 1

with app:
    print(sum(Pool(100).imap(request, range(100))))
    print(sum(Pool(5).imap(wait_until_timeout, range(5))))
    try:
        state_of(app).session.sync.command("BLPOP", "missing", 0, reply_timeout_ms=100)
    except OutcomeUnknownError as error:
        print(error.reason[:9].lower())
"""


@pytest.fixture
def tcp_server() -> Iterator[RealServer]:
    with valkey_server(tcp=True) as server:
        yield server


@pytest.mark.parametrize("scheme", ["valkey", "valkeys"])
@pytest.mark.parametrize("library", PATCHES)
async def test_green_threads_enqueue_and_wait(
    tcp_server: RealServer, tmp_path: Path, library: str, scheme: str
) -> None:
    app = EchoMQ(tcp_server.url)

    @app.task(name="double")
    async def double(number: int) -> int:
        return 2 * number

    certificates = make_certificates(tmp_path)
    with tls_proxy(tcp_server.unix_path, certificates) as port:
        url = tcp_server.tcp_url if scheme == "valkey" else f"valkeys://localhost:{port}?ca_file={certificates.ca}"
        async with app, Worker(app):
            lines = await asyncio.to_thread(run_python, "-W", "ignore", "-c", PATCHES[library] + PROGRAM, url)
    assert lines == [str(2 * sum(range(300))), "5", "timed out"]
