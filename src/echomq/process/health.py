"""Tells over HTTP how a worker is: `/live` and `/ready`, each 200 or 503, with the counters as JSON.

A few lines of HTTP/1.1, for probes on the same machine: one request for each connection, small, answered at once or not
at all. Nothing that is sent changes anything, and nothing of a job is told.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from http import HTTPStatus
from typing import Final

import msgspec

from echomq.process.log import LOG
from echomq.process.pulse import HealthReport

__all__ = ["Ask", "build_response", "serve_health"]

Ask = Callable[[], Awaitable[Sequence[HealthReport]]]
"""Returns how each process is, at least one."""

_HEAD_BYTES_MAX: Final = 8_192
_CONNECTIONS_MAX: Final = 16
_PATIENCE_S: Final = 5.0


@contextlib.asynccontextmanager
async def serve_health(ask: Ask, host: str, port: int) -> AsyncIterator[None]:
    """Answer on this address while the block runs. Port 0 is any that is free, which the log tells.

    Raises OSError, which names the port and its flag.
    """
    open_now = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal open_now
        open_now += 1
        try:
            if open_now <= _CONNECTIONS_MAX:
                async with asyncio.timeout(_PATIENCE_S):
                    head = await reader.readuntil(b"\r\n\r\n")
                    writer.write(await build_response(head, ask))
                    await writer.drain()
        except (OSError, EOFError, TimeoutError, asyncio.LimitOverrunError):
            pass  # whoever asked has left, is too slow, or sent what is no question
        finally:
            open_now -= 1
            writer.close()

    try:
        server = await asyncio.start_server(serve, host, port, limit=_HEAD_BYTES_MAX)
    except OSError as error:
        raise OSError(f"--health-port {port} cannot be had: {error.strerror or error}") from error
    at = ", ".join(f"http://{sock.getsockname()[0]}:{sock.getsockname()[1]}" for sock in server.sockets)
    LOG.info("health is told at %s, /live and /ready", at)
    try:
        yield
    finally:
        server.close()


async def build_response(head: bytes, ask: Ask) -> bytes:
    """Return the response to a request's head."""
    method, _, rest = head.partition(b" ")
    path = rest.partition(b" ")[0].partition(b"?")[0]
    if path not in (b"/live", b"/ready"):
        return _response(HTTPStatus.NOT_FOUND, {"why": ["ask for /live or /ready"]})
    if method not in (b"GET", b"HEAD"):
        return _response(HTTPStatus.METHOD_NOT_ALLOWED, {"why": ["ask by GET or HEAD"]})
    pulses = await ask()
    why = [pulse.why_dead for pulse in pulses if pulse.why_dead]
    if path == b"/ready" and not why and all(pulse.why_unready for pulse in pulses):
        why = [pulse.why_unready for pulse in pulses]
    counts: Counter[str] = Counter()
    for pulse in pulses:
        counts.update(pulse.counts)
    said = {
        "ok": not why,
        "why": why,
        "running": sum(pulse.running for pulse in pulses),
        "counts": counts,
        "processes": pulses,
    }
    status = HTTPStatus.SERVICE_UNAVAILABLE if why else HTTPStatus.OK
    return _response(status, said, has_body=method == b"GET")


def _response(status: HTTPStatus, said: dict[str, object], *, has_body: bool = True) -> bytes:
    body = msgspec.json.encode(said) + b"\n"
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        "Cache-Control: no-store\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + (body if has_body else b"")
