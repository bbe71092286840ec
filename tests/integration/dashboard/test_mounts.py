"""The dashboard inside FastAPI, Flask and Django, and as a command."""

import asyncio
import getpass
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from flask import Flask, session
from werkzeug.middleware.dispatcher import DispatcherMiddleware

from echomq import EchoMQ
from echomq.cli import base
from echomq.cli.exit_codes import ExitCode
from echomq.dashboard import Dashboard
from echomq.dashboard.security import MAX_BODY_BYTES
from tests.support.cli import cli
from tests.support.servers import RealServer, free_port
from tests.support.subprocesses import WAIT_TIMEOUT_S, Subprocess
from tests.support.web import (
    DJANGO_SERVERS,
    Document,
    add_schedule,
    asgi_client,
    django_environ,
    is_schedule_paused,
    web_process,
)


@pytest.fixture
def app(server: RealServer) -> Iterator[EchoMQ]:
    server.execute("FLUSHALL")
    with EchoMQ(server.url) as opened:
        add_schedule(opened)
        yield opened


def pause_schedule(client: httpx.Client, prefix: str, user: str) -> None:
    """Check the assets, an action, its redirect and its audit entry."""
    page = client.get(f"{prefix}/schedules")
    assert "frame-ancestors 'none'" in page.headers["content-security-policy"]
    document = Document(page)
    assert all(link.startswith(f"{prefix}/") for link in document.links)
    assert {client.get(link).status_code for link in document.links if "/static/" in link} == {200}
    form = document.form("Pause")
    assert client.post(form.action, data={**form.fields, "csrf_token": ""}).status_code == 403
    assert client.post(form.action, data={**form.fields, "x": "x" * MAX_BODY_BYTES}).status_code == 413
    response = client.post(form.action, data=form.fields)
    assert (response.status_code, response.headers["location"]) == (303, f"{prefix}/schedules")
    assert f'<td data-label="User">{user}' in client.get(f"{prefix}/audit").text
    assert client.get(f"{prefix}/missing").status_code == 404


@pytest.mark.parametrize("root_path", ["", "/stripped"])
async def test_fastapi_mount_works_without_a_lifespan(app: EchoMQ, root_path: str) -> None:
    api = FastAPI()
    api.root_path = root_path  # Newer versions deprecate the argument.
    api.mount("/queues", Dashboard(app, auth=lambda _: "ada"))  # The prefix is also the name of a page.
    async with asgi_client(api) as client:
        page = await client.get("/queues/schedules")
        document = Document(page)
        assert all(link.startswith(f"{root_path}/queues/") for link in document.links)
        assert (await client.get("/queues/static/app.css")).status_code == 200
        form = document.form("Pause")
        cookie = page.headers["set-cookie"].partition(";")[0]
        response = await client.post(form.action.removeprefix(root_path), data=form.fields, headers={"Cookie": cookie})
    assert response.headers["location"] == f"{root_path}/queues/schedules"
    assert is_schedule_paused(app)


def test_flask_mount_uses_the_session_and_one_thread(app: EchoMQ) -> None:
    web = Flask(__name__)
    web.secret_key = "test"

    @web.get("/login")
    def login() -> str:
        session["username"] = "ada"
        return ""

    def identify(request: Any) -> str | None:
        with web.request_context(request.scope["wsgi_environ"]):
            return session.get("username")

    def count_threads() -> int:
        return sum(thread.name == "echomq-dashboard" for thread in threading.enumerate())

    dashboard = Dashboard(app, auth=identify)
    web.wsgi_app = DispatcherMiddleware(web.wsgi_app, {"/echomq": dashboard.wsgi})  # type: ignore[method-assign]
    assert count_threads() == 0
    with httpx.Client(transport=httpx.WSGITransport(web), base_url="http://shop.example") as client:
        assert client.get("/echomq").status_code == 403
        client.get("/login")
        assert client.get("/echomq").status_code == 200
        pause_schedule(client, "/echomq", "ada")
    assert is_schedule_paused(app)
    assert count_threads() == 1
    dashboard.wsgi.close()
    assert count_threads() == 0


