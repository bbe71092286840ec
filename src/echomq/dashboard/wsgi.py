"""Serve the dashboard, which is an ASGI application, from a synchronous framework such as Flask or Django.

Background searches, bulk actions and connections outlive a request, so they need an event loop that does too. The usual
adapters either start one loop per request or do not survive a fork. This adapter keeps one event loop in a thread of
each process, and each request waits for its complete response from that thread.
"""

import atexit
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final
from wsgiref.types import StartResponse, WSGIEnvironment

from starlette.types import ASGIApp, Message, Scope

from echomq._utils.event_loop import LoopThread
from echomq._utils.locks import ForkSafeLock
from echomq.dashboard.page_thread import HAS_OWN_LOOP, STOP_TIMEOUT_S, run_buffered
from echomq.dashboard.security import MAX_BODY_BYTES

# Not 0, because `proxies.py` takes port 0 to mean that the web server has copied the address from X-Forwarded-For.
_UNKNOWN_PORT: Final = -1


@dataclass(slots=True)
class BufferedResponse:
    """A complete HTTP response."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes


class WsgiAdapter:
    """Runs an ASGI application in a thread that each process starts on its first request."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._lock = ForkSafeLock()
        # Keyed by process id. After a fork, the child keeps the parent's entry, because finalizing the parent's loop in
        # the child would unregister the parent's sockets.
        self._threads: dict[int, LoopThread] = {}

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Handle a WSGI request."""
        prefix, path = (
            environ.get(name, "").encode("latin-1").decode(errors="replace") for name in ("SCRIPT_NAME", "PATH_INFO")
        )
        scope = build_scope(environ, scheme=environ["wsgi.url_scheme"], prefix=prefix, path=path)
        length = str(environ.get("CONTENT_LENGTH", ""))
        # Read one byte more than the limit, so that `SecurityMiddleware` rejects a body that is too large.
        size = min(int(length), MAX_BODY_BYTES + 1) if length.isdecimal() else 0
        response = self.handle({**scope, "wsgi_environ": environ}, environ["wsgi.input"].read(size))
        phrase = next((status.phrase for status in HTTPStatus if status == response.status), "Unknown")
        start_response(f"{response.status:d} {phrase}", response.headers)
        return [response.body]

    def handle(self, scope: Scope, body: bytes) -> BufferedResponse:
        """Run one request and wait for its response. Internal."""
        with self._lock:
            if (thread := self._threads.get(os.getpid())) is None:
                thread = self._threads[os.getpid()] = LoopThread("echomq-dashboard")
                atexit.register(self.close)
        messages: list[Message] = []
        thread.submit(run_buffered(self._app, {**scope, HAS_OWN_LOOP: True}, body, messages)).result()
        start, *parts = messages
        return BufferedResponse(
            start["status"],
            [(key.decode("latin-1"), text.decode("latin-1")) for key, text in start["headers"]],
            b"" if scope["method"] == "HEAD" else b"".join(part.get("body", b"") for part in parts),
        )

    def close(self) -> None:
        """Cancel the background tasks and stop this process's thread. A later request starts a new one."""
        with self._lock:
            thread = self._threads.pop(os.getpid(), None)
        if thread is not None:
            thread.stop(STOP_TIMEOUT_S)


def build_scope(environ: Mapping[str, Any], *, scheme: str, prefix: str, path: str) -> Scope:
    """Describe a request, given as CGI variables, for `path` within an application that is mounted at `prefix`."""
    headers = [
        (
            name.removeprefix("HTTP_").lower().replace("_", "-").encode("latin-1"),
            str(value).encode("latin-1", "replace"),
        )
        for name, value in environ.items()
        if name.startswith("HTTP_") or name in ("CONTENT_TYPE", "CONTENT_LENGTH")
    ]
    text = str(environ.get("REMOTE_PORT"))
    # Accept a negative port too, because a web server may have copied the port from a header.
    port = int(text) if text.removeprefix("-").isdecimal() else _UNKNOWN_PORT
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.4"},
        "http_version": "1.1",
        "method": environ["REQUEST_METHOD"],
        "scheme": scheme,
        "root_path": prefix.rstrip("/"),
        "path": f"{prefix.rstrip('/')}/{path.removeprefix('/')}",
        "query_string": environ.get("QUERY_STRING", "").encode("latin-1", "replace"),
        "headers": headers,
        "client": (environ["REMOTE_ADDR"], port) if environ.get("REMOTE_ADDR") else None,
    }
