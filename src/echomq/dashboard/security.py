"""The checks that every dashboard request passes before it reaches a page, and the headers of every response."""

import hmac
import re
import secrets  # noqa: TID251 - a CSRF token must never be predictable
from collections.abc import Iterable, Sequence
from http import HTTPStatus
from typing import Final, Literal
from urllib.parse import parse_qs, quote

from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from echomq.connector.network import is_ip_address
from echomq.dashboard.auth import CSRF_COOKIE, AuthCallback, authenticate, check_auth
from echomq.dashboard.proxies import TrustedProxies
from echomq.errors import InvalidOptionError

__all__ = ["CSRF_COOKIE", "MAX_BODY_BYTES", "SecurityMiddleware"]

MAX_BODY_BYTES: Final = 64 * 1024

_CSRF_TOKEN: Final = re.compile(r"[\w-]{43}", re.ASCII)
_HOST: Final = re.compile(r"([a-z0-9_.-]+|\[[0-9a-f:.]+\])(?::\d{1,5})?")
_HOST_PATTERN: Final = re.compile(r"\*|[a-z0-9_.-]+|\[[0-9a-f:.]+\]")
_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
        " form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Frame-Options": "DENY",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # With no-referrer, browsers also withhold the Origin of a form.
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}


class SecurityMiddleware:
    """Checks the host, the user, the size of the body and the CSRF token, in that order.

    Sets `user`, `read_only` and `csrf_token` in `request.state`, and corrects `request.client`. `Dashboard` documents
    the arguments.
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        auth: AuthCallback | Literal["none"] | None,
        read_only: bool = False,
        allowed_hosts: Iterable[str] | None = None,
        trusted_proxies: Iterable[str] = (),
    ) -> None:
        self._app = app
        self._auth = check_auth(auth)
        self._read_only = read_only
        if allowed_hosts is None:
            # Checking the Host header prevents DNS rebinding. That attack gains the browser's network access, but not
            # its credentials, so by default the check is only made if there is no authentication.
            allowed_hosts = () if self._auth is None else ("*",)
        self._allowed_hosts = _check_host_patterns(allowed_hosts)
        self._proxies = TrustedProxies(trusted_proxies)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI connection."""
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["type"] != "http":
            await send({"type": "websocket.close"})
            return
        # The state is copied because it belongs to the host application.
        request = Request({**scope, "state": dict(scope.get("state", {}))}, receive)
        is_from_proxy = self._proxies.is_from_proxy(request)
        request.scope["client"] = self._proxies.find_client(request)
        token = request.cookies.get(CSRF_COOKIE, "")
        new_token = None if _CSRF_TOKEN.fullmatch(token) else secrets.token_urlsafe(32)
        response: Response | None
        try:
            self._check_host(request)
            response = await self._identify(request)
            if response is None and request.method not in ("GET", "HEAD"):
                body = await _read_body(request)
                _check_csrf(request, body, new_token or token, is_from_proxy=is_from_proxy)
                receive = _replay(body, receive)
        except HTTPException as error:
            response = PlainTextResponse(str(error.detail), error.status_code, error.headers)
        except ClientDisconnect:
            return
        request.state.csrf_token = new_token or token

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                _add_headers(request, MutableHeaders(scope=message), new_token)
            await send(message)

        await (self._app if response is None else response)(request.scope, receive, send_with_headers)

    def _check_host(self, request: Request) -> None:
        if "*" in self._allowed_hosts:
            return
        match = _HOST.fullmatch(request.headers.get("host", "").lower())
        if match is None:
            raise HTTPException(HTTPStatus.BAD_REQUEST, "The Host header is missing or invalid.")
        host = match[1].removesuffix(".")
        patterns = (".localhost", *self._allowed_hosts)
        # An IP address involves no DNS lookup, so it cannot be rebound.
        if not is_ip_address(host.strip("[]")) and not any(_host_matches(host, pattern) for pattern in patterns):
            message = f"Host {host:.100} is not allowed. Add it with --allowed-host, or to allowed_hosts in Python."
            raise HTTPException(HTTPStatus.BAD_REQUEST, message)

    async def _identify(self, request: Request) -> Response | None:
        """Store the user, or return the response that the callback wants to send instead."""
        user = None if self._auth is None else await authenticate(self._auth, Request(request.scope))
        if isinstance(user, Response):
            return user
        request.state.user = None if user is None else user.name
        request.state.read_only = self._read_only or (user is not None and user.read_only)
        return None


def _check_host_patterns(patterns: Iterable[str]) -> Sequence[str]:
    expected = "a list of host names without a scheme or port, such as ['jobs.example.com', '.example.org']"
    if isinstance(patterns, str):
        raise InvalidOptionError("allowed_hosts", patterns, expected)
    checked = [str(pattern).lower() for pattern in patterns]
    if not all(map(_HOST_PATTERN.fullmatch, checked)):
        raise InvalidOptionError("allowed_hosts", checked, expected)
    return checked


def _host_matches(host: str, pattern: str) -> bool:
    return f".{host}".endswith(pattern) if pattern.startswith(".") else host == pattern


async def _read_body(request: Request) -> bytes:
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_BODY_BYTES:
            raise HTTPException(413, f"The request body must be at most {MAX_BODY_BYTES:,} bytes.")
    return bytes(body)


def _replay(body: bytes, receive: Receive) -> Receive:
    """Return a `receive` that delivers the body again, because the CSRF check has consumed it."""
    messages: list[Message] = [{"type": "http.request", "body": body}]

    async def replay() -> Message:
        return messages.pop() if messages else await receive()

    return replay


def _check_csrf(request: Request, body: bytes, expected: str, *, is_from_proxy: bool) -> None:
    """Require a same-origin request that repeats the token in its cookie, which needs no secret on the server.

    The token alone is not enough, because other ports of the host and sibling domains can overwrite the cookie.
    """
    headers = request.headers
    if (site := headers.get("sec-fetch-site")) is not None:
        is_same_origin = site in ("same-origin", "none")
    else:  # Browsers only send that header to HTTPS and loopback addresses.
        origin = headers.get("origin")
        hosts = headers.get("host"), headers.get("x-forwarded-host") if is_from_proxy else None
        is_same_origin = origin is None or origin.partition("://")[2] in hosts
    if not is_same_origin:
        message = "This request came from another site. If it did not, make your proxy pass on the Host header."
        raise HTTPException(HTTPStatus.FORBIDDEN, message)
    token = headers.get("x-csrf-token") or parse_qs(body.decode("latin-1")).get("csrf_token", [""])[0]
    if not hmac.compare_digest(token.encode(), expected.encode()):
        message = "The CSRF token is missing or out of date. Go back, reload the page and try again."
        raise HTTPException(HTTPStatus.FORBIDDEN, message)


def _add_headers(request: Request, headers: MutableHeaders, new_token: str | None) -> None:
    headers.update(_HEADERS)
    is_static_file = "etag" in headers
    headers["Cache-Control"] = "private, no-cache" if is_static_file else "no-store"
    if new_token is not None and headers.get("content-type", "").startswith("text/html"):
        # `X-Forwarded-Proto` is believed from anyone, because a forged value only restricts the sender's own cookie.
        is_https = "https" in (request.scope.get("scheme"), request.headers.get("x-forwarded-proto"))
        path = quote(request.scope.get("root_path", "").rstrip("/")) or "/"
        cookie = f"{CSRF_COOKIE}={new_token}; Path={path}; HttpOnly; SameSite=Lax"
        headers.append("Set-Cookie", f"{cookie}; Secure" if is_https else cookie)
