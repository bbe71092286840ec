"""A TCP socket for an event loop, connected to the first address of its host that answers.

An event loop of asyncio would look the host's name up in the program's own pool of threads: see `aside`.
"""

import asyncio
import socket
from functools import partial

from echomq.drivers.address import Address
from echomq.drivers.aside import run_in_thread

__all__ = ["open_tcp_socket"]


async def open_tcp_socket(address: Address) -> socket.socket:
    """Return a connected socket, which the caller closes. Raises the OSError of the last address, and UnicodeError."""
    look_up = partial(socket.getaddrinfo, address.host, address.port, type=socket.SOCK_STREAM)
    try:
        found = look_up(flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        found = await run_in_thread(look_up)
    for family, kind, protocol, _, place in found[:-1]:
        try:
            return await _connect_socket(socket.socket(family, kind, protocol), place)
        except OSError:
            continue
    family, kind, protocol, _, place = found[-1]
    return await _connect_socket(socket.socket(family, kind, protocol), place)


async def _connect_socket(plain: socket.socket, place: tuple[object, ...]) -> socket.socket:
    try:
        plain.setblocking(False)  # noqa: FBT003 - no other way
        await asyncio.get_running_loop().sock_connect(plain, place)
    except BaseException:
        plain.close()
        raise
    return plain
