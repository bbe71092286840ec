"""Environment variables that are set after `EchoMQ()`, as `load_dotenv()` and application factories do."""

import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session
from werkzeug.test import Client

from echomq import EchoMQ, Limit
from echomq.app import state_of
from echomq.connector.credentials import ImportedCallback
from echomq.connector.options import ConnectionOptions
from echomq.contrib.sqlalchemy import install, outbox_table
from echomq.dashboard import Dashboard
from echomq.errors import UsageError, ValidationError
from echomq.observability.prometheus import QueueCollector
from echomq.testing import memory_app
from echomq.worker import Worker
from tests.docs.pages import environment
from tests.support.servers import RealServer

KEYS = f"{'k' * 32},hash:{'h' * 32}"
VARIABLES = {
    "ECHOMQ_URL": "valkey://:hunter2@late",
    "ECHOMQ_NAMESPACE": "shop",
    "ECHOMQ_ENCRYPTION_KEYS": KEYS,
    "ECHOMQ_DURABILITY": "fsync",
    "ECHOMQ_CREDENTIALS": "shop.auth:get_token",
    "ECHOMQ_EVENTS": "true",
    "ECHOMQ_PROTOCOL_VERSION": "echomq:2.4.2",
}


def greet(name: str = "") -> None: ...


def hide_all(*_: object) -> dict[str, str]:
    return {"name": "hidden by the hook"}


def test_what_runs_at_import_leaves_every_setting_open() -> None:
    environ = {"ECHOMQ_EMBEDDED": "0"}
    app = EchoMQ(connection=ConnectionOptions(reply_timeout=9), environ=environ)
    unique = app.every(60)(app.task(unique=True)(greet))
    app.cron("0 0 * * *")(app.task(name="ordered", limit=Limit(key="name", ordered=True))(greet))
    app.limits("default", rate="1/s")
    message = unique.options(lane="acme").message("Ada")
    repr([app, unique, message, app.task_by_name("other"), app.registry])
    install(app, create_engine("sqlite://"), outbox=False)
    Dashboard(app, auth="none")
    CollectorRegistry().register(QueueCollector(app))

    environ.update(VARIABLES)

    session = state_of(app).session
    assert app.server == "valkey://late:6379/0 (namespace shop)"
    assert session.durability.level == "fsync"
    assert session.sync.credentials == ImportedCallback("shop.auth:get_token")
    assert (session.options.version, session.options.reply_timeout) == ("echomq:2.4.2", 9)
    assert state_of(app).publishes_events
    [periodic, _] = state_of(app).periodic_registry
    for key in (message.unique_key(), periodic.to_schedule().unique):
        assert key is not None
        assert key.dedup_id != key.plain_id


def test_dashboard_uses_variables_set_after_mounting(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> None:
    app = EchoMQ()
    dashboard = Dashboard(app, auth="none")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    monkeypatch.setenv("ECHOMQ_REDACT", f"{__name__}:hide_all")
    with app, closing(dashboard.wsgi):
        job = app.task(greet).enqueue("Ada")
        assert hide_all()["name"] in Client(dashboard.wsgi).get(f"/jobs/{job.job_id}", follow_redirects=True).text


@pytest.mark.parametrize("name", VARIABLES)
async def test_change_after_an_early_read_is_named_without_its_value(server: RealServer, name: str) -> None:
    environ = {"ECHOMQ_URL": server.url}
    with closing(EchoMQ(environ=environ)) as app:
        assert app.namespace is None
        environ[name] = VARIABLES[name]
        with pytest.raises(UsageError, match=name) as raised:
            await app.task(greet).aenqueue()
    assert VARIABLES[name] not in str(raised.value)


@pytest.mark.parametrize("read", [lambda app: app.server, lambda app: app.jobs("mail")])
def test_every_use_raises_after_a_late_url(read: Callable[[EchoMQ], object], tmp_path: Path) -> None:
    environ: dict[str, str] = {}
    with closing(EchoMQ(home=tmp_path, environ=environ)) as app:
        task = app.task(greet)
        read(app)
        environ["ECHOMQ_URL"] = "valkey://late"
        with memory_app(app):
            task.enqueue()
        for use in (task.enqueue, app.is_ready, app.open, Worker(app).run):
            with pytest.raises(UsageError, match="ECHOMQ_URL"):
                use()
    assert not list(tmp_path.iterdir())


def test_outbox_stores_no_plain_job_after_late_keys(server: RealServer) -> None:
    environ, engine = {"ECHOMQ_URL": server.url}, create_engine("sqlite://")
    outbox_table(MetaData()).create(engine)
    with closing(EchoMQ(environ=environ)) as app:
        install(app, engine, outbox=True)
        app.jobs("mail")
        environ["ECHOMQ_ENCRYPTION_KEYS"] = KEYS
        with Session(engine) as session, session.begin(), pytest.raises(UsageError, match="ECHOMQ_ENCRYPTION_KEYS"):
            app.task(greet).enqueue()
    engine.dispose()


def test_overridden_variables_and_changes_after_connecting_are_ignored(server: RealServer) -> None:
    environ: dict[str, str] = {}
    app = EchoMQ(server.url, environ=environ)
    app.jobs("mail")
    for name in ("ECHOMQ_URL", "ECHOMQ_NAMESPACE"):
        environ[name] = VARIABLES[name]
        with app:
            assert app.is_ready()
    assert app.namespace is None


def test_failed_first_use_can_be_repeated() -> None:
    environ: dict[str, str] = {}
    app = EchoMQ(embedded=False, environ=environ)
    with pytest.raises(ValidationError, match="ECHOMQ_URL"):
        app.open()
    environ["ECHOMQ_URL"] = "valkey://late"
    assert app.server == "valkey://late:6379/0"


def test_threads_share_the_first_read() -> None:
    environ: dict[str, str] = {}
    app, barrier = EchoMQ(environ=environ), threading.Barrier(8)
    environ.update(VARIABLES)

    def read(_: int) -> object:
        barrier.wait(60)
        return app.registry.keyring

    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(read, range(8))) == {state_of(app).backend.sessions.keyring}
    assert app.registry.keyring.encrypts


