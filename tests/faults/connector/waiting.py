"""Wait for clients to block on the server."""

import asyncio

from echomq.connector.aio.connector import AsyncConnector


async def wait_for_blocked_clients(client: AsyncConnector, count: int) -> None:
    """Poll until exactly `count` connections are blocked."""
    while True:
        info = await client.command("INFO", "clients")
        assert isinstance(info, bytes)
        if b"blocked_clients:%d\r\n" % count in info:
            return
        await asyncio.sleep(0.002)
