"""Crawl a seeded dashboard, so that new pages and actions are covered without being listed here."""

import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import quote

import httpx
import pytest
from starlette.datastructures import FormData, ImmutableMultiDict, QueryParams
from starlette.routing import Route

from echomq import EchoMQ
from echomq.cli.permissions import Role
from echomq.dashboard import Dashboard
from echomq.dashboard.views import routes
from tests.browser.deployment import seed_workflows, seeded_deployment
from tests.support.acl import role_rules
from tests.support.connection import execute
from tests.support.servers import RealServer
from tests.support.web import Document, asgi_client

pytestmark = pytest.mark.slow

ROUTES = [route for route in routes if isinstance(route, Route)]
JUNK = ("", "-1", "9" * 30, "nan", "²", "<x>\x00\n%ff\u202e", "1,2-3:4", "W" * 2000)


@dataclass(frozen=True)
class Example:
    """A valid request."""

    route: Route
    method: str
    path: dict[str, str]
    params: dict[str, str]

    async def send(self, client: httpx.AsyncClient) -> httpx.Response:
        path = self.route.path_format.format(**{name: quote(value) for name, value in self.path.items()})
        if self.method == "GET":
            return await client.get(path, params=self.params)
        return await client.post(path, data=self.params)


def parse(method: str, url: str, fields: dict[str, str]) -> Example | None:
    parsed = httpx.URL(url)
    for route in ROUTES:
        if method in (route.methods or ()) and (match := route.path_regex.match(parsed.path)):
            return Example(route, method, match.groupdict(), {**parsed.params, **fields})
    return None


async def crawl(client: httpx.AsyncClient) -> list[Example]:
    """Visit every kind of page, and return those and the forms on them. Pages come first."""
    found: dict[object, Example] = {}
    pending = [parse("GET", "/", {})]
    while pending:
        if (example := pending.pop(0)) is None:
            continue
        # Jobs in different states have different actions, so each one is visited.
        job_id = None if example.params.get("queue") == "video" else example.path.get("job_id")  # Hundreds of nodes.
        distinct = example.params.get("state"), *map(example.path.get, ("queue", "workflow_id")), job_id
        kind = example.route.name, *sorted(example.params), *(distinct if example.method == "GET" else ())
        if found.setdefault(kind, example) is example and example.method == "GET":
            response = await example.send(client)
            assert response.status_code < 500, (example, response.text)
            document = Document(response)
            pending += [parse("GET", link, {}) for link in document.links]
            pending += [parse("POST", form.action, form.fields) for form in document.forms]
    return sorted(found.values(), key=lambda example: example.method)


@pytest.fixture
def app(server: RealServer) -> Iterator[EchoMQ]:
    server.execute("FLUSHALL")
    with EchoMQ(server.url) as opened:
        seed_workflows(opened)
        with seeded_deployment(opened):
            yield opened


@pytest.fixture
async def client(app: EchoMQ) -> AsyncIterator[httpx.AsyncClient]:
    dashboard = Dashboard(app, auth="none")
    async with asgi_client(dashboard) as opened:
        yield opened
    await dashboard.aclose()


async def test_junk_in_any_parameter_gets_a_client_error_with_a_message(
    client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    names: set[str] = set()

    def note_name(self: Any, name: str) -> Any:
        names.add(name)
        return ImmutableMultiDict.__getitem__(self, name)

    for parameters in (QueryParams, FormData):
        monkeypatch.setattr(parameters, "__getitem__", note_name)
    examples = {example.route.name: example for example in await crawl(client)}
    token = {"csrf_token": client.cookies["echomq_csrf"]}
    for route in ROUTES:  # Routes that nothing links to in this state.
        method = "POST" if "POST" in (route.methods or ()) else "GET"
        path = dict.fromkeys(route.param_convertors, "default")
        examples.setdefault(route.name, Example(route, method, path, token))

    problems, statuses = [], set()
    for example in examples.values():
        names.clear()
        await replace(example, params={**example.params, "next": "/"}).send(client)
        tried = sorted({*names, *example.params} - {"csrf_token", "next"})
        variants = [replace(example, params={**example.params, name: junk}) for name in tried for junk in JUNK]
        variants += [replace(example, path={**example.path, name: junk}) for name in example.path for junk in JUNK]
        for variant in variants:
            response = await variant.send(client)
            statuses.add(response.status_code)
            has_message = response.status_code != 400 or "data-error-message" in response.text
            if response.status_code >= 500 or not has_message or "<x>" in response.text:
                problems.append(f"{response.status_code} {variant.route.name} {variant.path} {variant.params}"[:250])
    assert not problems, "\n".join(problems)
    assert statuses >= {200, 303, 400, 404}


@pytest.mark.parametrize(("role", "read_only"), [(Role.PRODUCER, True), (Role.ADMIN, False)])
async def test_documented_acl_role_suffices(app: EchoMQ, server: RealServer, role: Role, read_only: bool) -> None:
    assert execute(server, "ACL", "SETUSER", "dashboard", "reset", *role_rules(role)) == b"OK"
    execute(server, "ACL", "LOG", "RESET")
    async with EchoMQ(server.url.replace("://", "://dashboard:secret@")) as restricted:
        dashboard = Dashboard(restricted, auth="none", read_only=read_only)
        async with asgi_client(dashboard) as client:
            actions = [example for example in await crawl(client) if example.method == "POST"]
            assert bool(actions) != read_only
            for action in actions:
                assert (await action.send(client)).status_code < 500, action
        await dashboard.aclose()
    assert execute(server, "ACL", "LOG") == []


async def test_no_page_shows_redacted_data(app: EchoMQ) -> None:
    dashboard = Dashboard(app, auth="none", redact=lambda _, values: {k: v for k, v in values.items() if k != "to"})
    pages: list[str] = []

    async def keep_page(response: httpx.Response) -> None:
        await response.aread()
        pages.append(response.text)

    async with asgi_client(dashboard) as client:
        client.event_hooks["response"].append(keep_page)
        await crawl(client)
    await dashboard.aclose()
    assert any("order_id" in page for page in pages)
    assert not [match for page in pages for match in re.findall(r".{0,80}(?:4242424242424242|@example\.com)", page)]
