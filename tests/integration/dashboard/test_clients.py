"""Wrong passwords, and the address that a request is attributed to."""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp
from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

from echomq import EchoMQ
from echomq.dashboard import BasicAuth, Dashboard, auth
from echomq.dashboard.wsgi import build_scope
from echomq.errors import InvalidOptionError

RIGHT, WRONG = ("ada", "secret"), ("TopSecret", "TopSecret")
PORT = 40_000
ASSET = "/static/logo.svg"
BROWSER = {"Cookie": f"echomq_csrf={'t' * 43}"}


def dashboard(**options: Any) -> Dashboard:
    return Dashboard(EchoMQ("valkey://unused"), **options)


def echo_address(request: Request) -> PlainTextResponse:
    return PlainTextResponse(request.client.host if request.client else "unknown")


async def get(site: ASGIApp, peer: str, **options: Any) -> httpx.Response:
    transport = httpx.ASGITransport(site, client=(peer, PORT))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        return await client.get(ASSET, **options)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1000.0]
    monkeypatch.setattr(auth, "SYSTEM_CLOCK", SimpleNamespace(monotonic=lambda: now[0]))
    return now


async def test_wrong_passwords_are_logged_and_limited(clock: list[float], caplog: pytest.LogCaptureFixture) -> None:
    site = dashboard(auth=BasicAuth(*RIGHT))
    for _ in range(12):  # A browser's first request has no password.
        assert (await get(site, "192.0.2.1")).status_code == 401
    forged = [{"X-Forwarded-For": f"10.0.0.{n}", "Cookie": f"echomq_csrf={n:043}"} for n in range(15)]
    statuses = [(await get(site, "192.0.2.1", auth=WRONG, headers=headers)).status_code for headers in forged]
    assert statuses == [401] * 10 + [429] * 5
    logged = [record.getMessage() for record in caplog.records if record.name == "echomq.audit"]
    assert len(logged) == 10
    assert all("192.0.2.1" in message and "TopSecret" not in message for message in logged)

    limited = await get(site, "192.0.2.1", auth=RIGHT)
    assert limited.status_code == 429
    assert (await get(site, "192.0.2.2", auth=RIGHT)).status_code == 200
    clock[0] += int(limited.headers["retry-after"])
    assert (await get(site, "192.0.2.1", auth=RIGHT)).status_code == 200
    assert [(await get(site, "192.0.2.1", auth=WRONG)).status_code for _ in range(2)] == [401, 429]


@pytest.mark.usefixtures("clock")
async def test_attacker_in_the_same_network_cannot_lock_out_a_known_browser(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "_MAX_BUCKETS", 3)
    check = BasicAuth(*RIGHT)
    site = dashboard(auth=check)
    assert (await get(site, "2001:db8::1", auth=RIGHT, headers=BROWSER)).status_code == 200
    for peer in [*(f"192.0.2.{n}" for n in range(5)), *(f"2001:db8::{n}" for n in range(10))]:
        assert (await get(site, peer, auth=WRONG)).status_code == 401
    assert len(check._limiter._full_at_s) == 3
    assert (await get(site, "2001:db8::1", auth=RIGHT)).status_code == 429
    assert (await get(site, "2001:db8::1", auth=RIGHT, headers=BROWSER)).status_code == 200
    statuses = [(await get(site, "2001:db8::1", auth=WRONG, headers=BROWSER)).status_code for _ in range(11)]
    assert statuses == [401] * 10 + [429]