@pytest.fixture(scope="module")
def environ(server: RealServer, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return django_environ(tmp_path_factory.mktemp("django"), server.url)


def sign_in(client: httpx.Client, username: str) -> None:
    client.cookies.clear()
    (form,) = Document(client.get("/login/")).forms
    assert client.post("/login/", data={**form.fields, "username": username, "password": "secret"}).status_code == 302


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["gunicorn", *(pytest.param(name, marks=pytest.mark.extended) for name in ("uvicorn", "runserver"))]
)
def test_django_mount_uses_the_projects_login(app: EchoMQ, environ: dict[str, str], name: str) -> None:
    def access(prefix: str) -> str:
        page = client.get(f"{prefix}/schedules")
        return "none" if page.status_code == 403 else "full" if Document(page).forms else "view"

    with (
        web_process(DJANGO_SERVERS[name], **environ) as url,
        httpx.Client(base_url=url, timeout=WAIT_TIMEOUT_S) as client,
    ):
        assert client.get("/ops/echomq").headers["location"] == "/ops/echomq/"
        assert client.get("/ops/echomq/audit").headers["location"] == "/admin/login/?next=/ops/echomq/audit"
        assert client.get("/custom/").status_code == 403
        assert client.get("/custom/", headers={"X-User": "ada"}).status_code == 200
        assert client.get("/custom/", headers={"X-User": "ada", "Host": "evil.example"}).status_code == 400
        for username, expected in {
            "customer": ["none", "none", "none", "none"],
            "staff": ["none", "none", "none", "none"],
            "viewer": ["none", "view", "view", "none"],
            "operator": ["none", "full", "none", "full"],
            "root": ["full", "full", "full", "full"],
        }.items():
            sign_in(client, username)
            assert list(map(access, ("/ops/echomq", "/permissions", "/view", "/change"))) == expected, username
        pause_schedule(client, "/ops/echomq", "root")
    assert is_schedule_paused(app)


@pytest.mark.slow
async def test_command_serves_behind_a_proxy_and_stops_on_sigterm(app: EchoMQ, server: RealServer) -> None:
    arguments = f"-m echomq dashboard --url {server.url} --port 0 --prefix /echomq --allowed-host ops.example"
    pipe = asyncio.subprocess.PIPE
    environ = {"ECHOMQ_DASHBOARD_PASSWORD": "pässword"}
    process = Subprocess(
        await asyncio.create_subprocess_exec(sys.executable, *arguments.split(), stdout=pipe, stderr=pipe, env=environ)
    )

    def use(url: str) -> None:
        headers = {"Host": "ops.example", "X-Forwarded-For": "203.0.113.9"}
        with httpx.Client(base_url=url, headers=headers, timeout=WAIT_TIMEOUT_S) as client:
            assert client.get("/echomq").headers["location"] == "/echomq/"
            assert client.get("/echomq/").status_code == 401
            client.auth = ("admin", "pässword")
            assert client.get("/echomq/", headers={"Host": "evil.example"}).status_code == 400
            pause_schedule(client, "/echomq", "admin")

    try:
        url = await process.wait_for_match(process.out, lambda line: line.startswith("http://127.0.0.1:"), "its URL")
        await asyncio.to_thread(use, url.removesuffix("/echomq/"))
    finally:
        process.signal(signal.SIGTERM)
        exit_code = await process.exit_code()
    assert exit_code == 0
    assert is_schedule_paused(app)
    assert sum("echomq.audit" in line for line in process.log) == 1
    assert all("127.0.0.1" in line for line in process.log if "echomq.audit" in line)


def start_command(monkeypatch: pytest.MonkeyPatch, arguments: str, **variables: Any) -> tuple[Dashboard, str]:
    """Return the dashboard that the command would serve, and the link that it prints."""
    served: list[Dashboard] = []

    def serve(site: Dashboard, _listener: object, announce: Callable[[], None]) -> None:
        served.append(site)
        announce()

    monkeypatch.setattr("echomq.cli.commands.run.dashboard._configure_logging", lambda: None)
    monkeypatch.setattr("echomq.dashboard.server.serve", serve)
    result = cli(f"dashboard --port 0 --json --url valkey://unused {arguments}", **variables)
    return served[0], result.data["url"]


