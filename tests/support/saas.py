"""Runs the project in `examples/saas` with real servers and workers. Also used by `bench/webhooks.py`."""

import contextlib
import json
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

import httpx
import psutil

from echomq import EchoMQ
from tests.support.postgres import Postgres, postgres_cluster
from tests.support.servers import valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, environ_without_settings, wait_until
from tests.support.web import web_process

__all__ = [
    "PROJECT",
    "Endpoint",
    "Receiver",
    "Reply",
    "Saas",
    "contacts_file",
    "database_url",
    "receiving",
    "run_in_project",
    "running_saas",
]

PROJECT: Final = Path(__file__).parents[2] / "examples" / "saas"

Reply = tuple[int, dict[str, str]]

_ENQUEUE: Final = """
import json, sys, time
from sqlalchemy import insert
from database import Endpoint, Event, Session
from webhooks import deliver

deliveries = []
with Session.begin() as session:
    for endpoint_id, count in json.loads(sys.argv[1]):
        tenant_id = session.get_one(Endpoint, endpoint_id).tenant_id
        events = session.scalars(insert(Event).returning(Event.id), [{"tenant_id": tenant_id, "payload": {}}] * count)
        deliveries.append((tenant_id, [(endpoint_id, event_id) for event_id in events]))
for tenant_id, calls in deliveries:
    print(time.monotonic())
    deliver.options(lane=tenant_id).enqueue_many(calls)
"""


@dataclass(frozen=True)
class Request:
    headers: Message
    body: bytes
    received_at: float


class Receiver(ThreadingHTTPServer):
    """The customers' web server. Records each path's requests, and responds with 204 or as `replies` says."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: defaultdict[str, list[Request]] = defaultdict(list)
        self.replies: dict[str, Callable[[], Reply]] = {}


class _Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests[self.path].append(Request(self.headers, body, time.monotonic()))
        status, headers = self.server.replies.get(self.path, lambda: (204, {}))()
        with contextlib.suppress(ConnectionError):  # The worker has given up on a slow reply.
            self.send_response_only(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()


@contextlib.contextmanager
def receiving() -> Iterator[Receiver]:
    with Receiver() as receiver:
        threading.Thread(target=receiver.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield receiver
        finally:
            receiver.shutdown()


@dataclass(frozen=True)
class Endpoint:
    id: int
    path: str
    secret: str


@dataclass(frozen=True)
class Saas:
    """The web application and its servers. `app` shares their Valkey server, but has no tasks."""

    url: str
    app: EchoMQ
    postgres: Postgres
    environ: dict[str, str]
    stack: contextlib.ExitStack

    def sign_up(self) -> httpx.Client:
        """Return a client that is signed in as a new tenant."""
        client = httpx.Client(base_url=self.url, timeout=WAIT_TIMEOUT_S, trust_env=False, verify=False)
        self.stack.enter_context(client)
        client.post("/tenants", json={"name": "Acme", "timezone": "Asia/Tokyo"}).raise_for_status()
        return client

    def add_endpoint(self, tenant: httpx.Client, origin: str, path: str) -> Endpoint:
        secret = tenant.post("/endpoints", json={"url": origin + path}).json()["secret"]
        return Endpoint(self.select("max(id) FROM endpoints"), path, secret)

    def enqueue_deliveries(self, counts: Sequence[tuple[Endpoint, int]]) -> list[float]:
        """Enqueue a number of new events for each endpoint, in order, and return the monotonic time of each enqueue."""
        argument = json.dumps([(endpoint.id, count) for endpoint, count in counts])
        return [float(line) for line in run_in_project(self.environ, "-c", _ENQUEUE, argument).split()]

    def select(self, query: str) -> int:
        return int(self.postgres.query(f"SELECT {query}")[0][0])

    @contextlib.contextmanager
    def worker(self, *options: str) -> Iterator[psutil.Popen]:
        """Run `echomq worker`, and kill all of its processes at the end."""
        command = [sys.executable, "-m", "echomq", "worker", "tasks:app", *options]
        with psutil.Popen(command, cwd=PROJECT, env=self.environ) as worker:
            try:
                yield worker
            finally:
                with contextlib.suppress(psutil.NoSuchProcess):
                    for process in (worker, *worker.children(recursive=True)):
                        with contextlib.suppress(psutil.NoSuchProcess):
                            process.kill()

    @contextlib.contextmanager
    def holding_row(self, upload_id: int, row: int) -> Iterator[Callable[[], None]]:
        """Make an import stop at a row, by inserting it without a commit. Yields a function that waits for the stop."""
        with self.postgres.connect() as connection, connection.transaction(force_rollback=True):
            connection.execute("SET LOCAL session_replication_role = replica")  # The upload may not exist yet.
            connection.execute("INSERT INTO contacts VALUES (-%s, 0, %s, %s, '', '')", (row, upload_id, row))
            blocked = f"count(*) FROM pg_stat_activity WHERE {connection.info.backend_pid} = ANY(pg_blocking_pids(pid))"
            yield lambda: wait_until(lambda: self.select(blocked))


@contextlib.contextmanager
def running_saas() -> Iterator[Saas]:
    with contextlib.ExitStack() as stack:
        postgres, server = stack.enter_context(postgres_cluster()), stack.enter_context(valkey_server())
        settings = {"DATABASE_URL": database_url(postgres), "ECHOMQ_URL": server.url}
        environ = environ_without_settings() | settings
        environ.pop("WEBHOOK_PROXY", None)
        run_in_project(environ, "database.py")
        uvicorn = "uvicorn api:api --app-dir examples/saas --port {port} --no-access-log --timeout-graceful-shutdown 1"
        url = stack.enter_context(web_process(uvicorn, **settings))
        yield Saas(url, stack.enter_context(EchoMQ(server.url)), postgres, environ, stack)


def database_url(postgres: Postgres) -> str:
    return postgres.url.replace("postgresql:", "postgresql+psycopg:")


def run_in_project(environ: dict[str, str], *arguments: str) -> str:
    """Run Python in the project's directory, and return its standard output."""
    command = [sys.executable, *arguments]
    result = subprocess.run(
        command, cwd=PROJECT, env=environ, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def contacts_file(rows: int) -> bytes:
    """Return a CSV file as Excel saves it. Each contact has the number of its row, and the first is in row 2."""
    lines = (f'"Zoë, no. {row}",{row}@example.com\r\n' for row in range(2, rows + 2))
    return ("Name,Email\r\n" + "".join(lines)).encode("utf-8-sig")
