"""Looking at a server from beside: who waits there, and what clients send."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.options import ConnectionOptions
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import load_script
from tests.support.servers import RealServer
from tests.support.workers import eventually

__all__ = ["ServerProbe", "open_probe", "record_commands"]


class ServerProbe:
    """Looks at the server from beside."""

    def __init__(self, client: AsyncConnector) -> None:
        self.client = client

    async def wait_for_blocked(self, count: int) -> None:
        """Wait until so many workers are parked."""

        async def are_they() -> bool:
            return len(await self.blocked_client_ids()) == count

        await eventually(are_they)

    async def blocked_client_ids(self) -> list[str]:
        """Return the ids of the connections that wait on the server."""
        return [link["id"] for link in await self.list_clients() if "b" in link["flags"]]

    async def list_clients(self) -> list[dict[str, str]]:
        """Return what the server says of each connection."""
        listed = await self.client.command("CLIENT", "LIST")
        assert isinstance(listed, bytes)
        return [dict(field.split("=", 1) for field in line.split()) for line in listed.decode().splitlines()]


@contextlib.asynccontextmanager
async def open_probe(server: RealServer) -> AsyncIterator[ServerProbe]:
    async with AsyncConnector(ConnectionOptions(url=server.url)) as client:
        yield ServerProbe(client)


@contextlib.asynccontextmanager
async def record_commands(server: RealServer, probe: ServerProbe) -> AsyncIterator[list[str]]:
    """Give the transitions and commands that clients send while the block runs, as the server tells them at its end.

    A take that waits on the server is `take_blocking`. What scripts call does not count, and neither does what the
    probe sends.
    """
    by_sha1 = {load_script(transition).sha1: transition.name for transition in TRANSITIONS}
    names: list[str] = []
    reader, writer = await asyncio.open_unix_connection(server.unix_path)
    writer.write(b"MONITOR\r\n")
    assert await reader.readline() == b"+OK\r\n"
    try:
        yield names
        await probe.client.command("ECHO", "the end")
        while (line := (await reader.readline()).decode()) and '"ECHO" "the end"' not in line:
            words = line.split('"')[1::2]
            # Whoever empties the script cache meanwhile (SCRIPT) makes a client repeat its call (EVAL).
            if " lua]" not in line and words[0] not in {"CLIENT", "ECHO", "SCRIPT", "EVAL"}:
                names.append(_name_of(words, by_sha1))
    finally:
        writer.close()
        await writer.wait_closed()


def _name_of(words: list[str], by_sha1: dict[bytes, str]) -> str:
    if words[0] == "EVALSHA":
        return by_sha1[words[1].encode()]
    if words[0].startswith("EMQ."):
        return words[0].removeprefix("EMQ.").lower() + ("_blocking" if words[-2] == "BLOCK" else "")
    return words[0]
