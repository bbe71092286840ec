"""Resolve host names and open sockets, on networks where a host or a connection can vanish without a sign.

Both connectors open their TCP sockets with these helpers, which handle three problems:

- A managed service fails over by pointing its host name at another server. `HostName` notices the new IP address.
- A name can have several IP addresses, of which some do not respond. `share_time` gives each a part of the timeout.
- A firewall can drop an idle connection without telling either side. TCP keepalive and an idle check guard against
  that.
"""

import ipaddress
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.connector.address import Address

MAX_UNCHECKED_IDLE_S: Final = 5.0
"""A connection that has been idle for longer must reply to PING before a call is written to it."""

IDLE_CHECK_SHARE: Final = 0.2
"""The share of the reply timeout that this PING may take. The rest is left for a new connection and the call."""

# Keepalive probes keep a firewall from forgetting an idle connection, and reveal a dead connection after 15 seconds.
# Unlike PING, they cost the server no command. TCP_KEEPALIVE is the name of TCP_KEEPIDLE on macOS.
_TCP_OPTIONS: Final = {"TCP_KEEPIDLE": 10, "TCP_KEEPALIVE": 10, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 5, "TCP_NODELAY": 1}


class Candidate(NamedTuple):
    """One address of a host. `sockaddr` starts with the IP address and the port."""

    family: int
    sockaddr: tuple[Any, ...]


class Peer(NamedTuple):
    """Where a socket was connected to, and at which monotonic time. A Unix socket has an empty IP address."""

    ip: str
    connected_at: float


_recent_failures: Final[deque[Candidate]] = deque(maxlen=64)


def is_ip_address(host: str) -> bool:
    """Return whether a host needs no lookup."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def resolve(address: Address) -> list[Candidate]:
    """Return the addresses of a host. For a name, this blocks for as long as the system's resolver takes."""
    found = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    return [Candidate(family, sockaddr) for family, _, _, _, sockaddr in found]


class _LookupTimeoutError(socket.gaierror):
    """The lookup is still running."""


class HostName:
    """The addresses of a name that a failover can move. All connections use the same lookup. Thread-safe.

    The system's resolver has no timeout parameter. Each lookup therefore runs in a short-lived thread, so that a silent
    name server cannot hold up the calls of a working connection. `on_change` is called from that thread when an IP
    address has disappeared from the result.

    Attributes:
        ips: The result of the last successful lookup. A connection to any other IP address must be closed.
        candidates: What new connections use. Empty after a failure, so that they look the name up again.
    """

    def __init__(self, address: Address, on_change: Callable[[], None]) -> None:
        self.ips: frozenset[str] = frozenset()
        self.candidates: Sequence[Candidate] = ()
        self._address = address
        self._on_change = on_change
        self._thread: threading.Thread | None = None
        self._result: Sequence[Candidate] | Exception = ()

    def expire(self) -> None:
        """Make the next connection look the name up."""
        self.candidates = ()

    def look_up(self, timeout_s: float) -> Sequence[Candidate]:
        """Start a lookup or join the running one, and return the addresses. Raises `OSError`.

        A lookup that outlasts `timeout_s` keeps running, and still updates the attributes when it finishes.
        """
        thread = self._thread
        if thread is None or not thread.is_alive():
            thread = threading.Thread(target=self._update, name="echomq-lookup", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # The interpreter is shutting down, or is out of threads.
                self._update()
            self._thread = thread
        if thread.is_alive():
            thread.join(timeout_s)
        if thread.is_alive():
            raise _LookupTimeoutError(socket.EAI_AGAIN, "The name server did not reply in time")
        if isinstance(result := self._result, Exception):
            raise result
        return result

    def _update(self) -> None:
        try:
            candidates = resolve(self._address)
        except Exception as error:
            self._result, self.candidates = error, ()
            return
        previous, self.ips = self.ips, frozenset(candidate.sockaddr[0] for candidate in candidates)
        self._result = self.candidates = candidates
        if previous - self.ips:
            self._on_change()


def share_time(candidates: Sequence[Candidate], timeout_s: float) -> Iterator[tuple[Candidate, float]]:
    """Yield each address with an equal share of the remaining time. Addresses that failed recently come last."""
    deadline = SYSTEM_CLOCK.monotonic() + timeout_s
    ranks = {candidate: rank for rank, candidate in enumerate(_recent_failures.copy())}
    for index, candidate in enumerate(sorted(candidates, key=lambda each: ranks.get(each, -1))):
        yield candidate, max((deadline - SYSTEM_CLOCK.monotonic()) / (len(candidates) - index), 0.001)


@contextmanager
def new_tcp_socket(candidate: Candidate) -> Iterator[socket.socket]:
    """Yield a socket for the caller to connect. If that fails, close it and try the address last from now on."""
    sock = socket.socket(candidate.family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            with suppress(AttributeError, OSError):  # Not every platform has every option.
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        yield sock
    except BaseException:
        _recent_failures.append(candidate)
        sock.close()
        raise


def connect_socket(address: Address, deadline: float, name: HostName | None = None) -> tuple[socket.socket, Peer]:
    """Return a connected blocking socket that times out at `deadline`, and its `Peer`.

    Raises:
        OSError: The error of the last address that was tried.
    """
    if address.unix_path is not None:
        return _connect_unix_socket(address.unix_path, _seconds_until(deadline)), Peer("", SYSTEM_CLOCK.monotonic())
    timeout_s = _seconds_until(deadline)
    candidates = _resolve_within(address, timeout_s) if name is None else name.candidates or name.look_up(timeout_s)
    errors = []
    for candidate, share_s in share_time(candidates, _seconds_until(deadline)):
        try:
            with new_tcp_socket(candidate) as sock:
                sock.settimeout(share_s)
                sock.connect(candidate.sockaddr)
                sock.settimeout(_seconds_until(deadline))
                return sock, Peer(candidate.sockaddr[0], SYSTEM_CLOCK.monotonic())
        except OSError as error:
            errors.append(error)
    raise errors[-1]


def _resolve_within(address: Address, timeout_s: float) -> Sequence[Candidate]:
    """Look up a sentinel or a cluster node. After a `TimeoutError`, callers try again with more time."""
    if address.host == "localhost" or is_ip_address(address.host):
        return resolve(address)
    try:
        return _shared_name(address.host, address.port).look_up(timeout_s)
    except _LookupTimeoutError as error:
        raise TimeoutError from error


@lru_cache(maxsize=256)
def _shared_name(host: str, port: int) -> HostName:
    """Return one `HostName` per host, so that retries join a hanging lookup instead of each starting a thread."""
    return HostName(Address(host=host, port=port), on_change=lambda: None)


def _connect_unix_socket(path: str, timeout_s: float) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout_s)
        sock.connect(path)
    except BaseException:
        sock.close()
        raise
    return sock


def _seconds_until(deadline: float) -> float:
    return max(deadline - SYSTEM_CLOCK.monotonic(), 0.001)
