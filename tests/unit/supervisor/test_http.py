"""The limits of the server for probes and scrapes."""

import asyncio
import contextlib

from echomq.supervisor import http


async def test_idle_connections_are_evicted_instead_of_probes() -> None:
    asked, may_answer = asyncio.Event(), asyncio.Event()

    async def respond(request: bytes) -> bytes:
        if b"slow" in request:
            asked.set()
            await may_answer.wait()
        return b"ok"

    async with http.serve_http(respond, "127.0.0.1", 0, flag="--port") as (url,):
        with contextlib.ExitStack() as stack:

            async def connect(request: bytes = b"") -> asyncio.StreamReader:
                reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rsplit(":", 1)[1]))
                stack.callback(writer.close)
                writer.write(request)
                return reader

            earlier_probe = await connect(b"GET /slow HTTP/1.1\r\n\r\n")
            await asked.wait()
            for _ in range(http._MAX_CONNECTIONS + 10):
                await connect()
            later_probe = await connect(b"GET /live HTTP/1.1\r\n\r\n")
            assert await later_probe.read() == b"ok"
            may_answer.set()
            assert await earlier_probe.read() == b"ok"
