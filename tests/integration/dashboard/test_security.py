"""Authentication, host validation, CSRF protection, response headers and the audit log."""

import asyncio
import logging
import re
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse
from starlette.routing import Route

from echomq import EchoMQ
from echomq.app import with_stored_shards
from echomq.dashboard import BasicAuth, Dashboard, User
from echomq.dashboard.security import CSRF_COOKIE, MAX_BODY_BYTES
from echomq.dashboard.views import routes
from echomq.errors import ValidationError
from echomq.features.audit import entries as audit
from echomq.testing import memory_app
from tests.support.connection import execute
from tests.support.servers import RealServer
from tests.support.web import Document, Form, add_schedule, asgi_client, is_schedule_paused

ROUTES = [route for route in routes if isinstance(route, Route)]
TOKEN = "t" * 43
WITH_TOKEN = {"Cookie": f"{CSRF_COOKIE}={TOKEN}", "X-CSRF-Token": TOKEN}


@pytest.fixture
async def app(server: RealServer) -> AsyncIterator[EchoMQ]:
    server.execute("FLUSHALL")
    async with EchoMQ(server.url) as opened:
        add_schedule(opened)
        yield opened


@pytest.fixture
async def client(app: EchoMQ) -> AsyncIterator[httpx.AsyncClient]:
    async with asgi_client(Dashboard(app, auth=lambda _: "ada")) as opened:
        yield opened


@pytest.fixture
async def form(client: httpx.AsyncClient) -> Form:
    return Document(await client.get("/schedules")).form("Pause")


def requests(*methods: str) -> list[tuple[str, str]]:
    """Return a method and a path for every route that accepts one of the methods."""
    found = [(method, route) for route in ROUTES for method in methods if method in (route.methods or ())]
    assert found
    return [(method, re.sub(r"\{\w+\}", "mail", route.path_format)) for method, route in found]


async def stored_entries(app: EchoMQ) -> list[audit.AuditEntry]:
    return (await app.aaudit_log().read()).entries


@pytest.mark.parametrize("auth", [None, False, "", "TopSecret", ("admin", "TopSecret")])
def test_authentication_or_an_explicit_opt_out_is_required(auth: Any) -> None:
    with pytest.raises(ValidationError, match='auth="none"') as caught:
        Dashboard(EchoMQ("valkey://unused"), auth=auth)
    assert "TopSecret" not in str(caught.value)


async def test_every_route_requires_authentication(app: EchoMQ) -> None:
    async with asgi_client(Dashboard(app, auth=BasicAuth("ada", "secret"))) as client:
        for method, path in [*requests("GET", "POST"), ("GET", "/static/app.css"), ("GET", "/missing")]:
            response = await client.request(method, path, headers=WITH_TOKEN)
            assert response.status_code == 401, path
            assert response.headers["www-authenticate"].startswith("Basic ")


async def test_every_action_requires_a_csrf_token(app: EchoMQ, client: httpx.AsyncClient) -> None:
    for _, path in requests("POST"):
        response = await client.post(path, headers={"Cookie": WITH_TOKEN["Cookie"]})
        assert (response.status_code, "CSRF" in response.text) == (403, True), path
    assert await stored_entries(app) == []


@pytest.mark.parametrize(
    "options", [{"auth": lambda _: "ada", "read_only": True}, {"auth": lambda _: User("ada", read_only=True)}]
)
async def test_every_action_is_denied_when_read_only(
    app: EchoMQ, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    assert {method for route in ROUTES for method in route.methods or ["any"]} == {"GET", "HEAD", "POST"}
    async with asgi_client(Dashboard(app, **options)) as client:
        for _, path in requests("POST"):
            assert (await client.post(path, headers=WITH_TOKEN)).status_code == 403, path
    logged = [vars(record)["audit"] for record in caplog.records if record.name == "echomq.audit"]
    assert [(entry["user"], entry["outcome"]) for entry in logged] == [("ada", "denied")] * len(requests("POST"))
    assert await stored_entries(app) == []


async def test_basic_auth_accepts_only_the_right_credentials(app: EchoMQ) -> None:
    async with asgi_client(Dashboard(app, auth=BasicAuth("ada", "sé:cret"))) as client:
        assert (await client.get("/audit", auth=("ada", "sé:cret"))).status_code == 200
        for credentials in [("ada", "sé"), ("bob", "sé:cret"), ("", "")]:
            assert (await client.get("/audit", auth=credentials)).status_code == 401
        for header in (b"Basic", b"Basic !", b"Basic \xff", b"Bearer YWRhOnPDqTpjcmV0"):
            assert (await client.get("/audit", headers={b"Authorization": header})).status_code == 401


@pytest.mark.parametrize("password", ["", None])
def test_basic_auth_rejects_a_missing_password(password: Any) -> None:
    with pytest.raises(ValidationError):
        BasicAuth("ada", password)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("result", "status"),
    [
        ("ada", 200),
        (None, 403),
        ("", 403),
        (RedirectResponse("/login"), 307),
        (HTTPException(401), 401),
        (True, 500),
        (KeyError("session"), 500),
    ],
)
async def test_callback_decides_and_fails_closed(app: EchoMQ, result: Any, status: int, is_async: bool) -> None:
    def identify(_: Request) -> Any:
        if isinstance(result, Exception):
            raise result
        return result

    async def identify_async(request: Request) -> Any:
        return identify(request)

    async with asgi_client(Dashboard(app, auth=identify_async if is_async else identify)) as client:
        assert (await client.get("/audit")).status_code == status


