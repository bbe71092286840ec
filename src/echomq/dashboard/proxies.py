"""Find the address that a request comes from."""

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

from starlette.requests import Request

from echomq.errors import InvalidOptionError

_UNIX_SOCKET: Final = "unix"


class TrustedProxies:
    """The proxies whose `X-Forwarded-For` header is believed. `Dashboard` documents the argument."""

    def __init__(self, proxies: Iterable[str]) -> None:
        expected = "a list of IP addresses, networks or 'unix', such as ['127.0.0.1', '10.0.0.0/8']"
        if isinstance(proxies, str):
            raise InvalidOptionError("trusted_proxies", proxies, expected)
        self._names = [str(proxy) for proxy in proxies]
        try:
            self._networks = [ip_network(name) for name in self._names if name != _UNIX_SOCKET]
        except ValueError:
            raise InvalidOptionError("trusted_proxies", self._names, expected) from None

    def find_client(self, request: Request) -> tuple[str, int] | None:
        """Return the nearest hop that is not a trusted proxy, or None if it is unknown.

        Each proxy appends its own peer to the header, so anything before that hop can be forged.
        """
        client = request.client
        hops = [hop.strip() for hop in ",".join(request.headers.getlist("x-forwarded-for")).split(",") if hop.strip()]
        if not hops:
            return client
        # A server that mounts the dashboard may have replaced the peer already, as uvicorn does for local ones.
        if client is not None and any(_is_source_of(hop, *client) for hop in hops):
            client, is_trusted = None, bool(self._names)
        else:
            is_trusted = _UNIX_SOCKET in self._names if client is None else self._trusts(parse_address(client.host))
        found: tuple[str, int] | None = client
        while is_trusted and hops and (address := parse_address(hops.pop())) is not None:
            found, is_trusted = (str(address), 0), self._trusts(address)
        return found

    def _trusts(self, address: IPv4Address | IPv6Address | None) -> bool:
        return address is not None and any(address in network for network in self._networks)


def parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address that may have a port. An IPv4 address that is mapped to IPv6 becomes IPv4."""
    host = (
        text[1:].partition("]")[0] if text.startswith("[") else text.partition(":")[0] if text.count(":") == 1 else text
    )
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def _is_source_of(hop: str, host: str, port: int) -> bool:
    """Return whether a peer was copied from the header. No connection comes from port 0."""
    name, _, number = hop.rpartition(":")
    try:
        return port == 0 or (name.strip("[]"), int(number)) == (host, port)
    except ValueError:
        return False