PROJECT = """
import os
from flask import Flask
from echomq import EchoMQ

app = EchoMQ()

@app.task
def in_thread() -> None:
    in_process.enqueue()

@app.task(executor="process")
def in_process() -> None:
    last.enqueue()

@app.task
def last() -> None: ...

def create_app():
    os.environ.update({variables!r})
    web = Flask(__name__)
    web.post("/")(lambda: str(in_thread.enqueue().job_id))
    return web
"""
WORKER = ("-m", "echomq", "worker", "entry:app", "--burst")


def write_project(directory: Path, variables: dict[str, str], entry: str = "create_app()") -> None:
    (directory / "shop.py").write_text(PROJECT.format(variables=variables), encoding="utf-8")
    (directory / "entry.py").write_text(f"from shop import app, create_app\n{entry}\n", encoding="utf-8")


def run(directory: Path, *arguments: str, code: int = 0, **variables: str) -> str:
    """Run Python in the project, and return its standard error."""
    environ = environment(directory / "home") | variables
    result = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env=environ,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert result.returncode == code, result.stderr
    return result.stderr


@pytest.mark.slow
def test_flask_factory_configures_the_site_and_every_process_of_the_worker(server: RealServer, tmp_path: Path) -> None:
    variables = {"ECHOMQ_URL": server.url, "ECHOMQ_NAMESPACE": "factory", "ECHOMQ_ENCRYPTION_KEYS": KEYS}
    write_project(tmp_path, variables | {"ECHOMQ_RELEASE": "v2", "ECHOMQ_CONCURRENCY": "3", "ECHOMQ_LEASE": "40"})
    site = """
import os, shop
if os.fork():  # A web server may call the factory in its children.
    raise SystemExit(bool(os.wait()[1]))
assert shop.create_app().test_client().post("/").status_code == 200
"""
    run(tmp_path, "-c", site)
    # Neither a variable that a flag overrides nor one that keeps its value is a conflict.
    run(tmp_path, *WORKER, "--concurrency", "2", ECHOMQ_LEASE="40", ECHOMQ_RELEASE="v1")
    with EchoMQ(environ=variables) as app:
        jobs = [job for scan in app.inspector().scan("state:completed release:v2") for job in scan.jobs]
    assert {job.record.task for job in jobs} == {"shop.in_thread", "shop.in_process", "shop.last"}
    assert not (tmp_path / "home").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "entry", "flags"),
    [
        ("ECHOMQ_CONCURRENCY", "create_app()", ()),
        ("ECHOMQ_QUEUES", "create_app()", ("--single-process",)),
        ("ECHOMQ_NAMESPACE", "app.server; create_app()", ()),
        ("ECHOMQ_NAMESPACE", "@app.lifespan\ndef web(): yield create_app()", ()),
    ],
    ids=["option", "single-process", "early-read", "lifespan"],
)
def test_worker_refuses_a_variable_that_is_set_too_late(
    server: RealServer, tmp_path: Path, name: str, entry: str, flags: tuple[str, ...]
) -> None:
    write_project(tmp_path, {name: "3"}, entry)
    output = run(tmp_path, *WORKER, *flags, code=1, ECHOMQ_URL=server.url)
    assert name in output
    assert "Traceback" not in output
