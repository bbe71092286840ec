"""Tell which rows of an outbox table belong to this process's server.

Deployments can share a database, as when a laptop or a review app uses that of production. Each row therefore has the
*tag* of its producer, a hash of the address of the producer's server. A row is *foreign* if it is for another server.

One server can have several addresses, and its address can change. Producers and workers therefore record their tags on
the server. A process takes the rows with its own tag, even if the server has lost its data, and those with a recorded
tag. Rows of echomq 0.2 and earlier have no tag, and belong to every server.

The server also has the tags of the optional databases that are in use (see `access.py`).
"""

import hashlib
import ipaddress
import math
import socket
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import cached_property
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import OutOfMemoryError
from echomq.connector.address import Address, parse_endpoint
from echomq.engine.session.connections import ServerAddress
from echomq.engine.session.runner_sync import SyncSessionRunner
from echomq.engine.session.session import SessionManager
from echomq.errors import DisconnectedError, EchoMQError, ServerError
from echomq.features.transactions.table import TAG_LENGTH, Scope
from echomq.protocol.shared.calls import add_markers, get_markers
from echomq.protocol.sizes import split_batches, verdicts_or_raise

USE_MARKER: Final = "outbox"
"""The set in `app.shared()` that has the tags. A member of the same name shows when a producer last used the outbox."""

_RECORD_INTERVAL_S: Final = 30
_MAX_TAGS: Final = 10_000
_MAX_FOREIGN_TAGS: Final = 100

type LookUp = Callable[[Collection[str]], Collection[str]]


def tag_of(address: ServerAddress) -> str:
    """Return the hash of an address, without its credentials and options."""
    if address.url is None:
        parts = [socket.gethostname(), str(address.state_dir())]
    else:
        endpoint = parse_endpoint(address.url)
        parts = [*sorted(map(_locate, endpoint.seeds)), endpoint.service or "", str(endpoint.template.database)]
    return hashlib.sha256("\n".join(parts).encode(errors="replace")).hexdigest()[:TAG_LENGTH]


def _locate(address: Address) -> str:
    """Add the machine's name to a local address, which means another server on each machine."""
    host = address.host.lower().rstrip(".")
    is_local = address.unix_path is not None or host.rpartition(".")[2] == "localhost"
    with suppress(ValueError):
        ip = ipaddress.ip_address(host)
        is_local = ip.is_loopback or ip.is_unspecified
    return f"{socket.gethostname()} {address.unix_path or address.port}" if is_local else f"{host}:{address.port}"


class ServerTags:
    """The tags that stand for this process's server. Thread-safe.

    Attributes:
        databases: The tags of the optional databases that are known to be in use.
    """

    def __init__(self, runner: SyncSessionRunner, sessions: SessionManager) -> None:
        self._runner = runner
        self._sessions = sessions
        self._recorded = frozenset[str]()  # Never looked up again, so that they outlast a loss of the server's data.
        self.databases = frozenset[str]()
        self._due_at: dict[tuple[str, ...], float] = {}

    @cached_property
    def own(self) -> str:
        """The tag of the rows that this process stores."""
        return tag_of(self._sessions.current.address)

    def record(self, *others: str) -> None:
        """Record this process's tags and other markers on the server, unless that was tried recently."""
        if (now := SYSTEM_CLOCK.monotonic()) >= self._due_at.get(others, -math.inf):
            self._due_at[others] = now + _RECORD_INTERVAL_S
            call = add_markers(
                self._sessions.namespace, USE_MARKER, [self.own, *self.databases, *others], keep=_MAX_TAGS
            )
            try:
                verdicts_or_raise(self._runner.send_once([call.exempt()]))
            except EchoMQError as error:  # It may only concern this key, and must not hold up any rows.
                if error.is_transient or isinstance(error, OutOfMemoryError):
                    self.record_soon()

    def record_soon(self) -> None:
        """Have the next call of `record` reach the server."""
        self._due_at = {}

    def add_databases(self, tags: Collection[str]) -> None:
        """Remember that optional databases are in use."""
        if tags:
            self.databases = self.databases.union(tags)
            self.record_soon()

    def look_up_databases(self, tags: Collection[str], look_up: LookUp | None = None) -> None:
        """Ask the server which of some optional databases are in use. If it is unavailable, nothing changes."""
        if unknown := {*tags} - self.databases:
            with suppress(DisconnectedError):
                self.add_databases((look_up or self.look_up)(unknown))

    def look_up(self, tags: Collection[str]) -> Collection[str]:
        """Return those tags that the server has recorded."""
        calls = [get_markers(self._sessions.namespace, USE_MARKER, batch) for batch in split_batches([*tags], len)]
        try:
            return [tag for call in calls for tag in self._runner.run(call)]
        except ServerError as error:  # The user may lack access to the key.
            if error.is_transient:
                raise
            return ()

    def read_own[T](
        self,
        read: Callable[[Scope], T],
        *,
        foreign: set[str] | None = None,
        adopted: Iterable[str] = (),
        look_up: LookUp | None = None,
    ) -> T:
        """Read from a table, and repeat that until the result has no foreign rows.

        Args:
            read: Reads the rows of a scope.
            foreign: The foreign tags of earlier reads, which saves repetitions. They are checked again, and updated.
            adopted: Further tags to treat as this server's.
            look_up: Replaces the method of that name.
        """
        foreign = set() if foreign is None else foreign
        if len(foreign) > _MAX_FOREIGN_TAGS:
            foreign.clear()
        if len(self._recorded) > _MAX_TAGS:
            self._recorded = frozenset()
        unknown = {*foreign}
        while True:
            if unknown:
                self._recorded = self._recorded.union((look_up or self.look_up)(unknown))
            own = self._recorded.union([self.own, *adopted])
            foreign |= unknown
            foreign -= own
            result = read(scope := Scope(own, sorted(foreign)))
            if not (unknown := scope.unknown):
                return result