@pytest.mark.parametrize("prefix", ["", "/ops"])
async def test_command_admits_only_those_who_have_its_link(
    app: EchoMQ, monkeypatch: pytest.MonkeyPatch, prefix: str
) -> None:
    monkeypatch.setattr("echomq.cli.commands.run.dashboard.select_app", lambda *_: app)
    monkeypatch.setattr("echomq.cli.commands.run.dashboard.closing", nullcontext)
    site, link = start_command(monkeypatch, f"--prefix={prefix}")
    _, earlier_link = start_command(monkeypatch, "")
    home, _, token = link.partition("?token=")
    assert httpx.URL(link).host == "127.0.0.1"
    async with httpx.AsyncClient(transport=httpx.ASGITransport(site), base_url=home) as client:
        for path in ("", "schedules", "static/app.css", "?token=", "?token=é", f"?{earlier_link.partition('?')[2]}"):
            response = await client.get(path)
            assert (response.status_code, token in f"{response.headers}{response.text}") == (403, False), path
        assert token not in str((await client.get(httpx.URL(link).copy_with(raw_path=b"/"))).headers)

        assert (await client.get(link)).headers["location"] == home
        form = Document(await client.get("schedules")).form("Pause")
        await client.post(httpx.URL(home).join(form.action), data=form.fields)
        assert f'<td data-label="User">{getpass.getuser()}' in (await client.get("audit")).text
    assert is_schedule_paused(app)


async def test_command_admits_everyone_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    site, link = start_command(monkeypatch, "--no-auth")
    async with asgi_client(site) as client:
        assert ("?" in link, (await client.get("/static/app.css")).status_code) == (False, 200)


async def test_command_attributes_a_request_to_its_untrusted_peer(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    site, _ = start_command(monkeypatch, "--trusted-proxy 10.9.9.9", ECHOMQ_DASHBOARD_PASSWORD="secret")
    transport = httpx.ASGITransport(site, client=("192.0.2.1", 81))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        await client.get("/", auth=("admin", "wrong"), headers={"X-Forwarded-For": "192.0.2.1:81, 203.0.113.9"})
    assert "192.0.2.1" in caplog.text


@pytest.mark.extended
def test_command_starts_while_the_server_is_down_and_hides_its_password() -> None:
    with web_process(
        "echomq dashboard --no-auth --port {port}", ECHOMQ_URL=f"valkey://u:TopSecret@127.0.0.1:{free_port()}"
    ) as url:
        response = httpx.get(url, timeout=WAIT_TIMEOUT_S)
    assert response.status_code == 503
    assert "TopSecret" not in response.text


@pytest.mark.parametrize(
    ("arguments", "password", "hint"),
    [
        ("--host 0.0.0.0", None, "--no-auth"),
        ("--allowed-host ops.example", None, "--no-auth"),
        ("--host 0.0.0.0", "", "is empty"),
        ("--no-auth", "TopSecret", "cannot be combined"),
        ("--prefix echomq", None, "--prefix"),
        ("--port 70000", None, "--port"),
        ("--redact os:missing", None, "--redact"),
        ("shop:app --url valkey://other", None, "--url"),
        ("--url redis://:/TopSecret=@host/0", None, "URL"),
    ],
)
def test_command_rejects_unsafe_or_invalid_options(arguments: str, password: str | None, hint: str) -> None:
    variables: dict[str, Any] = {} if password is None else {"ECHOMQ_DASHBOARD_PASSWORD": password}
    result = cli(f"dashboard --port 0 {arguments}", code=ExitCode.USAGE, **variables)
    assert hint in result.stderr
    assert "TopSecret" not in result.stderr


def test_command_reports_a_port_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "--port" in cli(f"dashboard --port {taken.getsockname()[1]}", code=ExitCode.FAILED).stderr


def test_command_names_the_missing_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "find_spec", lambda name: None if name == "jinja2" else Path())
    assert ".[dashboard]" in cli("dashboard", code=ExitCode.FAILED).stderr
