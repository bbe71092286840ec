"""The `/live` and `/ready` endpoints. The checks themselves are in `worker_process/monitors.py`.

The supervisor serves the endpoints and collects a `HealthReport` from each worker process.
"""

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus

import msgspec

from echomq.supervisor.http import encode_response, parse_request, serve_http
from echomq.supervisor.log_config import LOG


class HealthReport(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The health of one process. An error is None if its check passes."""

    pid: int
    liveness_error: str | None = None
    readiness_error: str | None = None
    running: int = 0
    rss_bytes: int = 0
    counts: dict[str, int] = {}


type ReportSource = Callable[[], Awaitable[Sequence[HealthReport]]]
"""Returns one report per process, and at least one."""


@contextlib.asynccontextmanager
async def serve_health(get_reports: ReportSource, host: str, port: int | None) -> AsyncIterator[None]:
    """Serve the health endpoints for the duration of the block.

    Args:
        get_reports: Called once per request.
        host: The address to bind to.
        port: The port. 0 picks a free one, and None disables the server.

    Raises:
        OSError: The port cannot be bound.
    """
    if port is None:
        yield
        return
    async with serve_http(partial(build_response, get_reports=get_reports), host, port, flag="--health-port") as urls:
        LOG.info("Serving /live and /ready on %s", ", ".join(urls))
        yield


async def build_response(request: bytes, get_reports: ReportSource) -> bytes:
    """Build an HTTP response. `/live` requires all processes to be live; `/ready` also requires one to be ready."""
    method, path = parse_request(request)
    if path not in (b"/live", b"/ready"):
        return _encode_response(HTTPStatus.NOT_FOUND, {"errors": ["use /live or /ready"]})
    if method not in (b"GET", b"HEAD"):
        return _encode_response(HTTPStatus.METHOD_NOT_ALLOWED, {"errors": ["use GET or HEAD"]})

    reports = await get_reports()
    errors = [report.liveness_error for report in reports if report.liveness_error]
    readiness_errors = [report.readiness_error for report in reports if report.readiness_error]
    if path == b"/ready" and not errors and len(readiness_errors) == len(reports):
        errors = readiness_errors
    counts: Counter[str] = Counter()
    for report in reports:
        counts.update(report.counts)
    content = {
        "ok": not errors,
        "errors": errors,
        "running": sum(report.running for report in reports),
        "counts": counts,
        "processes": [msgspec.structs.asdict(report) for report in reports],
    }
    status = HTTPStatus.SERVICE_UNAVAILABLE if errors else HTTPStatus.OK
    return _encode_response(status, content, include_body=method == b"GET")


def _encode_response(status: HTTPStatus, content: dict[str, object], *, include_body: bool = True) -> bytes:
    body = msgspec.json.encode(content) + b"\n"
    return encode_response(status, "application/json", body, include_body=include_body)