@pytest.mark.parametrize(
    ("trusted", "peer", "header", "expected"),
    [
        ([], "127.0.0.1", "203.0.113.9", "127.0.0.1"),
        ([], "192.0.2.1", "192.0.2.1", "192.0.2.1"),
        (["10.0.0.0/8"], "192.0.2.1", "203.0.113.9, 10.0.0.1", "192.0.2.1"),
        (["10.0.0.0/8"], "::ffff:10.0.0.1", "198.51.100.1, 203.0.113.9:81, 10.0.0.2", "203.0.113.9"),
        (["10.0.0.1"], "10.0.0.1", "[2001:db8::1]:81", "2001:db8::1"),
        (["10.0.0.1"], "10.0.0.1", "203.0.113.9, <script>", "10.0.0.1"),
    ],
)
async def test_only_trusted_proxies_forward_addresses(
    trusted: Sequence[str], peer: str, header: str, expected: str
) -> None:
    site, headers = dashboard(auth=echo_address, trusted_proxies=trusted), {"X-Forwarded-For": header}
    assert (await get(site, peer, headers=headers)).text == expected
    with httpx.Client(
        transport=httpx.WSGITransport(site.wsgi, remote_addr=peer), base_url="http://localhost"
    ) as client:
        assert (await asyncio.to_thread(client.get, ASSET, headers=headers)).text == expected
    site.wsgi.close()


@pytest.mark.parametrize("header", ["203.0.113.9", "203.0.113.9:81", "[::ffff:203.0.113.9]:81", "[[203.0.113.9]:81"])
@pytest.mark.parametrize("trusted", [[], ["127.0.0.1"], ["unix"], ["203.0.113.9"]])
async def test_address_that_uvicorn_took_from_the_header_is_unknown(trusted: Sequence[str], header: str) -> None:
    site: Any = dashboard(auth=echo_address, trusted_proxies=trusted)
    mounted: Any = ProxyHeadersMiddleware(site, "*")
    assert (await get(mounted, "192.0.2.1", headers={"X-Forwarded-For": f"{header}, 198.51.100.1"})).text == "unknown"


@pytest.mark.parametrize("port", [0, 81, -5])
def test_address_that_uvicorn_gave_to_django_is_unknown(port: int) -> None:
    site = dashboard(auth=echo_address)
    meta = {"REMOTE_ADDR": "203.0.113.9", "REMOTE_PORT": port, "HTTP_X_FORWARDED_FOR": f"203.0.113.9:{port}"}
    with closing(site.wsgi):
        scope = build_scope({**meta, "REQUEST_METHOD": "GET"}, scheme="http", prefix="", path=ASSET)
        assert site.wsgi.handle(scope, b"").body == b"unknown"


@pytest.mark.parametrize(
    ("peer", "header", "expected"),
    [
        ("127.0.0.1", "198.51.100.1, 203.0.113.9", "203.0.113.9"),
        ("127.0.0.1", "198.51.100.1, 203.0.113.9:81, 10.0.0.1", "203.0.113.9"),
        ("192.0.2.1", f"192.0.2.1:{PORT}, 203.0.113.9", "192.0.2.1"),
    ],
)
async def test_trusted_server_decides_who_the_peer_is(peer: str, header: str, expected: str) -> None:
    site: Any = dashboard(auth=echo_address, trusted_proxies=["server", "10.0.0.1"])
    mounted: Any = ProxyHeadersMiddleware(site)
    assert (await get(mounted, peer, headers={"X-Forwarded-For": header})).text == expected


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("trusted", [["10.9.9.9"], ["unix"], ["10.9.9.9", "server"]])
@pytest.mark.parametrize("first_hop", [f"192.0.2.1:{PORT}", "192.0.2.1", "10.9.9.9"])
async def test_untrusted_peer_cannot_invent_addresses_to_guess_from(
    trusted: Sequence[str], first_hop: str, caplog: pytest.LogCaptureFixture
) -> None:
    site = dashboard(auth=BasicAuth(*RIGHT), trusted_proxies=trusted)
    forged = [
        {"X-Forwarded-For": f"{first_hop}, 203.0.113.{n}", "X-Real-IP": f"203.0.113.{n}", "Forwarded": f"for=::{n}"}
        for n in range(12)
    ]
    statuses = [(await get(site, "192.0.2.1", auth=WRONG, headers=headers)).status_code for headers in forged]
    assert statuses == [401] * 10 + [429] * 2
    assert "203.0.113" not in caplog.text


@pytest.mark.parametrize("trusted", ["10.0.0.1", ["*"], ["proxy.example"], ["10.0.0.1/8"]])
def test_invalid_proxies_are_rejected(trusted: Any) -> None:
    with pytest.raises(InvalidOptionError):
        dashboard(auth="none", trusted_proxies=trusted)
