"""Find the address that a dashboard request comes from, for the audit log and the limit on wrong passwords.

The *peer* is the other end of the connection. Behind a reverse proxy, the peer is the proxy, and the user's address is
one of the *hops* in the `X-Forwarded-For` header. Anyone can send that header, so it is only believed as far as trusted
proxies wrote it. For example, if the peer is trusted and the header is `1.1.1.1, 2.2.2.2`, the client is 2.2.2.2,
unless that address is a trusted proxy too.
"""

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

from starlette.requests import Request

from echomq.errors import InvalidOptionError

WEB_SERVER: Final = "server"
"""In `trusted_proxies`, this accepts the peer that the web server reports, even if it was taken from the header."""

_UNIX_SOCKET: Final = "unix"


class TrustedProxies:
    """The proxies whose forwarded headers are believed. `Dashboard` documents the argument."""

    def __init__(self, proxies: Iterable[str]) -> None:
        expected = "a list of IP addresses, networks, 'unix' or 'server', such as ['127.0.0.1', '10.0.0.0/8']"
        if isinstance(proxies, str):
            raise InvalidOptionError("trusted_proxies", proxies, expected)
        self._names = [str(proxy) for proxy in proxies]
        try:
            self._networks = [ip_network(name) for name in self._names if name not in (_UNIX_SOCKET, WEB_SERVER)]
        except ValueError:
            raise InvalidOptionError("trusted_proxies", self._names, expected) from None

    def is_from_proxy(self, request: Request) -> bool:
        """Return whether the peer is a trusted proxy, so that its forwarded headers count."""
        if request.client is None:
            return _UNIX_SOCKET in self._names
        return self._is_peer_known(request) and self._trusts(parse_address(request.client.host))

    def find_client(self, request: Request) -> tuple[str, int] | None:
        """Return the nearest hop that is not a trusted proxy, or None if it is unknown.

        Each proxy appends its own peer to the header, so anything before that hop can be forged.
        """
        found: tuple[str, int] | None = request.client if self._is_peer_known(request) else None
        is_trusted, hops = self.is_from_proxy(request), _list_hops(request)
        while is_trusted and hops and (address := parse_address(hops.pop())) is not None:
            found, is_trusted = (str(address), 0), self._trusts(address)
        return found

    def _is_peer_known(self, request: Request) -> bool:
        """Return False if the web server may have replaced the peer with an address from the header, as uvicorn does.

        A sender can forge a header that makes this return False, so False must never lead to more trust.
        """
        peer = request.client
        if peer is None or WEB_SERVER in self._names:
            return True
        return not any(_is_source_of(hop, *peer) for hop in _list_hops(request))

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


def _list_hops(request: Request) -> list[str]:
    return [hop.strip() for hop in ",".join(request.headers.getlist("x-forwarded-for")).split(",") if hop.strip()]


def _is_source_of(hop: str, host: str, port: int) -> bool:
    """Return whether the web server may have copied the peer's host and port from this hop.

    No real connection comes from port 0, so that port means that the address was taken from a header.
    """
    name, _, number = hop.rpartition(":")
    try:
        return port == 0 or (host in name and int(number) == port)
    except ValueError:
        return False
