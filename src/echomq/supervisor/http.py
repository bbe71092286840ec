"""A minimal HTTP server for probes and scrapes. Its limits keep clients from exhausting the supervisor."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from http import HTTPStatus
from typing import Final

_MAX_REQUEST_BYTES: Final = 8_192
_MAX_CONNECTIONS: Final = 64
_CLIENT_TIMEOUT_S: Final = 5.0


@contextlib.asynccontextmanager
async def serve_http(
    respond: Callable[[bytes], Awaitable[bytes]], host: str, port: int, *, flag: str
) -> AsyncIterator[list[str]]:
    """Serve one request per connection for the duration of the block, and yield the base URLs.

    Args:
        respond: Turns the head of a request into a whole response, in a bounded time.
        host: The address to bind to.
        port: The port. 0 picks a free one.
        flag: The command-line flag that sets the port, for the error message.

    Raises:
        OSError: The port cannot be bound.
    """
    connections: dict[asyncio.StreamWriter, None] = {}  # Oldest first.
    answering: set[asyncio.StreamWriter] = set()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(connections) >= _MAX_CONNECTIONS:
            # Drop the oldest connection, preferably one that has not sent its request yet. Rejecting the new client
            # instead would let a few idle clients fail the liveness probe.
            evicted = next((other for other in connections if other not in answering), next(iter(connections)))
            del connections[evicted]
            evicted.transport.abort()
        connections[writer] = None
        writer.transport.set_write_buffer_limits(0)  # Makes `drain` wait for the whole response.
        try:
            request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), _CLIENT_TIMEOUT_S)
            answering.add(writer)
            writer.write(await respond(request))
            await asyncio.wait_for(writer.drain(), _CLIENT_TIMEOUT_S)
        except OSError, EOFError, TimeoutError, asyncio.LimitOverrunError:
            pass  # The client disconnected, was too slow or sent too much.
        finally:
            connections.pop(writer, None)
            answering.discard(writer)
            writer.transport.abort()  # `close` would keep the socket open for a client that does not read.

    try:
        server = await asyncio.start_server(handle, host, port, limit=_MAX_REQUEST_BYTES)
    except OSError as error:
        raise OSError(f"cannot bind {flag} {port}: {error.strerror or error}") from error
    with contextlib.closing(server):
        addresses = [sock.getsockname()[:2] for sock in server.sockets]
        yield [f"http://[{ip}]:{number}" if ":" in ip else f"http://{ip}:{number}" for ip, number in addresses]


def parse_request(request: bytes) -> tuple[bytes, bytes]:
    """Return the method of a request, and its path without the query."""
    method, _, rest = request.partition(b" ")
    return method, rest.partition(b" ")[0].partition(b"?")[0]


def encode_response(status: HTTPStatus, content_type: str, body: bytes, *, include_body: bool = True) -> bytes:
    """Build a response. Pass `include_body=False` for a HEAD request."""
    headers = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
        "Cache-Control: no-store\r\nConnection: close\r\n\r\n"
    )
    return headers.encode() + (body if include_body else b"")
