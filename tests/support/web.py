"""Use the dashboard without a browser, and run the web servers that host it."""

import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from html.parser import HTMLParser
from pathlib import Path

import httpx
from starlette.types import ASGIApp

from echomq import EchoMQ
from tests.support.servers import free_port
from tests.support.subprocesses import WAIT_TIMEOUT_S

__all__ = [
    "DJANGO_SERVERS",
    "Document",
    "Form",
    "add_schedule",
    "asgi_client",
    "django_environ",
    "is_schedule_paused",
    "web_process",
]

_ROOT = Path(__file__).parents[2]
_DJANGO_SITE = "tests.integration.dashboard.django_site"

DJANGO_SERVERS = {
    "runserver": "django runserver --noreload {port}",
    "gunicorn": f"gunicorn --preload --workers 2 --bind 127.0.0.1:{{port}} {_DJANGO_SITE}:preloaded_application()",
    "uvicorn": "uvicorn --factory django.core.asgi:get_asgi_application --port {port}",
}
"""Arguments for `web_process`."""


@dataclass
class Form:
    action: str
    fields: dict[str, str] = field(default_factory=dict)
    label: str = ""


class Document(HTMLParser):
    """The links, assets and POST forms of a page."""

    def __init__(self, response: httpx.Response) -> None:
        super().__init__()
        self.links: list[str] = []
        self.forms: list[Form] = []
        self._form: Form | None = None
        self.feed(response.text)

    def form(self, label: str) -> Form:
        matching = [form for form in self.forms if label in form.label]
        assert matching, f"the page has no {label} button"
        return matching[0]

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attrs}
        if tag == "form" and values.get("method") == "post":
            self._form = Form(values["action"])
            self.forms.append(self._form)
        elif tag == "input" and self._form is not None and "name" in values:
            self._form.fields[values["name"]] = values.get("value", "")
        else:
            self.links += [values[name] for name in ("href", "src", "action") if values.get(name, "").startswith("/")]

    def handle_endtag(self, tag: str) -> None:
        if tag == "form":
            self._form = None

    def handle_data(self, data: str) -> None:
        if self._form is not None:
            self._form.label += data


@asynccontextmanager
async def asgi_client(application: ASGIApp, base_url: str = "http://localhost") -> AsyncIterator[httpx.AsyncClient]:
    """A client with its own cookies. Exceptions in the application become 500 responses."""
    transport = httpx.ASGITransport(application, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url=base_url) as client:
        yield client


def add_schedule(app: EchoMQ) -> None:
    """Give the schedules page a Pause button, which is the action that the security tests take."""
    message = app.task_by_name("report", queue="mail").message()
    app.jobs("mail").enqueue(b"x")
    app.schedule("daily", message, every=86_400)
    with app.audit_log().action("set_up") as action:
        action.outcome = None  # The tests expect an empty log.
        app.schedules("mail").resume("daily")


def is_schedule_paused(app: EchoMQ) -> bool:
    (schedule,) = app.schedules("mail").list_all()
    return schedule.paused


@contextmanager
def web_process(arguments: str, **environ: str) -> Iterator[str]:
    """Run `python -m ARGUMENTS` with a free `{port}` and yield its URL. It is stopped with SIGTERM."""
    port = free_port()
    command = [sys.executable, "-m", *arguments.format(port=port).split()]
    with (
        tempfile.TemporaryFile("w+") as log,
        subprocess.Popen(command, cwd=_ROOT, env=os.environ | environ, stdout=log, stderr=log) as process,
    ):
        try:
            deadline = time.monotonic() + WAIT_TIMEOUT_S
            while not _accepts_connections(port):
                assert process.poll() is None, "the web server exited"
                assert time.monotonic() < deadline, "the web server did not start"
                time.sleep(0.05)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()
            try:
                process.wait(WAIT_TIMEOUT_S)
            finally:
                process.kill()
                log.seek(0)
                print(log.read())


def _accepts_connections(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def django_environ(directory: Path, url: str) -> dict[str, str]:
    """Create the database of tests/integration/dashboard/django_site.py, and return the project's environment."""
    environ = {"DJANGO_SETTINGS_MODULE": _DJANGO_SITE, "DATABASE": str(directory / "db"), "ECHOMQ_URL": url}
    code = f"import django, {_DJANGO_SITE} as site; django.setup(); site.create_users()"
    subprocess.run([sys.executable, "-c", code], cwd=_ROOT, env=os.environ | environ, check=True)
    return environ