async def test_host_header_is_validated(app: EchoMQ) -> None:
    local = ["localhost:8765", "LOCALHOST.", "a.localhost", "127.0.0.1:1", "[::1]:8765", "10.0.0.5"]
    named = ["ops.example:443", "corp.example", "a.corp.example"]
    hostile = ["evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "xcorp.example", "a@localhost", ""]
    for allowed_hosts, expected in [(None, local), (["ops.example", ".corp.example"], local + named)]:
        async with asgi_client(Dashboard(app, auth="none", allowed_hosts=allowed_hosts)) as client:
            for host in local + named + hostile:
                response = await client.get("/audit", headers={"Host": host})
                assert response.status_code == (200 if host in expected else 400), host


@pytest.mark.parametrize("allowed_hosts", ["ops.example", ["https://ops.example"], ["ops.example:80"], ["*.example"]])
def test_allowed_hosts_that_could_never_match_are_rejected(allowed_hosts: Any) -> None:
    with pytest.raises(ValidationError):
        Dashboard(EchoMQ("valkey://unused"), auth="none", allowed_hosts=allowed_hosts)


@pytest.mark.parametrize(
    ("headers", "is_accepted"),
    [
        ({"Sec-Fetch-Site": "same-origin", "Origin": "https://proxy.example"}, True),
        ({"Origin": "http://localhost"}, True),
        ({"Origin": "http://proxy.example", "X-Forwarded-Host": "proxy.example"}, False),
        ({"Sec-Fetch-Site": "cross-site"}, False),
        ({"Sec-Fetch-Site": "same-site"}, False),
        ({"Origin": "http://localhost:3000"}, False),
        ({"Origin": "null"}, False),
        ({"Cookie": f"{CSRF_COOKIE}={TOKEN}"}, False),
        ({"Cookie": "other=1"}, False),
    ],
)
async def test_action_needs_the_same_origin_and_a_matching_cookie(
    app: EchoMQ, client: httpx.AsyncClient, form: Form, headers: dict[str, str], is_accepted: bool
) -> None:
    response = await client.post(form.action, data=form.fields, headers=headers)
    assert (response.status_code, is_schedule_paused(app)) == (303 if is_accepted else 403, is_accepted)


async def test_trusted_proxy_can_forward_the_host(app: EchoMQ, client: httpx.AsyncClient, form: Form) -> None:
    headers = {"Origin": "http://proxy.example", "X-Forwarded-Host": "proxy.example"}
    async with asgi_client(Dashboard(app, auth="none", trusted_proxies=["127.0.0.1"])) as proxied:
        proxied.cookies = client.cookies
        assert (await proxied.post(form.action, data=form.fields, headers=headers)).status_code == 303


async def test_token_is_valid_in_another_process(app: EchoMQ, client: httpx.AsyncClient, form: Form) -> None:
    async with asgi_client(Dashboard(app, auth="none")) as other:
        other.cookies = client.cookies
        assert (await other.post(form.action, data=form.fields)).status_code == 303


async def test_cookie_is_secure_behind_a_tls_proxy(client: httpx.AsyncClient) -> None:
    cookie = (await client.get("/audit", headers={"X-Forwarded-Proto": "https"})).headers["set-cookie"]
    assert {"HttpOnly", "SameSite=Lax", "Secure"} <= set(cookie.split("; "))


async def test_endless_body_is_cut_off(client: httpx.AsyncClient, form: Form) -> None:
    sent = 0

    async def chunks() -> AsyncIterator[bytes]:
        nonlocal sent
        while True:
            sent += 1024
            yield b"x" * 1024

    assert (await client.post(form.action, content=chunks())).status_code == 413
    assert sent <= 2 * MAX_BODY_BYTES


async def test_action_never_redirects_to_another_site(client: httpx.AsyncClient, form: Form) -> None:
    for target in ("https://evil.example", "//evil.example", "/\\evil.example", "/\t/evil.example", "javascript:1"):
        response = await client.post(form.action, data={**form.fields, "next": target})
        assert response.headers["location"].startswith("/schedules"), target


@pytest.mark.slow
async def test_every_response_has_the_security_headers(client: httpx.AsyncClient) -> None:
    for method, path in [*requests("GET"), ("GET", "/missing"), ("POST", "/"), ("GET", "/static/logo.svg")]:
        headers = (await client.request(method, path)).headers
        policy = headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy
        assert (headers["x-content-type-options"], headers["referrer-policy"]) == ("nosniff", "same-origin")
        assert (headers["cache-control"] == "no-store") == ("/static/" not in path)


async def test_no_page_reveals_a_rejected_password(server: RealServer) -> None:
    wrong = EchoMQ(server.url.replace("://", "://nobody:TopSecret@"))
    async with asgi_client(Dashboard(wrong, auth="none")) as client:
        responses = [await client.request(*request, headers=WITH_TOKEN) for request in requests("GET", "POST")]
    await wrong.aclose()
    assert 503 in {response.status_code for response in responses}
    assert not any("TopSecret" in response.text + str(response.headers) for response in responses)


async def test_audit_log_records_who_what_and_the_outcome(
    app: EchoMQ, client: httpx.AsyncClient, form: Form, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "echomq.audit")
    (field,) = (name for name, value in form.fields.items() if value == "daily")
    for name in ("daily", "missing", "bad\nname"):
        await client.post(form.action, data={**form.fields, field: name})

    entries = await stored_entries(app)
    assert [(entry.outcome, entry.target) for entry in reversed(entries)] == [
        ("done", {"queue": "mail", field: "daily"}),
        ("no effect", {"queue": "mail", field: "missing"}),
        ("failed", {"queue": "mail", field: "bad\nname"}),
    ]
    assert {(entry.user, entry.address, entry.action) for entry in entries} == {("ada", "127.0.0.1", "pause_schedule")}
    assert ["\n" in record.getMessage() for record in caplog.records if record.name == "echomq.audit"] == [False] * 3


async def test_extra_fields_cannot_hide_the_target_of_an_action(
    app: EchoMQ, client: httpx.AsyncClient, form: Form
) -> None:
    padding = {f"field{number}": "x" for number in range(audit.MAX_TARGET_FIELDS)}
    assert (await client.post(form.action, data={**padding, **form.fields})).status_code == 400
    assert not is_schedule_paused(app)
    await client.post(form.action, params=padding, data={**form.fields, "queue": "other"})
    assert [entry.target for entry in await stored_entries(app)] == [{"queue": "mail", "schedule": "daily"}]


async def test_audit_log_is_bounded_and_paginated(
    app: EchoMQ, server: RealServer, client: httpx.AsyncClient, form: Form
) -> None:
    execute(server, "RPUSH", "{emq}:audit", *["corrupt"] * audit.MAX_ENTRIES)
    await client.post(form.action, data=form.fields)
    page = await app.aaudit_log().read(count=50)
    assert (page.total, len(page.entries)) == (audit.MAX_ENTRIES, 1)
    assert "/audit?start=50" in Document(await client.get("/audit")).links
    assert "/audit?start=1000" not in Document(await client.get("/audit?start=950")).links


async def test_action_succeeds_if_its_audit_entry_cannot_be_stored(
    app: EchoMQ, server: RealServer, client: httpx.AsyncClient, form: Form, caplog: pytest.LogCaptureFixture
) -> None:
    server.execute("SET", "{emq}:audit", "foreign")
    assert (await client.post(form.action, data=form.fields)).status_code == 303
    assert is_schedule_paused(app)
    assert [record.levelname for record in caplog.records if record.name == "echomq.audit"] == ["WARNING"]


async def test_follows_shard_counts_that_the_application_does_not_declare(
    app: EchoMQ, server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.features.sharding.counts._STORED_LAYOUT_TTL_S", 0.01)
    view = with_stored_shards(app)
    assert len(await view.ajobs("mail").shards()) == 1
    server.execute("FLUSHALL")
    with EchoMQ(server.url, shards={"mail": 4}) as other:
        add_schedule(other)
    await asyncio.sleep(0.02)
    assert len(await view.ajobs("mail").shards()) == 4
    async with asgi_client(Dashboard(app, auth="none")) as client:
        form = Document(await client.get("/schedules")).form("Pause")
        await client.post(form.action, data=form.fields)
    assert is_schedule_paused(view)


async def test_uses_the_in_memory_server_of_a_test() -> None:
    app = EchoMQ("valkey://unused")
    dashboard = Dashboard(app, auth="none")
    with memory_app(app):
        add_schedule(app)
        async with asgi_client(dashboard) as client:
            form = Document(await client.get("/schedules")).form("Pause")
            await client.post(form.action, data=form.fields)
        assert [entry.outcome for entry in await stored_entries(app)] == ["done"]
