"""The `/metrics` endpoint. The caller supplies the content, so that the worker does not depend on an exporter."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from http import HTTPStatus
from typing import Final

from echomq.supervisor.http import encode_response, parse_request, serve_http
from echomq.supervisor.log_config import LOG
from echomq.supervisor.metrics_report import MetricsReport

type MetricsRenderer = Callable[[MetricsReport], bytes]
"""Formats a report in the Prometheus text format. It is called in a thread."""

_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


@contextlib.asynccontextmanager
async def serve_metrics(
    render: Callable[[], Awaitable[bytes]], host: str, port: int | None, *, flag: str
) -> AsyncIterator[list[str]]:
    """Serve `/metrics` for the duration of the block, and yield its URLs.

    Args:
        render: Returns the response body. Called once per request.
        host: The address to bind to.
        port: The port. 0 picks a free one, and None disables the server.
        flag: The command-line flag that sets the port.

    Raises:
        OSError: The port cannot be bound.
    """
    if port is None:
        yield []
        return

    async def respond(request: bytes) -> bytes:
        method, path = parse_request(request)
        if path != b"/metrics":
            status, body = HTTPStatus.NOT_FOUND, b"use /metrics\n"
        elif method not in (b"GET", b"HEAD"):
            status, body = HTTPStatus.METHOD_NOT_ALLOWED, b"use GET or HEAD\n"
        else:
            status, body = HTTPStatus.OK, await render()
        return encode_response(status, _CONTENT_TYPE, body, include_body=method != b"HEAD")

    async with serve_http(respond, host, port, flag=flag) as urls:
        endpoints = [f"{url}/metrics" for url in urls]
        LOG.info("Serving metrics on %s", ", ".join(endpoints))
        yield endpoints
